"""Django's cache API, with Django's own Redis backend and with django-redis."""

from collections.abc import Iterator
from itertools import count
from unittest import TestCase

from django.conf import settings
from django.core.cache import caches

BACKENDS = {
    "django-cache": "django.core.cache.backends.redis.RedisCache",
    "django-redis": "django_redis.cache.RedisCache",
}
equal = TestCase().assertEqual


def configure(url: str) -> None:
    settings.configure(
        CACHES={
            name: {"BACKEND": backend, "LOCATION": url}
            for name, backend in BACKENDS.items()
        }
    )


def entries(name: str, n: int) -> dict[str, dict[str, int]]:
    return {f"{name}:{n}:{index}": {"index": index} for index in range(8)}


def use_cache(name: str, n: int) -> None:
    cache = caches[name]
    for index in range(16):
        counter = f"{name}:counter:{index}"
        equal(cache.add(counter, 0), n == 1)
        equal(cache.incr(counter), n)

    key = f"{name}:{n}"
    cache.set(key, ["value"])
    equal(cache.get(key), ["value"])
    equal(cache.touch(key, 60), True)
    equal(cache.delete(key), True)
    equal(cache.has_key(key), False)

    stored = entries(name, n)
    cache.set_many(stored)
    equal(cache.get_many([key, *stored]), stored)
    cache.delete_many(stored)
    equal(cache.get_many(stored), {})


def cache_rounds(_url: str) -> Iterator[None]:
    for n in count(1):
        use_cache("django-cache", n)
        yield


def django_redis_rounds(_url: str) -> Iterator[None]:
    cache = caches["django-redis"]
    for n in count(1):
        use_cache("django-redis", n)
        stored, pattern = entries("django-redis", n), f"django-redis:{n}:*"
        cache.set_many(stored)
        key = next(iter(stored))
        equal(cache.pexpire(key, 100_000), True)
        equal(0 < cache.pttl(key) <= 100_000, True)
        equal(set(cache.iter_keys(pattern)), set(stored))
        cache.delete_pattern(pattern)
        equal(cache.get_many(stored), {})
        yield


def clear_rounds(_url: str) -> Iterator[None]:
    """Both backends clear with FLUSHDB, so no other program can run beside this one."""
    earlier: list[str] = []
    for n in count(1):
        for name in BACKENDS:
            cache, stored = caches[name], entries(name, n)
            cache.set_many(stored)
            equal(cache.get_many([*earlier, *stored]), stored)
            cache.clear()
            earlier += stored
            equal(cache.get_many(earlier), {})
        yield
