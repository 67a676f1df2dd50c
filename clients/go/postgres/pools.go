package postgres

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	annulus "annulus.invalid/client"
)

// silenceLimit is how long a server may be silent before the opening tries another connection.
const silenceLimit = 5 * time.Second

// A server is a node at one address of the ring. Without a ring, it is zero.
type server struct{ node, address string }

type pool struct {
	*pgxpool.Pool
	// name identifies the shard in messages.
	name         string
	hasConnected atomic.Bool
	// lifetime ends when the pool starts to close, which interrupts the openings that wait on it.
	lifetime context.Context
	end      context.CancelFunc
}

// pools holds a pool for each server that the ring currently lists.
type pools struct {
	ring     *annulus.Client
	config   Config
	lifetime context.Context
	end      context.CancelFunc

	mu       sync.Mutex
	byServer map[server]*pool
}

func newPools(ring *annulus.Client, config Config) *pools {
	p := &pools{ring: ring, config: config, byServer: map[server]*pool{}}
	p.lifetime, p.end = context.WithCancel(context.Background())
	if ring != nil {
		changes := ring.Changes(p.lifetime)
		go func() {
			for change := range changes {
				p.retireOutdated(change.After)
			}
		}()
	}
	return p
}

func (p *pools) get(at server) (*pool, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.lifetime.Err() != nil {
		return nil, ErrClosed
	}
	if known := p.byServer[at]; known != nil {
		return known, nil
	}
	if p.ring != nil {
		// A lookup from before an address change must not bring the retired pool back.
		if table, err := p.ring.Table(); err == nil && !at.isListedIn(table) {
			return nil, unavailable(fmt.Errorf("%s is no longer at %s", at.node, at.address))
		}
	}
	created, err := p.create(at)
	if err == nil {
		p.byServer[at] = created
	}
	return created, err
}

func (p *pools) create(at server) (created *pool, err error) {
	created = &pool{name: "the database"}
	connString := p.config.ConnString
	if p.ring != nil {
		address := at.address
		if p.config.Address != nil {
			address = p.config.Address(at.node, address)
		}
		created.name = at.node + " at " + address
		if connString, err = withAddress(connString, address); err != nil {
			return nil, err
		}
	}
	config, err := pgxpool.ParseConfig(connString)
	if err != nil {
		return nil, err
	}
	config.ConnConfig.ConnectTimeout = cmp.Or(config.ConnConfig.ConnectTimeout, silenceLimit)
	config.PingTimeout = cmp.Or(config.PingTimeout, silenceLimit)
	if !p.config.InsecureSecrets {
		protectPassword(config, created.name)
	}
	if p.config.Configure != nil {
		p.config.Configure(config)
	}
	if created.Pool, err = pgxpool.NewWithConfig(p.lifetime, config); err != nil {
		return nil, err
	}
	created.lifetime, created.end = context.WithCancel(p.lifetime)
	return created, nil
}

func (p *pools) retireOutdated(table *annulus.Table) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for at, outdated := range p.byServer {
		if !at.isListedIn(table) {
			delete(p.byServer, at)
			outdated.end()
			// Nothing waits for this, because the server may be dead.
			go outdated.Close()
		}
	}
}

func (p *pools) close() {
	p.end()
	p.mu.Lock()
	open := p.byServer
	p.byServer = nil
	p.mu.Unlock()
	for _, pool := range open {
		pool.Close()
	}
}

func (s server) isListedIn(table *annulus.Table) bool {
	member := table.Member(s.node)
	return member != nil && member.Endpoint == s.address
}

// withAddress appends parameters that override the host and port. Changing a parsed configuration would
// leave the first host in its TLS settings, its fallbacks and its choice from the password file.
func withAddress(connString, address string) (string, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return "", err
	}
	if !strings.HasPrefix(connString, "postgres://") && !strings.HasPrefix(connString, "postgresql://") {
		return fmt.Sprintf("%s host='%s' port='%s'", connString, host, port), nil
	}
	separator := "?"
	if strings.Contains(connString, "?") {
		separator = "&"
	}
	return connString + separator + url.Values{"host": {host}, "port": {port}}.Encode(), nil
}
