"""A setting that could lose or expose a service's state is refused, or names the loss."""

import os
import subprocess
import sys
import unittest

import pytest
from harness.counters import slot_keys
from harness.exclusive_ring import RING, Ring
from harness.loopback_http import Call
from harness.paths import BINARY, ROOT
from harness.processes import HOST, TIMEOUT, Processes, free_port, wait_until

SLOT_BITS = 4
TLS_COUNTER = f"{sys.executable} {ROOT}/tests/exclusive/tls_counter.py"


class NoSilentLossTest(unittest.TestCase):
    def setUp(self) -> None:
        self.processes = self.enterContext(Processes("loss"))

    def test_hooks_need_a_secret_or_the_opt_out(self) -> None:
        line = f"agent --ring r --node n1 --zone z1 --service {HOST}:{free_port()}"
        line += f" --hooks /h --endpoints {HOST}:{free_port()} --until-stdin-closes"
        for optional, code in [("", 2), ("1", 0)]:
            variables = {
                "ANNULUS_HOOK_SECRET": "",
                "ANNULUS_HOOK_SECRET_OPTIONAL": optional,
            }
            result = subprocess.run(
                [BINARY, *line.split()],
                cwd=self.processes.directory,
                env=os.environ | variables,
                input="",
                capture_output=True,
                text=True,
                check=False,
                timeout=TIMEOUT,
            )
            self.assertEqual(result.returncode, code, result.stderr)
            is_named = "ANNULUS_HOOK_SECRET_OPTIONAL=1" in result.stderr
            self.assertEqual(is_named, code != 0, result.stderr)

    @pytest.mark.long
    def test_an_instance_with_another_tls_setting_gets_no_slot(self) -> None:
        ring = Ring(self.processes, 1, f"--slot-bits {SLOT_BITS} --warm-up 1s")
        self.addCleanup(ring.log_state)
        port = ring.add("n1", "node").service.port
        joiner = ring.add("n2", TLS_COUNTER)
        ring.bootstrap("n1")

        def counts(method: str) -> set[int]:
            keys = slot_keys(SLOT_BITS)
            calls = (Call(port, method, "/", {"X-Key": key}) for key in keys)
            return {call.response().json()["count"] for call in calls}

        self.assertEqual(counts("POST"), {1})
        change = ring.begin("join", "n2")
        wait_until("the final copy", lambda: joiner.hooks.slots("catch_up"))
        wait_until("the finding", lambda: "cannot copy from" in str(ring.findings()))
        self.assertEqual(ring.slots_of("n2"), [])
        ring.run(f"change abort {RING} {change}")
        ring.finish(change, [1])
        self.assertEqual(counts("GET"), {1})

    @pytest.mark.long
    def test_turning_on_automatic_removal_names_the_loss(self) -> None:
        ring = Ring(self.processes, 1, f"--slot-bits {SLOT_BITS}")
        done = ring.run(f"ring auto-remove {RING} --after 5s --accept")
        self.assertIn("lose their state", " ".join(done["notes"]))
