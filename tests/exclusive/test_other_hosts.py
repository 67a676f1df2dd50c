"""The hook secret crosses hosts in plaintext only after an opt-in.

Each test has a network namespace with only a loopback device. That answers for a whole
subnet, but sends from OWN, so every other address of the subnet looks like another host.
"""

import ctypes
import json
import os
import socket
import subprocess
import unittest
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from harness.counters import LANGUAGES, counter_command
from harness.exclusive_ring import RING, Ring
from harness.loopback_http import Call
from harness.paths import BINARY
from harness.processes import TIMEOUT, Processes, wait_until
from scripted_sidecar import SECRET, Service

OWN, OTHER, THIRD = "192.0.2.1", "192.0.2.2", "192.0.2.3"
OPT_IN = "ANNULUS_INSECURE_SECRETS=1"
CLONE_NEWNET = 0x40000000


@contextmanager
def own_network() -> Iterator[None]:
    """Moves this thread, and so what it starts, into a new namespace. Needs root."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as outside:
        if libc.unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot create a network namespace")
        try:
            for line in ["link set lo up", f"address add {OWN}/24 dev lo"]:
                subprocess.run(["ip", *line.split()], check=True)
            yield
        finally:
            libc.setns(outside.fileno(), CLONE_NEWNET)


class OtherHostTest(unittest.TestCase):
    def setUp(self) -> None:
        # A Go build may need the network.
        counter_command("go", 0)
        self.enterContext(own_network())
        self.processes = self.enterContext(Processes("hosts"))

    def copy_from(self, service: Service, host: str) -> tuple[bytes, bytes]:
        """Returns what a source at `host` receives first, and the hook's response."""
        with socket.create_server((host, 0)) as listener:
            listener.settimeout(TIMEOUT)
            source = {"node": "n9", "service": f"{host}:{listener.getsockname()[1]}"}
            call = service.start("prepare", [0], source=source)
            with listener.accept()[0] as connection:
                received = connection.recv(1 << 16)
        return received, call.response().body

    def check_transfers(self, language: str) -> None:
        strict = Service(self.processes, language, "n1")
        lenient = Service(self.processes, language, "n2", [OPT_IN])
        for service in strict, lenient:
            service.call("attach", [])
            self.assertEqual(bool(service.lease().get("local_only")), service is strict)
        received, response = self.copy_from(strict, OTHER)
        self.assertEqual(received, b"")
        self.assertIn(OPT_IN.encode(), response)
        self.assertIn(SECRET.encode(), self.copy_from(strict, OWN)[0])
        self.assertIn(SECRET.encode(), self.copy_from(lenient, OTHER)[0])

    def test_a_copy_from_another_host_needs_the_opt_in(self) -> None:
        for language in LANGUAGES:
            with self.subTest(language):
                self.check_transfers(language)

    def test_a_sidecar_needs_the_opt_in_for_hooks_on_another_host(self) -> None:
        def start(host: str, *flags: str) -> subprocess.CompletedProcess[str]:
            line = f"agent --ring r --node n1 --zone z1 --service {host}:1 --hooks /h"
            line += " --listen 127.0.0.1:7101 --until-stdin-closes"
            return subprocess.run(
                [BINARY, *line.split(), *flags],
                cwd=self.processes.directory,
                env=os.environ | {"ANNULUS_HOOK_SECRET": SECRET},
                input="",
                capture_output=True,
                text=True,
                check=False,
                timeout=TIMEOUT,
            )

        refused = start(OTHER)
        self.assertEqual(refused.returncode, 2, refused.stderr)
        self.assertIn("--insecure-secrets", refused.stderr)
        for started in start(OWN), start(OTHER, "--insecure-secrets"):
            self.assertIn("listening on", started.stderr)

    @pytest.mark.long
    def test_services_that_could_not_hand_their_state_over_do_not_serve(self) -> None:
        os.environ["COUNTER_HOST"] = "0.0.0.0"
        ring = Ring(self.processes, 1, "--slot-bits 4 --safety-window 5s")
        self.addCleanup(ring.log_state)
        nodes = [ring.add("n1", "node", host=OTHER), ring.add("n2", "node", host=THIRD)]
        for node in nodes:
            wait_until("the sidecar", node.is_ready)
        ring.run(f"ring bootstrap {RING} n1 n2")
        wait_until("the finding", lambda: OPT_IN in json.dumps(ring.findings()))
        wait_until("the refusals", lambda: not any(node.is_ready() for node in nodes))
        for node in nodes:
            self.assertEqual(node.hooks.slots("gained"), set())

        os.environ["ANNULUS_INSECURE_SECRETS"] = "1"
        for node in nodes:
            node.service.kill()
            node.service.restart()
        for node in nodes:
            wait_until("the service to serve", node.is_ready)
        call = Call(nodes[0].service.port, "POST", "/", {"X-Key": "k"})
        self.assertEqual(call.response().json()["count"], 1)
        wait_until("the finding to end", lambda: OPT_IN not in str(ring.findings()))
