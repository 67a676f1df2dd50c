"""The ASGI middleware against the rules of docs/services/hooks.md."""

import asyncio
import hashlib
import json
import logging
import os
import runpy
import socket
import threading
import unittest
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import uvicorn
from annulus import hashes
from annulus.exclusive import (
    ExclusiveMiddleware,
    Ownership,
    Slots,
    asgi,
    ownership,
    set_cost,
)
from annulus.exclusive import state as state_module
from annulus.exclusive.asgi import App, Message, Receive, Scope, Send
from annulus.exclusive.messages import Identity
from fastapi import BackgroundTasks, FastAPI
from fastapi.responses import StreamingResponse

RING = {"ring": "r", "hash": "xxh3-64", "seed": "0", "hash_tags": False, "slot_bits": 7}
SLOT = hashes.xxh3_64(0, b"k") >> 57
Task = asyncio.Task[Any]
SECRET = {"annulus-hook-secret": "test-secret"}


def setUpModule() -> None:
    variables = {"ANNULUS_HOOK_SECRET": SECRET["annulus-hook-secret"]}
    environment = mock.patch.dict(os.environ, variables)
    environment.start()
    unittest.addModuleCleanup(environment.stop)


@dataclass
class Reply:
    status: int
    headers: dict[bytes, bytes]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


async def call(
    app: App, path: str, headers: dict[str, str], *parts: bytes, **scope: Any
) -> Reply:
    """Calls an application as a server would, with the body in ``parts``."""
    reply, done = Reply(0, {}, b""), asyncio.Event()
    pending = list(parts or [b""])

    async def receive() -> Message:
        if not pending:
            await done.wait()
            return {"type": "http.disconnect"}
        body = pending.pop(0)
        return {"type": "http.request", "body": body, "more_body": bool(pending)}

    async def send(message: Message) -> None:
        if message["type"] == "http.response.start":
            assert not reply.status, "two responses"
            reply.status, reply.headers = message["status"], dict(message["headers"])
        else:
            reply.body += message.get("body", b"")
            if not message.get("more_body"):
                done.set()

    raw = [(name.encode(), value.encode()) for name, value in headers.items()]
    base = {"type": "http", "method": "POST", "path": path, "query_string": b""}
    await app({**base, "headers": raw, "server": ("", 1), **scope}, receive, send)
    return reply


def key_of(scope: Scope) -> bytes | None:
    return dict(scope["headers"]).get(b"x-key")


async def until(condition: Callable[[], object]) -> None:
    async def poll() -> None:
        while not condition():
            await asyncio.sleep(0.001)

    await asyncio.wait_for(poll(), 5)


class Service:
    """A service that stores bytes by slot, and a stand-in for its sidecar."""

    def __init__(
        self, node: str = "n1", app: App | None = None, hold: float = 5, **given: Any
    ) -> None:
        self.node, self.session, self.address = node, "", ""
        self.data: dict[int, bytes] = {}
        self.imported: list[int] = []
        self.requests: list[Scope] = []
        self.gate = asyncio.Event()
        self.gate.set()
        own = {"export": self.export, "import_": self.import_, "drop": self.drop}
        self.slots = Slots(**{**own, **given})
        self.app: App = ExclusiveMiddleware(
            app or self.handle, key=key_of, slots=self.slots, hold=hold
        )

    async def export(self, slot: int) -> bytes:
        return self.data.get(slot, b"")

    async def import_(self, slot: int, data: bytes) -> None:
        assert slot not in self.data
        self.data[slot] = data
        self.imported.append(slot)

    async def drop(self, slot: int) -> None:
        self.data.pop(slot, None)

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.requests.append(scope)
        await self.gate.wait()
        body, more = b"", True
        while more:
            message = await receive()
            body, more = body + message["body"], message["more_body"]
        if body == b"fail":
            raise RuntimeError("the handler failed")
        await asgi.respond(send, 200, self.node + body.decode())

    async def post(self, name: str, **body: Any) -> Reply:
        return await call(
            self.app, "/annulus/" + name, SECRET, json.dumps(body).encode()
        )

    def hook(
        self, name: str, slots: list[int], term: int = 5, **more: Any
    ) -> Coroutine[Any, Any, Reply]:
        body = {**RING, "session": self.session, "node": self.node, "generation": "1"}
        body.update(slots=slots, terms=[str(term)] * len(slots), reassigned=[])
        return self.post(name, **{**body, **more})

    async def attach(self, *slots: int, term: int = 5) -> None:
        self.session = (await self.hook("attach", [*slots], term)).json()["session"]

    async def lease(self, lease_ms: int = 9000) -> None:
        asked = (await self.post("lease")).json()
        await self.post("lease", **asked, asked_ms=asked["now_ms"], lease_ms=lease_ms)

    async def start(self, *slots: int) -> Service:
        await self.attach()
        await self.lease()
        assert (await self.hook("gained", [*slots])).status == 200
        return self

    async def route(self, node: str, address: str, epoch: int = 7) -> None:
        nodes = [{"node": node, "service": address}]
        await self.post(
            "routes", generation="1", epoch=str(epoch), owners=[0] * 128, nodes=nodes
        )

    async def copy(self, address: str, *slots: int, cursor: str | None = None) -> Reply:
        name = "catch_up" if cursor else "prepare"
        source = {"node": "n0", "service": address}
        return await self.hook(name, [*slots], source=source, cursor=cursor)

    async def request(self, *parts: bytes, **headers: str) -> Reply:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return await call(self.app, "/", {"x-key": "k", **named}, *parts)

    async def blocked_request(self) -> Task:
        self.gate.clear()
        before = len(self.requests)
        task = asyncio.create_task(self.request())
        await until(lambda: len(self.requests) > before)
        return task


class Case(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.now = 1000
        for module in ("state", "hooks"):
            clock = mock.patch(f"annulus.exclusive.{module}.now_ms", lambda: self.now)
            clock.start()
            self.addCleanup(clock.stop)
        logging.disable(logging.ERROR)
        self.addCleanup(logging.disable, logging.NOTSET)

    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        # Pooled connections would otherwise outlive the test's event loop.
        connect = asyncio.open_connection

        async def tracked(host: str, port: int, **options: Any) -> Any:
            reader, writer = await connect(host, port, **options)
            self.addCleanup(writer.transport.abort)
            return reader, writer

        patch = mock.patch("asyncio.open_connection", tracked)
        patch.start()
        self.addCleanup(patch.stop)

    async def waiting(self, work: Coroutine[Any, Any, Any] | Task) -> Task:
        """Starts ``work``, and checks that it has not ended once the loop is idle."""
        task = asyncio.ensure_future(work)
        for _ in range(50):
            await asyncio.sleep(0)
        self.assertFalse(task.done())
        return task

    async def expect(self, status: int, work: Any) -> Reply:
        reply: Reply = await asyncio.wait_for(work, 4)
        self.assertEqual(reply.status, status, reply.body)
        return reply

    async def listen(self, app: App) -> str:
        """Serves ``app`` with uvicorn, without its signal handlers and its delays."""
        config = uvicorn.Config(app, log_config=None, lifespan="off", interface="asgi3")
        config.load()
        shared = uvicorn.server.ServerState()
        server = await asyncio.get_running_loop().create_server(
            lambda: config.http_protocol_class(config, shared, {}), "127.0.0.1", 0
        )

        async def stop() -> None:
            server.close()
            for connection in list(shared.connections):
                connection.transport.abort()
            await asyncio.sleep(0)

        self.addAsyncCleanup(stop)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def responding(self, body: bytes) -> str:
        async def app(scope: Scope, receive: Receive, send: Send) -> None:
            await asgi.start_response(send, 200, [])
            await asgi.send_body(send, body)

        return await self.listen(app)


class Sessions(Case):
    async def test_calls_of_an_old_session_change_nothing(self) -> None:
        service = await Service().start(SLOT)
        service.data[SLOT] = b"kept"
        old = service.session
        await service.attach(SLOT)
        for name in ("prepare", "release", "catch_up", "gained", "lost"):
            await self.expect(409, service.hook(name, [SLOT], 6, session=old))
        self.assertEqual(service.slots.served(), {SLOT: Ownership(SLOT, 1, 5)})
        self.assertEqual(service.data, {SLOT: b"kept"})

    async def test_no_session_is_current_before_the_first_attach(self) -> None:
        await self.expect(409, Service().hook("gained", [SLOT]))

    async def test_attach_keeps_only_slots_listed_in_their_term(self) -> None:
        service = await Service().start(1, 2, 3)
        await service.hook("attach", [1, 2, 4], terms=["5", "6", "5"])
        self.assertEqual(list(service.slots.served()), [1])

    async def test_attach_refuses_another_ring_node_or_hash(self) -> None:
        service = await Service().start(1)
        other = {"ring": "x", "node": "x", "hash": "md5-64", "seed": "1"}
        for name, value in {**other, "hash_tags": True, "slot_bits": 8}.items():
            await self.expect(409, service.hook("attach", [], **{name: value}))
        await self.expect(200, service.hook("release", [1]))

    async def test_lost_that_waits_for_a_request_is_fenced_by_attach(self) -> None:
        service = await Service().start(SLOT)
        service.data[SLOT] = b"kept"
        request = await service.blocked_request()
        lost = await self.waiting(service.hook("lost", [SLOT]))
        await service.attach(SLOT)
        service.gate.set()
        await self.expect(409, lost)
        await self.expect(502, request)
        self.assertEqual(service.data, {SLOT: b"kept"})

    async def test_attach_waits_for_the_thread_of_a_cancelled_hook(self) -> None:
        dropped, gate = [], threading.Event()
        self.addCleanup(gate.set)
        service = Service(drop=lambda slot: (dropped.append(slot), gate.wait(5)))
        await service.start()
        lost = asyncio.create_task(service.hook("lost", [1, 2]))
        await until(lambda: dropped)
        lost.cancel()
        attach = await self.waiting(service.attach())
        await self.expect(200, service.post("lease"))
        await self.waiting(attach)
        gate.set()
        await attach
        self.assertEqual(dropped, [1])

    async def test_reassigned_deletes_only_state_of_an_earlier_term(self) -> None:
        service = await Service().start(1, 2)
        await service.hook("gained", [3, 4], term=4)
        await service.hook("release", [2, 3])
        await service.copy(await self.responding(b"\0\0\0\1x"), 5)
        slots = [1, 2, 3, 4, 5, 6]
        service.data = dict.fromkeys(slots, b"x")
        await self.expect(200, service.hook("gained", slots, reassigned=slots))
        self.assertEqual(list(service.data), [1, 2, 6])

    async def test_a_failing_callback_gives_500_and_frees_the_lock(self) -> None:
        service = await Service(drop=lambda slot: 1 // slot).start()
        reply = await self.expect(500, service.hook("lost", [0]))
        self.assertIn(b"drop of slot 0 failed: ZeroDivisionError", reply.body)
        await self.expect(200, service.hook("lost", [1]))

    async def test_malformed_hook_calls_get_400(self) -> None:
        service = await Service().start()
        for body in (b"", b"[]", b"\xff", b"[" * 9999, b"{}" + b" " * (8 << 20)):
            await self.expect(400, call(service.app, "/annulus/lease", SECRET, body))
        for slots in ([128], [-1], [2, 1], [1, 1], [True], ["1"]):
            await self.expect(400, service.hook("gained", slots))
        for terms in ([], [5], ["-1"], ["9" * 20], None):
            await self.expect(400, service.hook("gained", [1], terms=terms))
        await self.expect(400, service.hook("attach", [], hash="sha1"))
        await self.expect(400, service.hook("prepare", [1]))
        await self.expect(400, service.post("routes", owners=[0], nodes=[]))
        await self.expect(404, service.post("unknown"))
        self.assertEqual(service.slots.served(), {})

    def test_hash_tags_choose_the_slot(self) -> None:
        self.assertEqual(Identity("r", "n", "xxh3-64", 0, True, 7).slot(b"a{k}"), SLOT)

    async def test_a_forked_child_is_a_new_instance_that_serves_nothing(self) -> None:
        service = await Service().start(SLOT)
        parent = (await service.post("lease")).json()
        with mock.patch("os.getpid", return_value=os.getpid() + 1):
            self.assertEqual(service.slots.served(), {})
            child = (await service.post("lease")).json()
        self.assertNotEqual(child["instance"], parent["instance"])
        self.assertEqual(child["session"], "")


class Leases(Case):
    async def test_a_lease_counts_from_when_this_instance_asked(self) -> None:
        service = await Service(hold=0).start(SLOT)
        own = (await service.post("lease")).json()["instance"]
        self.now = 20_000
        for instance, asked_ms in ((own, 1000), ("another", 20_000)):
            grant = {"instance": instance, "asked_ms": asked_ms, "lease_ms": 9000}
            await self.expect(200, service.post("lease", **grant))
            reply = await self.expect(503, service.request())
        self.assertEqual(reply.headers[b"annulus-refused"], b"unavailable")
        self.assertEqual(reply.headers[b"retry-after"], b"1")
        self.assertEqual((service.requests, service.slots.served()), ([], {}))

    async def test_a_shorter_lease_does_not_replace_a_longer_one(self) -> None:
        service = await Service(hold=0).start(SLOT)
        await service.lease(0)
        await self.expect(200, service.request())

    async def test_a_request_is_held_until_the_lease_is_renewed(self) -> None:
        service = await Service().start(SLOT)
        self.now += 9000
        request = await self.waiting(service.request())
        await service.lease()
        await self.expect(200, request)

    async def test_a_lease_that_ends_during_a_request_gives_502(self) -> None:
        service = await Service().start(SLOT)
        request = await service.blocked_request()
        self.now += 9000
        service.gate.set()
        self.assertNotIn(b"n1", (await self.expect(502, request)).body)


class Requests(Case):
    async def test_release_waits_for_requests_which_still_succeed(self) -> None:
        service = await Service().start(SLOT)
        request = await service.blocked_request()
        release = await self.waiting(service.hook("release", [SLOT]))
        held = await self.waiting(service.request())
        service.gate.set()
        await self.expect(200, request)
        await self.expect(200, release)
        await self.waiting(held)
        await service.hook("gained", [SLOT])
        await self.expect(200, held)

    async def test_attach_fails_a_request_only_if_it_takes_the_slot(self) -> None:
        for listed, status in (([SLOT], 200), ([], 502)):
            service = await Service().start(SLOT)
            request = await service.blocked_request()
            await service.attach(*listed)
            await service.hook("gained", [SLOT])
            service.gate.set()
            await self.expect(status, request)

    async def test_a_cancelled_request_is_in_flight_until_it_ends(self) -> None:
        service = await Service().start(SLOT)
        (await service.blocked_request()).cancel()
        release = await self.waiting(service.hook("release", [SLOT]))
        service.gate.set()
        await self.expect(200, release)

    async def test_a_failing_handler_does_not_block_release(self) -> None:
        service = await Service().start(SLOT)
        with self.assertRaises(RuntimeError):
            await service.request(b"fail")
        await self.expect(200, service.hook("release", [SLOT]))

    async def test_routes_alone_do_not_permit_serving(self) -> None:
        service = await Service(hold=0.01).start()
        await service.route("n1", "")
        await self.expect(503, service.request())
        self.assertEqual(service.requests, [])

    async def test_only_a_websocket_without_a_key_reaches_the_app(self) -> None:
        app, send = mock.AsyncMock(), mock.AsyncMock()
        middleware = ExclusiveMiddleware(app, key=key_of)
        scope = {"type": "websocket", "path": "/", "headers": [(b"x-key", b"k")]}
        await middleware(scope, mock.AsyncMock(), send)
        self.assertEqual(send.call_args.args[0]["type"], "websocket.close")
        app.assert_not_called()
        await middleware({**scope, "headers": []}, mock.AsyncMock(), send)
        await middleware({"type": "lifespan"}, mock.AsyncMock(), send)
        self.assertEqual(app.call_count, 2)


class Forwarding(Case):
    async def pair(self) -> tuple[Service, Service]:
        front, owner = await Service().start(), await Service("n2").start(SLOT)
        owner.address = await self.listen(owner.app)
        await front.route("n2", owner.address)
        return front, owner

    async def test_the_owner_gets_the_request_as_it_was_sent(self) -> None:
        front, owner = await self.pair()
        headers = {"x-key": "k", "host": "h", "connection": "x-hop", "x-hop": "1"}
        url = {"raw_path": b"/api/a%2Fb", "root_path": "/api", "query_string": b"q=%20"}
        parts = (b"a", b"", b"b" * 300_000)
        # A hook without the root path shows that this server adds none.
        await call(front.app, "/api/a/b", headers, **url)
        self.assertEqual(owner.requests.pop()["raw_path"], b"/api/a%2Fb")
        old = json.dumps({"generation": "0", "epoch": "0", "owners": [], "nodes": []})
        await call(
            front.app, "/api/annulus/routes", SECRET, old.encode(), root_path="/api"
        )
        reply = await call(front.app, "/api/a/b", headers, *parts, method="PUT", **url)
        self.assertEqual(reply.body, b"n2" + b"".join(parts))
        self.assertEqual(reply.headers[b"annulus-epoch"], b"7")
        [got] = owner.requests
        self.assertEqual(
            (got["method"], got["raw_path"], got["query_string"]),
            ("PUT", b"/a%2Fb", b"q=%20"),
        )
        expected = {b"x-key": b"k", b"host": b"h", b"transfer-encoding": b"chunked"}
        stamp = {b"annulus-generation": b"1", b"annulus-epoch": b"7"}
        self.assertEqual(
            dict(got["headers"]),
            {
                **expected,
                **stamp,
                b"annulus-hops": b"2",
                b"x-forwarded-for": b"unknown",
            },
        )

    async def test_requests_share_a_connection(self) -> None:
        front, owner = await self.pair()
        for _ in range(2):
            await self.expect(200, front.request(b"ab", content_length="2"))
        self.assertEqual(owner.requests[0]["client"], owner.requests[1]["client"])

    async def test_a_request_with_four_hops_is_not_forwarded(self) -> None:
        front, owner = await self.pair()
        await self.expect(503, front.request(annulus_hops="4"))
        self.assertEqual(owner.requests, [])
        await self.expect(200, front.request(annulus_hops="3"))
        await self.expect(200, front.request(annulus_hops="-9", annulus_epoch="x"))

    async def test_a_request_from_a_newer_epoch_waits_for_routes(self) -> None:
        front, owner = await self.pair()
        await front.route("n1", "", epoch=6)
        await self.expect(200, front.request())
        request = asyncio.create_task(
            front.request(annulus_generation="1", annulus_epoch="8")
        )
        await self.waiting(request)
        await front.route("n2", owner.address, epoch=8)
        reply = await self.expect(200, request)
        self.assertEqual(reply.headers[b"annulus-epoch"], b"8")

    async def test_an_owner_that_accepts_no_connection_gives_503(self) -> None:
        front = await Service().start()
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            for address in (f"127.0.0.1:{closed.getsockname()[1]}", "", "a:b"):
                await front.route("n2", address)
                await self.expect(503, front.request())

    async def test_no_response_gives_502_and_no_second_attempt(self) -> None:
        received = []

        async def hang_up(reader: asyncio.StreamReader, writer: Any) -> None:
            received.append(await reader.readuntil(b"\r\n\r\n"))
            writer.close()

        front = await Service().start()
        async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
            await front.route("n2", f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
            reply = await self.expect(502, front.request())
        self.assertNotIn(b"annulus-refused", reply.headers)
        self.assertEqual(len(received), 1)


class Transfers(Case):
    async def test_catch_up_copies_only_the_slots_that_changed(self) -> None:
        slots = list(range(100))
        source, target = await Service().start(*slots), await Service("n2").start()
        address = await self.listen(source.app)
        source.data = {1: b"same" * 200_000, 2: b"old", 99: b"deleted"}
        target.data = {3: b"stale"}
        await self.expect(200, target.copy(address, *slots))
        self.assertEqual(target.data, source.data)
        source.data = {1: source.data[1], 2: b"new"}
        cursor = (await source.hook("release", slots)).json()["cursor"]
        await self.expect(200, target.copy(address, *slots, cursor=cursor))
        self.assertEqual((target.data, target.imported), (source.data, [1, 2, 99, 2]))

    async def test_a_slot_that_was_served_since_is_copied_again(self) -> None:
        source, target = await Service().start(1), await Service("n2").start()
        address = await self.listen(source.app)
        source.data = {1: b"x"}
        await target.copy(address, 1)
        await target.hook("gained", [1])
        await self.expect(409, target.copy(address, 1))
        target.data[1] = b"changed"
        await target.hook("release", [1])
        await self.expect(200, target.copy(address, 1))
        self.assertEqual(target.data, source.data)

    async def test_a_cursor_needs_its_instance_and_an_idle_slot(self) -> None:
        source = await Service().start(SLOT)
        cursor = (await source.hook("release", [])).json()["cursor"]
        digests = [hashlib.sha256().hexdigest()]
        body = {"ring": "r", "slots": [SLOT], "digests": digests, "cursor": cursor}
        await self.expect(409, source.post("export", **body))
        await source.blocked_request()
        release = await self.waiting(source.hook("release", [SLOT]))
        await self.expect(409, source.post("export", **body))
        source.gate.set()
        await release
        for wrong in ({"cursor": "another"}, {"ring": "another"}):
            await self.expect(409, source.post("export", **{**body, **wrong}))
        reply = await self.expect(200, source.post("export", **body))
        self.assertEqual(reply.body, b"\xff" * 4)

    async def test_a_truncated_export_fails_and_imports_no_part(self) -> None:
        target = await Service().start()
        target.data = {1: b"kept"}
        for body in (b"", b"\0\0", b"\0\0\0\5abc", b"\xff" * 4):
            await self.expect(502, target.copy(await self.responding(body), 1))
        self.assertEqual(target.data, {1: b"kept"})

    async def test_an_export_that_fails_midway_fails_the_copy(self) -> None:
        for size in (1, 300_000):
            data = {1: bytes(size)}
            source = await Service(export=data.__getitem__).start(1, 2)
            target = await Service("n2").start()
            await self.expect(502, target.copy(await self.listen(source.app), 1, 2))

    async def test_a_copy_that_arrives_after_attach_is_not_imported(self) -> None:
        asked, gate = asyncio.Event(), asyncio.Event()

        async def export(slot: int) -> bytes:
            asked.set()
            await gate.wait()
            return b"late"

        source, target = await Service(export=export).start(1), await Service().start()
        copy = asyncio.create_task(target.copy(await self.listen(source.app), 1))
        await asked.wait()
        await target.attach()
        gate.set()
        await self.expect(409, copy)
        self.assertEqual(target.data, {})

    async def test_a_sync_export_never_overlaps_with_the_slots_requests(self) -> None:
        exported, gate = [], threading.Event()
        self.addCleanup(gate.set)

        def export(slot: int) -> bytes:
            exported.append(slot)
            gate.wait(5)
            return b""

        source = await Service(export=export).start(SLOT)
        body = {"ring": "r", "slots": [SLOT], "digests": [None]}
        await source.blocked_request()
        with mock.patch.object(state_module, "EXPORT_DRAIN_TIMEOUT", 0.01):
            skipped = await self.expect(200, source.post("export", **body))
        self.assertEqual(skipped.body, bytes(4))
        patient = mock.patch.object(state_module, "EXPORT_DRAIN_TIMEOUT", 60)
        patient.start()
        self.addCleanup(patient.stop)
        copy = await self.waiting(source.post("export", **body))
        self.assertEqual(exported, [])
        source.gate.set()
        await until(lambda: exported)
        held = await self.waiting(source.request())
        await self.expect(200, source.post("lease"))
        gate.set()
        await self.expect(200, copy)
        await self.expect(200, held)


class Frameworks(Case):
    async def install(self, app: FastAPI) -> Service:
        service = Service()
        app.add_middleware(ExclusiveMiddleware, key=key_of, slots=service.slots)
        service.app = app
        return await service.start(SLOT)

    async def test_release_waits_for_a_sync_handlers_background_task(self) -> None:
        app, seen, gate = FastAPI(), [], threading.Event()
        self.addCleanup(gate.set)

        @app.post("/")
        def handle(tasks: BackgroundTasks) -> int:
            tasks.add_task(lambda: (seen.append(ownership()), gate.wait(5)))
            return ownership().term

        service = await self.install(app)
        request = asyncio.create_task(service.request())
        await until(lambda: seen)
        release = await self.waiting(service.hook("release", [SLOT]))
        gate.set()
        await self.expect(200, release)
        self.assertEqual(((await request).body, seen), (b"5", [Ownership(SLOT, 1, 5)]))
        self.assertRaises(LookupError, ownership)

    async def test_a_sync_handlers_last_cost_replaces_the_default(self) -> None:
        app = FastAPI()

        @app.post("/")
        def handle() -> None:
            set_cost(7)
            set_cost(40)

        service = await self.install(app)
        await self.expect(200, service.request())
        await self.expect(200, call(app, "/", {}))
        load = (await service.post("lease")).json()["load"]
        found = (load["slots"], load["costs"], load["requests"])
        self.assertEqual(found, ([SLOT], [40], 1))
        self.assertRaises(TypeError, set_cost, 1.5)
        for cost in (-1, 2**32):
            self.assertRaises(ValueError, set_cost, cost)

    async def test_an_endless_response_ends_if_it_is_discarded(self) -> None:
        app = FastAPI()

        async def endless() -> AsyncIterator[bytes]:
            while True:
                yield b"x"
                await asyncio.sleep(0)

        @app.post("/")
        async def handle() -> StreamingResponse:
            self.now += 9000
            return StreamingResponse(endless())

        await self.expect(502, (await self.install(app)).request())

    async def test_a_shutdown_call_abandons_a_request_that_ignores_its_signal(
        self,
    ) -> None:
        service = await Service().start(SLOT)
        await service.route("n1", "127.0.0.1:1")
        service.gate.clear()
        request = await self.waiting(service.request())
        with mock.patch("annulus.exclusive.flight.ABANDON_NOTICE", 0):
            stopping = asyncio.create_task(service.slots.shutdown(timeout=1))
            reply = await service.hook("release", [SLOT], wait_ms=5_000)
        stopping.cancel()
        self.assertIn("cursor", reply.json())
        service.gate.set()
        await self.expect(502, request)

    async def test_the_counter_example_keeps_counts_through_a_move(self) -> None:
        path = str(Path(__file__).parents[1] / "examples" / "counter.py")
        source, target = Service(), Service("n2")
        examples = [runpy.run_path(path) for _ in range(2)]
        source.app, target.app = (example["app"] for example in examples)
        await source.start(SLOT)
        await target.start()
        address = await self.listen(source.app)
        await self.expect(400, call(source.app, "/", {}))
        await source.request()
        await self.expect(200, target.copy(address, SLOT))
        await source.request()
        cursor = (await source.hook("release", [SLOT])).json()["cursor"]
        held = await self.waiting(source.request())
        await self.expect(200, target.copy(address, SLOT, cursor=cursor))
        await target.hook("gained", [SLOT], term=6)
        await source.route("n2", await self.listen(target.app))
        counted = (await self.expect(200, held)).json()
        self.assertEqual((counted["count"], counted["term"]), (3, "6"))
