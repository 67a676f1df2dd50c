package exclusive

import (
	"cmp"
	"context"
	"time"
)

// Leaving returns a context that is canceled when the request's slot begins to move, or this node loses the slot or
// its lease. A handler that may run for long should then finish, or close its WebSocket with code 1012.
// It is never canceled for a request without a key, and does not follow ctx.
func Leaving(ctx context.Context) context.Context {
	if admission, ok := ctx.Value(ownershipKey{}).(*Admission); ok {
		return admission.Leaving()
	}
	return context.Background()
}

// Leaving is the function [Leaving] for other protocols.
func (a *Admission) Leaving() context.Context { return a.leaving }

// Closed returns a channel that is closed when the request must be; see [WithGrace]. It is nil without that option.
func (a *Admission) Closed() <-chan struct{} {
	if a.closed == nil {
		return nil
	}
	return a.closed.Done()
}

// flight is a request or a task that keeps its slot from moving.
type flight struct {
	leaving context.Context
	leave   context.CancelFunc
	// closed is nil if the middleware never closes it.
	closed context.Context
	close  context.CancelFunc
	// The slot's lock guards these. began is zero for a long-lived request.
	began, signaled   time.Time
	isTask, abandoned bool
}

// begin requires mu.
func (s *slot) begin(closable bool) *flight {
	f := &flight{}
	f.leaving, f.leave = context.WithCancel(context.Background())
	if closable {
		f.began = time.Now()
		f.closed, f.close = context.WithCancel(context.Background())
	}
	if s.flights == nil {
		s.flights = map[*flight]struct{}{}
	}
	s.flights[f] = struct{}{}
	return f
}

func (f *flight) canClose() bool {
	return f.closed != nil && f.closed.Err() == nil
}

// signal tells each flight that the slot is leaving. It requires mu.
func (s *slot) signal() {
	for f := range s.flights {
		if f.signaled.IsZero() {
			f.signaled = time.Now()
			f.leave()
		}
	}
	s.wake()
}

// cutOff signals each flight, and closes those that it may without a grace. It requires mu.
func (s *slot) cutOff() {
	s.signal()
	for f := range s.flights {
		if f.canClose() {
			f.close()
		}
	}
}

// stuck reports whether a flight has ignored an earlier signal, and nothing more can end it. It requires mu.
func (s *slot) stuck() bool {
	for f := range s.flights {
		if !f.signaled.IsZero() && !f.canClose() {
			return true
		}
	}
	return false
}

// closeOverdue closes the flights whose grace has passed. It returns the time until the next one's does, or next if
// that is shorter. It requires mu.
func (s *slot) closeOverdue(grace time.Duration, stop *nodeStop, next time.Duration) time.Duration {
	for f := range s.flights {
		switch left := stop.timeLeft(f, grace); {
		case f.signaled.IsZero() || !f.canClose():
		case left <= 0:
			f.close()
		default:
			next = min(next, left)
		}
	}
	return next
}

// abandon closes and forgets the flights that have ignored their signal, and returns how many. It requires mu.
func (s *slot) abandon() (count int) {
	for f := range s.flights {
		if f.signaled.IsZero() || time.Since(f.signaled) < abandonNotice {
			continue
		}
		f.abandoned = true
		if f.canClose() {
			f.close()
		}
		s.isWorkerAbandoned = s.isWorkerAbandoned || f.isTask
		delete(s.flights, f)
		s.wake()
		count++
	}
	return count
}

// maxWait stands in for no limit.
const maxWait = 24 * time.Hour

func millis(ms uint64) time.Duration {
	return time.Duration(min(ms, uint64(maxWait.Milliseconds()))) * time.Millisecond
}

func (s *Service) release(ctx context.Context, t *table, c *slotsCall) (reply, error) {
	var busy []int
	deadline := time.Now().Add(maxWait)
	if c.WaitMs != nil {
		deadline = time.Now().Add(millis(*c.WaitMs))
		// Holding new requests would not help these.
		busy = t.filter(c.Slots, (*slot).stuck)
	}
	if busy == nil {
		err := s.update(t, c, func(_ int, slot *slot) {
			slot.served = false
			slot.signal()
		})
		if err == nil {
			busy, err = s.endRequests(ctx, t, c, deadline)
		}
		if err != nil {
			return nil, err
		}
	}
	if busy == nil {
		for _, index := range c.Slots {
			if err := s.whenQuiet(ctx, t, c, index, func(*slot) error { return nil }); err != nil {
				return nil, err
			}
		}
		return reply{"cursor": s.instance}, nil
	}
	if s.closes {
		return reply{"busy": busy, "grace_ms": s.grace.Milliseconds()}, nil
	}
	return reply{"busy": busy}, nil
}

// endRequests closes each request when its grace has passed. It returns the slots that are still busy at the deadline.
func (s *Service) endRequests(ctx context.Context, t *table, c *slotsCall, deadline time.Time) ([]int, error) {
	var sidecarStop *nodeStop
	if c.StoppingMs != nil {
		sidecarStop = &nodeStop{time.Now().Add(-millis(*c.StoppingMs)), DefaultShutdownTime}
	}
	for busy := c.Slots; ; {
		stop, next := cmp.Or(s.stopping.Load(), sidecarStop), min(time.Until(deadline), stopPoll)
		busy = t.filter(busy, func(slot *slot) bool {
			next = slot.closeOverdue(s.grace, stop, next)
			return !slot.idle()
		})
		if busy == nil || !time.Now().Before(deadline) {
			return busy, nil
		}
		wait, cancel := context.WithTimeout(ctx, next)
		for _, index := range busy {
			if t.slots[index].drain(wait) != nil {
				break
			}
		}
		cancel()
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
	}
}
