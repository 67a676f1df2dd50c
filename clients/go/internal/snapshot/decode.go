package snapshot

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/keyhash"
)

// decodeHeader skips strategy and token_count, because routing must work even if they are malformed.
func decodeHeader(section []byte) (*annulusv1.SnapshotHeader, error) {
	header := new(annulusv1.SnapshotHeader)
	return header, unmarshalWithout(section, header, 19, 20)
}

// decodeMember skips tokens and bucket, for the same reason.
func decodeMember(section []byte) (*annulusv1.MemberSection, error) {
	member := new(annulusv1.MemberSection)
	return member, unmarshalWithout(section, member, 9, 10)
}

func unmarshalWithout(data []byte, message proto.Message, skip ...protowire.Number) error {
	var kept []byte
	for len(data) > 0 {
		number, _, length := protowire.ConsumeField(data)
		if length < 0 {
			return protowire.ParseError(length)
		}
		if !slices.Contains(skip, number) {
			kept = append(kept, data[:length]...)
		}
		data = data[length:]
	}
	return proto.Unmarshal(kept, message)
}

func (s *Snapshot) decode(reuse reuse) (err error) {
	header := s.Header
	if header.Layout != annulusv1.LayoutKind_LAYOUT_KIND_SLOTS {
		return UnknownLayout.Errorf("epoch %d has layout %d; upgrade the client", header.Epoch, header.Layout)
	}
	if s.Hasher, err = keyhash.New(header.Hash, header.Seed, false); err != nil {
		return UnknownHash.Errorf("epoch %d: %v; upgrade the client", header.Epoch, err)
	}
	if err := checkHeader(header); err != nil {
		return Malformed.Errorf("section 0: %v", err)
	}

	s.Slots.RF, s.Target.RF = int(header.Rf), targetRF(header)
	members, changed := int(header.MemberCount), int(header.Transition.GetChangedSlots())
	firstTarget := s.firstTarget()
	sections := s.Message.Sections
	if expected := firstTarget + sectionCount(changed); len(sections) != expected {
		return Malformed.Errorf("the snapshot has %d sections, expected %d", len(sections), expected)
	}
	s.Members = slices.Grow(s.Members, members)
	s.Slots.Handles = make([]uint16, 0, s.Slots.RF<<header.SlotBits)
	end := len(sections)
	if reuse.hasTarget(s) {
		s.Changed, s.Target, end = reuse.base.Changed, reuse.base.Target, firstTarget
	}
	for i := 1; i < end; i++ {
		switch {
		case i <= members && reuse.member(i) != nil:
			s.Members = append(s.Members, reuse.member(i))
		case i <= members:
			err = s.addMember(sections[i])
		case i < firstTarget && reuse.isInPlace(s, i):
			first := s.Slots.Len()
			kept := reuse.base.Slots.padded(first, min(first+slotsPerSection, 1<<header.SlotBits))
			s.Slots.Handles = append(s.Slots.Handles, kept...)
		case i < firstTarget:
			err = s.addSlots(sections[i])
		default:
			err = s.addTarget(sections[i])
		}
		if err != nil {
			return Malformed.Errorf("section %d: %v", i, err)
		}
	}
	return nil
}

// firstTarget returns the index of the section that follows the slot table.
func (s *Snapshot) firstTarget() int {
	return 1 + int(s.Header.MemberCount) + sectionCount(1<<s.Header.SlotBits)
}

func sectionCount(slots int) int { return (slots + slotsPerSection - 1) / slotsPerSection }

func targetRF(header *annulusv1.SnapshotHeader) int {
	if replication := header.Transition.GetReplication(); replication != nil {
		return int(replication.Rf)
	}
	return int(header.Rf)
}

// checkHeader bounds every number before anything is allocated by it.
func checkHeader(header *annulusv1.SnapshotHeader) error {
	transition := header.Transition
	step := transition.GetStep()
	switch {
	case !ValidName(header.Ring):
		return errors.New("ring is not a valid name")
	case len(header.PreviousChecksum) != sha256.Size:
		return fmt.Errorf("previous_checksum has %d bytes, expected 32", len(header.PreviousChecksum))
	case header.SlotBits < 1 || header.SlotBits > MaxSlotBits:
		return fmt.Errorf("slot_bits is %d, expected 1 to %d", header.SlotBits, MaxSlotBits)
	case header.MemberCount > maxMembers:
		return fmt.Errorf("member_count is %d, expected at most %d", header.MemberCount, maxMembers)
	case transition != nil && (step < 1 || step > StepSwitched) && step != stepRollingBack:
		return fmt.Errorf("step is %d, expected 1 to 7 or 9", step)
	case transition.GetChangedSlots() > 1<<header.SlotBits:
		return errors.New("more slots change than the ring has")
	}
	if replication := transition.GetReplication(); replication != nil {
		if err := checkReplication(replication.Rf, replication.W, replication.R); err != nil {
			return err
		}
	}
	return checkReplication(header.Rf, header.W, header.R)
}

func checkReplication(rf, w, r uint32) error {
	if min(rf, w, r) < 1 || max(rf, w, r) > MaxRF {
		return fmt.Errorf("rf, w and r are %d, %d and %d, expected 1 to %d", rf, w, r, MaxRF)
	}
	return nil
}

func (s *Snapshot) addMember(section []byte) error {
	member, err := decodeMember(section)
	switch {
	case err != nil:
		return err
	case !ValidName(member.NodeId):
		return fmt.Errorf("node ID %.64q is not %s", member.NodeId, NameRule)
	case !ValidName(member.Zone):
		return fmt.Errorf("zone %.64q of %s is not %s", member.Zone, member.NodeId, NameRule)
	case !ValidEndpoint(member.Endpoint):
		return fmt.Errorf("endpoint %.64q of %s is not host:port", member.Endpoint, member.NodeId)
	case member.Service != "" && !ValidEndpoint(member.Service):
		return fmt.Errorf("service %.64q of %s is not host:port", member.Service, member.NodeId)
	case member.Weight > maxWeight:
		return fmt.Errorf("%s has weight %d, expected at most %d", member.NodeId, member.Weight, maxWeight)
	case member.Handle > Missing:
		return fmt.Errorf("%s has handle %d, expected at most %d", member.NodeId, member.Handle, Missing)
	case member.State == 0 || member.Availability == 0:
		return fmt.Errorf("%s has no state or no availability", member.NodeId)
	}
	s.Members = append(s.Members, member)
	return nil
}

func (s *Snapshot) addSlots(section []byte) error {
	var slots annulusv1.SlotSection
	if err := proto.Unmarshal(section, &slots); err != nil {
		return err
	}
	first := s.Slots.Len()
	count := min(slotsPerSection, 1<<s.Header.SlotBits-first)
	if slots.First != uint32(first) || slots.Count != uint32(count) {
		return fmt.Errorf("found %d slots from %d, expected %d from %d", slots.Count, slots.First, count, first)
	}
	return s.Slots.unpack(slots.Handles, slots.Bits, count)
}

func (s *Snapshot) addTarget(section []byte) error {
	var target annulusv1.TargetSection
	if err := proto.Unmarshal(section, &target); err != nil {
		return err
	}
	count := min(slotsPerSection, int(s.Header.Transition.ChangedSlots)-len(s.Changed))
	if len(target.Slots) != count {
		return fmt.Errorf("found %d changed slots, expected %d", len(target.Slots), count)
	}
	s.Changed = append(s.Changed, target.Slots...)
	return s.Target.unpack(target.Handles, target.Bits, count)
}

// Placement decodes the header and the members again, with the fields that routing skips.
func (s *Snapshot) Placement() (*annulusv1.SnapshotHeader, []*annulusv1.MemberSection, error) {
	header := new(annulusv1.SnapshotHeader)
	if err := proto.Unmarshal(s.Message.Sections[0], header); err != nil {
		return nil, nil, Malformed.Errorf("section 0: %v", err)
	}
	members := make([]*annulusv1.MemberSection, len(s.Members))
	for i := range members {
		members[i] = new(annulusv1.MemberSection)
		if err := proto.Unmarshal(s.Message.Sections[1+i], members[i]); err != nil {
			return nil, nil, Malformed.Errorf("section %d: %v", 1+i, err)
		}
		if !slices.IsSorted(members[i].Tokens) {
			return nil, nil, Malformed.Errorf("the tokens of %s are out of order", members[i].NodeId)
		}
	}
	return header, members, nil
}
