package dial

import (
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc"
)

// ErrClosed reports the use of a client after Close.
var ErrClosed = errors.New("the client is closed")

const (
	// maxCalls is below a node's limit on the concurrent calls of a connection, beyond which gRPC makes calls wait.
	maxCalls = 1000
	// uploadWeight keeps a connection's uploads below the 80 unread ones for which a node can close it.
	uploadWeight = 16
)

// A Pool keeps one connection per endpoint. It replaces one that has gone silent or is full. Calls in flight
// finish on a connection that was dropped.
type Pool struct {
	Dialer Dialer

	mu     sync.Mutex
	open   map[string]*pooled
	closed bool
}

type pooled struct {
	conn    *grpc.ClientConn
	created time.Time
	silence *Silence
	// references counts the calls in flight by their weight, plus one while the pool holds the connection.
	references int
}

func (c *pooled) release(weight int) {
	if c.references -= weight; c.references == 0 {
		c.conn.Close()
	}
}

// Acquire returns the connection to an endpoint. Call release once, when the call has ended.
func (p *Pool) Acquire(endpoint string) (conn *grpc.ClientConn, release func(), err error) {
	return p.acquire(endpoint, 1)
}

// AcquireForUpload is Acquire for a call with a stream of requests.
func (p *Pool) AcquireForUpload(endpoint string) (conn *grpc.ClientConn, release func(), err error) {
	return p.acquire(endpoint, uploadWeight)
}

func (p *Pool) acquire(endpoint string, weight int) (conn *grpc.ClientConn, release func(), err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, nil, ErrClosed
	}
	entry := p.open[endpoint]
	if entry != nil && (entry.references > maxCalls || !entry.silence.Begin()) {
		delete(p.open, endpoint)
		entry.release(1)
		entry = nil
	}
	if entry == nil {
		dialer, silence := p.Dialer, &Silence{}
		dialer.Options = append(silence.Options(), dialer.Options...)
		conn, err := dialer.Dial(endpoint)
		if err != nil {
			return nil, nil, err
		}
		silence.Begin()
		if p.open == nil {
			p.open = map[string]*pooled{}
		}
		entry = &pooled{conn: conn, created: time.Now(), silence: silence, references: 1}
		p.open[endpoint] = entry
	}
	entry.references += weight
	return entry.conn, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		entry.release(weight)
	}, nil
}

// Drop drops the connection to an endpoint if it is at least minAge old.
func (p *Pool) Drop(endpoint string, minAge time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if entry := p.open[endpoint]; entry != nil && time.Since(entry.created) >= minAge {
		delete(p.open, endpoint)
		entry.release(1)
	}
}

// Retain drops the connections to all other endpoints.
func (p *Pool) Retain(endpoints map[string]bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for endpoint, entry := range p.open {
		if !endpoints[endpoint] {
			delete(p.open, endpoint)
			entry.release(1)
		}
	}
}

// Close drops every connection and makes Acquire fail.
func (p *Pool) Close() {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.Retain(nil)
}
