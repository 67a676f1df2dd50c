// Package snapshot verifies and decodes snapshots and applies deltas, as proto/vectors/README.md
// specifies. Every error wraps a [Reason].
package snapshot

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"slices"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/keyhash"
)

// Constants of the format.
const (
	Format          = 1
	MaxMessageBytes = 64 << 20
	MaxSlotBits     = 20
	MaxRF           = 7

	slotsPerSection = 1024
	maxMembers      = 10_000
	maxWeight       = 1_000_000
	digestSize      = 8 + sha256.Size
	maxSections     = 1 + maxMembers + 2*(1<<MaxSlotBits)/slotsPerSection
)

// The transition steps that change a slot's sets.
const (
	StepWriting     = 2
	StepSwitched    = 7
	stepRollingBack = 9
)

// A Snapshot is a verified snapshot. It is never modified.
type Snapshot struct {
	Message *annulusv1.SnapshotBytes
	// Header and Members lack the placement fields; see [Snapshot.Placement].
	Header  *annulusv1.SnapshotHeader
	Members []*annulusv1.MemberSection
	Hasher  keyhash.Hasher
	Slots   Lists
	// Changed holds the slots of the running transition in ascending order, and Target their new sets.
	// Servers leave finished slots in a large target, so that they need not send it again.
	Changed []uint32
	Target  Lists

	// digests holds the length and SHA-256 of each section, for the next snapshot to reuse.
	digests []byte
}

// Expect is what a receiver requires of the next snapshot.
type Expect struct {
	Ring string
	// ClusterID is empty if any cluster is accepted.
	ClusterID []byte
	// Held is nil if the receiver has no snapshot.
	Held *Snapshot
}

// Open verifies and decodes a snapshot in O(bytes + slots x rf). It only copies the sections that [Apply]
// passed on from the held snapshot, and the result is the same as without them.
func Open(message *annulusv1.SnapshotBytes, expect Expect) (*Snapshot, error) {
	s := &Snapshot{Message: message}
	reuse := newReuse(expect.Held, message.GetSections())
	if err := s.verify(expect, reuse); err != nil {
		return nil, err
	}
	if err := s.decode(reuse); err != nil {
		return nil, err
	}
	if err := s.checkStates(); err != nil {
		return nil, err
	}
	if err := s.inconsistency(reuse); err != nil {
		return nil, Sense.Errorf("epoch %d: %v", s.Header.Epoch, err)
	}
	return s, nil
}

// Ref identifies the snapshot, or is nil if s is.
func (s *Snapshot) Ref() *annulusv1.EpochRef {
	if s == nil {
		return nil
	}
	return &annulusv1.EpochRef{Generation: s.Header.Generation, Epoch: s.Header.Epoch, Checksum: s.Message.Checksum}
}

// Step returns the step of the running transition, or 0.
func (s *Snapshot) Step() uint32 { return s.Header.Transition.GetStep() }

// TargetOf returns a slot's new replica set, if the running transition lists it. The slot may
// have that set already.
func (s *Snapshot) TargetOf(slot int) ([]uint16, bool) {
	i, found := slices.BinarySearch(s.Changed, uint32(slot))
	if !found {
		return nil, false
	}
	return s.Target.At(i), true
}

// ReadSet returns the handles that serve a slot's reads, and the replication factor that applies to them.
func (s *Snapshot) ReadSet(slot int) (handles []uint16, rf int) {
	if s.Step() == StepSwitched {
		if target, changed := s.TargetOf(slot); changed {
			return target, s.Target.RF
		}
	}
	return s.Slots.At(slot), s.Slots.RF
}

// ReadSets returns the read set of every slot. Do not modify it.
func (s *Snapshot) ReadSets() Lists {
	switch {
	case s.Step() != StepSwitched:
		return s.Slots
	case len(s.Changed) == s.Slots.Len():
		return s.Target
	}
	sets := Lists{RF: s.Slots.RF, Handles: slices.Clone(s.Slots.Handles)}
	sets.overlay(s.Changed, s.Target)
	return sets
}

// Checksum returns the checksum of a snapshot's sections.
func Checksum(format uint32, sections [][]byte) []byte {
	return checksumOf(format, newReuse(nil, sections).digests(sections))
}

func checksumOf(format uint32, digests []byte) []byte {
	prefix := []byte("annulus snapshot\x00")
	prefix = binary.BigEndian.AppendUint32(prefix, format)
	prefix = binary.BigEndian.AppendUint32(prefix, uint32(len(digests)/digestSize))
	hash := sha256.New()
	hash.Write(prefix)
	hash.Write(digests)
	return hash.Sum(nil)
}

func appendDigest(digests, section []byte) []byte {
	digest := sha256.Sum256(section)
	return append(binary.BigEndian.AppendUint64(digests, uint64(len(section))), digest[:]...)
}

// verify runs the checks that need only the header, and decodes it.
func (s *Snapshot) verify(expect Expect, reuse reuse) error {
	message := s.Message
	sections, size := message.GetSections(), 0
	for _, section := range sections {
		size += len(section)
	}
	if size == 0 || size > MaxMessageBytes || len(sections) > maxSections {
		return Length.Errorf("the snapshot has %d bytes in %d sections", size, len(sections))
	}
	s.digests = reuse.digests(sections)
	if sum := checksumOf(message.Format, s.digests); !bytes.Equal(sum, message.Checksum) {
		return BadChecksum.Errorf("the sections hash to %x, expected %.32x", sum, message.Checksum)
	}
	if err := checkFormat(message.Format); err != nil {
		return err
	}
	header, err := decodeHeader(sections[0])
	if err != nil {
		return Malformed.Errorf("section 0: %v", err)
	}
	if err := checkFormat(header.Format); err != nil {
		return err
	}
	s.Header = header
	switch {
	case len(header.ClusterId) != 16:
		return Malformed.Errorf("section 0: cluster_id has %d bytes, expected 16", len(header.ClusterId))
	case len(expect.ClusterID) > 0 && !bytes.Equal(header.ClusterId, expect.ClusterID):
		return Cluster.Errorf("the snapshot is of cluster %x, expected %x; check the endpoints", header.ClusterId, expect.ClusterID)
	case header.Ring != expect.Ring:
		return Ring.Errorf("the snapshot is of ring %.64q, expected %q", header.Ring, expect.Ring)
	case expect.Held != nil:
		return checkNewer(header, message.Checksum, expect.Held.Ref())
	}
	return nil
}

func checkFormat(format uint32) error {
	if format != Format {
		return BadFormat.Errorf("the snapshot has format %d, expected %d; upgrade the client", format, Format)
	}
	return nil
}

func checkNewer(header *annulusv1.SnapshotHeader, checksum []byte, held *annulusv1.EpochRef) error {
	generation, epoch, previous := header.Generation, header.Epoch, header.PreviousChecksum
	order := cmp.Or(cmp.Compare(generation, held.Generation), cmp.Compare(epoch, held.Epoch))
	isNext := generation == held.Generation && epoch == held.Epoch+1
	switch {
	case order == 0 && !bytes.Equal(checksum, held.Checksum):
		return Fork.Errorf("epoch %d/%d has checksum %x, but the held one has %x", generation, epoch, checksum, held.Checksum)
	case order <= 0:
		return NotNewer.Errorf("epoch %d/%d is not newer than %d/%d", generation, epoch, held.Generation, held.Epoch)
	// Decoding reports a checksum of the wrong length.
	case isNext && len(previous) == sha256.Size && !bytes.Equal(previous, held.Checksum):
		return Predecessor.Errorf("epoch %d/%d follows %x, but the held one has checksum %x", generation, epoch, previous, held.Checksum)
	}
	return nil
}
