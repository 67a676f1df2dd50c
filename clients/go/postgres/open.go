package postgres

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	annulus "annulus.invalid/client"
)

// retryDelay separates the attempts on a database without a ring.
const retryDelay = 100 * time.Millisecond

// An enterFunc calls the guard in a transaction that has just begun.
type enterFunc func(context.Context, *session) error

// open retries until it has a transaction on the key's shard for which enter has succeeded.
func (s *Shards) open(ctx context.Context, key string, options pgx.TxOptions, enter enterFunc) (*session, error) {
	ctx, cancel := context.WithTimeout(ctx, s.config.OpenTimeout)
	defer cancel()
	var opened *session
	var final, transient error
	// attempt returns only transient errors, because the router would retry any that wraps a network error.
	attempt := func(ctx context.Context, target annulus.Target) error {
		opened, final = s.tryOpen(ctx, target, options, enter)
		if _, ok := errors.AsType[*transientError](final); !ok {
			return nil
		}
		// The deadline may cut the last attempt short, and then an earlier failure says more.
		if transient == nil || ctx.Err() == nil {
			transient = final
		}
		return transient
	}
	var err error
	if s.ring == nil {
		err = retryWithoutRing(ctx, attempt)
	} else {
		err = s.router.Do(ctx, annulus.OwnerOf(key), attempt)
	}
	if err != nil {
		return nil, err
	}
	return opened, final
}

func retryWithoutRing(ctx context.Context, attempt func(context.Context, annulus.Target) error) error {
	for {
		err := attempt(ctx, annulus.Target{})
		// A moved slot has no other shard to try.
		if _, moved := errors.AsType[*annulus.MovedError](err); moved || err == nil {
			return err
		}
		select {
		case <-time.After(retryDelay):
		case <-ctx.Done():
			return fmt.Errorf("%w: %w; %w", annulus.ErrUnavailable, err, ctx.Err())
		}
	}
}

func (s *Shards) tryOpen(ctx context.Context, target annulus.Target, options pgx.TxOptions, enter enterFunc) (*session, error) {
	var at server
	if target.Node != nil {
		at = server{target.Node.NodeID, target.Node.Endpoint}
	}
	pool, err := s.pools.get(at)
	if err != nil {
		return nil, err
	}
	ctx, interrupt := context.WithCancel(ctx)
	defer interrupt()
	defer context.AfterFunc(pool.lifetime, interrupt)()

	conn, err := pool.Acquire(ctx)
	if err != nil {
		if pool.lifetime.Err() != nil {
			return nil, unavailable(err)
		}
		return nil, connectFailure(err, pool.hasConnected.Load())
	}
	pool.hasConnected.Store(true)

	ctx, cancel := context.WithTimeout(ctx, silenceLimit)
	defer cancel()
	opening := &session{conn: conn, target: target}
	if opening.tx, err = conn.BeginTx(ctx, options); err != nil {
		closeIfStandby(ctx, conn.Conn(), err)
		conn.Release()
		return nil, enterFailure(err)
	}
	if err := enter(ctx, opening); err != nil {
		closeIfStandby(ctx, conn.Conn(), err)
		opening.release(ctx)
		return nil, fmt.Errorf("%s: %w", pool.name, enterFailure(err))
	}
	return opening, nil
}

// closeIfStandby makes the pool discard the connection, because the same name may lead to the primary by now.
func closeIfStandby(ctx context.Context, conn *pgx.Conn, err error) {
	if isFromStandby(err) {
		_ = conn.Close(ctx)
	}
}
