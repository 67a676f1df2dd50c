package snapshot

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"

	"annulus.invalid/client/annulusv1"
)

// Apply returns the full snapshot that a delta leads to from base, which may be nil. The caller must
// still [Open] the result.
func Apply(base *Snapshot, delta *annulusv1.Delta) (*annulusv1.SnapshotBytes, error) {
	from, held := delta.GetBase(), base.Ref()
	if held == nil || from.GetGeneration() != held.Generation || from.GetEpoch() != held.Epoch ||
		!bytes.Equal(from.GetChecksum(), held.Checksum) {
		return nil, Base.Errorf("the delta starts from epoch %d/%d, which is not the held snapshot", from.GetGeneration(), from.GetEpoch())
	}
	sections, err := base.assemble(delta)
	if err != nil {
		return nil, Malformed.Errorf("delta: %v", err)
	}
	return &annulusv1.SnapshotBytes{Format: delta.Format, Checksum: delta.Checksum, Sections: sections}, nil
}

func (s *Snapshot) assemble(delta *annulusv1.Delta) ([][]byte, error) {
	header, err := decodeHeader(delta.Header)
	if err != nil {
		return nil, fmt.Errorf("header: %w", err)
	}
	if delta.Format != s.Message.Format || header.SlotBits != s.Header.SlotBits || header.Rf != s.Header.Rf {
		return nil, errors.New("the format, slot count or rf differs from the base's")
	}
	members, err := s.mergeMembers(delta)
	if err != nil {
		return nil, err
	}
	slots, err := s.mergeSlots(delta)
	if err != nil {
		return nil, err
	}
	target, err := s.mergeTarget(delta, header)
	if err != nil {
		return nil, err
	}
	return slices.Concat([][]byte{delta.Header}, members, slots, target), nil
}

func (s *Snapshot) mergeMembers(delta *annulusv1.Delta) (sections [][]byte, err error) {
	if len(delta.Members)+len(delta.Removed) == 0 {
		return s.Message.Sections[1:][:len(s.Members)], nil
	}
	byNode := make(map[string][]byte, len(s.Members))
	for i, member := range s.Members {
		byNode[member.NodeId] = s.Message.Sections[1+i]
	}
	for i, node := range delta.Removed {
		if byNode[node] == nil || i > 0 && delta.Removed[i-1] >= node {
			return nil, fmt.Errorf("removed member %.64q is out of order or not in the base", node)
		}
		delete(byNode, node)
	}
	previous := ""
	for i, section := range delta.Members {
		member, err := decodeMember(section)
		if err != nil {
			return nil, fmt.Errorf("member %d: %w", i, err)
		}
		if i > 0 && previous >= member.NodeId {
			return nil, fmt.Errorf("member %.64q is out of order or listed twice", member.NodeId)
		}
		previous, byNode[member.NodeId] = member.NodeId, section
	}
	for _, node := range slices.Sorted(maps.Keys(byNode)) {
		sections = append(sections, byNode[node])
	}
	return sections, nil
}

func (s *Snapshot) mergeSlots(delta *annulusv1.Delta) ([][]byte, error) {
	table := Lists{RF: s.Slots.RF, Handles: slices.Clone(s.Slots.Handles)}
	touched := make([]bool, sectionCount(table.Len()))
	overlay := func(changed []uint32, sets Lists) {
		table.overlay(changed, sets)
		for _, slot := range changed {
			touched[slot/slotsPerSection] = true
		}
	}
	if delta.Settled {
		if s.Header.Transition == nil || s.Target.RF != table.RF {
			return nil, errors.New("the base has no transition of the same rf to complete")
		}
		overlay(s.Changed, s.Target)
	}
	if delta.Slots != nil {
		changed, sets, err := s.decodePairs(delta.Slots, table.RF)
		if err != nil {
			return nil, err
		}
		overlay(changed, sets)
	}
	sections := slices.Clone(s.Message.Sections[1+len(s.Members):][:len(touched)])
	for i := range sections {
		if touched[i] {
			sections[i] = slotSection(table, i)
		}
	}
	return sections, nil
}

func (s *Snapshot) mergeTarget(delta *annulusv1.Delta, header *annulusv1.SnapshotHeader) ([][]byte, error) {
	rf := targetRF(header)
	switch {
	case header.Transition == nil && delta.Target == nil:
		return nil, nil
	case header.Transition == nil:
		return nil, errors.New("a target has no transition")
	case rf < 1 || rf > MaxRF:
		return nil, fmt.Errorf("the target's rf is %d, expected 1 to %d", rf, MaxRF)
	case delta.Target != nil:
		changed, target, err := s.decodePairs(delta.Target, rf)
		return targetSections(changed, target), err
	case s.Header.Transition == nil || s.Target.RF != rf:
		return nil, errors.New("a transition has no target")
	}
	return s.Message.Sections[s.firstTarget():], nil
}

func (s *Snapshot) decodePairs(pairs *annulusv1.SlotPairs, rf int) (changed []uint32, sets Lists, err error) {
	var slot uint64
	for i, gap := range pairs.Gaps {
		slot += uint64(gap)
		if i > 0 && gap == 0 || slot >= uint64(s.Slots.Len()) {
			return nil, Lists{}, fmt.Errorf("slot %d is listed twice or out of range", slot)
		}
		changed = append(changed, uint32(slot))
	}
	sets.RF = rf
	if err := sets.unpack(pairs.Handles, pairs.Bits, len(changed)); err != nil {
		return nil, Lists{}, err
	}
	return changed, sets, nil
}
