"""limits: its three strategies, each of which is a script."""

from collections.abc import Iterator
from itertools import count
from unittest import TestCase

from limits import parse, storage, strategies

QUOTA = 100_000
equal = TestCase().assertEqual


def rounds(url: str) -> Iterator[None]:
    store = storage.storage_from_string(url)
    large, small = parse(f"{QUOTA}/day"), parse("2/day")
    limiters = {name: new(store) for name, new in strategies.STRATEGIES.items()}
    for n in count(1):
        for name, limiter in limiters.items():
            for index in range(6):
                user = f"limits:counter:{name}:{index}"
                equal(limiter.hit(large, user), True)
                equal(limiter.get_window_stats(large, user).remaining, QUOTA - n)

            user = f"limits:{n}:{name}"
            equal([limiter.hit(small, user) for _ in range(3)], [True, True, False])
            limiter.clear(small, user)
            equal(limiter.test(small, user), True)
        yield
