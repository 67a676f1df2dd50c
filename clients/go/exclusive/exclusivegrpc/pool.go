package exclusivegrpc

import (
	"context"
	"crypto/tls"
	"math"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"annulus.invalid/client/internal/dial"
)

const (
	dialTimeout = 2 * time.Second
	idleTimeout = time.Second
)

// pool has one connection per owner, closes it when idle, and replaces it when it has gone silent.
type pool struct {
	tls   *tls.Config
	mu    sync.Mutex
	conns map[string]*pooled
}

type pooled struct {
	conn    *grpc.ClientConn
	calls   int
	idle    *time.Timer
	silence dial.Silence
}

func (p *pool) get(address string) (_ *grpc.ClientConn, release func(), _ error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	entry := p.conns[address]
	if entry == nil || !entry.silence.Begin() {
		entry = &pooled{}
		var err error
		if entry.conn, err = p.newClient(address, &entry.silence); err != nil {
			return nil, nil, err
		}
		entry.silence.Begin()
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
	unused := entry.calls == 0
	if unused && p.conns[address] == entry {
		delete(p.conns, address)
	}
	p.mu.Unlock()
	if unused {
		_ = entry.conn.Close()
	}
}

// newClient does not block.
func (p *pool) newClient(address string, silence *dial.Silence) (*grpc.ClientConn, error) {
	transport := insecure.NewCredentials()
	if p.tls != nil {
		transport = keptAuthority{credentials.NewTLS(p.tls)}
	}
	return grpc.NewClient("passthrough:///"+address, append(silence.Options(),
		grpc.WithTransportCredentials(transport),
		grpc.WithNoProxy(),
		grpc.WithDisableRetry(),
		dial.SendOnce(),
		grpc.WithStatsHandler(statusWatcher{}),
		// The caller and the owner have their own limits.
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		grpc.WithConnectParams(grpc.ConnectParams{
			MinConnectTimeout: dialTimeout,
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
		}),
	)...)
}

// keptAuthority lets a forwarded call keep its :authority, which names the whole service. The handshake still
// checks the owner's certificate against its address.
type keptAuthority struct {
	credentials.TransportCredentials
}

type anyAuthority struct{ credentials.TLSInfo }

func (anyAuthority) ValidateAuthority(string) error { return nil }

func (k keptAuthority) ClientHandshake(ctx context.Context, address string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := k.TransportCredentials.ClientHandshake(ctx, address, raw)
	secure, _ := info.(credentials.TLSInfo)
	return conn, anyAuthority{secure}, err
}
