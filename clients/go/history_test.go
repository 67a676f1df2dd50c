package annulus

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/snapshot"
)

// ringModel is a ring as a server holds it. A change replaces the slices and maps that it touches.
type ringModel struct {
	members []*annulusv1.MemberSection
	sets    [][]uint16
	rf      int

	// target is nil unless a transition runs. newRF is 0 unless the transition changes the replication.
	target map[uint32][]uint16
	step   uint32
	newRF  int
	// miscount is how many more changed slots the header claims than the target has.
	miscount int
}

// published is a ring at one epoch.
type published struct {
	ringModel
	epoch   uint64
	message *annulusv1.SnapshotBytes
}

func modelMember(nodeID string, handle int) *annulusv1.MemberSection {
	return &annulusv1.MemberSection{
		NodeId: nodeID, Handle: uint32(handle), Zone: "z", Weight: 100, Endpoint: "h:1",
		State: annulusv1.MemberState_MEMBER_STATE_ACTIVE, Availability: annulusv1.Availability_AVAILABILITY_UP,
	}
}

func (m ringModel) randomSet(random *rand.Rand, size int) (set []uint16) {
	for len(set) < min(size, len(m.members)) {
		if handle := uint16(m.members[random.IntN(len(m.members))].Handle); !slices.Contains(set, handle) {
			set = append(set, handle)
		}
	}
	return set
}

// randomRing gives each slot three random replicas, so most sets of a large cluster are distinct.
func randomRing(random *rand.Rand, members, slotBits int) ringModel {
	m := ringModel{rf: 3}
	for handle := range members {
		m.members = append(m.members, modelMember(fmt.Sprint("n", handle), handle))
	}
	for range 1 << slotBits {
		m.sets = append(m.sets, m.randomSet(random, m.rf))
	}
	return m
}

func (m ringModel) withSet(slot int, set ...uint16) ringModel {
	m.sets = slices.Clone(m.sets)
	m.sets[slot] = set
	return m
}

func (m ringModel) withMember(member *annulusv1.MemberSection) ringModel {
	m.members = append(slices.Clone(m.members), member)
	return m
}

func (m ringModel) withAltered(i int, alter func(*annulusv1.MemberSection)) ringModel {
	m.members = slices.Clone(m.members)
	m.members[i] = proto.CloneOf(m.members[i])
	alter(m.members[i])
	return m
}

// withTarget starts a transition of every nth slot.
func (m ringModel) withTarget(random *rand.Rand, n, newRF int) ringModel {
	m.target, m.step, m.newRF = map[uint32][]uint16{}, snapshot.StepWriting, newRF
	for slot := n - 1; slot < len(m.sets); slot += n {
		m.target[uint32(slot)] = m.randomSet(random, cmp.Or(newRF, m.rf))
	}
	return m
}

func padded(sets [][]uint16, rf int) snapshot.Lists {
	lists := snapshot.Lists{RF: rf}
	for _, set := range sets {
		lists.Handles = append(lists.Handles, set...)
		for range rf - len(set) {
			lists.Handles = append(lists.Handles, snapshot.Missing)
		}
	}
	return lists
}

func sortedSets(sets map[uint32][]uint16, rf int) (slots []uint32, lists snapshot.Lists) {
	slots = slices.Sorted(maps.Keys(sets))
	var rows [][]uint16
	for _, slot := range slots {
		rows = append(rows, sets[slot])
	}
	return slots, padded(rows, rf)
}

// publish returns the epoch after previous, which may be the zero value.
func (m ringModel) publish(previous published) published {
	s := testSnapshot(previous.epoch+1, previous.message.GetChecksum())
	s.Header.Rf, s.Header.MemberCount = uint32(m.rf), uint32(len(m.members))
	for 1<<s.Header.SlotBits < len(m.sets) {
		s.Header.SlotBits++
	}
	s.Members = slices.SortedFunc(slices.Values(m.members), func(a, b *annulusv1.MemberSection) int { return cmp.Compare(a.NodeId, b.NodeId) })
	s.Slots = padded(m.sets, m.rf)
	if m.target != nil {
		s.Header.Transition = &annulusv1.TransitionHeader{Id: 1, Step: m.step, ChangedSlots: uint32(len(m.target) + m.miscount)}
		if m.newRF != 0 {
			s.Header.Transition.Replication = &annulusv1.ReplicationHeader{Rf: uint32(m.newRF), W: 1, R: 1}
		}
		s.Changed, s.Target = sortedSets(m.target, cmp.Or(m.newRF, m.rf))
	}
	return published{m, previous.epoch + 1, must(s.Encode())}
}

// slotPairs uses 16 bits for each handle, which is valid though not the shortest.
func slotPairs(sets map[uint32][]uint16, rf int) *annulusv1.SlotPairs {
	slots, lists := sortedSets(sets, rf)
	pairs, previous := &annulusv1.SlotPairs{Bits: 16}, uint32(0)
	for _, slot := range slots {
		pairs.Gaps, previous = append(pairs.Gaps, slot-previous), slot
	}
	for _, handle := range lists.Handles {
		pairs.Handles = append(pairs.Handles, byte(handle>>8), byte(handle))
	}
	return pairs
}

// deltaOf returns the encoded delta, or nil if the slot count or rf changes.
func deltaOf(before, after published) []byte {
	if len(before.sets) != len(after.sets) || before.rf != after.rf {
		return nil
	}
	change := &annulusv1.Delta{
		Base:     &annulusv1.EpochRef{Generation: 1, Epoch: before.epoch, Checksum: before.message.Checksum},
		Checksum: after.message.Checksum,
		Format:   snapshot.Format,
		Header:   after.message.Sections[0],
		Settled:  before.target != nil && after.target == nil && before.newRF == 0,
	}
	old := map[string]*annulusv1.MemberSection{}
	for _, member := range before.members {
		old[member.NodeId] = member
	}
	for _, section := range after.message.Sections[1:][:len(after.members)] {
		member := new(annulusv1.MemberSection)
		must(member, proto.Unmarshal(section, member))
		if !proto.Equal(member, old[member.NodeId]) {
			change.Members = append(change.Members, section)
		}
		delete(old, member.NodeId)
	}
	change.Removed = slices.Sorted(maps.Keys(old))
	changed := map[uint32][]uint16{}
	for slot, set := range after.sets {
		expected, listed := before.target[uint32(slot)]
		if !listed || !change.Settled {
			expected = before.sets[slot]
		}
		if !slices.Equal(set, expected) {
			changed[uint32(slot)] = set
		}
	}
	if len(changed) > 0 {
		change.Slots = slotPairs(changed, after.rf)
	}
	if after.target != nil && (before.target == nil || before.newRF != after.newRF || !maps.EqualFunc(before.target, after.target, slices.Equal)) {
		change.Target = slotPairs(after.target, cmp.Or(after.newRF, after.rf))
	}
	return must(proto.Marshal(change))
}

// follower returns a client without a watch that holds this epoch.
func follower(first published) *Client {
	c := must(newClient(Config{Ring: "users"}))
	return must(c, c.apply(first.message, "test", time.Now()))
}

func takeDelta(c *Client, encoded []byte) error {
	message, err := applyDelta(c.held(), encoded)
	if err != nil {
		return err
	}
	return c.apply(message, "test", time.Now())
}
