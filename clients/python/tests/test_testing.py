"""The test double."""

import unittest
from collections import Counter

from annulus import EpochMismatch, NoOwner, Router
from annulus.testing import FakeRing

KEYS = [f"k{index}" for index in range(1000)]


def owners(ring):
    return [ring.owner(key).node_id for key in KEYS]


class Double(unittest.TestCase):
    def test_a_join_moves_keys_only_to_the_new_member_and_a_removal_undoes_it(self):
        ring = FakeRing(["n1", "n2", "n3"])
        before, changes = owners(ring), ring.changes()
        self.assertEqual(before, owners(FakeRing(["n3", "n1", "n2"])))
        self.assertGreater(min(Counter(before).values()), 200)
        self.assertEqual(ring.join("n4"), 2)
        self.assertEqual(next(changes).joined, ("n4",))
        moved = {new for old, new in zip(before, owners(ring)) if old != new}
        self.assertEqual(moved, {"n4"})
        self.assertEqual(ring.remove("n4"), 3)
        self.assertEqual((next(changes).left, owners(ring)), (("n4",), before))

    def test_slots_that_left_and_returned_in_skipped_epochs_count_as_moved(self):
        ring = FakeRing(["n1", "n2"], slot_bits=4)
        changes = ring.changes()
        ring.advance()
        self.assertEqual(next(changes).moved, ())
        ring.join("n3")
        ring.remove("n3")
        self.assertEqual(next(changes).moved, tuple(range(16)))

    def test_a_member_that_is_down_keeps_its_slots_and_is_tried_last(self):
        ring = FakeRing({"n1": "127.0.0.1:1", "n2": "127.0.0.1:2"}, rf=2)
        ring.assign("a", "n1")
        ring.mark_down("n1")
        self.assertEqual(ring.route("a").service, "127.0.0.1:1")
        router = Router(ring)
        service = router.call("a", lambda target: target.service, any_replica=True)
        self.assertEqual(service, "127.0.0.1:2")
        ring.mark_up("n1")
        self.assertEqual(ring.lookup("a").to_try[0].node_id, "n1")

    def test_a_router_follows_a_move_made_during_an_attempt(self):
        ring = FakeRing(["n1", "n2"])
        ring.assign("a", "n1")

        def attempt(target):
            if target.node.node_id == "n1":
                raise EpochMismatch(ring.assign("a", "n2"))
            return target.stamp.epoch

        self.assertEqual(Router(ring).call("a", attempt), 3)

    def test_a_ring_can_have_too_few_members_or_none(self):
        ring = FakeRing([], rf=2, slot_bits=11)
        self.assertRaises(NoOwner, ring.lookup, "a")
        ring.join("n1")
        self.assertTrue(ring.route("a").under_replicated)
        ring.assign("a", "n1")
        ring.remove("n1")
        self.assertRaises(NoOwner, ring.lookup, "a")

    def test_bad_input_is_rejected_and_changes_nothing(self):
        ring = FakeRing(["n1", "n2"])
        self.assertRaises(TypeError, FakeRing, "n1")
        self.assertRaises(ValueError, FakeRing, ["n1"], rf=0)
        self.assertRaises(ValueError, ring.join, "n1")
        self.assertRaises(ValueError, ring.join, "n 3")
        self.assertRaises(ValueError, ring.join, "n3", "no port")
        self.assertRaises(ValueError, ring.assign, "a", "n1", "n2")
        self.assertRaisesRegex(ValueError, "n1, n2", ring.mark_down, "n3")
        self.assertEqual(ring.advance(), 2)
        self.assertEqual(len(ring.table().snapshot.members), 2)
