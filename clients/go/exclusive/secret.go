package exclusive

import (
	"context"
	"crypto/subtle"
	"errors"
	"net"
	"net/http"
	"os"
	"strings"
)

const headerSecret = "Annulus-Hook-Secret"

var (
	errNoSecret = errors.New("this service has no hook secret; give the sidecars and the services the same ANNULUS_HOOK_SECRET, " +
		"or set ANNULUS_HOOK_SECRET_OPTIONAL=1 to let any caller read and delete its state")
	errWrongSecret = errors.New("the hook secret is missing or wrong; give the sidecars and the services the same ANNULUS_HOOK_SECRET")
	errPlaintext   = errors.New("the hook secret would go to another host in plaintext; use TLS between services, " +
		"or set ANNULUS_INSECURE_SECRETS=1")
)

// secrets are those of which a hook needs one, unless they are optional.
type secrets struct {
	listed          []string
	optional        bool
	allowsPlaintext bool
}

func secretsFromEnvironment() secrets {
	s := secrets{
		optional:        os.Getenv("ANNULUS_HOOK_SECRET_OPTIONAL") == "1",
		allowsPlaintext: os.Getenv("ANNULUS_INSECURE_SECRETS") == "1",
	}
	for secret := range strings.SplitSeq(os.Getenv("ANNULUS_HOOK_SECRET"), ",") {
		if secret = strings.TrimSpace(secret); secret != "" {
			s.listed = append(s.listed, secret)
		}
	}
	return s
}

func (s secrets) check(sent string) error {
	if s.optional {
		return nil
	}
	if len(s.listed) == 0 {
		return errNoSecret
	}
	for _, secret := range s.listed {
		if subtle.ConstantTimeCompare([]byte(secret), []byte(sent)) == 1 {
			return nil
		}
	}
	return errWrongSecret
}

// localOnly reports whether transfers may carry a secret only within this host.
func (s *Service) localOnly() bool {
	return s.tls == nil && !s.secrets.allowsPlaintext
}

// newLocalTransport returns a plaintext transport that reaches only this host or pod.
func newLocalTransport() *http.Transport {
	transport := newTransport(nil)
	dial := transport.DialContext
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		// The kernel reaches an address of its own from that same address.
		own, peer := conn.LocalAddr().(*net.TCPAddr).IP, conn.RemoteAddr().(*net.TCPAddr).IP
		if !peer.IsLoopback() && !peer.Equal(own) {
			_ = conn.Close()
			return nil, errPlaintext
		}
		return conn, nil
	}
	return transport
}
