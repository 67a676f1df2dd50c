"""redis-py: strings, counters, a pipeline across slots and a lock."""

from collections.abc import Iterator
from itertools import count
from unittest import TestCase

import redis

equal = TestCase().assertEqual


def rounds(url: str) -> Iterator[None]:
    client = redis.Redis.from_url(url)
    for n in count(1):
        for index in range(16):
            equal(client.incr(f"redis-py:counter:{index}"), n)

        text, fields, items = (f"redis-py:{n}:{name}" for name in "abc")
        equal(client.set(text, "value"), True)
        equal(client.get(text), b"value")
        pipeline = client.pipeline()
        pipeline.append(text, "s")
        pipeline.hincrby(fields, "n", n)
        pipeline.rpush(items, "x", "y")
        pipeline.hgetall(fields)
        pipeline.lrange(items, 0, -1)
        equal(pipeline.execute(), [6, n, 2, {b"n": b"%d" % n}, [b"x", b"y"]])
        equal(client.delete(text, fields, items), 3)
        equal(client.get(text), None)

        name = f"redis-py:{n}:lock"
        with client.lock(name, timeout=60) as lock:
            equal(client.lock(name).acquire(blocking=False), False)
            equal(lock.extend(60), True)
        equal(lock.locked(), False)
        yield
