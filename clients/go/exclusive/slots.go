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

// filter returns those of indexes for which holds, called with the slot's lock held, is true.
func (t *table) filter(indexes []int, holds func(*slot) bool) (found []int) {
	for _, index := range indexes {
		slot := &t.slots[index]
		slot.locked(func() {
			if holds(slot) {
				found = append(found, index)
			}
		})
	}
	return found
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
	fences  uint64
	flights map[*flight]struct{}
	// hasWorker is whether a worker runs for the slot, and gained is the tenure in which its Gained has succeeded.
	hasWorker bool
	gained    tenure
	// isWorkerAbandoned is whether the worker is in a task for which a handover no longer waits.
	isWorkerAbandoned bool
	// changed is set only while a hook or a worker waits for the slot.
	changed chan struct{}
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
	s.cutOff()
}

// serve requires mu.
func (s *slot) serve(generation, term decimal) {
	if s.term != uint64(term) {
		s.fence()
	} else if s.generation != uint64(generation) {
		// What runs has an outdated token.
		s.signal()
	}
	s.wake()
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
	return !s.served && s.idle()
}

// idle requires mu.
func (s *slot) idle() bool {
	return len(s.flights) == 0 && (!s.hasWorker || s.isWorkerAbandoned)
}

func (s *slot) end(f *flight) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isWorkerAbandoned = s.isWorkerAbandoned && !f.isTask
	if delete(s.flights, f); len(s.flights) == 0 {
		s.wake()
	}
}

// nextChange requires mu.
func (s *slot) nextChange() <-chan struct{} {
	if s.changed == nil {
		s.changed = make(chan struct{})
	}
	return s.changed
}

// wake requires mu.
func (s *slot) wake() {
	if s.changed != nil {
		close(s.changed)
		s.changed = nil
	}
}

// drain waits for the requests in flight and the worker.
func (s *slot) drain(ctx context.Context) error {
	for {
		var changed <-chan struct{}
		s.locked(func() {
			if !s.idle() {
				changed = s.nextChange()
			}
		})
		if changed == nil {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
