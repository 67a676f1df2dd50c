"""The client and the routers on an event loop."""

import asyncio
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import grpc
from annulus import (
    AsyncClient,
    AsyncRouter,
    Client,
    NoSnapshot,
    OutcomeUnknown,
    Router,
    Sealed,
)
from annulus.testing import FakeRing

from . import test_router
from .common import NOBODY, fixture
from .test_watch import Server


async def started(work):
    """A task that has run up to its first wait."""
    task = asyncio.ensure_future(work)
    await asyncio.sleep(0)
    return task


async def cancel(task):
    """Whether the task ends as cancelled."""
    task.cancel()
    await asyncio.wait([task])
    return task.cancelled()


class Connecting(unittest.IsolatedAsyncioTestCase):
    async def test_the_loop_runs_while_connect_waits_for_the_first_snapshot(self):
        loop = asyncio.get_running_loop()

        def use_the_loop():
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(10)

        handler = Server([use_the_loop, {"full": fixture()}])
        server = grpc.server(ThreadPoolExecutor(4), handlers=[handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self.addCleanup(lambda: server.stop(None).wait())
        async with await AsyncClient.connect(f"127.0.0.1:{port}", "orders") as ring:
            self.assertEqual(ring.lookup("a").epoch, 7)
        self.assertFalse(ring.sync._thread.is_alive())

    async def test_connect_names_the_ring_when_no_server_answers(self):
        with self.assertRaisesRegex(NoSnapshot, "ring orders after 0.05 s"):
            await AsyncClient.connect(NOBODY, "orders", timeout=0.05)
        async with await AsyncClient.connect(NOBODY, "orders", timeout=0) as ring:
            self.assertRaises(NoSnapshot, ring.lookup, "a")

    async def test_a_cancelled_connect_closes_its_client(self):
        closed, close = threading.Event(), Client.close
        with mock.patch.object(Client, "close", lambda one: (close(one), closed.set())):
            self.assertTrue(
                await cancel(await started(AsyncClient.connect(NOBODY, "orders")))
            )
            self.assertTrue(await asyncio.to_thread(closed.wait, 10))

    async def test_an_async_attempt_awaits_the_first_snapshot(self):
        async def attempt(_):
            return "done"

        async with await AsyncClient.connect(NOBODY, "orders", timeout=0) as ring:
            call = await started(Router(ring.sync).call("a", attempt))
            ring.sync._offer(fixture(), "test", None)
            self.assertEqual(await call, "done")


class Waiting(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        self.fake = FakeRing(["n1"])
        self.ring = AsyncClient(self.fake)

    async def test_a_wait_ends_with_the_epoch_the_timeout_or_close(self):
        self.assertFalse(await self.ring.wait_for(2, timeout=0.01))
        second, third = [await started(self.ring.wait_for(n)) for n in (2, 3)]
        await asyncio.to_thread(self.fake.advance)
        self.assertTrue(await second)
        self.assertFalse(third.done())
        await self.ring.close()
        self.assertFalse(await third)

    async def test_changes_survive_a_cancellation_and_end_at_close(self):
        changes = self.ring.changes()
        self.assertTrue(await cancel(await started(changes.__anext__())))
        self.assertEqual(self.fake._waiters._futures, set())
        self.fake.join("n2")
        # A comparison that ends at once would not suspend the task.
        cancelled = threading.Event()
        self.addCleanup(cancelled.set)
        with mock.patch("annulus.async_client.difference", lambda *_: cancelled.wait()):
            self.assertTrue(await cancel(await started(changes.__anext__())))
        cancelled.set()
        self.fake.join("n3")
        await self.ring.close()
        self.assertEqual([one.joined async for one in changes], [("n2", "n3")])


class Attempts(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        self.fake, self.asked = FakeRing(["n1", "n2"], rf=2), []
        self.fake.assign("a", "n1")
        self.router = AsyncRouter(self.fake)

    async def n1_hangs(self, target):
        self.asked.append(target.node.node_id)
        if target.node.node_id == "n1":
            await asyncio.Event().wait()

    async def test_a_hung_attempt_is_cancelled_and_retried_only_if_idempotent(self):
        options = {"any_replica": True, "timeout": 0.05}
        with self.assertRaises(OutcomeUnknown):
            await AsyncRouter(self.fake).call("a", self.n1_hangs, **options)
        options.update(idempotent=True, timeout=1)
        await self.router.call("a", self.n1_hangs, **options)
        self.assertEqual(self.asked, ["n1", "n1", "n2"])

    async def test_a_cancelled_call_makes_no_further_attempt(self):
        call = self.router.call("a", self.n1_hangs, any_replica=True, idempotent=True)
        self.assertTrue(await cancel(await started(call)))
        sealed = mock.AsyncMock(side_effect=Sealed)
        self.assertTrue(await cancel(await started(self.router.call("a", sealed))))
        self.assertEqual((self.asked, sealed.call_count), (["n1"], 1))

    async def test_the_sync_router_lets_an_async_attempt_outlast_the_timeout(self):
        call = Router(self.fake).call(
            "a", lambda _: asyncio.sleep(0.02, 1), timeout=0.001
        )
        self.assertEqual(await call, 1)

    async def test_an_attempt_that_returns_a_task_is_retried_in_a_task(self):
        attempt = mock.AsyncMock(side_effect=[Sealed, "done"])
        task = Router(self.fake).call("a", lambda t: asyncio.create_task(attempt(t)))
        self.assertIsInstance(task, asyncio.Task)
        self.assertEqual(await task, "done")

    async def test_mixing_sync_and_async_is_reported(self):
        async def stream(_):
            yield

        self.assertRaisesRegex(TypeError, "AsyncRouter", Router, AsyncClient(self.fake))
        with self.assertRaisesRegex(TypeError, "async def"):
            await self.router.call("a", lambda _: 1)
        with self.assertWarnsRegex(RuntimeWarning, "cannot retry"):
            Router(self.fake).call("a", stream)


class AsyncRouting(test_router.Routing):
    """The synchronous router's tests, with async attempts."""

    def setUp(self):
        super().setUp()
        router = self.make_router()

        def call(key, attempt, **options):
            async def later(target):
                await asyncio.sleep(0)
                return attempt(target)

            return asyncio.run(router.call(key, self.wrap(later), **options))

        self.router = mock.Mock(call=call)
        wait = mock.patch("annulus.router._REFRESH_WAIT_SECONDS", 0.01)
        wait.start()
        self.addCleanup(wait.stop)

    def make_router(self):
        return AsyncRouter(self.client, max_attempts=3)

    def wrap(self, attempt):
        return attempt


class RoutingWithAnAsyncFunction(AsyncRouting):
    def make_router(self):
        return self.router


class RoutingWithALambda(RoutingWithAnAsyncFunction):
    def wrap(self, attempt):
        return lambda target: attempt(target)
