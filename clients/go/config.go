package annulus

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"annulus.invalid/client/internal/dial"
	"annulus.invalid/client/internal/snapshot"
)

// Config configures a [Client]. It needs Ring, and Endpoints or File.
type Config struct {
	// Endpoints are servers or relays, as host:port. An item may be a comma-separated list.
	Endpoints []string
	Ring      string
	// CacheDir keeps the last two snapshots, so that the client can start without a server. With TLS, it
	// also keeps the revocations.
	CacheDir string
	// File is a snapshot from `annulus ring export`. It is read once.
	File string
	// ClusterID, as 32 hexadecimal digits, rejects other clusters. By default, the first snapshot sets it.
	ClusterID string
	// Name identifies the client in `annulus watchers`: at most 128 printable bytes. Default "annulus-go".
	Name string
	// MaxAge makes lookups fail with [ErrStale] when a server last confirmed the snapshot longer ago than
	// this. Servers confirm every 5 s. Zero means no limit.
	MaxAge time.Duration
	// TLS enables mutual TLS.
	TLS *TLS
	// Logger gets rejected updates, and a warning every 30 s while no server works. Default [slog.Default].
	Logger *slog.Logger

	// ConnectTimeout limits a connection attempt. A TLS handshake may take 5 s more. Default 2 s.
	ConnectTimeout time.Duration
	// SilenceTimeout is the time without a message after which the client reconnects. Default 15 s.
	SilenceTimeout time.Duration
	// MinBackoff and MaxBackoff bound the random pause between connection attempts: its upper limit
	// doubles from the first to the second. Default 100 ms and 5 s.
	MinBackoff, MaxBackoff time.Duration
}

// normalize validates the configuration and fills in the defaults.
func (c *Config) normalize() (err error) {
	if c.Endpoints, err = dial.ParseEndpoints(c.Endpoints); err != nil {
		return err
	}
	c.Name = cmp.Or(c.Name, "annulus-go")
	c.Logger = cmp.Or(c.Logger, slog.Default()).With("ring", c.Ring)
	c.ConnectTimeout = cmp.Or(c.ConnectTimeout, dial.DefaultConnectTimeout)
	c.SilenceTimeout = cmp.Or(c.SilenceTimeout, 15*time.Second)
	c.MaxBackoff = cmp.Or(c.MaxBackoff, max(c.MinBackoff, 5*time.Second))
	c.MinBackoff = cmp.Or(c.MinBackoff, min(c.MaxBackoff, 100*time.Millisecond))
	unprintable := func(r rune) bool { return !unicode.IsPrint(r) }
	switch {
	case !snapshot.ValidName(c.Ring):
		return fmt.Errorf("ring name %q is not %s", c.Ring, snapshot.NameRule)
	case len(c.Name) > 128 || !utf8.ValidString(c.Name) || strings.ContainsFunc(c.Name, unprintable):
		return fmt.Errorf("client name %q is not at most 128 printable bytes", c.Name)
	case min(c.MaxAge, c.ConnectTimeout, c.SilenceTimeout, c.MinBackoff, c.MaxBackoff) < 0:
		return errors.New("a duration in Config is negative")
	case c.MinBackoff > c.MaxBackoff:
		return fmt.Errorf("Config.MinBackoff is %v, expected at most MaxBackoff, %v", c.MinBackoff, c.MaxBackoff)
	}
	return nil
}

// TLS holds the credentials for mutual TLS. Share one between all clients of a cluster, including admin
// clients: it also holds the revocations that a [Client] learns.
type TLS = dial.TLS

// LoadTLS reads a CA file, a certificate and its key, all in PEM, and fails if they are unusable.
//
// Each new connection reads the files again, so they can be rotated. If the new contents are unusable,
// it logs a warning and keeps the previous ones. A connection is closed when its peer's identity is
// revoked or its peer's certificate expires.
func LoadTLS(caFile, certFile, keyFile string) (*TLS, error) {
	return dial.LoadTLS(caFile, certFile, keyFile)
}
