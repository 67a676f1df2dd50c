package exclusive

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"sync/atomic"
	"time"
)

// Names of the routing headers. gRPC metadata uses them in lower case.
const (
	HeaderGeneration = "Annulus-Generation"
	HeaderEpoch      = "Annulus-Epoch"
	HeaderHops       = "Annulus-Hops"
	HeaderRefused    = "Annulus-Refused"
)

const maxHops = 4

var (
	// ErrUnavailable means that a request was not applied, so the caller may send it again.
	ErrUnavailable = errors.New("the request was not applied")
	// ErrFenced means that this process lost the slot or its lease while a request ran. The request may have been
	// applied, and must not be acknowledged.
	ErrFenced = errors.New("the request may have been applied")
)

// Ownership is a slot and its fencing token. (Generation, Term), compared in that order, rises with each new owner,
// and when the owner's process is restarted.
type Ownership struct {
	Slot             int
	Generation, Term uint64
}

type ownershipKey struct{}

// FromContext returns the ownership under which a request was admitted. It reports false for a request without a key.
func FromContext(ctx context.Context) (Ownership, bool) {
	admission, ok := ctx.Value(ownershipKey{}).(*Admission)
	if !ok {
		return Ownership{}, false
	}
	return admission.Ownership, true
}

// Admission is a request in flight. Its slot cannot be handed over until [Admission.Done].
type Admission struct {
	Ownership
	*flight
	// users counts the handler and its hijacked connection.
	users        atomic.Int32
	service      *Service
	slot         *slot
	index        int
	started      time.Time
	cost         atomic.Uint32
	fences       uint64
	ticket       *ticket
	failed, done atomic.Bool
}

// Context returns a context for the request's handler, for use with [FromContext]. With [WithGrace], it is canceled
// when the request is closed.
func (a *Admission) Context(parent context.Context) context.Context {
	if a.closed != nil {
		var cancel context.CancelCauseFunc
		parent, cancel = context.WithCancelCause(parent)
		context.AfterFunc(a.closed, func() { cancel(ErrFenced) })
	}
	return context.WithValue(parent, ownershipKey{}, a)
}

// Check returns an error that wraps [ErrFenced] unless the request may be acknowledged. Call it just before each
// part of the response. After one failure it always fails.
func (a *Admission) Check() error {
	// The lease is read first: one that was granted after the slot was taken must not count.
	leased := a.service.leased()
	a.slot.mu.Lock()
	taken := a.slot.fences != a.fences || a.abandoned || a.closed != nil && a.closed.Err() != nil
	a.slot.mu.Unlock()
	if leased && !taken && !a.failed.Load() {
		return nil
	}
	a.failed.Store(true)
	if a.closed != nil {
		return fmt.Errorf("the request outlasted the grace of slot %d, or this node lost it or its lease: %w", a.Slot, ErrFenced)
	}
	return fmt.Errorf("this node lost slot %d or its lease: %w", a.Slot, ErrFenced)
}

// Done ends the request. Call it when the handler has ended, even if the caller left earlier. Further calls do nothing.
func (a *Admission) Done() {
	if !a.done.Swap(true) {
		a.release()
		if a.ticket != nil {
			a.ticket.leave()
		}
	}
}

func (a *Admission) release() {
	if a.users.Add(-1) == 0 {
		a.service.tally.add(a)
		a.slot.end(a.flight)
	}
}

// Forward says where to send a request that belongs to another node. Send it at most once.
type Forward struct {
	// Node is the owner, and Address is its service's host and port.
	Node, Address string
	// Values of the routing headers for the forwarded request. The response also carries Epoch.
	Generation, Epoch, Hops string
}

// Admit decides a request, and may hold it for up to [Options.HoldTime]. Exactly one result is not nil. The error wraps
// [ErrUnavailable], and also the context's error if that ended the wait. Held requests for a key are decided in order.
//
// header returns the value of one of the request's routing headers, or "". It may be nil.
// Admit is for protocols other than HTTP and gRPC, whose middleware calls it.
func (s *Service) Admit(ctx context.Context, key string, header func(name string) string) (*Admission, *Forward, error) {
	return s.admit(ctx, key, header, nil)
}

// admit calls onHold, unless it is nil, before the request begins to wait. That returns the context for the wait.
func (s *Service) admit(ctx context.Context, key string, header func(string) string, onHold func() context.Context) (*Admission, *Forward, error) {
	if !s.lines.has(key) {
		if admission, forward, wait, err := s.decide(key, header); wait == "" {
			return admission, forward, err
		}
	}
	ticket := s.lines.join(key)
	if onHold != nil {
		ctx = onHold()
	}
	expired := time.After(s.options.HoldTime)
	reason := "earlier requests for the key are held"
	var ready <-chan struct{} = ticket.first
	for {
		select {
		case <-ready:
		case <-ctx.Done():
		case <-expired:
			ticket.leave()
			return nil, nil, fmt.Errorf("%s (waited %v): %w", reason, s.options.HoldTime, ErrUnavailable)
		}
		if ctx.Err() != nil {
			ticket.leave()
			return nil, nil, fmt.Errorf("%s (%w): %w", reason, ctx.Err(), ErrUnavailable)
		}
		// Loaded before the state, so that no change is missed.
		ready = *s.changed.Load()
		admission, forward, wait, err := s.decide(key, header)
		if wait == "" {
			if admission != nil {
				admission.ticket = ticket
			}
			ticket.pass()
			return admission, forward, err
		}
		reason = wait
		ticket.block()
	}
}

// decide returns an admission, a destination, a reason to wait, or a refusal.
func (s *Service) decide(key string, header func(string) string) (_ *Admission, _ *Forward, wait string, _ error) {
	t := s.table.Load()
	if t == nil {
		return nil, nil, "no sidecar has attached to this service", nil
	}
	index := t.slotOf(key)
	if admission := s.enter(t, index); admission != nil {
		return admission, nil, "", nil
	}
	forward, wait, err := s.route(t, index, header)
	return nil, forward, wait, err
}

func (s *Service) enter(t *table, index int) *Admission {
	slot := &t.slots[index]
	slot.mu.Lock()
	defer slot.mu.Unlock()
	// The lease is read under the lock, so that its expiry finds every request that it had admitted.
	if held := s.tenure(slot); !slot.served || held == (tenure{}) || s.worker != nil && slot.gained != held {
		return nil
	}
	admission := &Admission{Ownership: Ownership{index, slot.generation, slot.term}, service: s, slot: slot, index: index,
		started: time.Now(), fences: slot.fences}
	admission.flight = slot.begin(s.closes)
	admission.users.Store(1)
	admission.SetCost(1)
	return admission
}

// route decides a request that cannot run here now. It returns a destination, a reason to wait, or a refusal.
func (s *Service) route(t *table, index int, header func(string) string) (_ *Forward, wait string, _ error) {
	number := func(name string, fallback uint64) uint64 {
		if header != nil {
			if n, err := strconv.ParseUint(header(name), 10, 64); err == nil {
				return n
			}
		}
		return fallback
	}
	r := s.routes.Load()
	if (version{decimal(number(HeaderGeneration, 0)), decimal(number(HeaderEpoch, 0))}).after(r.version) {
		return nil, fmt.Sprintf("%s has older routes than the request, from epoch %d", t.Node, r.Epoch), nil
	}
	if len(r.Owners) != len(t.slots) {
		return nil, fmt.Sprintf("%s knows no owner for slot %d of ring %s", t.Node, index, t.Ring), nil
	}
	owner := r.Nodes[r.Owners[index]]
	if owner.Node == t.Node {
		if !s.leased() {
			return nil, t.Node + " has no lease", nil
		}
		if t.filter([]int{index}, func(slot *slot) bool { return slot.served }) != nil {
			return nil, fmt.Sprintf("Gained has not succeeded for slot %d at %s", index, t.Node), nil
		}
		return nil, fmt.Sprintf("slot %d is being handed over at %s", index, t.Node), nil
	}
	hops := number(HeaderHops, 1)
	if hops >= maxHops {
		return nil, "", fmt.Errorf("slot %d belongs to %s, but the request has made %d hops: %w", index, owner.Node, hops, ErrUnavailable)
	}
	if !owner.dialable() {
		return nil, "", fmt.Errorf("slot %d belongs to %s, whose address %q is not HOST:PORT: %w", index, owner.Node, owner.Service, ErrUnavailable)
	}
	return &Forward{owner.Node, owner.Service, r.Generation.String(), r.Epoch.String(), decimal(hops + 1).String()}, "", nil
}

type version struct {
	Generation decimal `json:"generation"`
	Epoch      decimal `json:"epoch"`
}

func (v version) after(other version) bool {
	return v.Generation > other.Generation || v.Generation == other.Generation && v.Epoch > other.Epoch
}

type peer struct {
	Node    string `json:"node"`
	Service string `json:"service"`
}

// dialable rejects an empty host, which Go would take for this machine.
func (p peer) dialable() bool {
	host, port, err := net.SplitHostPort(p.Service)
	return err == nil && host != "" && port != ""
}

type routes struct {
	version
	Owners []uint32 `json:"owners"`
	Nodes  []peer   `json:"nodes"`
	Down   []uint32 `json:"down"`
}
