package annulus

import (
	"fmt"
	"strconv"
	"sync"

	"annulus.invalid/client/internal/keyhash"
)

// SlotKey returns a key that hashes to slot, for applications that compute slots themselves. Finding one
// costs about one hash per slot of the ring, and the client caches it until the ring's hash or slot count
// changes. It fails as [Client.Table] does, or if the ring has no such slot.
func (c *Client) SlotKey(slot int) (string, error) {
	table, err := c.Table()
	if err != nil {
		return "", err
	}
	if slot < 0 || slot >= table.Slots() {
		return "", fmt.Errorf("ring %s has slots 0 to %d, not %d", table.Ring(), table.Slots()-1, slot)
	}
	return strconv.FormatUint(uint64(c.slotKeys.find(table, slot)), 10), nil
}

// slotKeys hashes 1, 2, 3 and so on, and remembers the first number of each slot.
type slotKeys struct {
	mu      sync.Mutex
	hasher  keyhash.Hasher
	numbers []uint32
	tried   uint32
}

func (k *slotKeys) find(table *Table, slot int) uint32 {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.hasher != table.hasher || len(k.numbers) != table.Slots() {
		k.hasher, k.numbers, k.tried = table.hasher, make([]uint32, table.Slots()), 0
	}
	var key []byte
	for k.numbers[slot] == 0 {
		k.tried++
		key = strconv.AppendUint(key[:0], uint64(k.tried), 10)
		if found := k.hasher.Sum(key) >> table.shift; k.numbers[found] == 0 {
			k.numbers[found] = k.tried
		}
	}
	return k.numbers[slot]
}
