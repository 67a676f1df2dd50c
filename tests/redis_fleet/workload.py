"""Random cache traffic, checked against the last acknowledged write of each key."""

import random
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from callers import NodeCaller, PythonCaller, Request
from fleet import Fleet

COPYING = 3
BATCH = 2_000


@contextmanager
def repeating(steps: Sequence[Callable[[], None]]) -> Iterator[None]:
    """Repeats each step in its own thread during the block, and raises its error."""
    stop = threading.Event()

    def repeat(step: Callable[[], None]) -> None:
        while not stop.is_set():
            step()

    with ThreadPoolExecutor(len(steps)) as pool:
        futures = [pool.submit(repeat, step) for step in steps]
        try:
            yield
        finally:
            stop.set()
            for future in futures:
                future.result()


class Writer:
    """The only writer of its keys, so a read has one correct value besides a miss."""

    def __init__(self, fleet: Fleet, entries: Mapping[str, str]) -> None:
        self._client = fleet.client
        self._expected: dict[str, str | None] = dict(entries)
        self._keys = list(entries)
        self._recent = deque(self._keys[:1], maxlen=50)
        self._version = 0
        self._callers = (PythonCaller(fleet.client), NodeCaller(fleet.endpoint))
        self.counts: Counter[str] = Counter()

    def close(self) -> None:
        for caller in self._callers:
            caller.close()

    def step(self) -> None:
        # A copy is short, so most of its traffic is writes that race with it.
        keys = list(filter(self._is_copying, random.sample(self._keys, 30)))
        key = random.choice(random.choice((self._keys, self._recent)))
        keys.append(key)
        self._recent.extend(keys)
        for operation, batch in (
            *((random.choice(("set", "delete")), [written]) for written in keys),
            ("get", [key]),
            ("get_many", [random.choice(self._recent), *random.sample(self._keys, 2)]),
        ):
            lag = random.choice((0, 0, 0, 0, 1, 1, random.randint(2, 10)))
            self._version += 1
            request = Request(operation, batch, f"{batch[0]}={self._version}", lag)
            self._call(random.choice(self._callers), request)

    def read_all(self) -> None:
        for index, start in enumerate(range(0, len(self._keys), BATCH)):
            request = Request("get_many", self._keys[start : start + BATCH])
            self._call(self._callers[index % 2], request)

    def _call(self, caller: PythonCaller | NodeCaller, request: Request) -> None:
        reply = caller.call(request)
        if request.lag and reply.refreshed:
            self.counts[f"{caller.language} fenced"] += 1
        if request.operation in ("set", "delete"):
            key = request.keys[0]
            self._expected[key] = request.value if request.operation == "set" else None
            if self._is_copying(key):
                self.counts[f"{caller.language} {request.operation} during copy"] += 1
            return
        for key, found in zip(request.keys, reply.values, strict=True):
            expected = self._expected[key]
            if found not in (None, expected):
                raise AssertionError(
                    f"{caller.language} read {found} for {key}, expected {expected} "
                    f"(epoch {self._client.table().place.epoch}, lag {request.lag})"
                )
            if expected is not None:
                self.counts["misses" if found is None else "hits"] += 1

    def _is_copying(self, key: str) -> bool:
        table = self._client.table()
        transition = table.snapshot.transition
        return (
            transition is not None
            and transition.step == COPYING
            and len(table.route(key).write_set) > 1
        )
