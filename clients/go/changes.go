package annulus

import (
	"context"
	"iter"
	"slices"
)

// A Change is the difference between two tables.
type Change struct {
	// Before is nil if After is the client's first table.
	Before, After *Table
	// Joined, Left and Altered hold sorted node IDs. A member is altered if any of its fields changed.
	Joined, Left, Altered []string
	// Moved holds the slots whose read set has other nodes or another order. If the slot count changed,
	// they are slots of the larger table. It holds every slot if epochs were skipped, because a slot may
	// have left and returned meanwhile, and if the generation or the hash changed.
	Moved []int
}

// Changes yields what changes after this call, until ctx ends or the client is closed. Nothing is
// queued: a slow reader gets several epochs as one change. Each change takes O(members + slots).
func (c *Client) Changes(ctx context.Context) iter.Seq[Change] {
	start := c.table.Load()
	return func(yield func(Change) bool) {
		for before := start; ctx.Err() == nil; {
			after, err := c.await(ctx, func(t *Table) bool { return t != before })
			if err != nil || !yield(diff(before, after)) {
				return
			}
			before = after
		}
	}
}

func diff(before, after *Table) Change {
	change := Change{Before: before, After: after}
	continuous := before != nil && before.hasher == after.hasher &&
		before.Version().Generation == after.Version().Generation && after.Version().Epoch <= before.Version().Epoch+1
	if before == nil {
		before = &Table{owners: []*Member{nil}}
	}
	for _, member := range after.members {
		if old := before.Member(member.NodeID); old == nil {
			change.Joined = append(change.Joined, member.NodeID)
		} else if *old != *member {
			change.Altered = append(change.Altered, member.NodeID)
		}
	}
	for _, member := range before.members {
		if after.Member(member.NodeID) == nil {
			change.Left = append(change.Left, member.NodeID)
		}
	}
	slots := max(before.Slots(), after.Slots())
	sameNode := func(a, b *Member) bool { return a == b || a.NodeID == b.NodeID }
	for slot := range slots {
		from, to := before.ReadSet(slot/(slots/before.Slots())), after.ReadSet(slot/(slots/after.Slots()))
		if !continuous || !slices.EqualFunc(from, to, sameNode) {
			change.Moved = append(change.Moved, slot)
		}
	}
	return change
}
