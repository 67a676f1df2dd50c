package postgres

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	annulus "annulus.invalid/client"
)

// VisitOptions configures [Shards.EachShard].
type VisitOptions struct {
	pgx.TxOptions
	// Filtered declares that every statement filters with annulus.is_entered(annulus.slot(tenant_column)).
	Filtered bool
}

// A Visit is one transaction of [Shards.EachShard].
type Visit struct {
	// Node is the shard's node ID, or empty without a ring.
	Node string
	// Slots are those that the transaction has entered. There are none if the database has no guard.
	Slots []int
}

// EachShard calls work in one transaction after another, until each slot has been visited once. During a
// move, a shard can be visited again for other slots. Each visit can fail as [Shards.Transact] does, and
// the earlier ones then stay committed.
func (s *Shards) EachShard(ctx context.Context, options VisitOptions, work func(pgx.Tx, Visit) error) error {
	if s.ring == nil {
		return s.visitDatabase(ctx, options, work)
	}
	table, err := s.table(ctx)
	if err != nil {
		return err
	}
	if !options.Filtered {
		if err := s.checkEnforced(ctx, table); err != nil {
			return err
		}
	}
	for remaining := allSlots(table.Slots()); len(remaining) > 0; {
		var visit Visit
		session, err := s.openSlot(ctx, remaining[0], options.TxOptions, func(ctx context.Context, session *session) (err error) {
			if _, err = session.checkVisit(ctx, options.Filtered); err == nil {
				visit.Node = session.target.Node.NodeID
				visit.Slots, err = session.enterSlots(ctx, remaining)
			}
			return err
		})
		if err != nil {
			return err
		}
		remaining = slices.DeleteFunc(remaining, func(slot int) bool { return slices.Contains(visit.Slots, slot) })
		if err := session.run(ctx, func(tx pgx.Tx) error { return work(tx, visit) }); err != nil {
			return err
		}
	}
	return nil
}

// checkEnforced asks every shard in advance, because a refusal by a later one would leave the work half done.
func (s *Shards) checkEnforced(ctx context.Context, table *annulus.Table) error {
	checked := map[*annulus.Member]bool{}
	for slot := range table.Slots() {
		owners := table.ReadSet(slot)
		if len(owners) == 0 || checked[owners[0]] {
			continue
		}
		checked[owners[0]] = true
		session, err := s.openSlot(ctx, slot, pgx.TxOptions{}, func(ctx context.Context, session *session) error {
			_, err := session.checkVisit(ctx, false)
			return err
		})
		if err != nil {
			return err
		}
		session.release(ctx)
	}
	return nil
}

func (s *Shards) openSlot(ctx context.Context, slot int, options pgx.TxOptions, enter enterFunc) (*session, error) {
	key, err := s.ring.SlotKey(slot)
	if err != nil {
		return nil, err
	}
	return s.open(ctx, key, options, enter)
}

func (s *Shards) visitDatabase(ctx context.Context, options VisitOptions, work func(pgx.Tx, Visit) error) error {
	var visit Visit
	session, err := s.open(ctx, "", options.TxOptions, func(ctx context.Context, session *session) error {
		if skip, err := session.skipsGuard(ctx); skip || err != nil {
			return err
		}
		count, err := session.checkVisit(ctx, options.Filtered)
		if err != nil {
			return err
		}
		visit.Slots, err = session.enterSlots(ctx, allSlots(count))
		if err == nil && len(visit.Slots) < count {
			return fmt.Errorf("%w: it serves %d of %d slots, so the adapter needs its ring", ErrSlotMismatch, len(visit.Slots), count)
		}
		return err
	})
	if err != nil {
		return err
	}
	return session.run(ctx, func(tx pgx.Tx) error { return work(tx, visit) })
}

func allSlots(count int) []int {
	slots := make([]int, count)
	for slot := range slots {
		slots[slot] = slot
	}
	return slots
}
