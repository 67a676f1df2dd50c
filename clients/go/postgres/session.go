package postgres

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	annulus "annulus.invalid/client"
)

// A session is a connection, from its checkout to the end of its one transaction.
type session struct {
	conn *pgxpool.Conn
	tx   pgx.Tx
	// target is zero without a ring.
	target annulus.Target
}

// run calls work, ends the transaction and releases the connection.
func (s *session) run(ctx context.Context, work func(pgx.Tx) error) error {
	defer s.release(ctx)
	if err := work(s.tx); err != nil {
		return err
	}
	// After a ROLLBACK statement, COMMIT would only warn.
	if conn := s.conn.Conn(); !conn.IsClosed() && conn.PgConn().TxStatus() == 'I' {
		return fmt.Errorf("%w: the function ended its transaction, instead of only returning", pgx.ErrTxClosed)
	}
	return s.tx.Commit(ctx)
}

// release rolls back unless the transaction has ended. If that fails, the pool discards the connection.
func (s *session) release(ctx context.Context) {
	_ = s.tx.Rollback(ctx)
	s.conn.Release()
}

// row leaves no prepared statement in the session, whatever the pool's default is.
func (s *session) row(ctx context.Context, sql string, args ...any) pgx.Row {
	return s.tx.QueryRow(ctx, sql, append([]any{pgx.QueryExecModeExec}, args...)...)
}

// skipsGuard reports whether this is a database without a ring and without a guard.
func (s *session) skipsGuard(ctx context.Context) (missing bool, err error) {
	if s.target.Node == nil {
		err = s.row(ctx, "SELECT to_regnamespace('annulus') IS NULL").Scan(&missing)
	}
	return missing, err
}

func (s *session) enterTenant(ctx context.Context, tenant string) error {
	if skip, err := s.skipsGuard(ctx); skip || err != nil {
		return err
	}
	var routed *int
	if s.target.Node != nil {
		routed = &s.target.Route.Slot
	}
	// Entering another slot could fail with AN001, which would be retried until the deadline.
	const enter = `SELECT slot, CASE WHEN slot = coalesce($2::integer, slot) THEN annulus.enter(slot) END
		FROM annulus.slot($1::text) slot`
	var slot int
	if err := s.row(ctx, enter, tenant, routed).Scan(&slot, nil); err != nil {
		return err
	}
	if routed != nil && slot != *routed {
		return fmt.Errorf("%w: it puts tenant %s in slot %d, but the client routed by slot %d; "+
			"the ring's hash and slot bits, and Config.Modulus, must match the tables file", ErrSlotMismatch, tenant, slot, *routed)
	}
	return nil
}

// checkVisit fails unless a visit would see exactly the rows of its slots, and returns the slot count.
func (s *session) checkVisit(ctx context.Context, filtered bool) (count int, err error) {
	var enforced bool
	if err := s.row(ctx, "SELECT annulus.slot_count(), annulus.is_enforced()").Scan(&count, &enforced); err != nil {
		return 0, err
	}
	if table := s.target.Route.Table; table != nil && table.Slots() != count {
		return 0, fmt.Errorf("%w: it has %d slots, but the ring has %d; the ring's slot bits must match the tables file",
			ErrSlotMismatch, count, table.Slots())
	}
	if !enforced && !filtered {
		return 0, fmt.Errorf("%w, because the database is not enforced or the role bypasses row security; "+
			"filter with annulus.is_entered(annulus.slot(TENANT_COLUMN)), and set VisitOptions.Filtered", ErrNotEnforced)
	}
	return count, nil
}

// enterSlots enters the first slot and any others that the shard serves, and returns them.
func (s *session) enterSlots(ctx context.Context, slots []int) (entered []int, err error) {
	// If the first slot has left, this refusal tells the router where it is.
	if err := s.row(ctx, "SELECT annulus.enter($1::integer)", slots[0]).Scan(nil); err != nil {
		return nil, err
	}
	assigned := slots
	if table := s.target.Route.Table; table != nil {
		assigned = slices.DeleteFunc(slices.Clone(slots), func(slot int) bool {
			return !slices.Contains(table.ReadSet(slot), s.target.Route.Owner)
		})
	}
	// Until its first activation, a shard with data would enter other shards' slots too.
	const enter = `SELECT annulus.enter_any(
		CASE WHEN EXISTS (SELECT FROM annulus.standalone) THEN $2::integer[] ELSE $1::integer[] END)`
	err = s.row(ctx, enter, slots, assigned).Scan(&entered)
	return entered, err
}
