"""Routing by slot."""

import itertools
import unittest

from annulus import AsyncClient, hashes
from annulus.slot_keys import slot_key
from annulus.testing import FakeRing


class SlotKeys(unittest.TestCase):
    def test_each_slots_key_routes_to_it(self):
        ring = FakeRing(["a"], slot_bits=9)
        for slot in range(512):
            self.assertEqual(ring.lookup(ring.slot_key(slot)).slot, slot)
        self.assertEqual(AsyncClient(ring).slot_key(7), ring.slot_key(7))
        self.assertRaisesRegex(ValueError, "0 to 511, not 512", ring.slot_key, 512)
        self.assertRaises(ValueError, ring.slot_key, -1)
        self.assertRaises(TypeError, ring.slot_key, 1.5)

    def test_keys_follow_the_hash_seed_tags_and_slot_count(self):
        first = FakeRing(["a"]).table().snapshot
        names = [*hashes.NAMES, "md5-64+tags"]
        for name, seed, bits in itertools.product(names, [0, 7], [3, 4]):
            snapshot = first._replace(hash=name, seed=seed, slot_bits=bits)
            for slot in range(1 << bits):
                key = slot_key(snapshot, slot).encode()
                self.assertEqual(hashes.of(name)(seed, key) >> 64 - bits, slot)
