"""Checks each language's counter service against docs/services/hooks.md.

To test your own, set ANNULUS_COUNTER to its command. It gets a port as its last
argument, and must listen on 127.0.0.1 in that same process. POST / increments the counter
that the header X-Key names, and GET / reads it. Both respond with
{"count": 1, "port": 9001, "generation": "1", "term": "5"}. The header X-Sleep-Ms
delays the handler before it counts, and the optional X-Stream-Ms delays the body after
the headers are sent. A slot's export is the JSON object {key: count}, or no bytes if
it is empty. The hook prefix is /annulus, the secret is in ANNULUS_HOOK_SECRET, and the
hold time is 10 s. On SIGTERM, it makes its middleware's shutdown call.

The classes named Hook* apply to all middleware. LoadTest covers the optional `load`, and
TransferTest the optional `export`.
"""

import hashlib
import itertools
import json
import os
import threading
import time
import unittest
from collections.abc import Callable
from contextlib import closing
from functools import cache
from typing import Any

from annulus import hashes
from harness.counters import LANGUAGES
from harness.loopback_http import REQUEST_TIMEOUT, Call, Request, Response, Server
from harness.processes import HOST, Processes, free_port, wait_until
from languages import repeat_by_language
from scripted_sidecar import UNCHANGED, Service, frame

# A request that has no response after this many seconds counts as held.
HELD = 0.15
SLOW_MS = 700
HOLD_TIME = 10
SLOT_HOOKS = ["prepare", "release", "catch_up", "gained", "lost"]


def start(node: str, **settings: object) -> Service:
    processes = unittest.enterModuleContext(Processes(node))
    unittest.addModuleCleanup(shared_service.cache_clear)
    return Service(processes, os.environ["ANNULUS_COUNTER"], node, **settings)


shared_service = cache(start)


class ServiceTest(unittest.TestCase):
    """Tests share a service. Each gets a new session, slot and fake peer."""

    slots = itertools.count()
    node = "leased"
    leased = True

    def setUp(self) -> None:
        self.service = shared_service(self.node)
        self.slot = next(self.slots)
        self.service.call("attach", [])
        self.service.route(self.service.address)
        if self.leased:
            self.service.grant()
        self.received: list[Request] = []
        self.reply: Callable[[], Response | None] = lambda: Response(200, b"{}")
        server = self.enterContext(closing(Server(self._respond)))
        self.peer = {"node": "n9", "service": f"{HOST}:{server.port}"}

    def _respond(self, request: Request) -> Response | None:
        self.received.append(request)
        return self.reply()

    def serve(self, count: int = 0) -> None:
        """Serves the test's slot in term 5, with its counter at `count`."""
        self.service.call("gained", [self.slot])
        for _ in range(count):
            self.service.increment(self.slot)

    def slow_request(self, milliseconds: int = SLOW_MS) -> Call:
        """Returns once the handler is running. A later request must have overtaken it."""
        call = self.service.send(self.slot, {"X-Sleep-Ms": str(milliseconds)})
        self.addCleanup(call.close)
        self.service.count(self.slot)
        self.assertFalse(call.responds_within(0.1), "X-Sleep-Ms had no effect")
        return call

    def assert_held(self, call: Call) -> Call:
        self.addCleanup(call.close)
        if call.responds_within(HELD):
            self.fail(f"expected the request to wait, got {call.response()}")
        return call

    def assert_status(self, call: Call, status: int) -> Response:
        response = call.response()
        self.assertEqual(response.status, status, response)
        return response

    def assert_refused(self, call: Call) -> None:
        headers = self.assert_status(call, 503).headers
        self.assertEqual(headers.get("annulus-refused"), "unavailable")
        self.assertEqual(headers.get("retry-after"), "1")

    def assert_unknown_outcome(self, call: Call) -> None:
        response = self.assert_status(call, 502)
        self.assertNotIn("annulus-refused", response.headers)
        self.assertNotIn(b'"count"', response.body)


class HookStartTest(ServiceTest):
    def test_new_instance_has_no_session_no_slots_and_no_lease(self) -> None:
        fresh = start("n2")
        state, other = fresh.lease(), self.service.lease()
        self.assertEqual(state["session"], "")
        self.assertNotIn(state["instance"], ["", other["instance"]])
        self.assert_status(fresh.start("gained", [0], session=other["session"]), 409)
        call = self.assert_held(fresh.send(0))
        self.assertEqual(fresh.call("attach", [0])["instance"], state["instance"])
        fresh.call("gained", [0])
        self.assert_held(call)
        fresh.grant()
        self.assertEqual(call.response().json()["count"], 1)

    def test_instances_have_distinct_sessions_and_support_every_hash(self) -> None:
        sessions = []
        for name in hashes.NAMES:
            with self.subTest(name):
                ring = {"hash": name, "seed": str(2**63 + 1), "hash_tags": True}
                service = start("n3", slot_bits=4, **ring)
                sessions.append(service.call("attach", [])["session"])
                service.grant()
                # The term reveals which slot the service computed.
                terms = [str(slot + 1) for slot in range(16)]
                service.call("gained", range(16), terms=terms)
                for slot, term in enumerate(terms):
                    for key in [service.key(slot), f"a{{{service.key(slot)}}}b"]:
                        reply = service.send(slot, {"X-Key": key}).response().json()
                        self.assertEqual(reply["term"], term, key)
        self.assertCountEqual(sessions, set(sessions))

    def test_attach_may_list_every_slot_of_a_default_ring(self) -> None:
        service = start("n4", slot_bits=14)
        service.call("attach", [])
        service.grant()
        service.route(service.address)
        service.call("gained", range(15_360, 16_384))
        service.call("attach", range(16_384))
        self.assertEqual(service.increment(16_383)["count"], 1)

    def test_neighboring_slots_may_all_have_different_owners(self) -> None:
        service = start("n5", slot_bits=14)
        service.call("attach", [])
        service.grant()
        # The closed port refuses a request that is sent to the wrong node.
        closed = f"{HOST}:{free_port()}"
        nodes = [{"node": f"other-{index}", "service": closed} for index in range(120)]
        nodes[:2] = [service.address, self.peer]
        owners = [slot % 120 for slot in range(16_384)]
        service.route(None, owners=owners, nodes=nodes)
        own = range(0, 16_384, 120)
        terms = [str(slot + 1) for slot in own]
        service.call("gained", own, terms=terms)
        service.call("attach", own, terms=terms)
        self.assertEqual(service.increment(16_320)["term"], "16321")
        self.assert_status(service.send(16_321), 200)
        self.assert_refused(service.send(16_322))
        self.assertEqual(len(self.received), 1)


class HookSessionTest(ServiceTest):
    def test_attach_starts_a_session_that_lease_reports(self) -> None:
        before = self.service.lease()
        reply, after = self.service.call("attach", []), self.service.lease()
        self.assertNotIn(reply["session"], ["", before["session"]])
        self.assertEqual(reply["session"], after["session"])
        self.assertEqual(reply["instance"], before["instance"])

    def test_hooks_of_an_earlier_session_conflict_and_change_nothing(self) -> None:
        self.serve(1)
        stale, other = self.service.session, next(self.slots)
        self.service.call("attach", [self.slot])
        for hook, slot in itertools.product(SLOT_HOOKS, [self.slot, other]):
            with self.subTest(hook):
                late = self.service.start(
                    hook, [slot], 9, session=stale, source=self.peer
                )
                self.assert_status(late, 409)
        reply = self.service.increment(self.slot)
        self.assertEqual((reply["count"], reply["term"]), (2, "5"))
        self.assert_held(self.service.send(other))

    def test_attach_with_other_settings_conflicts_and_changes_nothing(self) -> None:
        self.serve(1)
        changes: dict[str, object] = {
            "ring": "other",
            "node": "other",
            "hash": "md5-64",
            "seed": "1",
            "hash_tags": True,
            "slot_bits": 11,
        }
        for name, value in changes.items():
            with self.subTest(name):
                self.assert_status(
                    self.service.start("attach", [], 5, **{name: value}), 409
                )
        self.assertEqual(self.service.lease()["session"], self.service.session)
        self.assertEqual(self.service.count(self.slot), 1)

    def test_attach_stops_a_slot_that_is_not_listed_in_its_term(self) -> None:
        self.serve()
        for count, (slots, term) in enumerate([([], 5), ([self.slot], 6)], 1):
            self.service.call("attach", slots, term)
            call = self.assert_held(self.service.send(self.slot))
            self.serve()
            self.assertEqual(call.response().json()["count"], count)

    def test_attach_does_not_resume_a_released_slot(self) -> None:
        self.serve()
        self.service.call("release", [self.slot])
        self.service.call("attach", [self.slot])
        self.assert_held(self.service.send(self.slot))

    def test_request_in_flight_survives_an_attach_that_lists_its_slot(self) -> None:
        self.serve()
        call = self.slow_request()
        self.service.call("attach", [self.slot])
        self.assert_status(call, 200)

    def test_request_fails_if_attach_took_its_slot_even_briefly(self) -> None:
        self.serve()
        call = self.slow_request()
        self.service.call("attach", [])
        self.serve()
        self.assert_unknown_outcome(call)

    def test_request_fails_if_its_slot_is_gained_in_a_new_term(self) -> None:
        self.serve()
        call = self.slow_request()
        self.service.call("gained", [self.slot], 6)
        self.assert_unknown_outcome(call)

    def test_abandoned_lost_does_not_delete_state_in_the_next_session(self) -> None:
        self.serve(1)
        call = self.slow_request()
        lost = self.assert_held(self.service.start("lost", [self.slot]))
        self.service.call("attach", [])
        self.assertFalse(call.responds_within(0), "attach waited for a request")
        self.serve()
        self.assert_status(lost, 409)
        call.response()
        self.assertGreaterEqual(self.service.count(self.slot), 1)

    def test_unknown_fields_are_ignored(self) -> None:
        self.service.call("attach", [], later={"a": [1]})
        self.service.call("gained", [self.slot], later=None)
        self.service.route(self.service.address, later=1)
        lease = {"instance": "", "asked_ms": 0, "lease_ms": 0, "later": "x"}
        self.assert_status(self.service.post("lease", lease), 200)

    def test_a_lease_that_was_asked_for_in_the_future_is_refused(self) -> None:
        asked = self.service.lease()
        lease = {"asked_ms": asked["now_ms"] + 3_600_000, "lease_ms": 1}
        for instance, status in [(asked["instance"], 400), ("another", 200)]:
            call = self.service.post("lease", lease | {"instance": instance})
            self.assert_status(call, status)

    def test_malformed_hooks_fail_and_change_nothing(self) -> None:
        self.serve(1)
        service, slots = self.service, [self.slot]
        routes = {"generation": "1", "epoch": "999999", "nodes": [self.peer]}
        calls = {
            "not JSON": service.post("lost", b"{"),
            "not an object": service.post("lost", []),
            "slot out of range": service.start("lost", [self.slot, 1 << 10]),
            "negative slot": service.start("lost", [-1, self.slot]),
            "missing term": service.start("gained", slots, terms=[]),
            "term is not a number": service.start("gained", slots, terms=["x"]),
            "no such owner": service.post("routes", routes | {"owners": [1] * 1024}),
            "no such hook": service.start("other", slots),
        }
        for name, call in calls.items():
            with self.subTest(name):
                self.assertIn(call.response().status, range(400, 500))
        self.assertEqual(service.count(self.slot), 1)


class HookSlotTest(ServiceTest):
    def test_handler_gets_a_generation_and_term_above_2_to_the_53(self) -> None:
        large = 2**63 + 1
        self.service.call("attach", [], generation=str(large))
        self.service.call("gained", [self.slot], large + 2, generation=str(large))
        reply = self.service.increment(self.slot)
        expected = {"generation": str(large), "term": str(large + 2)}
        self.assertEqual(reply, expected | {"count": 1, "port": self.service.port})

    def test_request_without_a_key_bypasses_the_middleware(self) -> None:
        self.assert_status(Call(self.service.port, "POST"), 400)

    def test_released_slot_holds_requests_and_resumes_with_its_state(self) -> None:
        self.serve(2)
        other = next(self.slots)
        self.service.call("gained", [other])
        for _ in range(2):
            cursor = self.service.call("release", [self.slot]).get("cursor") or ""
            self.assertLessEqual(len(cursor.encode()), 1024)
        call = self.assert_held(self.service.send(self.slot))
        self.assertEqual(self.service.increment(other)["count"], 1)
        self.serve()
        reply = call.response().json()
        self.assertEqual((reply["count"], reply["term"]), (3, "5"))

    def test_release_waits_for_a_request_in_flight_which_succeeds(self) -> None:
        self.serve()
        began = time.monotonic()
        call = self.slow_request()
        self.service.call("release", [self.slot])
        self.assertGreater(time.monotonic() - began, SLOW_MS / 1000 - 0.05)
        self.assertEqual(call.response().json()["count"], 1)

    def test_no_handler_outlives_release_after_its_client_went_away(self) -> None:
        self.serve()
        began = time.monotonic()
        self.slow_request().close()
        self.service.call("release", [self.slot])
        self.serve()
        released = self.service.count(self.slot)
        # A service may cancel the handler, so only a late increment is a fault.
        time.sleep(max(0, began + SLOW_MS / 1000 + HELD - time.monotonic()))
        self.assertEqual(self.service.count(self.slot), released)

    def test_lease_and_routes_do_not_wait_for_release(self) -> None:
        self.serve()
        self.slow_request(5_000)
        release = self.assert_held(self.service.start("release", [self.slot]))
        self.service.grant()
        self.service.route(self.service.address)
        self.assertFalse(release.responds_within(0))
        self.assert_held(self.service.send(self.slot))

    def test_lost_fails_a_request_in_flight_and_then_deletes_the_state(self) -> None:
        self.serve(1)
        call = self.slow_request()
        self.service.call("lost", [self.slot])
        self.service.call("lost", [self.slot])
        self.assert_unknown_outcome(call)
        call = self.assert_held(self.service.send(self.slot))
        self.service.call("gained", [self.slot], 6)
        self.assertEqual(call.response().json()["count"], 1)

    def test_repeated_gained_keeps_state_even_if_reassigned(self) -> None:
        self.serve(1)
        self.serve()
        self.service.call("attach", [self.slot])
        self.service.call("gained", [self.slot], reassigned=[self.slot])
        self.assertEqual(self.service.count(self.slot), 1)

    def test_reassigned_slot_drops_the_state_of_an_earlier_term(self) -> None:
        self.serve(1)
        other = next(self.slots)
        self.service.call("gained", [other])
        self.service.increment(other)
        self.service.call("release", [self.slot, other])
        self.service.call("gained", [self.slot, other], 9, reassigned=[self.slot])
        reply = self.service.increment(self.slot)
        self.assertEqual((reply["count"], reply["term"]), (1, "9"))
        self.assertEqual(self.service.count(other), 1)

    def test_copying_into_a_served_slot_conflicts(self) -> None:
        self.serve(1)
        for hook in ["prepare", "catch_up"]:
            self.assert_status(
                self.service.start(hook, [self.slot], source=self.peer), 409
            )
        self.assertEqual(self.service.count(self.slot), 1)


class HookLeaseTest(ServiceTest):
    node = "unleased"
    leased = False
    lease_end = 0

    def setUp(self) -> None:
        super().setUp()
        self.wait_for_expiry()
        self.serve()

    def grant(self, milliseconds: int) -> None:
        type(self).lease_end = self.service.grant(milliseconds)

    def wait_for_expiry(self) -> None:
        wait_until("expiry", lambda: self.service.lease()["now_ms"] > self.lease_end)

    def test_clock_counts_whole_milliseconds(self) -> None:
        began, first = time.monotonic(), self.service.lease()["now_ms"]
        time.sleep(0.2)
        second = self.service.lease()["now_ms"]
        self.assertIsInstance(second, int)
        self.assertGreaterEqual(second - first, 198)
        self.assertLessEqual(second - first, (time.monotonic() - began) * 1000 + 2)

    def test_requests_wait_from_expiry_until_the_next_lease(self) -> None:
        self.grant(500)
        self.service.increment(self.slot)
        self.wait_for_expiry()
        call = self.assert_held(self.service.send(self.slot))
        self.grant(500)
        self.assertEqual(call.response().json()["count"], 2)

    def test_lease_for_another_instance_succeeds_and_grants_nothing(self) -> None:
        asked = self.service.lease()
        reply = self.service.lease("other", asked["now_ms"], 600_000)
        self.assertEqual(reply["instance"], asked["instance"])
        self.assert_held(self.service.send(self.slot))

    def test_delayed_lease_counts_from_when_it_was_asked_for(self) -> None:
        asked = self.service.lease()
        type(self).lease_end = asked["now_ms"] + 400
        self.wait_for_expiry()
        self.service.lease(asked["instance"], asked["now_ms"], 400)
        self.assert_held(self.service.send(self.slot))

    def test_earlier_end_does_not_shorten_the_lease(self) -> None:
        self.grant(700)
        self.service.grant(0)
        self.assertEqual(self.service.increment(self.slot)["count"], 1)

    def test_request_fails_if_the_lease_expires_before_its_response(self) -> None:
        self.grant(500)
        self.assert_unknown_outcome(self.service.send(self.slot, {"X-Sleep-Ms": "600"}))


class HookRoutingTest(ServiceTest):
    def test_request_is_refused_after_the_hold_time_and_not_applied(self) -> None:
        began = time.monotonic()
        call = self.assert_held(self.service.send(self.slot))
        # A change of state does not restart the hold time.
        self.assertFalse(call.responds_within(HOLD_TIME / 2))
        self.service.route(self.service.address)
        self.assert_refused(call)
        self.assertAlmostEqual(time.monotonic() - began, HOLD_TIME + 1, delta=1.5)
        self.serve()
        self.assertEqual(self.service.count(self.slot), 0)

    def test_held_request_is_forwarded_once_the_routes_name_an_owner(self) -> None:
        self.service.route(None)
        call = self.assert_held(self.service.send(self.slot))
        self.service.route(self.peer)
        self.assert_status(call, 200)
        self.assertEqual(len(self.received), 1)

    def test_served_slot_ignores_routes_epochs_and_hops(self) -> None:
        self.serve()
        epoch = self.service.route(self.peer)
        stamp = self.stamp(epoch + 1) | {"Annulus-Hops": "4"}
        self.assertEqual(
            self.service.send(self.slot, stamp).response().json()["count"], 1
        )

    def test_forwarding_keeps_the_request_and_the_response(self) -> None:
        epoch = self.service.route(self.peer)
        headers = {"X-Key": self.service.key(self.slot), "Host": "a.test", "X-A": "b"}
        body = bytes(range(256)) * 1024
        extra = {"location": "/elsewhere", "annulus-epoch": "1"}
        self.reply = lambda: Response(307, body[::-1], extra)
        call = Call(self.service.port, "PUT", "/a%2Fb?c=%20&c=d", headers, body)
        response = self.assert_status(call, 307)
        self.assertEqual(response.body, body[::-1])
        self.assertEqual(response.headers.get("location"), "/elsewhere")
        self.assertEqual(response.headers.get("annulus-epoch"), str(epoch))
        [request] = self.received
        self.assertEqual((request.method, request.path), ("PUT", "/a%2Fb?c=%20&c=d"))
        self.assertEqual(request.body, body)
        for name, value in (headers | self.stamp(epoch)).items():
            self.assertEqual(request.headers.get(name.lower()), value, name)

    def test_forwarding_raises_the_hops_up_to_the_limit(self) -> None:
        self.service.route(self.peer)
        for sent, raised in [
            ("", "2"),
            ("x", "2"),
            ("-1", "2"),
            ("2", "3"),
            ("3", "4"),
        ]:
            with self.subTest(sent):
                headers = {"Annulus-Hops": sent} if sent else {}
                self.assert_status(self.service.send(self.slot, headers), 200)
                self.assertEqual(self.received.pop().headers["annulus-hops"], raised)
        for sent in ["4", "100"]:
            self.assert_refused(self.service.send(self.slot, {"Annulus-Hops": sent}))
        self.assertEqual(self.received, [])

    def test_older_or_malformed_epoch_is_replaced(self) -> None:
        epoch = self.service.route(self.peer)
        for sent in ["1", "x", "1e9"]:
            headers = self.stamp(0) | {"Annulus-Epoch": sent}
            self.assert_status(self.service.send(self.slot, headers), 200)
            self.assertEqual(self.received.pop().headers["annulus-epoch"], str(epoch))

    def test_request_from_a_newer_epoch_waits_for_the_routes(self) -> None:
        epoch = self.service.route(self.peer)
        call = self.assert_held(self.service.send(self.slot, self.stamp(epoch + 1)))
        self.service.route(self.peer)
        self.assert_status(call, 200)

    def test_older_routes_are_ignored(self) -> None:
        epoch = self.service.route(self.peer)
        self.service.route(self.service.address, epoch="99")
        self.assert_status(self.service.send(self.slot), 200)
        self.assertEqual(self.received[0].headers["annulus-epoch"], str(epoch))

    def test_generation_outranks_epoch(self) -> None:
        self.service.route(self.peer)
        self.service.generation += 1
        call = self.assert_held(self.service.send(self.slot, self.stamp(1)))
        self.service.route(self.peer, epoch="1")
        self.assert_status(call, 200)
        self.service.route(self.service.address, generation="1")
        self.assert_status(self.service.send(self.slot), 200)

    def test_request_is_refused_if_the_owner_accepts_no_connection(self) -> None:
        self.service.route({"node": "n9", "service": f"{HOST}:{free_port()}"})
        self.assert_refused(self.service.send(self.slot))

    def test_request_without_a_response_is_never_sent_twice(self) -> None:
        self.service.route(self.peer)
        for method in ["POST", "GET"]:
            with self.subTest(method):
                # HTTP libraries tend to repeat a request that fails on a reused connection.
                self.reply = lambda: Response(200)
                self.assert_status(self.service.send(self.slot, method=method), 200)
                self.received.clear()
                self.reply = lambda: None
                self.assert_unknown_outcome(self.service.send(self.slot, method=method))
                self.assertEqual(len(self.received), 1)

    def stamp(self, epoch: int) -> dict[str, str]:
        generation = str(self.service.generation)
        return {"Annulus-Generation": generation, "Annulus-Epoch": str(epoch)}


class LoadTest(ServiceTest):
    # Other tests leave slow requests running.
    node = "measured"

    def setUp(self) -> None:
        super().setUp()
        is_shipped = os.environ["ANNULUS_COUNTER"] in LANGUAGES
        if "load" not in self.service.lease() and not is_shipped:
            self.skipTest("the middleware reports no load")

    def load(self, *slots: int) -> Any:
        """A request may end after its response, so this first releases its slot."""
        self.service.call("release", slots)
        load = self.service.lease()["load"]
        for number in [*load["costs"], load["rest"], load["requests"], load["busy_ms"]]:
            self.assertIsInstance(number, int)
        return load | {"costs": dict(zip(load["slots"], load["costs"], strict=True))}

    def test_lease_reports_each_request_once_under_its_slot(self) -> None:
        self.serve(3)
        other = next(self.slots)
        self.service.call("gained", [other])
        self.service.count(other)
        load = self.load(self.slot, other)
        self.assertEqual(load["costs"], {self.slot: 3, other: 1})
        self.assertEqual((load["rest"], load["requests"]), (0, 4))
        idle = {"slots": [], "costs": [], "rest": 0, "requests": 0, "busy_ms": 0}
        self.assertEqual(self.service.lease()["load"], idle)

    def test_forwarded_refused_and_keyless_requests_are_not_load(self) -> None:
        self.service.route(self.peer)
        self.assert_status(self.service.send(self.slot), 200)
        self.assert_refused(self.service.send(self.slot, {"Annulus-Hops": "4"}))
        self.assert_status(Call(self.service.port, "POST"), 400)
        load = self.load(self.slot)
        self.assertEqual((load["costs"], load["rest"], load["requests"]), ({}, 0, 0))

    def test_busy_time_includes_the_handler_but_not_the_hold(self) -> None:
        call = self.assert_held(self.service.send(self.slot, {"X-Sleep-Ms": "50"}))
        began = time.monotonic()
        self.serve()
        self.assert_status(call, 200)
        busy_ms = self.load(self.slot)["busy_ms"]
        self.assertGreaterEqual(busy_ms, 45)
        self.assertLessEqual(busy_ms, (time.monotonic() - began) * 1000 + 2)

    def test_load_names_the_256_costliest_slots_and_sums_the_others(self) -> None:
        slots = range(500, 760)
        self.service.call("gained", slots)
        for slot in [*slots, slots[0], slots[-1]]:
            self.service.count(slot)
        load = self.load(*slots)
        costs = load["costs"]
        self.assertEqual((len(costs), load["rest"], load["requests"]), (256, 4, 262))
        self.assertEqual((costs[slots[0]], costs[slots[-1]]), (2, 2))


class TransferTest(ServiceTest):
    def state(self, count: int) -> bytes:
        return json.dumps({self.service.key(self.slot): count}).encode()

    def copy(self, hook: str, exported: bytes, cursor: str | None = None) -> str | None:
        """Copies the test's slot from the fake peer. Returns the digest that it got."""
        self.reply = lambda: Response(200, exported)
        self.service.call(hook, [self.slot], source=self.peer, cursor=cursor)
        request = self.received.pop()
        self.assertEqual((request.method, request.path), ("POST", "/annulus/export"))
        body = json.loads(request.body)
        found = (body["ring"], body["slots"], body.get("cursor"))
        self.assertEqual(found, ("counters", [self.slot], cursor))
        digest: str | None = body["digests"][0]
        return digest

    def test_export_frames_each_slot_and_omits_unchanged_ones(self) -> None:
        self.serve(2)
        slots = [self.slot, next(self.slots)]
        body = self.service.export(slots).body
        state = body[4:-4]
        self.assertEqual(body, frame(state) + frame(b""))
        self.assertEqual(json.loads(state), {self.service.key(self.slot): 2})
        digests = [hashlib.sha256(part).hexdigest() for part in [state, b""]]
        self.assertEqual(
            self.service.export(slots, digests=digests).body, UNCHANGED * 2
        )
        self.service.increment(self.slot)
        body = self.service.export(slots, digests=digests).body
        self.assertEqual(body, frame(body[4:-4]) + UNCHANGED)

    def test_final_export_needs_this_instance_and_an_idle_released_slot(self) -> None:
        self.serve()
        slots, instance = [self.slot], self.service.lease()["instance"]
        self.assertEqual(self.service.export(slots, cursor=instance).status, 409)
        self.slow_request()
        release = self.assert_held(self.service.start("release", slots))
        self.assertEqual(self.service.export(slots, cursor=instance).status, 409)
        self.assertEqual(release.response().json()["cursor"], instance)
        self.assertEqual(self.service.export(slots, cursor="other").status, 409)
        body = self.service.export(slots, cursor=instance).body
        self.assertEqual(json.loads(body[4:]), {self.service.key(self.slot): 1})

    def test_export_for_another_ring_conflicts(self) -> None:
        self.assertEqual(self.service.export([self.slot], ring="other").status, 409)

    def test_catch_up_keeps_an_unchanged_copy_and_serves_only_after_gained(
        self,
    ) -> None:
        self.assertIsNone(self.copy("prepare", frame(self.state(7))))
        digest = self.copy("catch_up", UNCHANGED, "cursor")
        self.assertEqual(digest, hashlib.sha256(self.state(7)).hexdigest())
        call = self.assert_held(self.service.send(self.slot))
        self.serve()
        self.assertEqual(call.response().json()["count"], 8)

    def test_copy_replaces_earlier_state(self) -> None:
        for exported, count in [(self.state(7), 7), (b'{"other": 1}', 0), (b"", 0)]:
            self.serve(1)
            self.service.call("release", [self.slot])
            self.copy("catch_up", frame(exported), "cursor")
            self.serve()
            self.assertEqual(self.service.count(self.slot), count)

    def test_digest_is_forgotten_once_the_slot_is_served_or_deleted(self) -> None:
        self.copy("prepare", frame(self.state(7)))
        self.service.call("lost", [self.slot])
        self.assertIsNone(self.copy("prepare", frame(self.state(7))))
        self.serve(1)
        self.service.call("release", [self.slot])
        self.assertIsNone(self.copy("catch_up", frame(self.state(7)), "cursor"))

    def test_stopped_move_keeps_switched_slots_and_discards_other_copies(self) -> None:
        switched = next(self.slots)
        state = json.dumps({self.service.key(switched): 3}).encode()
        self.reply = lambda: Response(200, frame(self.state(7)) + frame(state))
        self.service.call("prepare", [self.slot, switched], source=self.peer)
        self.reply = lambda: Response(200, UNCHANGED)
        self.service.call("catch_up", [switched], source=self.peer, cursor="c")
        self.service.call("gained", [switched])
        self.service.call("attach", [switched])
        self.service.call("lost", [self.slot])
        self.assertEqual(self.service.export([self.slot]).body, frame(b""))
        self.assertEqual(self.service.count(switched), 3)

    def test_later_move_updates_a_copy_that_was_not_discarded(self) -> None:
        self.copy("prepare", frame(self.state(7)))
        self.copy("prepare", frame(self.state(8)))
        digest = self.copy("catch_up", UNCHANGED, "cursor")
        self.assertEqual(digest, hashlib.sha256(self.state(8)).hexdigest())
        self.serve()
        self.assertEqual(self.service.count(self.slot), 8)

    def test_slot_that_returns_before_its_lost_has_run_keeps_its_new_state(
        self,
    ) -> None:
        self.serve(1)
        self.service.call("release", [self.slot])
        stale = self.service.session
        self.service.call("attach", [])
        self.assertIsNone(self.copy("prepare", frame(self.state(7))))
        self.assert_status(self.service.start("lost", [self.slot], session=stale), 409)
        self.copy("catch_up", UNCHANGED, "cursor")
        self.service.call("gained", [self.slot], 9)
        self.assert_status(self.service.start("lost", [self.slot], session=stale), 409)
        reply = self.service.increment(self.slot)
        self.assertEqual((reply["count"], reply["term"]), (8, "9"))

    def test_service_exports_while_it_waits_for_a_copy(self) -> None:
        """Otherwise two services that swap slots would wait for each other."""
        self.serve(1)
        exports: list[Response] = []

        def export_first() -> Response:
            exports.append(self.service.export([self.slot]))
            return Response(200, frame(b""))

        self.reply = export_first
        self.service.call("prepare", [next(self.slots)], source=self.peer)
        self.assertEqual(json.loads(exports[0].body[4:]), json.loads(self.state(1)))

    def test_reassigned_slot_drops_an_earlier_copy(self) -> None:
        self.copy("prepare", frame(self.state(7)))
        self.service.call("gained", [self.slot], reassigned=[self.slot])
        self.assertEqual(self.service.count(self.slot), 0)

    def test_large_copy_asks_for_at_most_64_slots_at_a_time(self) -> None:
        def asked(request: Request) -> list[int]:
            return list(json.loads(request.body)["slots"])

        self.reply = lambda: Response(200, frame(b"") * len(asked(self.received[-1])))
        slots = list(range(800, 1000))
        self.service.call("prepare", slots, source=self.peer)
        batches = [asked(request) for request in self.received]
        self.assertLessEqual(max(map(len, batches)), 64)
        self.assertEqual(sorted(itertools.chain(*batches)), slots)

    def test_catch_up_fails_unless_the_export_is_complete(self) -> None:
        replies = {
            "conflict": Response(409, frame(b"")),
            "no response": None,
            "empty": Response(200),
            "truncated": Response(200, frame(self.state(7))[:-1]),
            "unchanged without a digest": Response(200, UNCHANGED),
            "import fails": Response(200, frame(b"not JSON")),
        }
        self.reply = iter(replies.values()).__next__
        for name in replies:
            with self.subTest(name):
                self.service.call("attach", [])
                call = self.service.start(
                    "catch_up", [self.slot], source=self.peer, cursor="c"
                )
                self.assertNotEqual(call.response().status, 200)

    def test_abandoned_copy_neither_blocks_nor_overwrites_the_next_session(
        self,
    ) -> None:
        proceed = threading.Event()
        self.addCleanup(proceed.set)

        def late() -> Response:
            proceed.wait(2 * REQUEST_TIMEOUT)
            return Response(200, frame(self.state(7)))

        self.reply = late
        abandoned = self.service.start("prepare", [self.slot], source=self.peer)
        wait_until("the export call", lambda: self.received)
        self.service.grant()
        self.service.route(self.service.address)
        self.service.call("attach", [])
        self.serve(1)
        self.service.call("release", [self.slot])
        proceed.set()
        self.assertNotEqual(abandoned.response().status, 200)
        self.serve()
        self.assertEqual(self.service.count(self.slot), 1)


repeat_by_language(globals(), "ANNULUS_COUNTER")
