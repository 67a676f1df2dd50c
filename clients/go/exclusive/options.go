package exclusive

import (
	"crypto/tls"
	"fmt"
	"time"
)

// An Option is a setting for [NewWith].
type Option func(*Service) error

// WithGrace lets the middleware close a request that keeps its slot from moving: this long after [Leaving] is done,
// or at once if the slot or the lease is lost. The handler's context is then canceled, and its reads and writes fail.
//
// A request with a key needs it to hijack its connection, as a WebSocket does. The connection's writes check the
// lease, and it is in flight until the handler has returned and the application has closed it.
func WithGrace(grace time.Duration) Option {
	return func(s *Service) error {
		s.grace, s.closes = grace, true
		return notNegative("the grace", grace)
	}
}

// WithForwardTimeout limits how long a forwarded request waits for its response to start. Without it, or with 0,
// the request waits until the owner is marked down.
func WithForwardTimeout(timeout time.Duration) Option {
	return func(s *Service) error {
		s.forwardTimeout = timeout
		return notNegative("the forward timeout", timeout)
	}
}

// WithTLS makes forwarding and transfers use TLS. A peer's certificate must name the host of its address, unless
// config has a ServerName. Without it, a transfer from another host needs ANNULUS_INSECURE_SECRETS=1.
func WithTLS(config *tls.Config) Option {
	return func(s *Service) error {
		s.tls = config.Clone()
		return nil
	}
}

// WithWorker runs worker for each slot that this node owns.
func WithWorker(worker Worker) Option {
	return func(s *Service) error {
		s.worker = &worker
		return nil
	}
}

// TLS returns a copy of the configuration given to [WithTLS], or nil.
func (s *Service) TLS() *tls.Config {
	return s.tls.Clone()
}

func notNegative(name string, value time.Duration) error {
	if value < 0 {
		return fmt.Errorf("exclusive: %s is %v, expected 0 or more", name, value)
	}
	return nil
}
