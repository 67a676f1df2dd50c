package annulus

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"sync"
	"unsafe"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/keyhash"
	"annulus.invalid/client/internal/snapshot"
)

// A Version is a position in a ring's history.
type Version struct {
	// Generation rises at a disaster recovery, and when a deleted ring's name is reused.
	Generation uint64
	Epoch      uint64
}

// Compare returns -1, 0 or 1 if v is older than, equal to or newer than other.
func (v Version) Compare(other Version) int {
	return cmp.Or(cmp.Compare(v.Generation, other.Generation), cmp.Compare(v.Epoch, other.Epoch))
}

// String returns "GENERATION/EPOCH".
func (v Version) String() string { return fmt.Sprintf("%d/%d", v.Generation, v.Epoch) }

// State is a member's place in its lifecycle.
type State string

// The member states. A state that this version does not know appears as StateJoining.
const (
	StateJoining    State = "joining"
	StateCopying    State = "copying"
	StateCatchingUp State = "catching_up"
	StateActive     State = "active"
	StateDraining   State = "draining"
	StateRemoved    State = "removed"
)

// A Member is a node of a ring. Tables share their members with all callers, so do not modify one.
type Member struct {
	NodeID string
	// Endpoint is the host:port of the node's agent.
	Endpoint string
	// Service is the host:port of the node's application or Redis server, or empty.
	Service string
	Zone    string
	Weight  uint32
	State   State
	// Down means that the control plane marked the node down. Try it last.
	Down        bool
	Incarnation uint64
}

func newMember(section *annulusv1.MemberSection) *Member {
	state := StateJoining
	if snapshot.KnownState(section.State) {
		state = State(strings.ToLower(strings.TrimPrefix(section.State.String(), "MEMBER_STATE_")))
	}
	return &Member{
		NodeID:      section.NodeId,
		Endpoint:    section.Endpoint,
		Service:     section.Service,
		Zone:        section.Zone,
		Weight:      section.Weight,
		State:       state,
		Down:        section.Availability != annulusv1.Availability_AVAILABILITY_UP,
		Incarnation: section.Incarnation,
	}
}

// A Table is a ring at one epoch. It is immutable and safe for concurrent use.
type Table struct {
	hasher keyhash.Hasher
	shift  uint32
	// owners holds each slot's first reader, or nil. It is separate so that lookups touch little memory.
	owners []*Member
	// readers holds each slot's read set, padded with nil to stride members.
	readers []*Member
	stride  int
	// readSets holds the handles that readers was resolved from.
	readSets snapshot.Lists

	members   []*Member
	byHandle  map[uint16]*Member
	snapshot  *snapshot.Snapshot
	placement func() (*Placement, error)
}

// newTable reuses the members and read sets of previous, which may be nil.
func newTable(s *snapshot.Snapshot, previous *Table) *Table {
	readSets := s.ReadSets()
	t := &Table{
		hasher:    s.Hasher,
		shift:     64 - s.Header.SlotBits,
		stride:    readSets.RF,
		readSets:  readSets,
		snapshot:  s,
		placement: sync.OnceValues(func() (*Placement, error) { return newPlacement(s) }),
	}
	if previous == nil || previous.stride != t.stride || previous.Slots() != readSets.Len() {
		previous = &Table{snapshot: &snapshot.Snapshot{}}
		t.owners, t.readers = make([]*Member, readSets.Len()), make([]*Member, len(readSets.Handles))
	} else {
		t.owners, t.readers = slices.Clone(previous.owners), slices.Clone(previous.readers)
	}
	isAltered, before := t.resolveMembers(previous), previous.readSets.Handles
	for i, handle := range readSets.Handles {
		if before == nil || handle != before[i] || isAltered[handle] {
			t.readers[i] = t.byHandle[handle]
			if i%t.stride == 0 {
				t.owners[i/t.stride] = t.readers[i]
			}
		}
	}
	return t
}

// resolveMembers sets members and byHandle, and returns by handle whether a member is not that of previous.
func (t *Table) resolveMembers(previous *Table) (isAltered *[snapshot.Missing + 1]bool) {
	isAltered = new([snapshot.Missing + 1]bool)
	sections, before := t.snapshot.Members, previous.snapshot.Members
	if slices.Equal(sections, before) {
		t.members, t.byHandle = previous.members, previous.byHandle
		return isAltered
	}
	t.byHandle = make(map[uint16]*Member, len(sections))
	at := 0
	for _, section := range sections {
		for at < len(before) && before[at].NodeId < section.NodeId {
			at++
		}
		var member *Member
		if at < len(before) && before[at] == section {
			member = previous.members[at]
		} else {
			member, isAltered[section.Handle] = newMember(section), true
		}
		t.members = append(t.members, member)
		t.byHandle[uint16(section.Handle)] = member
	}
	return isAltered
}

// Lookup returns the nodes that serve key, or [ErrNoOwner]. It does not allocate.
func (t *Table) Lookup(key []byte) (Route, error) {
	route := t.route(t.hasher.Sum(key))
	if route.Owner == nil {
		return Route{}, t.noOwner(route.Slot)
	}
	return route, nil
}

func (t *Table) route(hash uint64) Route {
	slot := int(hash >> (t.shift & 63))
	return Route{Owner: t.owners[slot], Slot: slot, Hash: hash, Table: t}
}

// LookupString is [Table.Lookup] for a string key.
func (t *Table) LookupString(key string) (Route, error) { return t.Lookup(readOnlyBytes(key)) }

// readOnlyBytes avoids a copy of the key.
//
// SAFETY: the slice shares the string's memory, so callers must neither change nor keep it.
func readOnlyBytes(s string) []byte { return unsafe.Slice(unsafe.StringData(s), len(s)) }

func (t *Table) noOwner(slot int) error {
	return fmt.Errorf("%w: slot %d of ring %s is unassigned at epoch %d; check `annulus ring show %[3]s`",
		ErrNoOwner, slot, t.Ring(), t.Version().Epoch)
}

// Ring returns the ring's name.
func (t *Table) Ring() string { return t.snapshot.Header.Ring }

// ClusterID returns the cluster's ID as 32 hexadecimal digits.
func (t *Table) ClusterID() string { return hex.EncodeToString(t.snapshot.Header.ClusterId) }

// Version returns the snapshot's generation and epoch.
func (t *Table) Version() Version {
	return Version{Generation: t.snapshot.Header.Generation, Epoch: t.snapshot.Header.Epoch}
}

func (t *Table) newerThan(version Version) bool { return t.Version().Compare(version) > 0 }

// Checksum returns the snapshot's SHA-256 checksum in hexadecimal.
func (t *Table) Checksum() string { return hex.EncodeToString(t.snapshot.Message.Checksum) }

// Slots returns the number of slots, a power of two.
func (t *Table) Slots() int { return len(t.owners) }

// Replication returns the replication factor and the write and read quorums.
func (t *Table) Replication() (rf, w, r int) {
	header := t.snapshot.Header
	return int(header.Rf), int(header.W), int(header.R)
}

// Moving reports whether a transition is running.
func (t *Table) Moving() bool { return t.snapshot.Header.Transition != nil }

// Members returns all members, sorted by node ID.
func (t *Table) Members() []*Member { return slices.Clone(t.members) }

// Member returns the member with this node ID, or nil.
func (t *Table) Member(nodeID string) *Member {
	i, found := slices.BinarySearchFunc(t.members, nodeID, func(m *Member, id string) int { return cmp.Compare(m.NodeID, id) })
	if !found {
		return nil
	}
	return t.members[i]
}

// ReadSet returns the nodes that may answer a slot's reads, owner first. Do not modify the slice. It
// panics unless the slot is below [Table.Slots].
func (t *Table) ReadSet(slot int) []*Member {
	set := t.readers[slot*t.stride:][:t.stride]
	if end := slices.Index(set, nil); end >= 0 {
		set = set[:end]
	}
	return slices.Clip(set)
}

// WriteSet returns the nodes that must receive a slot's writes: during a move, the old replicas and then
// the incoming ones. It allocates only for a moving slot, and is otherwise like [Table.ReadSet].
func (t *Table) WriteSet(slot int) (set []*Member) {
	current := t.snapshot.Slots.At(slot)
	target, listed := t.snapshot.TargetOf(slot)
	if !listed || t.snapshot.Step() < snapshot.StepWriting || slices.Equal(current, target) {
		return t.ReadSet(slot)
	}
	for _, handle := range slices.Concat(current, target) {
		if member := t.byHandle[handle]; !slices.Contains(set, member) {
			set = append(set, member)
		}
	}
	return set
}

// A Route is where a key lives at one epoch.
type Route struct {
	// Owner is the node that orders the key's writes.
	Owner *Member
	Slot  int
	Hash  uint64
	// Table is the snapshot that the route comes from.
	Table *Table
}

// ReadSet returns the nodes that may answer reads, owner first. Do not modify the slice.
func (r Route) ReadSet() []*Member { return r.Table.ReadSet(r.Slot) }

// WriteSet returns the nodes that must receive writes, on both sides of a move. Do not modify the slice.
func (r Route) WriteSet() []*Member { return r.Table.WriteSet(r.Slot) }

// UnderReplicated reports whether the read set is smaller than the replication factor.
func (r Route) UnderReplicated() bool {
	handles, rf := r.Table.snapshot.ReadSet(r.Slot)
	return len(handles) < rf
}
