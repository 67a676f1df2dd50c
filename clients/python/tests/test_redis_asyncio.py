"""The Redis helper on an event loop."""

import asyncio
import threading
import unittest
from unittest import mock

from . import test_redis, test_redis_fence, test_redis_load, test_redis_writes
from .redis_case import Proxy, RedisCase, calls, redis
from .rings import Lagging
from .test_asyncio import cancel, started


def async_cache(snapshots, options):
    from annulus.redis import AsyncRedisCache

    return AsyncRedisCache(Lagging(*snapshots), **{"socket_timeout": 30, **options})


class Blocking:
    """Runs an async cache's methods on another thread's loop."""

    def __init__(self, cache, loop):
        self.cache, self.loop = cache, loop

    def __getattr__(self, name):
        def call(*args, **options):
            work = getattr(self.cache, name)(*args, **options)
            return asyncio.run_coroutine_threadsafe(work, self.loop).result(60)

        return call


class SharedRules(RedisCase):
    """Those tests of the synchronous cache whose outcome depends on the runtime."""

    def setUp(self):
        super().setUp()
        self.loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self.loop.run_forever)
        thread.start()
        self.addCleanup(self.loop.close)
        self.addCleanup(thread.join)
        self.addCleanup(self.loop.call_soon_threadsafe, self.loop.stop)

    def cache(self, *snapshots, **options):
        cache = Blocking(async_cache(snapshots, options), self.loop)
        self.addCleanup(cache.close)
        return cache


for case, names in {
    test_redis.Cache: [
        "test_get_many_keeps_order_across_batches",
        "test_a_lagging_writer_reaches_both_sides_of_a_move",
        "test_a_lagging_reader_never_sees_the_old_owners_value",
        "test_another_nodes_server_is_not_used_and_its_connection_is_dropped",
        "test_reads_fail_over_only_to_replicas_that_are_up",
        "test_a_write_waits_for_a_slow_reply_and_survives_a_closed_connection",
        "test_bad_input_is_not_retried",
    ],
    test_redis_fence.Identity: ["test_a_silent_reconnection_identifies_the_new_server"],
    test_redis_load.Load: [
        "test_only_requests_that_follow_ownership_are_reported_by_slot",
        "test_a_denied_report_fails_no_request_and_is_not_repeated_at_once",
    ],
    test_redis_writes.Batches: ["test_a_batch_reaches_every_server_of_a_move"],
    test_redis_writes.AddAndTouch: [
        "test_the_owner_alone_decides_an_add",
        "test_touch_copies_the_owners_exact_value_with_the_new_expiry",
    ],
}.items():
    for name in names:
        setattr(SharedRules, name, getattr(case, name))
# Otherwise the loader would find this class here as well.
del case


class Tasks(RedisCase, unittest.IsolatedAsyncioTestCase):
    def cache(self, *snapshots, **options):
        cache = async_cache(snapshots, options)
        self.addAsyncCleanup(cache.close)
        return cache

    def holding(self, word=b"held"):
        """A proxy of n0 that swallows requests with `word`, and an event for the first."""
        loop, held = asyncio.get_running_loop(), asyncio.Event()
        proxy = Proxy(
            self, self.addresses[0], lambda _: loop.call_soon_threadsafe(held.set), word
        )
        return proxy, held

    async def test_tasks_share_a_full_pool(self):
        cache = self.cache(self.ring(10, [0]), timeout=30, max_connections=2)
        keys = list(map(str, range(20)))
        await asyncio.gather(*map(cache.set, keys, keys))
        found = await asyncio.gather(*map(cache.get, keys))
        self.assertEqual(found, [key.encode() for key in keys])
        self.assertEqual(self.servers[0].info("stats")["total_connections_received"], 2)

    async def test_an_unanswered_write_is_not_sent_again(self):
        proxy, _ = self.holding()
        options = {"addresses": {"n0": proxy.address}, "socket_timeout": 0.5}
        cache = self.cache(self.ring(10, [0]), timeout=0.5, **options)
        with self.assertRaisesRegex(redis.TimeoutError, "may still be applied"):
            await cache.set("a", "held")
        self.assertEqual(proxy.held, 1)

    async def test_a_cancelled_call_leaves_no_task_and_frees_its_connection(self):
        for method, args in (("get", ["held"]), ("set_many", [{"a": "held", "b": 1}])):
            proxy, held = self.holding()
            options = {"addresses": {"n0": proxy.address}, "max_connections": 1}
            cache = self.cache(self.ring(10, [0]), timeout=60, **options)
            await cache.set("c", "1")
            tasks = asyncio.all_tasks()
            call = await started(getattr(cache, method)(*args))
            await held.wait()
            self.assertTrue(await cancel(await started(cache.get("c"))))
            self.assertTrue(await cancel(call))
            self.assertEqual(asyncio.all_tasks(), tasks)
            self.assertEqual(await cache.get("c"), b"1")

    async def test_a_write_cancelled_at_any_moment_reaches_all_replicas_or_none(self):
        cache = self.cache(self.ring(10, [0, 1, 2]))
        await cache.set("a", "old")
        with mock.patch("annulus.redis_asyncio._CANCEL_GRACE_SECONDS", 30):
            for steps in range(30):
                write = await started(cache.set("a", steps))
                for _ in range(steps):
                    await asyncio.sleep(0)
                while not write.done():
                    write.cancel()
                    await asyncio.sleep(0)
                self.assertEqual(len(set(self.copies())), 1, steps)

    async def test_a_cancelled_write_is_not_retried(self):
        self.fence(0, 20)
        cache = self.cache(self.ring(10, [0]), timeout=60)
        write = await started(cache.set("a", "1"))
        loop = asyncio.get_running_loop()
        deadline = loop.time() + 30
        while not calls(self.servers[0], "eval"):
            self.assertLess(loop.time(), deadline, "the write never reached Redis")
            await asyncio.sleep(0.001)
        with mock.patch("annulus.redis_asyncio._CANCEL_GRACE_SECONDS", 60):
            self.assertTrue(await asyncio.wait_for(cancel(write), 10))

    async def test_a_second_event_loop_is_rejected(self):
        cache = self.cache(self.ring(10, [0]))
        await cache.get("a")
        with self.assertRaisesRegex(RuntimeError, "another event loop"):
            await asyncio.to_thread(asyncio.run, cache.get("a"))
