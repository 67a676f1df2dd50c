package annulus

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"
	"weak"

	"google.golang.org/protobuf/proto"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/snapshot"
)

// changesOf returns changes of a ring by name. Some make it invalid.
func changesOf(m ringModel, random *rand.Rand) map[string]func() ringModel {
	type section = annulusv1.MemberSection
	at, slot := random.IntN(len(m.members)), random.IntN(len(m.sets))
	handle := uint16(m.members[at].Handle)
	newcomer := modelMember(fmt.Sprint("m", random.Uint32()), random.IntN(300))
	altered := func(alter func(*section)) func() ringModel {
		return func() ringModel { return m.withAltered(at, alter) }
	}
	edited := func(edit func(*ringModel)) func() ringModel {
		return func() ringModel {
			next := m
			next.members, next.sets, next.target = slices.Clone(m.members), slices.Clone(m.sets), maps.Clone(m.target)
			edit(&next)
			return next
		}
	}
	changes := map[string]func() ringModel{
		"join":    func() ringModel { return m.withMember(newcomer) },
		"replace": altered(func(member *section) { member.NodeId = newcomer.NodeId }),
		"alter": altered(func(member *section) {
			member.State, member.Availability = annulusv1.MemberState(1+random.IntN(6)), annulusv1.Availability(1+random.IntN(2))
		}),
		"unknown state": altered(func(member *section) { member.State = 99 }),
		"join in unknown state": func() ringModel {
			newcomer.State = 99
			return m.withMember(newcomer)
		},
		"new handle": altered(func(member *section) { member.Handle = newcomer.Handle }),
		"vanish":     edited(func(next *ringModel) { next.members = slices.Delete(next.members, at, at+1) }),
		"leave": edited(func(next *ringModel) {
			next.members = slices.Delete(next.members, at, at+1)
			for slot, set := range m.sets {
				if slices.Contains(set, handle) {
					next.sets[slot] = next.randomSet(random, len(set))
				}
			}
		}),
		"reassign":     func() ringModel { return m.withSet(slot, m.randomSet(random, random.IntN(m.rf+1))...) },
		"stray handle": func() ringModel { return m.withSet(slot, uint16(newcomer.Handle)) },
		"handle twice": func() ringModel { return m.withSet(slot, handle, handle) },
		"new target":   func() ringModel { return m.withTarget(random, 1+random.IntN(3), 0) },
	}
	if m.target == nil {
		changes["convert"] = edited(func(next *ringModel) { next.sets = slices.Repeat(m.sets, 128)[:16+2048-len(m.sets)] })
		changes["new rf"] = func() ringModel { return m.withTarget(random, 1, 2+random.IntN(3)) }
		return changes
	}
	maps.Copy(changes, map[string]func() ringModel{
		"step":   edited(func(next *ringModel) { next.step = []uint32{1, 2, 6, 9}[random.IntN(4)] }),
		"switch": edited(func(next *ringModel) { next.step = snapshot.StepSwitched }),
		"finish some": edited(func(next *ringModel) {
			for slot := range m.sets {
				if set, listed := m.target[uint32(slot)]; listed && m.newRF == 0 && random.IntN(4) == 0 {
					next.sets[slot] = set
				}
			}
		}),
		"retarget":     edited(func(next *ringModel) { next.target[uint32(slot)] = m.randomSet(random, 2) }),
		"empty target": edited(func(next *ringModel) { next.target[uint32(slot)] = nil }),
		"stray target": edited(func(next *ringModel) { next.target[uint32(slot)] = []uint16{uint16(newcomer.Handle)} }),
		"miscount":     edited(func(next *ringModel) { next.miscount = 1 }),
		"abort":        edited(func(next *ringModel) { next.target, next.newRF = nil, 0 }),
		"settle": edited(func(next *ringModel) {
			for slot, set := range m.target {
				next.sets[slot] = set
			}
			next.rf, next.target, next.newRF = cmp.Or(m.newRF, m.rf), nil, 0
		}),
	})
	return changes
}

// checkTable compares a table with one that was built from its message alone, and with the model.
func checkTable(t *testing.T, label string, table, rebuilt *Table, m ringModel) {
	t.Helper()
	found, expected := table.snapshot, rebuilt.snapshot
	if !slices.Equal(found.Slots.Handles, expected.Slots.Handles) || !slices.Equal(found.Changed, expected.Changed) ||
		!slices.Equal(found.Target.Handles, expected.Target.Handles) || !proto.Equal(found.Header, expected.Header) ||
		!slices.EqualFunc(table.members, rebuilt.members, func(a, b *Member) bool { return *a == *b }) {
		t.Fatalf("%s: the snapshot differs from a full rebuild", label)
	}
	byHandle := map[uint16]*Member{}
	for _, member := range m.members {
		byHandle[uint16(member.Handle)] = table.Member(member.NodeId)
	}
	isMember := func(member *Member, handle uint16) bool { return member == byHandle[handle] }
	for slot, reads := range m.sets {
		writes := reads
		if target, listed := m.target[uint32(slot)]; listed && m.step >= snapshot.StepWriting {
			isOld := func(handle uint16) bool { return slices.Contains(m.sets[slot], handle) }
			writes = slices.Concat(reads, slices.DeleteFunc(slices.Clone(target), isOld))
			if m.step == snapshot.StepSwitched {
				reads = target
			}
		}
		var owner *Member
		if len(reads) > 0 {
			owner = byHandle[reads[0]]
		}
		if table.owners[slot] != owner || !slices.EqualFunc(table.ReadSet(slot), reads, isMember) || !slices.EqualFunc(table.WriteSet(slot), writes, isMember) {
			t.Fatalf("%s: slot %d should be read at %v and written at %v", label, slot, reads, writes)
		}
	}
}

func TestRandomDeltasGiveTheTableOrRejectionOfTheirSnapshots(t *testing.T) {
	outcomes := map[string]bool{}
	for seed := range uint64(4) {
		random := rand.New(rand.NewPCG(seed, 0))
		held := randomRing(random, 12, 11).publish(published{})
		c, rebuilt := follower(held), open(held.message, "users")
		for round := range 70 {
			changes := changesOf(held.ringModel, random)
			name := slices.Sorted(maps.Keys(changes))[random.IntN(len(changes))]
			label := fmt.Sprintf("seed %d, round %d, %s", seed, round, name)
			next, before := changes[name]().publish(held), c.table.Load()
			var err error
			if encoded := deltaOf(held, next); encoded != nil {
				err = takeDelta(c, encoded)
			} else {
				err = c.apply(next.message, "test", time.Now())
			}
			full, expected := snapshot.Open(next.message, snapshot.Expect{Ring: "users"})
			if fmt.Sprint(err) != fmt.Sprint(expected) {
				t.Fatalf("%s: found %v, expected %v", label, err, expected)
			}
			checkTable(t, label+", the previous table", before, rebuilt, held.ringModel)
			if reason, rejected := errors.AsType[snapshot.Reason](err); rejected {
				outcomes[string(reason)] = true
				equal(t, label+" changes nothing", c.table.Load() == before, true)
				continue
			}
			outcomes[name], held, rebuilt = true, next, newTable(full, nil)
			checkTable(t, label, c.table.Load(), rebuilt, held.ringModel)
		}
	}
	for _, name := range []string{"join", "leave", "alter", "switch", "finish some", "retarget", "settle", "convert", "new rf", "sense", "malformed", "unknown_state"} {
		equal(t, name+" occurred", outcomes[name], true)
	}
}

func TestADeltaWithAFlippedByteIsRejectedAsItsSnapshotIs(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 0))
	held := randomRing(random, 5, 3).withTarget(random, 2, 0).publish(published{})
	good, rejected := deltaOf(held, held.withMember(modelMember("n9", 9)).withSet(2, 9).publish(held)), 0
	for i := range good {
		c, flipped, change := follower(held), slices.Clone(good), new(annulusv1.Delta)
		flipped[i] ^= 1
		if proto.Unmarshal(flipped, change) != nil {
			continue
		}
		message, err := snapshot.Apply(c.held(), change)
		if err != nil {
			continue
		}
		// A clone shares no section with the held snapshot.
		_, expected := snapshot.Open(proto.CloneOf(message), snapshot.Expect{Ring: "users", Held: c.held()})
		equal(t, fmt.Sprint("byte ", i), fmt.Sprint(c.apply(message, "test", time.Now())), fmt.Sprint(expected))
		if expected != nil {
			rejected++
		}
	}
	equal(t, "a third are rejected", rejected > len(good)/3, true)
}

func TestAMemberCannotLeaveWhileOnlyAnUnchangedTargetNamesIt(t *testing.T) {
	without := randomRing(rand.New(rand.NewPCG(1, 0)), 5, 3)
	without.target, without.step = map[uint32][]uint16{1: {9}}, snapshot.StepWriting
	held := without.withMember(modelMember("n9", 9)).publish(published{})
	equal(t, "rejected", errors.Is(takeDelta(follower(held), deltaOf(held, without.publish(held))), snapshot.Sense), true)
}

func TestADeltaReusesWhatItLeavesAloneAndReleasesTheRest(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 0))
	held := randomRing(random, 12, 11).withTarget(random, 2, 0).publish(published{})
	c := follower(held)
	before := c.table.Load()
	finished := held.withMember(modelMember("first", 12)).withSet(1, held.target[1]...)
	equal(t, "apply", takeDelta(c, deltaOf(held, finished.publish(held))), nil)
	after := c.table.Load()
	equal(t, "same member", after.Member("n0") == before.Member("n0"), true)
	equal(t, "same target", &after.snapshot.Target.Handles[0] == &before.snapshot.Target.Handles[0], true)
	equal(t, "a finished slot writes to its read set", &after.WriteSet(1)[0] == &after.ReadSet(1)[0], true)

	table, decoded := weak.Make(before), weak.Make(before.snapshot)
	runtime.GC()
	equal(t, "the previous epoch is released", table.Value() == nil && decoded.Value() == nil, true)
	runtime.KeepAlive(c)
}

// BenchmarkEpoch measures the time from the received bytes of a snapshot or delta to a table.
func BenchmarkEpoch(b *testing.B) {
	for _, size := range []struct{ members, slotBits int }{{120, 14}, {1_000, 17}, {10_000, 18}} {
		random := rand.New(rand.NewPCG(1, 0))
		ring := randomRing(random, size.members, size.slotBits)
		moving := ring.withTarget(random, 2, 0)
		down := func(member *annulusv1.MemberSection) { member.Availability = annulusv1.Availability_AVAILABILITY_DOWN }
		left := randomRing(random, size.members-1, size.slotBits)
		prefix := fmt.Sprintf("%d members, 2^%d slots/", size.members, size.slotBits)
		b.Run(prefix+"a full snapshot", func(b *testing.B) {
			encoded := must(proto.Marshal(ring.publish(published{}).message))
			for b.Loop() {
				message := new(annulusv1.SnapshotBytes)
				open(must(message, proto.Unmarshal(encoded, message)), "users")
			}
		})
		for _, epoch := range []struct {
			name     string
			from, to ringModel
		}{
			{"one slot", ring, ring.withSet(1, moving.target[1]...)},
			{"one slot, half of all moving", moving, moving.withSet(1, moving.target[1]...)},
			{"a member is down", ring, ring.withAltered(0, down)},
			{"a member leaves", left.withMember(modelMember("drained", size.members-1)), left},
		} {
			b.Run(prefix+epoch.name, func(b *testing.B) {
				held := epoch.from.publish(published{})
				c, encoded := follower(held), deltaOf(held, epoch.to.publish(held))
				before := c.table.Load()
				for b.Loop() {
					c.table.Store(before)
					must(c, takeDelta(c, encoded))
				}
			})
		}
	}
}
