"""Beside a sidecar with default flags, the shutdown call drains and the node returns."""

import unittest

import pytest
from harness.counters import slot_keys
from harness.exclusive_ring import Ring
from harness.loopback_http import Call
from harness.processes import TIMEOUT, Processes, wait_until

SLOT_BITS = 4


class PlannedStopTest(unittest.TestCase):
    def start(self, flags: str = "") -> None:
        settings = f"--slot-bits {SLOT_BITS} --soak 0s"
        self.ring = Ring(self.enterContext(Processes("stop")), 1, settings)
        self.addCleanup(self.ring.log_state)
        self.other = self.ring.add("n1", "node")
        self.node = self.ring.add("n2", "node", flags=flags)
        self.ring.bootstrap("n1", "n2")
        self.assertEqual(self.counts("POST"), {1})

    def counts(self, method: str) -> set[int]:
        port, keys = self.other.service.port, slot_keys(SLOT_BITS)
        calls = (Call(port, method, "/", {"X-Key": key}) for key in keys)
        return {call.response().json()["count"] for call in calls}

    def assert_returns_with_nothing_lost(self) -> None:
        wait_until("n2 to return", lambda: self.ring.slots_of("n2"))
        wait_until("n2 to be ready", self.node.is_ready)
        self.assertEqual(self.counts("GET"), {1})
        marker = self.ring.directory / "n2/returning"
        wait_until("the record of the stop to go", lambda: not marker.exists())

    def test_a_service_and_its_sidecar_stop_together(self) -> None:
        self.start()
        daemons = [self.node.sidecar, self.node.service]
        for daemon in daemons:
            daemon.process.terminate()
        self.assertEqual(self.node.sidecar.process.wait(TIMEOUT), 0)
        self.assertEqual(self.ring.slots_of("n2"), [])
        self.assertEqual(self.node.service.process.wait(TIMEOUT), 0)
        for daemon in daemons:
            daemon.restart()
        self.assert_returns_with_nothing_lost()

    @pytest.mark.long
    def test_only_the_service_restarts(self) -> None:
        self.start()
        for kills_sidecar in [False, True]:
            self.node.service.process.terminate()
            self.assertEqual(self.node.service.process.wait(TIMEOUT), 0)
            self.assertEqual(self.ring.slots_of("n2"), [])
            if kills_sidecar:
                self.node.sidecar.kill()
                self.node.sidecar.restart()
            self.node.service.restart()
            self.assert_returns_with_nothing_lost()

    @pytest.mark.long
    def test_a_signal_to_the_sidecar_alone_moves_no_slot(self) -> None:
        self.start()
        self.node.sidecar.process.terminate()
        self.assertEqual(self.node.sidecar.process.wait(TIMEOUT), 0)
        self.node.sidecar.restart()
        self.assert_returns_with_nothing_lost()
        self.assertEqual(self.node.hooks.slots("release"), set())

    @pytest.mark.long
    def test_the_opt_out_fails_the_shutdown_call_and_is_named(self) -> None:
        self.start("--drain-on-exit=false")
        self.node.service.process.terminate()
        self.assertNotEqual(self.node.service.process.wait(TIMEOUT), 0)
        log = (self.ring.directory / "n2-service.log").read_text()
        self.assertIn("--drain-on-exit=false", log)
