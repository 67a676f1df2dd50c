package exclusivegrpc

import (
	"math"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	dialTimeout = 2 * time.Second
	idleTimeout = time.Second
)

// pool has one connection per owner, and closes it when idle.
type pool struct {
	mu    sync.Mutex
	conns map[string]*pooled
}

type pooled struct {
	conn  *grpc.ClientConn
	calls int
	idle  *time.Timer
}

func (p *pool) get(address string) (_ *grpc.ClientConn, release func(), _ error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	entry := p.conns[address]
	if entry == nil {
		conn, err := newClient(address)
		if err != nil {
			return nil, nil, err
		}
		entry = &pooled{conn: conn}
		entry.idle = time.AfterFunc(idleTimeout, func() { p.evict(address, entry) })
		if p.conns == nil {
			p.conns = map[string]*pooled{}
		}
		p.conns[address] = entry
	}
	entry.calls++
	return entry.conn, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if entry.calls--; entry.calls == 0 {
			entry.idle.Reset(idleTimeout)
		}
	}, nil
}

func (p *pool) evict(address string, entry *pooled) {
	p.mu.Lock()
	unused := entry.calls == 0 && p.conns[address] == entry
	if unused {
		delete(p.conns, address)
	}
	p.mu.Unlock()
	if unused {
		_ = entry.conn.Close()
	}
}

// newClient does not block. With retries disabled, gRPC resends only a call that the server is known not to have seen.
func newClient(address string) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(),
		grpc.WithDisableRetry(),
		grpc.WithStatsHandler(statusWatcher{}),
		// The caller and the owner have their own limits.
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		grpc.WithConnectParams(grpc.ConnectParams{
			MinConnectTimeout: dialTimeout,
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
		}),
	)
}
