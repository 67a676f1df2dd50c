// Package postgres runs pgx transactions on their tenants' shards, also while the tenants move.
//
// Only the opening of a transaction is retried: the lookup, the connection, BEGIN and annulus.enter. The
// application's function runs at most once.
//
// A tenant is an integer, a string, or a UUID as a pgtype.UUID or any [16]byte type.
package postgres

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	annulus "annulus.invalid/client"
)

// Config configures [Shards].
type Config struct {
	// ConnString is for [pgxpool.ParseConfig], so the PG variables apply too. With a ring, each shard's
	// address replaces its host and port.
	ConnString string
	// Configure, if set, adjusts each pool's configuration before the pool is created.
	Configure func(*pgxpool.Config)
	// Address, if set, maps a node and its host:port in the ring to the host:port to connect to, such as
	// its pooler's.
	Address func(node, address string) string
	// OpenTimeout limits the retries of a transaction's opening, but not the transaction. Default 30 s.
	OpenTimeout time.Duration
	// Modulus is the tables file's modulus, if it has slot_function = "modulo".
	Modulus int
	// TextTenants declares that the tenant columns are text, and so allows a UUID in another spelling than PostgreSQL prints.
	TextTenants bool
	// InsecureSecrets lets a password go to a shard on another host although no sslmode is set.
	InsecureSecrets bool
}

// Shards has one connection pool per shard. It is safe for concurrent use.
type Shards struct {
	config Config
	pools  *pools
	// ring and router are nil for one database without a ring.
	ring   *annulus.Client
	router *annulus.Router
}

// New returns the shards of a ring, and connects to each on first use. If ring is nil, every tenant is in
// the database that config.ConnString names.
func New(ring *annulus.Client, config Config) (*Shards, error) {
	if config.Modulus < 0 {
		return nil, fmt.Errorf("the modulus is %d, but cannot be negative", config.Modulus)
	}
	if _, err := pgxpool.ParseConfig(config.ConnString); err != nil {
		return nil, err
	}
	config.OpenTimeout = cmp.Or(max(config.OpenTimeout, 0), 30*time.Second)
	s := &Shards{config: config, pools: newPools(ring, config), ring: ring}
	if ring != nil {
		s.router = annulus.NewRouter(ring, annulus.RouterConfig{MaxAttempts: math.MaxInt})
	}
	return s, nil
}

// Close fails the calls that are still opening, waits for the open transactions, and closes the pools but
// not the ring.
func (s *Shards) Close() { s.pools.close() }

// Transact calls work once, in a transaction on the tenant's shard, and commits unless it fails or panics.
// The errors of work and of COMMIT are returned unchanged. If the connection breaks during COMMIT, the
// transaction may have committed. If work ignores a failed statement, the error is
// [pgx.ErrTxCommitRollback], and if it ends the transaction itself, [pgx.ErrTxClosed].
//
// If the transaction cannot be opened, work is not called. The error wraps its cause, and also
// [annulus.ErrUnavailable] if the opening was retried until its deadline.
func (s *Shards) Transact(ctx context.Context, tenant any, work func(pgx.Tx) error) error {
	return s.TransactWith(ctx, tenant, pgx.TxOptions{}, work)
}

// TransactWith is [Shards.Transact] with an isolation level or access mode.
func (s *Shards) TransactWith(ctx context.Context, tenant any, options pgx.TxOptions, work func(pgx.Tx) error) error {
	text, err := tenantText(tenant, s.config.TextTenants)
	if err != nil {
		return err
	}
	key, err := s.routingKey(ctx, text)
	if err != nil {
		return err
	}
	session, err := s.open(ctx, key, options, func(ctx context.Context, session *session) error {
		return session.enterTenant(ctx, text)
	})
	if err != nil {
		return err
	}
	return session.run(ctx, work)
}

func (s *Shards) routingKey(ctx context.Context, tenant string) (string, error) {
	if s.config.Modulus == 0 {
		return tenant, nil
	}
	slot, err := moduloSlot(tenant, s.config.Modulus)
	if err != nil || s.ring == nil {
		return "", err
	}
	if _, err := s.table(ctx); err != nil {
		return "", err
	}
	return s.ring.SlotKey(slot)
}

// table waits for the ring's first snapshot.
func (s *Shards) table(ctx context.Context) (*annulus.Table, error) {
	ctx, cancel := context.WithTimeout(ctx, s.config.OpenTimeout)
	defer cancel()
	if err := s.ring.WaitFor(ctx, 1); err != nil {
		return nil, err
	}
	return s.ring.Table()
}
