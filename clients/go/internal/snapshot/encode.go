package snapshot

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"annulus.invalid/client/annulusv1"
)

// Encode builds the message of a snapshot from Header, Members, Slots, Changed and Target. It does not
// validate them.
func (s *Snapshot) Encode() (*annulusv1.SnapshotBytes, error) {
	messages := []proto.Message{s.Header}
	for _, member := range s.Members {
		messages = append(messages, member)
	}
	var sections [][]byte
	for _, message := range messages {
		section, err := proto.Marshal(message)
		if err != nil {
			return nil, Malformed.Errorf("%v", err)
		}
		sections = append(sections, section)
	}
	for i := range sectionCount(s.Slots.Len()) {
		sections = append(sections, slotSection(s.Slots, i))
	}
	sections = append(sections, targetSections(s.Changed, s.Target)...)
	return &annulusv1.SnapshotBytes{Format: Format, Checksum: Checksum(Format, sections), Sections: sections}, nil
}

// slotSection encodes section i of a slot table. Slot and target sections must match the server's byte
// for byte, and proto.Marshal does not promise a field order.
func slotSection(slots Lists, i int) []byte {
	first := i * slotsPerSection
	end := min(first+slotsPerSection, slots.Len())
	width, handles := pack(slots.padded(first, end))
	section := appendNumber(nil, 1, uint32(first))
	section = appendNumber(section, 2, uint32(end-first))
	section = appendNumber(section, 3, width)
	return appendBytes(section, 4, handles)
}

func targetSections(changed []uint32, target Lists) (sections [][]byte) {
	for first := 0; first < len(changed); first += slotsPerSection {
		end := min(first+slotsPerSection, len(changed))
		var slots []byte
		for _, slot := range changed[first:end] {
			slots = protowire.AppendVarint(slots, uint64(slot))
		}
		width, handles := pack(target.padded(first, end))
		section := appendBytes(nil, 1, slots)
		section = appendNumber(section, 2, width)
		sections = append(sections, appendBytes(section, 3, handles))
	}
	return sections
}

func appendNumber(section []byte, field protowire.Number, value uint32) []byte {
	if value == 0 {
		return section
	}
	return protowire.AppendVarint(protowire.AppendTag(section, field, protowire.VarintType), uint64(value))
}

func appendBytes(section []byte, field protowire.Number, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(section, field, protowire.BytesType), value)
}
