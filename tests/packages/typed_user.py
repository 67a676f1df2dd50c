"""A user's program, which must pass `mypy --strict` and run with only the wheel installed.

Usage: typed_user.py ENDPOINT, of a cluster whose ring `users` has the member n1.
"""

import asyncio
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import assert_type

from annulus import (
    AsyncClient,
    AsyncRouter,
    Change,
    Client,
    EpochRef,
    Member,
    Router,
    Target,
)
from annulus.redis import AsyncRedisCache, RedisCache
from annulus.testing import FakeRing


async def node_of(target: Target) -> str:
    return target.node.node_id


def use_threads(ring: Client) -> None:
    assert_type(ring.lookup("a").to_try, tuple[Member, ...])
    assert_type(ring.route(b"a").service, str | None)
    assert_type(ring.status().place, EpochRef | None)
    assert_type(ring.table().services, Mapping[str, str])
    assert_type(ring.table().snapshot.members[0].up, bool)
    assert_type(Router(ring).call("a", lambda target: target.slot), int)
    with RedisCache(ring) as cache:
        assert_type(cache, RedisCache)


async def use_asyncio(endpoint: str) -> None:
    async with await AsyncClient.connect(
        endpoint, "users", Path("cache"), timeout=60, name="typed"
    ) as ring:
        use_threads(ring.sync)
        assert assert_type(await AsyncRouter(ring).call("a", node_of), str) == "n1"
        assert assert_type(await Router(ring.sync).call("a", node_of), str) == "n1"
        async with AsyncRedisCache(ring) as cache:
            assert_type(cache, AsyncRedisCache)


async def use_the_double() -> None:
    with FakeRing(["n1"]) as fake:
        assert_type(fake, FakeRing)
        changes = AsyncClient(fake).changes()
        assert_type(fake.join("n2"), int)
    assert [assert_type(one, Change).joined async for one in changes] == [("n2",)]


asyncio.run(use_asyncio(sys.argv[1]))
asyncio.run(use_the_double())
