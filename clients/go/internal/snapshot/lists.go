package snapshot

import (
	"errors"
	"fmt"
	"math/bits"
	"slices"
)

// Missing pads a replica set that is shorter than the replication factor. No member has this handle.
const Missing = 0xffff

// Lists is a sequence of replica sets, each padded to RF handles.
type Lists struct {
	RF      int
	Handles []uint16
}

// Len returns the number of replica sets.
func (l Lists) Len() int { return len(l.Handles) / l.RF }

// At returns replica set i without its padding.
func (l Lists) At(i int) []uint16 {
	set := l.padded(i, i+1)
	if end := slices.Index(set, Missing); end >= 0 {
		return set[:end]
	}
	return set
}

func (l Lists) padded(from, to int) []uint16 { return l.Handles[from*l.RF : to*l.RF] }

// overlay replaces the sets at these indexes with sets of the same RF.
func (l Lists) overlay(indexes []uint32, sets Lists) {
	for i, index := range indexes {
		copy(l.padded(int(index), int(index)+1), sets.padded(i, i+1))
	}
}

// unpack appends count replica sets.
func (l *Lists) unpack(data []byte, width uint32, count int) error {
	if width < 1 || width > 16 {
		return fmt.Errorf("handles have %d bits, expected 1 to 16", width)
	}
	total := count * l.RF
	if expected := (total*int(width) + 7) / 8; len(data) != expected {
		return fmt.Errorf("handles take %d bytes, expected %d", len(data), expected)
	}
	allOnes := uint32(1)<<width - 1
	var pending, pendingBits uint32
	l.Handles = slices.Grow(l.Handles, total)
	for i := range total {
		for ; pendingBits < width; pendingBits += 8 {
			pending, data = pending<<8|uint32(data[0]), data[1:]
		}
		pendingBits -= width
		handle := pending >> pendingBits & allOnes
		if handle == allOnes {
			handle = Missing
		} else if i%l.RF > 0 && l.Handles[len(l.Handles)-1] == Missing {
			return errors.New("a missing handle precedes a present one")
		}
		l.Handles = append(l.Handles, uint16(handle))
	}
	if pending&(1<<pendingBits-1) != 0 {
		return errors.New("bits are set after the last handle")
	}
	return nil
}

// pack encodes handles with the smallest width that leaves all ones unused.
func pack(handles []uint16) (width uint32, data []byte) {
	width = 1
	for _, handle := range handles {
		if handle != Missing {
			width = max(width, uint32(bits.Len16(handle+1)))
		}
	}
	var pending, pendingBits uint32
	for _, handle := range handles {
		pending = pending<<width | uint32(handle)&(1<<width-1)
		for pendingBits += width; pendingBits >= 8; pendingBits -= 8 {
			data = append(data, byte(pending>>(pendingBits-8)))
		}
	}
	if pendingBits > 0 {
		data = append(data, byte(pending<<(8-pendingBits)))
	}
	return width, data
}
