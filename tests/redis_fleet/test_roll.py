"""`deploy/helm/roll` against a real ring and a stand-in for kubectl."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

import pytest
from harness.fleet import REDIS, RING, Fleet, running_fleet
from harness.processes import TIMEOUT, wait_until

HERE = Path(__file__).resolve().parent
KEEP = "--keep-on-restart"
LOSSY = "--keep-entries=false"
RESTARTS = "restarting pod/n1\nevery pod is up to date and ready\n"
REFUSES, WAITS = "not restarting pod/n1", "waiting to restart pod/n1"
WARNS = "warning: restarting pod/n1 can lose entries"


def roll(
    fleet: Fleet,
    *flags: str,
    old: str = "",
    new: str = "",
    ring: str = RING,
    forbidden: str = "",
    changed: str = "",
    sidecars: str = "redis",
) -> str:
    """The script's output, until it waits. `old` and `new` are the agent's flags."""
    command = [str(HERE.parents[1] / "deploy/helm/roll"), *flags, "space", "release"]
    environment = {
        "PATH": f"{HERE / 'roll_stub'}:{os.environ['PATH']}",
        "ANNULUS_BIN": fleet.binary,
        "ANNULUS_ENDPOINTS": fleet.endpoint,
        "FORBIDDEN": forbidden,
        "CHANGED": changed,
        "RING": ring,
        "SIDECARS": sidecars,
        "OLD_ARGS": old,
        "NEW_ARGS": new,
    }
    with (
        tempfile.TemporaryDirectory() as directory,
        subprocess.Popen(
            ["timeout", str(TIMEOUT), *command],
            cwd=directory,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as script,
    ):
        assert script.stdout
        output: str = script.stdout.readline()
        if WAITS not in output or "--wait" in flags:
            output += script.stdout.read()
            assert script.wait() == (3 if REFUSES in output else 0), output
        script.terminate()
        assert Path(directory, "evicted").exists() == (RESTARTS in output), output
        return output


class RollTest(unittest.TestCase):
    def test_the_only_copy_is_kept_moved_or_lost_only_on_request(self) -> None:
        with running_fleet(slot_bits=4) as fleet:
            fleet.bootstrap(fleet.add(REDIS, 2), {})
            for old, new in ("", ""), (KEEP, ""), ("", KEEP):
                self.assertIn(REFUSES, roll(fleet, old=old, new=new))
            self.assertEqual(roll(fleet, old=KEEP, new=KEEP), RESTARTS)
            self.assertIn(LOSSY, roll(fleet, "--keep-entries"))
            self.assertIn(WARNS, roll(fleet, LOSSY))
            fleet.run(f"ring balance {RING} on")
            self.assertIn(f"ring balance {RING} off", roll(fleet, old=KEEP, new=KEEP))
            fleet.run(f"ring balance {RING} off")
            self.assertEqual(roll(fleet, ring="uncreated"), RESTARTS)
            fleet.run(f"node weight {RING} n1 0")
            self.assertEqual(roll(fleet), RESTARTS)
            before, after = "2029-12-31T23:59:59Z", "2030-01-01T00:00:01Z"
            self.assertEqual(roll(fleet, changed=after), RESTARTS)
            self.assertNotIn("restarting", roll(fleet, changed=before))
            denied = roll(fleet, changed=after, forbidden="secret/")
            self.assertIn("cannot tell whether secret/password has changed", denied)
            for verb in " exec ", " get pod/":
                self.assertIn(WARNS, roll(fleet, LOSSY, forbidden=verb))
                self.assertIn(REFUSES, roll(fleet, forbidden=verb))

    def test_a_replica_waits_until_another_can_refill_it(self) -> None:
        with running_fleet(slot_bits=4, rf=2) as fleet:
            fleet.bootstrap(fleet.add(REDIS, 2), {})
            wait_until("the restart", lambda: roll(fleet) == RESTARTS)
            peer = fleet.servers["n2"]
            peer.set("large", bytes(16 << 20), ex=600)
            peer.config_set("maxmemory-policy", "volatile-lru")
            peer.config_set("maxmemory", "12mb")
            wait_until("the eviction", lambda: not peer.exists("large"))
            self.assertRegex(roll(fleet), f"{REFUSES}.*--accept-evicted")
            accepted = roll(fleet, "--accept-evicted")
            self.assertIn("warning: restarting n1 can lose keys", accepted)
            refusal = "which another replica has evicted(?s:.*)--accept"
            with self.assertRaisesRegex(RuntimeError, refusal):
                fleet.run(f"node maintain {RING} n1 --for 10m")
            fleet.run(f"node maintain {RING} n2 --for 10m --wait")
            self.assertIn(WAITS, roll(fleet))
            self.assertIn(REFUSES, roll(fleet, "--wait", "0"))
            self.assertIn(WARNS, roll(fleet, LOSSY, "--wait", "1"))
            fleet.run(f"ring set {RING} --warm-up off")
            self.assertIn(WAITS, roll(fleet))

    @pytest.mark.long
    def test_a_kv_pod_waits_only_for_a_comparison_of_replicas(self) -> None:
        with running_fleet(slot_bits=4) as fleet:
            # The servers refuse to answer for a ring that is not bootstrapped.
            self.assertEqual(roll(fleet, sidecars=""), RESTARTS)
            refusing = fleet.directory / "refusing"
            answer = '{"awaiting_comparison": ["n1"]}'
            refusing.write_text(f"#!/bin/sh\necho '{answer}'\nexit 3\n")
            refusing.chmod(0o755)
            fleet.binary = str(refusing)
            self.assertRegex(roll(fleet, sidecars=""), f"{WAITS}.*comparing")
