"""The router's retry rules."""

import unittest
from unittest.mock import Mock

from annulus import EpochMismatch, OutcomeUnknown, Router, Sealed, Unavailable

from .rings import Lagging, ring


class Routing(unittest.TestCase):
    def setUp(self):
        self.client = Lagging(ring(10, [0, 1, 2], down=[1]))
        self.router = Router(self.client, max_attempts=3)

    def call(self, *errors, **options):
        attempt = Mock(side_effect=[*errors, "done"])
        self.assertEqual(self.router.call("a", attempt, **options), "done")
        self.targets = [call.args[0] for call in attempt.call_args_list]
        return [(t.node.node_id, t.stamp.epoch, t.stamp.hops) for t in self.targets]

    def test_a_mismatch_refreshes_the_snapshot(self):
        self.client.later = [ring(20, [1])]
        self.assertEqual(
            self.call(EpochMismatch(20, "n2")), [("n0", 10, 1), ("n1", 20, 1)]
        )

    def test_a_refusal_without_a_newer_epoch_refreshes_too(self):
        for error in [EpochMismatch(), EpochMismatch(3), Sealed()]:
            self.setUp()
            self.client.later = [ring(20, [1])]
            self.assertEqual(self.call(error), [("n0", 10, 1), ("n1", 20, 1)])

    def test_the_stamp_converts_to_grpc_metadata(self):
        metadata = self.router.call("a", lambda target: target.stamp.metadata("a"))
        expected = {
            "ring": "orders",
            "generation": "1",
            "epoch": "10",
            "hops": "1",
            "key-bin": b"a",
        }
        self.assertEqual(metadata, [(f"annulus-{k}", v) for k, v in expected.items()])

    def test_one_hint_is_followed_if_no_snapshot_arrives(self):
        sent = self.call(EpochMismatch(20, "n2"), EpochMismatch(20, "n1"))
        self.assertEqual(sent, [("n0", 10, 1), ("n2", 10, 2), ("n0", 10, 1)])

    def test_writes_stay_with_the_owner(self):
        self.assertEqual(self.call(Sealed, ConnectionRefusedError), [("n0", 10, 1)] * 3)

    def test_reads_share_the_deadline_and_try_down_and_failed_nodes_last(self):
        sent = self.call(
            TimeoutError, Unavailable, any_replica=True, idempotent=True, timeout=30
        )
        self.assertEqual([node for node, *_ in sent], ["n0", "n2", "n1"])
        self.assertLessEqual(self.targets[0].timeout, 10)
        self.assertEqual(self.call(any_replica=True), [("n1", 10, 1)])

    def test_the_error_says_whether_the_request_may_have_been_applied(self):
        self.assertRaises(OutcomeUnknown, self.call, ConnectionResetError)
        self.assertRaises(
            OutcomeUnknown, self.call, TimeoutError, Sealed, Sealed, idempotent=True
        )
        self.assertRaises(Unavailable, self.call, Sealed, Sealed, Sealed)
        self.assertRaises(KeyError, self.call, KeyError)

    def test_the_deadline_ends_retries(self):
        self.assertRaises(Unavailable, self.call, Sealed, timeout=1e-9)
        self.assertRaises(ValueError, self.call, timeout=float("nan"))
