"""Checks long-lived connections and workers, with each language's probe service.

To test your own, set ANNULUS_PROBE to its command. It keeps no state, takes its key from
X-Key, and logs lines of `EVENT SLOT TERM`:

- `POST /` responds with "ok". `POST /json` takes its key from {"key": …}, and echoes.
- `GET /events` sends "open\\n", and `/ws` echoes WebSocket messages. With X-Polite,
  they answer the leaving signal with "bye\\n" or code 1012. Either logs `ended` 300 ms
  after it has closed, and is in flight until then.
- With PROBE_WORKER, it logs `gained` after 300 ms, `run`, `stopped` 300 ms after the
  task's cancellation, and `lost`. The task fails in term 13. If the value is `alone`,
  the service has only hooks.
- PROBE_GRACE_MS, PROBE_FORWARD_TIMEOUT_MS and PROBE_CA set the middleware's options.
  PROBE_SERVER_TIMEOUT_MS sets the server's, and PROBE_MOUNT a path to mount it under.
"""

import itertools
import os
import socket
import time
import unittest
from contextlib import suppress
from functools import cache
from typing import Any

from harness.loopback_http import Call
from harness.processes import HOST, TIMEOUT, Processes, wait_until
from languages import repeat_by_language
from programs import probe_command
from scripted_sidecar import Service
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import ClientConnection, connect

GRACE_MS = 1_000
GRACE = f"PROBE_GRACE_MS={GRACE_MS}"
LONG_GRACE = "PROBE_GRACE_MS=600000"
POLITE = {"X-Polite": "1"}
HELD = 0.15


class Probe(Service):
    def __init__(self, *variables: str, language: str = "", node: str = "n1") -> None:
        processes = unittest.enterModuleContext(Processes("probe"))
        command = probe_command(language or os.environ["ANNULUS_PROBE"])
        super().__init__(processes, command, node, variables)
        self.log = processes.directory / f"{node}.log"
        mounts = (one.partition("PROBE_MOUNT=")[2] for one in variables)
        self.prefix = "".join(mounts) + self.prefix
        self.call("attach", [])
        self.route(self.address)

    def events(self, slot: int) -> list[str]:
        lines = map(str.split, self.log.read_text().splitlines())
        return [line[0] for line in lines if len(line) == 3 and line[1] == str(slot)]


@cache
def leased(*variables: str, language: str = "", node: str = "n1") -> Probe:
    unittest.addModuleCleanup(leased.cache_clear)
    probe = Probe(*variables, language=language, node=node)
    probe.grant()
    return probe


class Stream:
    """A response that has begun."""

    def __init__(self, probe: Probe, slot: int, headers: dict[str, str]) -> None:
        self.socket = socket.create_connection((HOST, probe.port), TIMEOUT)
        fields = {
            "Host": "a",
            "X-Key": probe.key(slot),
            "Connection": "close",
        } | headers
        lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        self.socket.sendall(f"GET /events HTTP/1.1\r\n{lines}\r\n".encode())
        self._received = b""
        while b"open\n" not in self._received:
            if not (part := self.socket.recv(1 << 16)):
                raise AssertionError(f"the stream did not open: {self._received!r}")
            self._received += part

    def ending(self) -> str:
        """Waits for the connection to close."""
        with suppress(ConnectionError):
            while part := self.socket.recv(1 << 16):
                self._received += part
        if not self._received.endswith(b"0\r\n\r\n"):
            return "cut"
        return "bye" if b"bye\n" in self._received else "complete"


class ProbeTest(unittest.TestCase):
    slots = itertools.count()

    def setUp(self) -> None:
        self.slot = next(self.slots)

    def serving(self, *variables: str) -> Probe:
        probe = leased(*variables)
        probe.call("gained", [self.slot])
        return probe

    def stream(self, probe: Probe, headers: dict[str, str] | None = None) -> Stream:
        stream = Stream(probe, self.slot, headers or {})
        self.addCleanup(stream.socket.close)
        return stream

    def websocket(
        self,
        probe: Probe,
        headers: dict[str, str] | None = None,
        path: str = "/ws",
        **options: Any,
    ) -> ClientConnection:
        headers = {"X-Key": probe.key(self.slot), **(headers or {})}
        address = f"ws://{HOST}:{probe.port}{path}"
        options |= {"proxy": None, "max_size": None, "open_timeout": TIMEOUT}
        client: ClientConnection = self.enterContext(
            connect(address, additional_headers=headers, **options)
        )
        client.send("hello")
        self.assertEqual(client.recv(TIMEOUT), "hello")
        return client

    def close_code(self, client: ClientConnection) -> int:
        with self.assertRaises(ConnectionClosed) as caught:
            client.recv(TIMEOUT)
        return int(caught.exception.rcvd.code) if caught.exception.rcvd else 1006

    def assert_held(self, call: Call) -> Call:
        self.addCleanup(call.close)
        self.assertFalse(call.responds_within(HELD))
        return call


class BusyTest(ProbeTest):
    def test_release_names_a_busy_slot_and_does_not_hold_it_again(self) -> None:
        probe, idle = self.serving(), next(self.slots)
        both = [self.slot, idle]
        probe.call("gained", [idle])
        stream = self.stream(probe)
        reply = probe.call("release", both, wait_ms=200)
        self.assertEqual(reply, {"busy": [self.slot]})
        cursor = probe.lease()["instance"]
        self.assertEqual(probe.export([self.slot], cursor=cursor).status, 409)
        probe.call("gained", both)
        # The request has ignored the signal, so waiting longer would not help.
        self.assertEqual(probe.call("release", both, wait_ms=600_000), reply)
        self.assertEqual(probe.send(self.slot).response().status, 200)
        self.assertEqual(probe.call("release", [idle], wait_ms=0), {"cursor": cursor})
        self.assertEqual(probe.events(self.slot), [])
        stream.socket.close()

    def test_stream_ends_on_the_signal_and_release_waits_for_its_handler(self) -> None:
        probe = self.serving()
        stream = self.stream(probe, POLITE)
        self.assertIn("cursor", probe.call("release", [self.slot], wait_ms=60_000))
        self.assertEqual(probe.events(self.slot), ["ended"])
        self.assertEqual(stream.ending(), "bye")


class GraceTest(ProbeTest):
    def test_websocket_is_closed_with_1012_on_the_signal(self) -> None:
        probe = self.serving(LONG_GRACE)
        client = self.websocket(probe, POLITE)
        self.assertIn("cursor", probe.call("release", [self.slot]))
        self.assertEqual(probe.events(self.slot), ["ended"])
        self.assertEqual(self.close_code(client), 1012)

    def test_what_remains_is_closed_after_the_grace_and_awaited(self) -> None:
        probe = self.serving(GRACE)
        stream, client = self.stream(probe), self.websocket(probe)
        began = time.monotonic()
        self.assertIn("cursor", probe.call("release", [self.slot]))
        self.assertGreater(time.monotonic() - began, GRACE_MS / 1000)
        self.assertEqual(probe.events(self.slot), ["ended"] * 2)
        self.assertEqual(stream.ending(), "cut")
        self.assertIn(self.close_code(client), [1006, 1012])

    def test_slot_that_resumes_keeps_its_connections_until_the_next_release(
        self,
    ) -> None:
        probe = self.serving(GRACE)
        client = self.websocket(probe)
        reply = probe.call("release", [self.slot], wait_ms=0)
        self.assertEqual(reply, {"busy": [self.slot], "grace_ms": GRACE_MS})
        probe.call("gained", [self.slot])
        time.sleep(GRACE_MS / 1000 + HELD)
        client.send(b"still here")
        self.assertEqual(client.recv(TIMEOUT), b"still here")
        self.assertIn("cursor", probe.call("release", [self.slot], wait_ms=60_000))

    def test_caller_that_has_stopped_reading_is_closed_too(self) -> None:
        probe = self.serving(GRACE)
        client = self.websocket(probe, max_queue=1, compression=None, close_timeout=0)
        client.socket.settimeout(1)
        with suppress(ConnectionClosed):
            for _ in range(400):
                client.send(bytes(1 << 15))
        self.assertIn("cursor", probe.call("release", [self.slot], wait_ms=60_000))

    def test_connections_are_closed_at_once_when_the_slot_or_the_lease_is_lost(
        self,
    ) -> None:
        probe = Probe(LONG_GRACE)
        for loses_slot in [False, True]:
            probe.grant(600_000 if loses_slot else 3_000)
            probe.call("gained", [self.slot])
            stream, client = self.stream(probe), self.websocket(probe)
            if loses_slot:
                probe.call("attach", [])
            self.assertEqual(stream.ending(), "cut")
            self.assertIn(self.close_code(client), [1006, 1012])

    def test_websocket_with_a_key_is_refused_without_a_grace(self) -> None:
        with self.assertRaises(InvalidStatus) as refusal:
            self.websocket(self.serving())
        self.assertEqual(refusal.exception.response.status_code, 403)

    def test_websocket_waits_during_a_handover(self) -> None:
        probe = leased(GRACE)
        headers = {
            "Connection": "Upgrade",
            "Upgrade": "websocket",
            "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
            "Sec-WebSocket-Version": "13",
            "X-Key": probe.key(self.slot),
        }
        call = self.assert_held(Call(probe.port, "GET", "/ws", headers))
        probe.call("gained", [self.slot])
        self.assertIn(b" 101 ", call.peek())


class StopTest(ProbeTest):
    def test_connections_get_no_new_grace_but_an_ordinary_request_does(self) -> None:
        # The stop has outlasted the grace, and `wait_ms` is too short for another.
        probe = self.serving("PROBE_GRACE_MS=6000")
        stream = self.stream(probe, {"Accept": "text/event-stream"})
        client = self.websocket(probe)
        reply = probe.call("release", [self.slot], wait_ms=5_500, stopping_ms=6_000)
        self.assertIn("cursor", reply)
        self.assertEqual(stream.ending(), "cut")
        self.assertIn(self.close_code(client), [1006, 1012])
        probe.call("gained", [self.slot])
        self.stream(probe)
        reply = probe.call("release", [self.slot], wait_ms=1_000, stopping_ms=6_000)
        self.assertIn("busy", reply)

    def test_long_grace_ends_after_half_of_the_stops_timeout(self) -> None:
        probe = self.serving(LONG_GRACE)
        self.stream(probe)
        self.websocket(probe)
        reply = probe.call("release", [self.slot], wait_ms=600, stopping_ms=0)
        self.assertIn("busy", reply)
        self.assertIn("cursor", probe.call("release", [self.slot], stopping_ms=12_500))

    def test_shutdown_call_starts_the_grace_of_every_slot(self) -> None:
        probe = Probe("PROBE_GRACE_MS=3000")
        probe.grant()
        probe.process.terminate()
        wait_until("the request for a drain", lambda: probe.lease().get("stopping"))
        for wait_ms in [60_000, 2_900]:
            self.slot = next(self.slots)
            probe.call("gained", [self.slot])
            self.websocket(probe)
            self.assertIn("cursor", probe.call("release", [self.slot], wait_ms=wait_ms))


class WorkerTest(ProbeTest):
    def wait_for(self, probe: Probe, *events: str) -> None:
        wait_until(events[-1], lambda: len(probe.events(self.slot)) >= len(events))
        self.assertEqual(probe.events(self.slot)[: len(events)], list(events))

    def test_requests_wait_for_gained_and_release_for_the_task_and_lost(self) -> None:
        probe = self.serving("PROBE_WORKER=1")
        self.assertEqual(probe.send(self.slot).response().status, 200)
        self.assertIn("gained", probe.events(self.slot))
        self.wait_for(probe, "gained", "run")
        probe.call("attach", [self.slot])
        probe.call("gained", [self.slot])
        self.stream(probe, POLITE)
        probe.call("release", [self.slot])
        events = probe.events(self.slot)
        self.assertCountEqual(events[2:-1], ["stopped", "ended"])
        self.assertEqual(events[-1], "lost")
        self.assertIn(f"lost {self.slot} 5\n", probe.log.read_text())

    def test_task_starts_again_when_a_busy_slot_resumes(self) -> None:
        probe = self.serving("PROBE_WORKER=1")
        self.stream(probe)
        self.wait_for(probe, "gained", "run")
        self.assertIn("busy", probe.call("release", [self.slot], wait_ms=0))
        probe.call("gained", [self.slot])
        self.wait_for(probe, "gained", "run", "stopped", "run")
        self.assertEqual(probe.send(self.slot).response().status, 200)

    def test_new_term_ends_the_old_one_first_and_a_failed_task_is_repeated(
        self,
    ) -> None:
        probe = self.serving("PROBE_WORKER=1")
        self.wait_for(probe, "gained", "run")
        probe.call("attach", [self.slot], 13)
        probe.call("gained", [self.slot], 13)
        self.wait_for(probe, "gained", "run", "stopped", "lost", "gained", "run", "run")
        self.assertRegex(probe.lease()["problem"], f"{self.slot} .*an injected failure")
        probe.call("lost", [self.slot])
        self.assertIn(f"lost {self.slot} 13\n", probe.log.read_text())

    def test_worker_without_a_server_follows_its_lease_and_hands_over(self) -> None:
        probe = Probe("PROBE_WORKER=alone")
        probe.call("gained", [self.slot])
        probe.grant(3_000)
        tenure = ["gained", "run", "stopped", "lost"]
        self.wait_for(probe, *tenure)
        probe.grant()
        self.wait_for(probe, *tenure, "gained", "run")
        self.assertEqual(probe.lease()["load"]["requests"], 0)
        probe.process.terminate()
        wait_until("the request for a drain", lambda: probe.lease().get("stopping"))
        cursor = probe.call("release", [self.slot])["cursor"]
        self.assertEqual(probe.events(self.slot), tenure * 2)
        self.assertEqual(probe.export([self.slot], cursor=cursor).body, bytes(4))
        probe.route(None)
        self.assertEqual(probe.process.wait(TIMEOUT), 0)


repeat_by_language(globals(), "ANNULUS_PROBE", long=["go", "python", "node"])
