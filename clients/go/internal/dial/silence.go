package dial

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/stats"
)

// maxSilence is how long calls may go unanswered before new ones take another connection.
const maxSilence = 3 * time.Second

// Silence notices a connection that has stopped delivering, as when its peer's name has moved to another host.
// Frequent pings would tell too, but gRPC servers close a connection that sends them.
type Silence struct {
	// since is when the first call began that nothing has been received after.
	since atomic.Pointer[time.Time]
}

// Begin notes a new call. It reports false if the call should take another connection.
func (s *Silence) Begin() bool {
	if since := s.since.Load(); since != nil {
		return time.Since(*since) < maxSilence
	}
	now := time.Now()
	s.since.Store(&now)
	return true
}

// Options returns the options for the connection. They also end open streams whose peer's host has vanished.
func (s *Silence) Options() []grpc.DialOption {
	probes := net.KeepAliveConfig{Enable: true, Idle: 2 * time.Second, Interval: 2 * time.Second, Count: 3}
	return []grpc.DialOption{
		grpc.WithStatsHandler(s),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return (&net.Dialer{KeepAliveConfig: probes}).DialContext(ctx, "tcp", address)
		}),
		// Servers accept a ping every 5 minutes. The timeout also limits how long TCP resends.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 6 * time.Minute, Timeout: 10 * time.Second}),
	}
}

// HandleRPC implements [stats.Handler].
func (s *Silence) HandleRPC(_ context.Context, event stats.RPCStats) {
	switch event.(type) {
	case *stats.InHeader, *stats.InPayload, *stats.InTrailer:
		s.since.Store(nil)
	}
}

// TagRPC implements [stats.Handler].
func (*Silence) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

// TagConn implements [stats.Handler].
func (*Silence) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

// HandleConn implements [stats.Handler].
func (*Silence) HandleConn(context.Context, stats.ConnStats) {}
