package snapshot

import "annulus.invalid/client/annulusv1"

// reuse says which sections of a message are those of the held snapshot. Such a section has been hashed,
// decoded and checked. The new snapshot must not keep a reuse, or every epoch would stay in memory.
type reuse struct {
	// base is nil if no snapshot is held.
	base *Snapshot
	// sources holds each section's index in base, or 0. The header is never reused.
	sources []int
}

// sectionID identifies a section by its memory, which is never modified.
type sectionID struct {
	first  *byte
	length int
}

func idOf(section []byte) sectionID {
	if len(section) == 0 {
		return sectionID{}
	}
	return sectionID{&section[0], len(section)}
}

func newReuse(base *Snapshot, sections [][]byte) reuse {
	r := reuse{base: base, sources: make([]int, len(sections))}
	if base == nil {
		return r
	}
	indexes := make(map[sectionID]int, len(base.Message.Sections))
	for i, section := range base.Message.Sections {
		indexes[idOf(section)] = i
	}
	for i, section := range sections {
		r.sources[i] = indexes[idOf(section)]
	}
	return r
}

// digests returns the length and SHA-256 of each section.
func (r reuse) digests(sections [][]byte) []byte {
	digests := make([]byte, 0, len(sections)*digestSize)
	for i, source := range r.sources {
		if source == 0 {
			digests = appendDigest(digests, sections[i])
		} else {
			digests = append(digests, r.base.digests[source*digestSize:][:digestSize]...)
		}
	}
	return digests
}

// member returns the base's member whose section is section i, or nil.
func (r reuse) member(i int) *annulusv1.MemberSection {
	if source := r.sources[i]; source > 0 && source <= len(r.base.Members) {
		return r.base.Members[source-1]
	}
	return nil
}

func (r reuse) hasShape(s *Snapshot) bool {
	return r.base != nil && r.base.Header.SlotBits == s.Header.SlotBits && r.base.Header.Rf == s.Header.Rf
}

// isInPlace reports whether section i of s, a slot or target section, is the base's for the same slots.
func (r reuse) isInPlace(s *Snapshot, i int) bool {
	return r.hasShape(s) && r.sources[i] == i-int(s.Header.MemberCount)+len(r.base.Members)
}

// hasTarget reports whether s, which has as many sections as its header says, has the base's target.
func (r reuse) hasTarget(s *Snapshot) bool {
	if !r.hasShape(s) || r.base.Target.RF != s.Target.RF || len(r.base.Changed) != int(s.Header.Transition.GetChangedSlots()) {
		return false
	}
	for i := s.firstTarget(); i < len(r.sources); i++ {
		if !r.isInPlace(s, i) {
			return false
		}
	}
	return true
}
