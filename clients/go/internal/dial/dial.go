// Package dial chooses endpoints and opens gRPC connections to servers, relays and nodes.
package dial

import (
	"log/slog"
	"net/url"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
)

// DefaultConnectTimeout applies where the caller configures none.
const DefaultConnectTimeout = 2 * time.Second

// handshakeTimeout is long, because many clients may reconnect to one server at once.
const handshakeTimeout = 5 * time.Second

// A Dialer opens connections to one kind of peer.
type Dialer struct {
	// TLS is nil for plaintext.
	TLS *TLS
	// Roles lists the roles that the peer's certificate may have.
	Roles []string
	// Ring, if set, is a ring that the peer's certificate must cover.
	Ring           string
	ConnectTimeout time.Duration
	Logger         *slog.Logger
	// Options override the defaults.
	Options []grpc.DialOption
}

// SendOnce keeps gRPC from repeating a call whose message it has sent. It would do that after REFUSED_STREAM, even
// with retries disabled, but HAProxy also sends that code when its server fails during a request.
func SendOnce() grpc.DialOption {
	return grpc.WithDefaultCallOptions(grpc.MaxRetryRPCBufferSize(0))
}

// SetupTimeout returns the time that a connection may take, including the TLS handshake.
func (d Dialer) SetupTimeout() time.Duration {
	if d.TLS != nil {
		return d.ConnectTimeout + handshakeTimeout
	}
	return d.ConnectTimeout
}

// Dial returns a connection that opens on first use, and resolves the name each time it does.
func (d Dialer) Dial(endpoint string) (*grpc.ClientConn, error) {
	credentials := insecure.NewCredentials()
	if d.TLS != nil {
		credentials = newHandshaker(d)
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(credentials),
		grpc.WithNoProxy(),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: d.SetupTimeout(),
		}),
	}
	return grpc.NewClient("passthrough:///"+url.PathEscape(endpoint), append(options, d.Options...)...)
}
