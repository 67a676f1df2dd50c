// Package exclusive is the middleware for a service on an exclusive ring, where at most one node acknowledges a
// slot's requests and a planned move loses nothing.
//
// A [Service] serves the sidecar's hooks, runs a request only while this process owns its slot and has a lease, holds
// it during a handover, and forwards it when another node is the owner. Use [Service.Handler] for net/http, package
// exclusivegrpc for gRPC, and [Service.Admit] for other protocols. [Leaving] and [WithGrace] are for long-lived
// connections, and a [Worker] for work without requests.
//
// Run one process, with one Service, per address, and call [Service.Shutdown] on SIGTERM. The hooks require the
// secret in ANNULUS_HOOK_SECRET, and refuse every call if that is not set.
package exclusive

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Defaults of [Options].
const (
	DefaultPrefix   = "/annulus"
	DefaultHoldTime = 10 * time.Second
)

// Options configures a [Service]. The zero value suits a service that keeps all its state in a database.
//
// Each callback handles one slot, so keep the state by slot. An error or a panic fails the hook, and the sidecar
// retries it. Import and Drop run one at a time, and only when the slot has no request in flight.
type Options struct {
	// Export returns the slot's state, or no bytes if it has none. It may run beside requests and other callbacks.
	// Return equal bytes for equal state: a slot that has not changed since the bulk copy is then not sent again.
	Export func(ctx context.Context, slot int) ([]byte, error)
	// Import loads what Export returned at another node. Drop runs first. Import may keep data, which is never empty.
	Import func(ctx context.Context, slot int, data []byte) error
	// Drop deletes the slot's state, if it has any.
	Drop func(ctx context.Context, slot int) error

	// Prefix is the path given to the sidecar's --hooks. It must be the same on all nodes.
	Prefix string
	// HoldTime is how long a request may wait for a handover or a lease.
	HoldTime time.Duration
}

// Service is this process's part in one exclusive ring. It is safe for concurrent use, and needs no closing.
type Service struct {
	options   Options
	instance  string
	clock     func() time.Duration
	transport *http.Transport
	tally     tally
	secrets   secrets
	lines     lines
	// secretTransport is for a transfer that carries a secret.
	secretTransport *http.Transport

	forwardings    forwardings
	forwardTimeout time.Duration
	tls            *tls.Config
	worker         *Worker
	failure        atomic.Pointer[failure]
	// closes is whether requests are closed, after grace.
	closes bool
	grace  time.Duration

	// leaseMu orders the lease's extensions with its expiry.
	leaseMu sync.Mutex
	expiry  *time.Timer
	// lapses counts the leases that were granted after the previous one had expired.
	lapses atomic.Uint64

	stopping atomic.Pointer[nodeStop]
	drained  atomic.Pointer[drainResult]
	// silentAtMs is when the sidecar counts as stopped, unless it calls again.
	silentAtMs atomic.Uint64

	// Requests read these without a lock.
	leaseEndMs atomic.Uint64
	table      atomic.Pointer[table]
	routes     atomic.Pointer[routes]
	changed    atomic.Pointer[chan struct{}]

	// callbacks is held across each change to slots, including Import and Drop. Lock it before control.
	callbacks sync.Mutex
	// control orders attach with changes to the served slots. It is never held across a wait or a callback.
	control  sync.Mutex
	attaches uint64
	session  atomic.Pointer[session]
}

// New returns a Service that serves no slot until its sidecar has attached. It fails only for invalid options.
func New(options Options) (*Service, error) {
	return NewWith(options)
}

// NewWith is [New] with further settings.
func NewWith(options Options, more ...Option) (*Service, error) {
	prefix := cmp.Or(options.Prefix, DefaultPrefix)
	options.Prefix = strings.TrimRight(prefix, "/")
	options.HoldTime = cmp.Or(options.HoldTime, DefaultHoldTime)
	switch {
	case !strings.HasPrefix(options.Prefix, "/") || strings.ContainsAny(prefix, "?#% "):
		return nil, fmt.Errorf("exclusive: Prefix is %q, expected a path such as %s", prefix, DefaultPrefix)
	case options.HoldTime < 0:
		return nil, fmt.Errorf("exclusive: HoldTime is %v, expected a positive duration", options.HoldTime)
	case (options.Export == nil) != (options.Import == nil), options.Import != nil && options.Drop == nil:
		return nil, errors.New("exclusive: moving state needs Export, Import and Drop; set all three, only Drop, or none")
	}
	start := monotonic()
	s := &Service{
		options:  options,
		instance: rand.Text(),
		clock:    func() time.Duration { return monotonic() - start },
		secrets:  secretsFromEnvironment(),
	}
	for _, option := range more {
		if err := option(s); err != nil {
			return nil, err
		}
	}
	s.transport = newTransport(s.TLS())
	s.secretTransport = s.transport
	if s.localOnly() {
		s.secretTransport = newLocalTransport()
	}
	s.routes.Store(&routes{})
	changed := make(chan struct{})
	s.changed.Store(&changed)
	return s, nil
}

// Served returns the slots for which a request would run now, in ascending order. It returns none while the lease
// has expired. It visits every slot of the ring, so keep it off the request path.
func (s *Service) Served() []Ownership {
	t := s.table.Load()
	if t == nil || !s.leased() {
		return nil
	}
	var served []Ownership
	for i := range t.slots {
		slot := &t.slots[i]
		slot.mu.Lock()
		if slot.served {
			served = append(served, Ownership{Slot: i, Generation: slot.generation, Term: slot.term})
		}
		slot.mu.Unlock()
	}
	return served
}

// wake makes held requests look at the state again.
func (s *Service) wake() {
	next := make(chan struct{})
	close(*s.changed.Swap(&next))
}
