package exclusive

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

// downTimeout is how long an owner that is marked down has to start its response. It may be back, and waiting to be
// marked up.
const downTimeout = 2 * time.Second

var (
	errOwnerDown = errors.New("it is marked down")
	errTimeout   = errors.New("the forward timeout has passed")
	errStopping  = errors.New("the forwarding service is stopping")
)

// Forwarding is a request on its way to the owner.
type Forwarding struct {
	all     *forwardings
	node    string
	upgrade bool
	cancel  context.CancelCauseFunc
	timer   *time.Timer
}

type forwardings struct {
	mu      sync.Mutex
	running map[*Forwarding]struct{}
	// stopped is whether Shutdown has returned in a service with a grace.
	stopped bool
}

// Track returns the context for sending a request to its owner. That is canceled, with a cause, when the owner is
// marked down or the response does not start in time. Track is for protocols other than HTTP and gRPC.
func (s *Service) Track(ctx context.Context, to *Forward) (context.Context, *Forwarding) {
	return s.track(ctx, to, false)
}

func (s *Service) track(ctx context.Context, to *Forward, upgrade bool) (context.Context, *Forwarding) {
	f := &Forwarding{all: &s.forwardings, node: to.Node, upgrade: upgrade}
	ctx, f.cancel = context.WithCancelCause(ctx)
	f.all.mu.Lock()
	defer f.all.mu.Unlock()
	if f.all.running == nil {
		f.all.running = map[*Forwarding]struct{}{}
	}
	f.all.running[f] = struct{}{}
	if f.all.stopped {
		f.stop(s.grace)
	}
	timeout, cause := s.forwardTimeout, errTimeout
	if s.routes.Load().isDown(to.Node) && (timeout == 0 || timeout > downTimeout) {
		timeout, cause = downTimeout, errOwnerDown
	}
	if timeout > 0 {
		f.timer = time.AfterFunc(timeout, func() { f.cancel(cause) })
	}
	return ctx, f
}

// Started says that the response has begun, so that the timeout no longer applies.
func (f *Forwarding) Started() {
	if f.timer != nil {
		f.timer.Stop()
	}
}

// Done ends the request and cancels its context.
func (f *Forwarding) Done() {
	f.Started()
	f.cancel(nil)
	f.all.mu.Lock()
	defer f.all.mu.Unlock()
	delete(f.all.running, f)
}

func (f *Forwarding) stop(grace time.Duration) {
	if f.upgrade {
		grace = 0
	}
	time.AfterFunc(grace, func() { f.cancel(errStopping) })
}

// stop ends the forwarded connections, which would keep the server from stopping.
func (all *forwardings) stop(grace time.Duration) {
	all.mu.Lock()
	defer all.mu.Unlock()
	all.stopped = true
	for f := range all.running {
		f.stop(grace)
	}
}

// seeRoutes fails the requests to each member that next marks down, or that was down and has now left.
func (all *forwardings) seeRoutes(last, next *routes) {
	if len(last.Down)+len(next.Down) == 0 {
		return
	}
	all.mu.Lock()
	defer all.mu.Unlock()
	for f := range all.running {
		isMember := func(p peer) bool { return p.Node == f.node }
		if was := last.isDown(f.node); !was && next.isDown(f.node) || was && !slices.ContainsFunc(next.Nodes, isMember) {
			f.cancel(errOwnerDown)
		}
	}
}

func (r *routes) isDown(node string) bool {
	return slices.ContainsFunc(r.Down, func(i uint32) bool { return int64(i) < int64(len(r.Nodes)) && r.Nodes[i].Node == node })
}
