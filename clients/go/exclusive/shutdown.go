package exclusive

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"time"
)

const (
	// DefaultShutdownTime limits a [Service.Shutdown] whose context has no deadline. It fits a grace period of 30 s.
	DefaultShutdownTime = 25 * time.Second
	// A sidecar that has not called for this long has stopped.
	sidecarSilenceMs = 2000
	shutdownPoll     = 50 * time.Millisecond
)

// drainResult is the sidecar's answer to a service that is stopping.
type drainResult struct {
	Instance string `json:"instance"`
	Error    string `json:"error"`
}

// Shutdown asks the sidecar to drain this node. It returns when the slots have moved and the ring's soak has ended,
// or when ctx does. Call it on SIGTERM, keep serving until it returns, and then stop the server.
//
// After 60% of the time, slots move without waiting for the requests that ignore [Leaving].
// It fails if this node still has slots then, or if the sidecar cannot drain.
func (s *Service) Shutdown(ctx context.Context) error {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, DefaultShutdownTime)
		defer cancel()
	}
	deadline, _ := ctx.Deadline()
	stop := &nodeStop{time.Now(), time.Until(deadline)}
	s.stopping.Store(stop)
	if s.closes {
		defer s.forwardings.stop(s.grace)
	}
	for {
		left, result := s.slotsLeft(), s.drained.Load()
		silent := s.nowMs() >= s.silentAtMs.Load()
		switch {
		case left == 0 && (result != nil || silent || ctx.Err() != nil), result != nil && result.Error == "":
			return nil
		case result != nil:
			return errors.New("exclusive: the sidecar did not drain this node: " + result.Error)
		case ctx.Err() != nil && silent:
			return fmt.Errorf("exclusive: %d slot(s) were not handed over, and the sidecar has stopped calling: %w", left, ctx.Err())
		case ctx.Err() != nil:
			return fmt.Errorf("exclusive: %d slot(s) were not handed over: %w", left, ctx.Err())
		}
		if stop.isLate() {
			s.abandonRequests()
		}
		select {
		case <-ctx.Done():
		case <-time.After(shutdownPoll):
		}
	}
}

// abandonRequests is for a process that is about to exit, where waiting any longer would lose the slots' state.
func (s *Service) abandonRequests() {
	t, count := s.table.Load(), 0
	if t == nil {
		return
	}
	for i := range t.slots {
		t.slots[i].locked(func() { count += t.slots[i].abandon() })
	}
	if count > 0 {
		slog.Warn("abandoned requests that ignored their signal", "requests", count)
	}
}

// ListenAndServe serves the hooks at address, for a [Worker] that has no server of its own. When ctx is done, it
// returns the result of [Service.Shutdown].
func (s *Service) ListenAndServe(ctx context.Context, address string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	server := &http.Server{Handler: s.Hooks(), ReadHeaderTimeout: 10 * time.Second}
	defer server.Close()
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(listener) }()
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
		return s.Shutdown(context.WithoutCancel(ctx))
	}
}

// slotsLeft counts the slots that are served or routed here. A released slot is routed here until it has switched.
func (s *Service) slotsLeft() (count int) {
	t, r := s.table.Load(), s.routes.Load()
	if t == nil {
		return 0
	}
	for i := range t.slots {
		t.slots[i].locked(func() {
			if t.slots[i].served || i < len(r.Owners) && r.Nodes[r.Owners[i]].Node == t.Node {
				count++
			}
		})
	}
	return count
}
