package exclusive

import (
	"context"
	"crypto/sha256"
	"sync"

	"annulus.invalid/client/internal/keyhash"
)

// identity is what the first attach fixes for the life of the process.
type identity struct {
	Ring     string  `json:"ring"`
	Node     string  `json:"node"`
	Hash     string  `json:"hash"`
	Seed     decimal `json:"seed"`
	HashTags bool    `json:"hash_tags"`
	SlotBits uint8   `json:"slot_bits"`
}

type table struct {
	identity
	hasher keyhash.Hasher
	slots  []slot
}

func (t *table) slotOf(key string) int {
	return int(t.hasher.Sum([]byte(key)) >> (64 - t.SlotBits))
}

// origin says where the application's state for a slot came from.
type origin uint8

const (
	// This process has no record of the slot. Any state predates the process, and gained keeps it.
	originUnknown origin = iota
	// The slot is or was served in slot.term.
	originTerm
	// The state is a copy from another node, or the remains of a failed import or deletion.
	originCopy
)

type digest [sha256.Size]byte

// slot has its own lock, so requests for different slots share none.
type slot struct {
	mu               sync.Mutex
	served           bool
	origin           origin
	generation, term uint64
	// fences counts how often the slot was taken from its requests in flight.
	fences   uint64
	inFlight int
	// drained is set only while a hook waits for inFlight to reach zero.
	drained chan struct{}
	// imported is the digest of the last import, until the slot is served or deleted.
	imported *digest
	usage    usage
}

func (s *slot) locked(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// fence stops serving, and fails the last check of the requests in flight. The caller holds mu.
func (s *slot) fence() {
	s.served = false
	s.fences++
}

// serve requires mu.
func (s *slot) serve(generation, term decimal) {
	s.served, s.origin, s.imported = true, originTerm, nil
	s.generation, s.term = uint64(generation), uint64(term)
}

// heldIn reports whether the slot is served in the term, or was released from it. The caller holds mu.
func (s *slot) heldIn(term decimal) bool {
	return s.origin == originTerm && s.term == uint64(term)
}

// quiet reports whether no request can touch the slot's state.
func (s *slot) quiet() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.served && s.inFlight == 0
}

func (s *slot) leave() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inFlight--
	if s.inFlight == 0 && s.drained != nil {
		close(s.drained)
		s.drained = nil
	}
}

// drain waits for the requests in flight.
func (s *slot) drain(ctx context.Context) error {
	s.mu.Lock()
	if s.inFlight > 0 && s.drained == nil {
		s.drained = make(chan struct{})
	}
	drained := s.drained
	s.mu.Unlock()
	if drained == nil {
		return nil
	}
	select {
	case <-drained:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
