package snapshot

import (
	"errors"
	"fmt"
	"slices"

	"annulus.invalid/client/annulusv1"
)

// KnownState reports whether this version knows what a member in this state serves.
func KnownState(state annulusv1.MemberState) bool {
	return state >= annulusv1.MemberState_MEMBER_STATE_JOINING && state <= annulusv1.MemberState_MEMBER_STATE_REMOVED
}

// checkStates rejects a read set that has a member in an unknown state. A client must not route around
// a member on its own.
func (s *Snapshot) checkStates() error {
	unknown := map[uint16]string{}
	for _, member := range s.Members {
		if !KnownState(member.State) {
			unknown[uint16(member.Handle)] = member.NodeId
		}
	}
	if len(unknown) == 0 {
		return nil
	}
	for slot := range s.Slots.Len() {
		handles, _ := s.ReadSet(slot)
		for _, handle := range handles {
			if node, found := unknown[handle]; found {
				return UnknownState.Errorf("epoch %d: %s serves slot %d in an unknown state; upgrade the client", s.Header.Epoch, node, slot)
			}
		}
	}
	return nil
}

func (s *Snapshot) inconsistency(reuse reuse) error {
	header, next := s.Header, s.Header.Transition.GetReplication()
	switch {
	case header.Epoch == 0:
		return errors.New("epochs start at 1")
	case max(header.W, header.R) > header.Rf, max(next.GetW(), next.GetR()) > next.GetRf():
		return errors.New("w or r exceeds rf")
	case next != nil && len(s.Changed) != s.Slots.Len():
		return errors.New("the replication changes, but not every slot does")
	}
	isMember := make([]bool, Missing)
	for i, member := range s.Members {
		if i > 0 && s.Members[i-1].NodeId >= member.NodeId {
			return fmt.Errorf("member %s is out of order or listed twice", member.NodeId)
		}
		if member.Handle == Missing || isMember[member.Handle] {
			return fmt.Errorf("member %s has a reserved or duplicate handle", member.NodeId)
		}
		isMember[member.Handle] = true
	}
	// Once a handle is gone, even a set that did not change may be wrong.
	isGone := func(member *annulusv1.MemberSection) bool { return !isMember[member.Handle] }
	allStay := reuse.base != nil && !slices.ContainsFunc(reuse.base.Members, isGone)
	for section := range sectionCount(s.Slots.Len()) {
		if allStay && reuse.isInPlace(s, 1+len(s.Members)+section) {
			continue
		}
		first := section * slotsPerSection
		for slot := first; slot < min(first+slotsPerSection, s.Slots.Len()); slot++ {
			if err := checkSet(s.Slots.At(slot), isMember); err != nil {
				return fmt.Errorf("slot %d: %w", slot, err)
			}
		}
	}
	if allStay && reuse.hasTarget(s) {
		return nil
	}
	for i, slot := range s.Changed {
		if slot >= uint32(s.Slots.Len()) || i > 0 && s.Changed[i-1] >= slot {
			return fmt.Errorf("changed slot %d is out of order or out of range", slot)
		}
		if len(s.Target.At(i)) == 0 {
			return fmt.Errorf("changed slot %d has an empty target", slot)
		}
		if err := checkSet(s.Target.At(i), isMember); err != nil {
			return fmt.Errorf("target of slot %d: %w", slot, err)
		}
	}
	return nil
}

func checkSet(handles []uint16, isMember []bool) error {
	for i, handle := range handles {
		if !isMember[handle] || slices.Contains(handles[:i], handle) {
			return fmt.Errorf("handle %d is not a member's, or is listed twice", handle)
		}
	}
	return nil
}
