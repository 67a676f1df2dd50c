"""Services are replaced as an orchestrator does it, and no request fails or is lost."""

import json
import os
import random
import signal
import subprocess
import sys
import time
import unittest
from collections.abc import Sequence
from contextlib import closing, suppress

import pytest
from harness.exclusive_ring import RING, Daemon, Ring
from harness.paths import ROOT
from harness.processes import Processes, wait_until
from traffic import Traffic

KEYS = 1024
GRACE_PERIOD = 30
FLAGS = "--join --drain-on-exit"
FAILING = f"{sys.executable} {ROOT}/tests/exclusive/failing_counter.py"


@pytest.mark.heavy
class DeployTest(unittest.TestCase):
    def start(self, counters: Sequence[str], is_small: bool = False) -> None:
        """A ring at default settings, or a small one that suits a busy machine."""
        slot_bits = 8 if is_small else 14
        flags = f"--slot-bits {slot_bits} --soak 4s" if is_small else ""
        processes = self.enterContext(Processes("deploy"))
        ring = self.ring = Ring(processes, 1 if is_small else 3, flags)
        self.addCleanup(ring.log_state)
        self.counters = {f"n{n}": counter for n, counter in enumerate(counters, 1)}
        for name, counter in self.counters.items():
            ring.add(name, counter, flags=FLAGS)
        ring.bootstrap(*self.counters)
        self.haproxy = ring.start_haproxy()
        self.traffic = self.enterContext(closing(Traffic(slot_bits, ring.directory)))
        slots = range(0, 1 << slot_bits, max((1 << slot_bits) // KEYS, 1))
        for slot in slots:
            self.traffic.send(self.haproxy, slot)

        def increment() -> None:
            delay = {"X-Sleep-Ms": str(random.choice([0, 0, 20]))}
            self.traffic.send(self.haproxy, random.choice(slots), delay)

        for _ in range(8):
            self.traffic.repeat(increment, pause=0.08)

    def daemons(self, *names: str) -> list[Daemon]:
        nodes = [self.ring.nodes[name] for name in names]
        return [daemon for node in nodes for daemon in (node.service, node.sidecar)]

    def stop(self, daemons: Sequence[Daemon], interval: float = 0) -> None:
        """Sends SIGTERM to each, and SIGKILL after the grace period."""
        deadline = time.monotonic() + GRACE_PERIOD
        for daemon in daemons:
            daemon.process.terminate()
            time.sleep(interval)
        for daemon in daemons:
            with suppress(subprocess.TimeoutExpired):
                daemon.process.wait(max(deadline - time.monotonic(), 0))
            daemon.kill()

    def launch(self, *names: str) -> None:
        for name in names:
            self.ring.add(name, self.counters[name], flags=FLAGS)
        for name in names:
            wait_until(f"{name} to be ready", self.ring.nodes[name].is_ready)

    def replace(self, *names: str) -> None:
        began, daemons = time.monotonic(), self.daemons(*names)
        self.stop(daemons)
        stopped = time.monotonic() - began
        self.assertEqual({daemon.process.returncode for daemon in daemons}, {0})
        self.launch(*names)
        took = time.monotonic() - began
        print(f"{' '.join(names)}: stopped in {stopped:.1f} s, ready in {took:.1f} s")

    def verify(self) -> None:
        self.traffic.stop(wait=True)
        self.traffic.read_all(self.haproxy)
        self.traffic.check_no_failures()
        self.traffic.check()
        print(f"{len(self.traffic.history())} requests")
        self.assertEqual(set(self.ring.owners()), set(self.counters))
        self.assertNotIn("state_lost", json.dumps(self.ring.findings()))
        self.ring.check()

    def test_short_release_keeps_every_increment(self) -> None:
        self.start(["go", "python", "node", "rust"], is_small=True)
        self.replace("n1", "n2")
        self.ring.run(f"ring pause {RING} --reason incident")
        self.replace("n3", "n4")
        self.ring.run(f"ring resume {RING}")
        self.verify()

    @pytest.mark.long
    def test_every_instance_is_replaced_on_a_paused_ring(self) -> None:
        self.start(["go", "python", "node"], is_small=True)
        self.ring.run(f"ring pause {RING} --reason incident")
        for name in self.counters:
            self.replace(name)
        self.ring.run(f"ring resume {RING}")
        self.verify()

    @pytest.mark.long
    def test_six_services_are_replaced_in_turn_and_two_at_a_time(self) -> None:
        self.start(["go", "python", "node"] * 2)
        names = list(self.counters)
        for name in names:
            self.replace(name)
        for pair in zip(names[::2], names[1::2], strict=True):
            self.replace(*pair)
        self.verify()

    @pytest.mark.long
    def test_release_whose_import_fails_is_rolled_back(self) -> None:
        self.start(["go", "python", "node"] * 2)
        for names in [["n1"], ["n2", "n3"]]:
            self.stop(self.daemons(*names))
            for name in names:
                self.ring.add(name, FAILING, flags=FLAGS)
            wait_until(
                "the failing hook to be reported",
                lambda: "unknown format" in json.dumps(self.ring.findings()),
            )
            self.assertFalse(any(self.ring.nodes[name].is_ready() for name in names))
            # The stuck release must not cost another node its state.
            self.stop(self.daemons("n6"))
            self.stop(self.daemons(*names))
            self.launch(*names, "n6")
        self.verify()

    @pytest.mark.long
    def test_either_process_may_get_the_signal_first(self) -> None:
        self.start(["go", "python", "node", "rust"], is_small=True)
        for name, order in zip(self.counters, [1, -1, -1, 1], strict=True):
            daemons = self.daemons(name)[::order]
            self.stop(daemons, interval=5 if name in ("n1", "n2") else 0.3)
            self.assertEqual({daemon.process.returncode for daemon in daemons}, {0})
            self.launch(name)
        # A sidecar is killed and restarted while its service stops.
        node = self.ring.nodes["n3"]
        gate = node.hooks.hold("release", self.ring.slots_of("n3"))
        node.service.process.terminate()
        gate.wait()
        node.sidecar.kill()
        gate.open()
        node.sidecar.restart()
        self.assertEqual(node.service.process.wait(GRACE_PERIOD), 0)
        node.service.restart()
        wait_until("n3 to be ready", node.is_ready)
        # Only the service is replaced. Its sidecar joins again.
        node = self.ring.nodes["n1"]
        self.stop([node.service])
        node.service.restart()
        wait_until("n1 to be ready", node.is_ready)
        self.verify()

    @pytest.mark.long
    def test_several_workers_at_one_address_are_named_as_the_cause(self) -> None:
        ring = Ring(self.enterContext(Processes("workers")), 1, "--slot-bits 4")
        self.addCleanup(ring.log_state)
        uvicorn = f"setsid {sys.executable} -m uvicorn counter:app --workers 3"
        examples = ROOT / "clients/python/examples"
        node = ring.add("n1", f"{uvicorn} --app-dir {examples} --port")
        self.addCleanup(os.killpg, node.service.process.pid, signal.SIGKILL)
        wait_until("the sidecar", lambda: ring.status("n1").get("linked"))
        ring.run(f"ring bootstrap {RING} n1")
        wait_until(
            "the cause to be named",
            lambda: "run one worker per address" in json.dumps(ring.findings()),
        )
        self.assertFalse(node.is_ready())

    @pytest.mark.long
    def test_refused_drain_suggests_commands_that_name_the_ring(self) -> None:
        ring = Ring(self.enterContext(Processes("refused")), 1, "--slot-bits 4")
        node = ring.add("n1", "python", flags=FLAGS)
        ring.bootstrap("n1")
        node.service.process.terminate()
        self.assertNotEqual(node.service.process.wait(2 * GRACE_PERIOD), 0)
        for daemon in ("service", "sidecar"):
            log = (ring.directory / f"n1-{daemon}.log").read_text()
            self.assertIn(f"`annulus node replace {RING} n1 NEW`", log)
            self.assertNotRegex(log, r"`annulus [^`]*\bRING\b")
