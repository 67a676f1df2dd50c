package exclusive

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
)

const (
	maxHookBytes   = 8 << 20
	maxReasonBytes = 200
	maxSlotBits    = 20
	maxLeaseMs     = 1 << 53
)

// decimal is a number that JSON carries as a string.
type decimal uint64

func (d *decimal) UnmarshalText(text []byte) error {
	n, err := strconv.ParseUint(string(text), 10, 64)
	if err != nil {
		return fmt.Errorf("found %.30q, expected a decimal number below 2^64", text)
	}
	*d = decimal(n)
	return nil
}

func (d decimal) String() string {
	return strconv.FormatUint(uint64(d), 10)
}

// hookError is a failure with a status other than 500.
type hookError struct {
	status int
	reason string
}

func (e *hookError) Error() string { return e.reason }

func invalid(format string, args ...any) error {
	return &hookError{http.StatusBadRequest, fmt.Sprintf(format, args...)}
}

func conflict(format string, args ...any) error {
	return &hookError{http.StatusConflict, fmt.Sprintf(format, args...)}
}

type reply map[string]any

// Hooks returns the handler for the sidecar's hooks and for transfers between nodes. It expects the whole path,
// including [Options.Prefix], at the address given to the sidecar's --service. [Service.Handler] includes it.
func (s *Service) Hooks() http.Handler {
	return http.HandlerFunc(s.serveHook)
}

func (s *Service) serveHook(w http.ResponseWriter, r *http.Request) {
	var response reply
	secret := r.Header.Get(headerSecret)
	err := s.secrets.check(secret)
	if err != nil {
		http.Error(w, err.Error(), http.StatusForbidden)
		return
	}
	timeouts := suspendTimeouts(w, r)
	defer timeouts.restart()
	w = timeouts
	name, _ := strings.CutPrefix(r.URL.Path, s.options.Prefix+"/")
	// An application that is mounted under a path sees only the rest of it, but its peers need all of it.
	base, found := strings.CutSuffix(sentPath(r), "/"+name)
	if !found {
		base = s.options.Prefix
	}
	r = r.WithContext(context.WithValue(r.Context(), hookKey{}, hookOrigin{base, secret}))
	switch name {
	case "lease":
		response, err = call(w, r, s.lease)
	case "routes":
		response, err = call(w, r, s.setRoutes)
	case "attach":
		response, err = call(w, r, s.attach)
	case "prepare":
		response, err = call(w, r, s.inSession(s.prepare))
	case "release":
		response, err = call(w, r, s.inSession(s.release))
	case "catch_up":
		response, err = call(w, r, s.inSession(s.catchUp))
	case "gained":
		response, err = call(w, r, s.inSession(s.gained))
	case "lost":
		response, err = call(w, r, s.inSession(s.lost))
	case "export":
		_, err = call(w, r, func(ctx context.Context, c *exportCall) (reply, error) { return nil, s.export(ctx, c, w) })
		if err == nil {
			return
		}
	default:
		err = &hookError{http.StatusNotFound, fmt.Sprintf("no hook at %.60q; the hooks are under %s", r.URL.Path, s.options.Prefix)}
	}
	if err != nil {
		status := http.StatusInternalServerError
		if known, ok := err.(*hookError); ok {
			status = known.status
		}
		reason := err.Error()
		http.Error(w, strings.ToValidUTF8(reason[:min(len(reason), maxReasonBytes-1)], ""), status)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	// A failed write means that the sidecar has abandoned the call.
	_ = json.NewEncoder(w).Encode(response)
}

// call decodes the body and runs the hook.
func call[T any](w http.ResponseWriter, r *http.Request, hook func(context.Context, *T) (reply, error)) (reply, error) {
	if r.Method != http.MethodPost {
		w.Header().Set("Allow", http.MethodPost)
		return nil, &hookError{http.StatusMethodNotAllowed, "hooks take POST"}
	}
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxHookBytes))
	var decoded *T
	if err == nil {
		err = json.Unmarshal(body, &decoded)
	}
	if err == nil && decoded == nil {
		err = errors.New("found null")
	}
	if err != nil {
		return nil, invalid("the body is not this hook's JSON object of at most 8 MiB: %v", err)
	}
	return hook(r.Context(), decoded)
}

type leaseCall struct {
	Instance string       `json:"instance"`
	AskedMs  uint64       `json:"asked_ms"`
	LeaseMs  uint64       `json:"lease_ms"`
	Drain    *drainResult `json:"drain"`
}

func (s *Service) lease(_ context.Context, c *leaseCall) (reply, error) {
	now := s.nowMs()
	if c.Instance == s.instance {
		if c.AskedMs > now {
			return nil, invalid("asked_ms is %d, but this service's clock has only reached %d", c.AskedMs, now)
		}
		if c.LeaseMs > maxLeaseMs {
			return nil, invalid("lease_ms is %d, expected at most 2^53", c.LeaseMs)
		}
		s.extendLease(c.AskedMs + c.LeaseMs)
		s.wake()
	}
	s.silentAtMs.Store(now + sidecarSilenceMs)
	if c.Drain != nil && c.Drain.Instance == s.instance {
		s.drained.Store(c.Drain)
	}
	id := ""
	if current := s.session.Load(); current != nil {
		id = current.id
	}
	response := reply{"instance": s.instance, "session": id, "now_ms": now, "load": s.takeLoad(),
		"stopping": s.stopping.Load() != nil, "stateless": s.options.Export == nil, "guarded": !s.secrets.optional,
		"local_only": s.localOnly() && !s.secrets.optional}
	if problem := s.problem(); problem != "" {
		response["problem"] = problem
	}
	return response, nil
}

func (s *Service) setRoutes(_ context.Context, r *routes) (reply, error) {
	if t := s.table.Load(); t != nil && len(r.Owners) != 0 && len(r.Owners) != len(t.slots) {
		return nil, invalid("owners has %d entries, expected none or %d", len(r.Owners), len(t.slots))
	}
	for slot, owner := range r.Owners {
		if uint64(owner) >= uint64(len(r.Nodes)) {
			return nil, invalid("the owner of slot %d is index %d, but nodes has %d entries", slot, owner, len(r.Nodes))
		}
	}
	for {
		if old := s.routes.Load(); old.after(r.version) {
			return reply{}, nil
		} else if s.routes.CompareAndSwap(old, r) {
			s.forwardings.seeRoutes(old, r)
			s.wake()
			return reply{}, nil
		}
	}
}
