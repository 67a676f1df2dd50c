package annulus

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestSlotKeysFollowTheHashSeedTagsAndSlotCount(t *testing.T) {
	c := must(newClient(Config{Ring: "users"}))
	for i, layout := range []struct {
		hash string
		seed uint64
		bits uint32
	}{{"xxh3-64", 0, 8}, {"xxh3-64", 0, 9}, {"xxh3-64", 7, 9}, {"md5-64", 7, 9}, {"md5-64+tags", 7, 9}} {
		s, slots := testSnapshot(uint64(2*i+1), nil), 1<<layout.bits
		s.Header.Hash, s.Header.Seed, s.Header.SlotBits = layout.hash, layout.seed, layout.bits
		s.Slots.Handles = make([]uint16, slots)
		equal(t, "apply", c.apply(must(s.Encode()), "test", time.Now()), nil)
		for slot := range slots {
			equal(t, "slot", must(c.LookupString(must(c.SlotKey(slot)))).Slot, slot)
		}
		for _, slot := range []int{-1, slots} {
			if key, err := c.SlotKey(slot); err == nil {
				t.Errorf("found key %s for slot %d of %d", key, slot, slots)
			}
		}
	}
}

func TestARefusalWithoutANewerEpochRefreshesAStalledWatch(t *testing.T) {
	for _, refusal := range []error{&EpochMismatchError{}, &EpochMismatchError{Epoch: 2}, ErrSealed} {
		synctest.Test(t, func(t *testing.T) {
			c, recovered := must(newClient(Config{Ring: "users"})), testSnapshot(2, nil)
			recovered.Header.Generation = 2
			equal(t, "apply", c.apply(must(testSnapshot(5, nil).Encode()), "test", time.Now()), nil)
			router := NewRouter(c, RouterConfig{MaxAttempts: 50})
			err := router.Do(t.Context(), OwnerOf("k"), func(_ context.Context, target Target) error {
				if target.Route.Table.Version().Generation == 2 {
					return nil
				}
				if len(c.refreshes) > 0 {
					equal(t, "apply", c.apply(must(recovered.Encode()), "test", time.Now()), nil)
				}
				return refusal
			})
			equal(t, refusal.Error(), err, nil)
		})
	}
}
