"""The router's retry rules."""

import asyncio
import pickle
import time
import unittest
from unittest.mock import AsyncMock, Mock, patch

import grpc
from annulus import (
    AsyncRouter,
    EpochMismatch,
    Moved,
    OutcomeUnknown,
    Router,
    Sealed,
    Unavailable,
)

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

    def test_a_refusal_in_a_grpc_error_is_followed(self):
        def failure(**trailers):
            pairs = [(f"annulus-{name}", value) for name, value in trailers.items()]
            return grpc.aio.AioRpcError(
                grpc.StatusCode.UNAVAILABLE,
                grpc.aio.Metadata(),
                grpc.aio.Metadata(*pairs),
            )

        moved = failure(refused="not-owner", epoch="20", owner="n2")
        self.assertEqual(self.call(moved), [("n0", 10, 1), ("n2", 10, 2)])
        for reason in ["stale", "behind", "sealed", "unavailable"]:
            self.assertEqual(self.call(failure(refused=reason)), [("n0", 10, 1)] * 2)
        self.assertRaises(grpc.RpcError, self.call, failure())

    def test_a_call_outlasts_its_nodes_restart_unless_it_has_one_attempt(self):
        errors = [Unavailable, ConnectionRefusedError] * 2
        self.assertEqual(len(self.call(*errors, timeout=30)), 5)
        self.router = Router(self.client, max_attempts=1)
        self.assertRaises(Unavailable, self.call, Unavailable)

    def test_no_retry_starts_too_late_to_be_answered(self):
        def refuse_late(target):
            time.sleep(max(0, target.timeout - 0.04))
            raise Sealed

        attempt = Mock(side_effect=refuse_late)
        self.assertRaises(Unavailable, self.router.call, "a", attempt, timeout=0.5)
        attempt.assert_called_once()

    def test_the_deadline_ends_retries(self):
        self.assertRaises(Unavailable, self.call, Sealed, timeout=1e-9)
        self.assertRaises(ValueError, self.call, timeout=float("nan"))


ADDRESS = "new.invalid:9"
OWNER, FORWARDED = ("n0", "127.0.0.1:1", 1), ("new", ADDRESS, 2)


class Forwarding(unittest.TestCase):
    def setUp(self) -> None:
        self.client = Lagging(ring(10, [0, 1, 2]))

    def send(self, outcomes: list[object], **options: bool) -> None:
        self.attempt = Mock(side_effect=outcomes)
        Router(self.client, max_attempts=4).call("a", self.attempt, **options)

    def trace(self, *errors: Exception, **options: bool) -> list[tuple[str, str, int]]:
        self.send([*errors, "done"], **options)
        targets = [call.args[0] for call in self.attempt.call_args_list]
        return [(t.node.node_id, t.node.endpoint, t.stamp.hops) for t in targets]

    def test_a_cut_off_client_reaches_a_new_node_by_name_without_waiting(self) -> None:
        for epoch in [20, 0]:
            with patch.object(self.client, "refresh", return_value=False) as refresh:
                sent = self.trace(Moved(epoch, "new", ADDRESS))
            self.assertEqual(sent, [OWNER, FORWARDED])
            self.assertEqual({call.args[1] for call in refresh.call_args_list}, {0})

    def test_a_second_hint_is_not_followed(self) -> None:
        sent = self.trace(Moved(20, "new", ADDRESS), Moved(21, "next", ADDRESS))
        self.assertEqual(sent, [OWNER, FORWARDED, OWNER])

    def test_a_member_is_reached_at_its_address_in_the_snapshot(self) -> None:
        for address in [ADDRESS, None]:
            sent = self.trace(Moved(20, "n2", address))
            self.assertEqual(sent, [OWNER, ("n2", "127.0.0.1:1", 2)])

    def test_other_refusals_and_unusable_hints_stay_with_the_snapshot(self) -> None:
        for error in [
            EpochMismatch(20, "new"),
            Moved(10, "new", ADDRESS),
            *(Moved(20, node, ADDRESS) for node in ["n0", "", "new\n", None, 7]),
            *(Moved(20, "new", at) for at in ["", "h:65536", "http://h:9", None, 7]),
        ]:
            self.assertEqual(self.trace(error), [OWNER, OWNER], error)

    def test_a_newer_snapshot_is_preferred_to_the_hint(self) -> None:
        self.client.later = [ring(20, [1])]
        sent = self.trace(Moved(20, "new", ADDRESS))
        self.assertEqual(sent, [OWNER, ("n1", "127.0.0.1:1", 1)])

    def test_a_write_is_not_repeated_after_an_unknown_outcome(self) -> None:
        with self.assertRaises(OutcomeUnknown):
            self.trace(Moved(20, "new", ADDRESS), TimeoutError())
        self.assertEqual(self.attempt.call_count, 2)

    def test_a_read_tries_the_other_replicas_if_the_destination_fails(self) -> None:
        sent = self.trace(Moved(20, "new", ADDRESS), Unavailable(), any_replica=True)
        self.assertEqual(sent, [OWNER, FORWARDED, ("n1", "127.0.0.1:1", 1)])

    def test_forwarded_attempts_count_toward_the_limit(self) -> None:
        self.assertRaises(Unavailable, self.trace, *[Moved(20, "new", ADDRESS)] * 4)

    def test_the_error_survives_pickling(self) -> None:
        error = pickle.loads(pickle.dumps(Moved(20, "new", ADDRESS)))
        self.assertEqual((error.epoch, error.node, error.address), (20, "new", ADDRESS))


class AsyncForwarding(Forwarding):
    def send(self, outcomes: list[object], **options: bool) -> None:
        self.attempt = AsyncMock(side_effect=outcomes)
        router = AsyncRouter(self.client, max_attempts=4)
        asyncio.run(router.call("a", self.attempt, **options))
