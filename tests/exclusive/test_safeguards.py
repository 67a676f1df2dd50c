"""The part of the conformance suite on callers that leave, the secret and the shutdown."""

import os
import threading
import time
import unittest
from collections.abc import Callable
from http.client import HTTPException
from typing import Any

from harness.counters import LANGUAGES
from harness.loopback_http import SECRET_HEADER, Response
from harness.processes import TIMEOUT, Processes, wait_until
from languages import repeat_by_language
from scripted_sidecar import SECRET, Service, frame
from test_conformance import HELD, SLOT_HOOKS, ServiceTest


class OwnServiceTest(ServiceTest):
    def start(self, *variables: str, secret: str | None = SECRET) -> Service:
        """Replaces the shared service with a new one, which serves the test's slot."""
        processes = self.enterContext(Processes("own"))
        counter = os.environ["ANNULUS_COUNTER"]
        service = self.service = Service(processes, counter, "n1", variables)
        service.secret = secret
        service.call("attach", [])
        service.route(self.peer)
        service.grant()
        self.serve()
        return service

    def require(self, what: str, is_present: object) -> None:
        """Skips the test for other middleware that lacks an optional part."""
        if not is_present and os.environ["ANNULUS_COUNTER"] not in LANGUAGES:
            raise unittest.SkipTest(f"the service has no {what}")


class HookHoldTest(ServiceTest):
    def test_held_request_is_dropped_when_its_caller_leaves(self) -> None:
        for body in [None, b"x" * 100_000]:
            self.service.call("release", [self.slot])
            self.assert_held(self.service.send(self.slot, body=body)).close()
            stays = self.assert_held(self.service.send(self.slot, method="GET"))
            self.serve()
            self.assertEqual(stays.response().json()["count"], 0)
            self.assertEqual(self.service.count(self.slot), 0)

    def test_abandoned_request_is_not_forwarded(self) -> None:
        self.assert_held(self.service.send(self.slot)).close()
        stays = self.assert_held(self.service.send(self.slot, method="GET"))
        self.service.route(self.peer)
        self.assert_status(stays, 200)
        self.assertEqual([request.method for request in self.received], ["GET"])

    def test_held_requests_for_a_key_run_in_order(self) -> None:
        calls = [self.assert_held(self.service.send(self.slot)) for _ in range(6)]
        self.serve()
        counts = [call.response().json()["count"] for call in calls]
        self.assertEqual(counts, [1, 2, 3, 4, 5, 6])

    def test_slow_held_request_does_not_keep_the_next_one_waiting(self) -> None:
        slow = self.assert_held(self.service.send(self.slot, {"X-Sleep-Ms": "5000"}))
        quick = self.assert_held(self.service.send(self.slot))
        self.serve()
        self.assertEqual(quick.response().json()["count"], 1)
        self.assertFalse(slow.responds_within(0))


class HookStreamTest(OwnServiceTest):
    def test_response_that_has_started_completes_only_while_the_slot_is_owned(
        self,
    ) -> None:
        self.serve()
        for loses_slot in [False, True]:
            call = self.service.send(self.slot, {"X-Stream-Ms": "1500"})
            self.addCleanup(call.close)
            self.assertTrue(call.responds_within(TIMEOUT))
            self.require("X-Stream-Ms", b'"count"' not in call.peek())
            if loses_slot:
                self.service.call("attach", [])
                self.assertRaises((HTTPException, ConnectionError), call.response)
            else:
                self.assertEqual(call.response().json()["count"], 1)


class HookSecretTest(OwnServiceTest):
    def test_every_hook_needs_one_of_the_listed_secrets(self) -> None:
        service = self.start("ANNULUS_HOOK_SECRET=new, old", secret="old")
        self.require("secret", service.lease().get("guarded"))
        self.assertTrue(service.lease()["guarded"])
        service.increment(self.slot)
        for service.secret in [None, "", "ne", "newer", "new, old"]:
            for hook in ["attach", "lease", "routes", "export", *SLOT_HOOKS]:
                self.assert_status(service.start(hook, [self.slot]), 403)
        self.assertEqual(service.count(self.slot), 1)
        service.secret = "new"
        self.assertEqual(service.lease()["session"], service.session)

    def test_service_without_a_secret_refuses_every_hook_and_names_the_variables(
        self,
    ) -> None:
        self.require("secret", self.service.lease().get("guarded"))
        processes = self.enterContext(Processes("open"))
        counter = os.environ["ANNULUS_COUNTER"]
        service = Service(processes, counter, "n1", ["ANNULUS_HOOK_SECRET="])
        for service.secret in [None, "", SECRET]:
            for hook in ["attach", "lease", "routes", "export", *SLOT_HOOKS]:
                refusal = self.assert_status(service.start(hook, [self.slot]), 403)
                self.assertIn(b"ANNULUS_HOOK_SECRET_OPTIONAL=1", refusal.body)

    def test_optional_secret_is_not_required(self) -> None:
        variables = ["ANNULUS_HOOK_SECRET=", "ANNULUS_HOOK_SECRET_OPTIONAL=1"]
        self.assertFalse(self.start(*variables, secret=None).lease().get("guarded"))


class TransferSecretTest(OwnServiceTest):
    def test_transfer_carries_the_secret_of_its_caller_and_no_other(self) -> None:
        self.reply = lambda: Response(200, frame(b""))
        variables = ["ANNULUS_HOOK_SECRET=new", "ANNULUS_HOOK_SECRET_OPTIONAL=1"]
        service = self.start(*variables)
        self.require("secret", "guarded" in service.lease())
        for service.secret in ["old", None]:
            service.call("prepare", [self.slot + 1], source=self.peer)
            sent = self.received.pop().headers.get(SECRET_HEADER)
            self.assertEqual(sent, service.secret)


class HookShutdownTest(OwnServiceTest):
    def stop(self) -> Callable[[], None]:
        """Sends SIGTERM, and calls `lease` like a sidecar until the result is called."""
        service, ended = self.start(), threading.Event()
        self.require("shutdown call", service.lease().get("stopping") is False)
        self.instance = service.lease()["instance"]
        service.process.terminate()
        wait_until("the request to drain", lambda: service.lease().get("stopping"))

        def poll() -> None:
            while not ended.wait(0.1):
                service.lease()

        def end() -> None:
            ended.set()
            thread.join()

        thread = threading.Thread(target=poll)
        thread.start()
        self.addCleanup(end)
        return end

    def answer(self, **drain: Any) -> None:
        body = {"instance": "", "asked_ms": 0, "lease_ms": 0, "drain": drain}
        self.assert_status(self.service.post("lease", body), 200)

    def test_service_serves_and_forwards_until_the_sidecar_has_drained_it(self) -> None:
        end = self.stop()
        self.assertEqual(self.service.increment(self.slot)["count"], 1)
        self.service.call("lost", [self.slot])
        self.answer(instance="another")
        time.sleep(HELD)
        self.assert_status(self.service.send(self.slot), 200)
        self.assertEqual(len(self.received), 1)
        end()
        self.answer(instance=self.instance)
        self.assertEqual(self.service.process.wait(TIMEOUT), 0)

    def test_shutdown_fails_if_the_sidecar_cannot_drain(self) -> None:
        self.stop()()
        self.answer(instance=self.instance, error="refused")
        self.assertNotEqual(self.service.process.wait(TIMEOUT), 0)

    def test_shutdown_ends_without_a_sidecar_once_no_slot_is_left(self) -> None:
        self.stop()()
        time.sleep(2.5)
        self.assertEqual(self.service.increment(self.slot)["count"], 1)
        self.service.call("lost", [self.slot])
        self.assertEqual(self.service.process.wait(TIMEOUT), 0)


repeat_by_language(globals(), "ANNULUS_COUNTER")
