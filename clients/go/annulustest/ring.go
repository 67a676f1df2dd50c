// Package annulustest provides a ring for tests, which needs no cluster.
//
// A [Ring] feeds a real [annulus.Client] with snapshots that the test controls. Each method applies its
// epoch before it returns. Placement is deterministic and moves few slots when members change, but it
// differs from a cluster's, and ignores zones and all weights.
package annulustest

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/keyhash"
	"annulus.invalid/client/internal/snapshot"
	"annulus.invalid/client/internal/testhook"
)

// Config describes a ring. The zero value is valid.
type Config struct {
	// Name is the ring's name. Default "test".
	Name string
	// RF is the replication factor, 1 to 7. Default 1.
	RF int
	// SlotBits gives the ring 2^SlotBits slots, 1 to 20. Default 8.
	SlotBits int
	// HashTags hashes only the {hash tag} of a key that has one.
	HashTags bool
}

// A Ring is a test's control plane. It is safe for concurrent use. Its methods panic on invalid input,
// such as a duplicate node ID.
type Ring struct {
	config Config
	hash   string
	client *annulus.Client
	apply  func(*annulusv1.SnapshotBytes) error

	mu       sync.Mutex
	epoch    uint64
	checksum []byte
	members  []annulus.Member
	// sets holds each slot's node IDs.
	sets [][]string
}

// Members returns a member for each node ID.
func Members(nodeIDs ...string) []annulus.Member {
	members := make([]annulus.Member, len(nodeIDs))
	for i, id := range nodeIDs {
		members[i].NodeID = id
	}
	return members
}

// NewRing returns a ring at epoch 1. It starts no goroutine, so it needs no cleanup.
//
// A member needs only its NodeID. By default, it is up and active, with weight 100, zone "z1" and the
// endpoint "NODE.invalid:7000".
func NewRing(config Config, members ...annulus.Member) *Ring {
	config.Name, config.RF, config.SlotBits = cmp.Or(config.Name, "test"), cmp.Or(config.RF, 1), cmp.Or(config.SlotBits, 8)
	if config.RF < 1 || config.RF > snapshot.MaxRF || config.SlotBits < 1 || config.SlotBits > snapshot.MaxSlotBits {
		panic(fmt.Sprintf("annulustest: RF is %d and SlotBits is %d, expected 1 to 7 and 1 to 20", config.RF, config.SlotBits))
	}
	client, apply, err := testhook.NewClient(config.Name)
	check(err)
	r := &Ring{config: config, hash: "xxh3-64", client: client.(*annulus.Client), apply: apply, checksum: make([]byte, 32)}
	if config.HashTags {
		r.hash += "+tags"
	}
	r.Advance(members...)
	return r
}

// Client returns the client that follows this ring.
func (r *Ring) Client() *annulus.Client { return r.client }

// Advance publishes an epoch with exactly these members, and places all slots anew. A member that is
// down keeps its slots. It returns the epoch.
func (r *Ring) Advance(members ...annulus.Member) uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.publish(members, r.place(members), nil)
}

// BeginMove publishes an epoch in the middle of a move to these members: read sets are unchanged, and
// write sets include the incoming replicas. [Ring.Advance] completes or aborts the move, depending on
// its members. It returns the epoch.
func (r *Ring) BeginMove(members ...annulus.Member) uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	all := slices.Clone(members)
	for i, member := range all {
		if !contains(r.members, member.NodeID) {
			all[i].State = cmp.Or(member.State, annulus.StateJoining)
		}
	}
	for _, member := range r.members {
		if !contains(members, member.NodeID) {
			member.State = annulus.StateDraining
			all = append(all, member)
		}
	}
	return r.publish(all, r.sets, r.place(members))
}

// Assign publishes an epoch in which these members serve key's slot, owner first. It ends any move, and
// lasts until the next [Ring.Advance]. It returns the epoch.
func (r *Ring) Assign(key string, nodeIDs ...string) uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	hasher, err := keyhash.New(r.hash, 0, false)
	check(err)
	sets := slices.Clone(r.sets)
	sets[hasher.Sum([]byte(key))>>(64-r.config.SlotBits)] = slices.Clone(nodeIDs)
	return r.publish(r.members, sets, nil)
}

func contains(members []annulus.Member, nodeID string) bool {
	return slices.ContainsFunc(members, func(m annulus.Member) bool { return m.NodeID == nodeID })
}

// place chooses each slot's replicas by rendezvous hashing.
func (r *Ring) place(members []annulus.Member) [][]string {
	sets := make([][]string, 1<<r.config.SlotBits)
	bids := make([]uint64, len(members))
	for slot := range sets {
		hasher, err := keyhash.New("xxh3-64", uint64(slot), false)
		check(err)
		for i, member := range members {
			bids[i] = hasher.Sum([]byte(member.NodeID)) | 1
		}
		for range min(r.config.RF, len(members)) {
			best := slices.Index(bids, slices.Max(bids))
			sets[slot], bids[best] = append(sets[slot], members[best].NodeID), 0
		}
	}
	return sets
}

// publish applies the next epoch. target is nil unless a move is running.
func (r *Ring) publish(members []annulus.Member, sets, target [][]string) uint64 {
	members = slices.SortedFunc(slices.Values(members), func(a, b annulus.Member) int { return cmp.Compare(a.NodeID, b.NodeID) })
	rf := r.config.RF
	s := snapshot.Snapshot{
		Header: &annulusv1.SnapshotHeader{
			Format:           snapshot.Format,
			ClusterId:        []byte("annulustest ring"),
			Ring:             r.config.Name,
			Generation:       1,
			Epoch:            r.epoch + 1,
			PreviousChecksum: r.checksum,
			Hash:             r.hash,
			Rf:               uint32(rf),
			W:                uint32(rf/2 + 1),
			R:                uint32(rf - rf/2),
			Layout:           annulusv1.LayoutKind_LAYOUT_KIND_SLOTS,
			SlotBits:         uint32(r.config.SlotBits),
			MemberCount:      uint32(len(members)),
		},
		Slots:  snapshot.Lists{RF: rf},
		Target: snapshot.Lists{RF: rf},
	}
	handles := map[string]uint16{}
	for i, member := range members {
		handles[member.NodeID] = uint16(i)
		s.Members = append(s.Members, section(member, i))
	}
	for slot, set := range sets {
		appendSet(&s.Slots, set, handles)
		if target != nil && !slices.Equal(set, target[slot]) {
			s.Changed = append(s.Changed, uint32(slot))
			appendSet(&s.Target, target[slot], handles)
		}
	}
	if target != nil {
		s.Header.Transition = &annulusv1.TransitionHeader{Id: r.epoch, Step: snapshot.StepWriting, ChangedSlots: uint32(len(s.Changed))}
	}
	message, err := s.Encode()
	check(err)
	check(r.apply(message))
	r.epoch, r.checksum, r.members, r.sets = s.Header.Epoch, message.Checksum, members, sets
	return r.epoch
}

func appendSet(lists *snapshot.Lists, set []string, handles map[string]uint16) {
	if len(set) > lists.RF {
		panic(fmt.Sprintf("annulustest: %d nodes for one slot, expected at most RF, %d", len(set), lists.RF))
	}
	for _, nodeID := range set {
		handle, found := handles[nodeID]
		if !found {
			panic(fmt.Sprintf("annulustest: %q is not a member", nodeID))
		}
		lists.Handles = append(lists.Handles, handle)
	}
	for range lists.RF - len(set) {
		lists.Handles = append(lists.Handles, snapshot.Missing)
	}
}

func section(member annulus.Member, handle int) *annulusv1.MemberSection {
	state, known := annulusv1.MemberState_value["MEMBER_STATE_"+strings.ToUpper(string(cmp.Or(member.State, annulus.StateActive)))]
	if !known {
		panic(fmt.Sprintf("annulustest: %s has the unknown state %q", member.NodeID, member.State))
	}
	availability := annulusv1.Availability_AVAILABILITY_UP
	if member.Down {
		availability = annulusv1.Availability_AVAILABILITY_DOWN
	}
	return &annulusv1.MemberSection{
		NodeId:       member.NodeID,
		Incarnation:  cmp.Or(member.Incarnation, 1),
		Handle:       uint32(handle),
		Zone:         cmp.Or(member.Zone, "z1"),
		Weight:       cmp.Or(member.Weight, 100),
		Endpoint:     cmp.Or(member.Endpoint, member.NodeID+".invalid:7000"),
		Service:      member.Service,
		State:        annulusv1.MemberState(state),
		Availability: availability,
	}
}

func check(err error) {
	if err != nil {
		panic("annulustest: " + err.Error())
	}
}
