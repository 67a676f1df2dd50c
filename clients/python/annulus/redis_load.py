"""Counts requests by slot, for the agent's load figures. See docs/internals/redis.md."""

import math
import os
import threading
import time
from collections.abc import Sequence

from .redis_fence import MAX_KEYS, Command, Request, Target

_INTERVAL_SECONDS = 1.0


class Tally:
    """The requests to one server since the last report. Thread-safe."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._header = b""
        self._calls = self._keys = 0
        self._slots: list[int] = []
        self._reported = -math.inf
        self._pid = os.getpid()

    def count(self, target: Target, requests: Sequence[Request]) -> Command | None:
        """Counts requests that are about to be sent. Returns a report if one is due."""
        if self._pid != os.getpid():
            # The parent reports its own counts, and may have held the lock at the fork.
            self._reset()
        with self._lock:
            if not self._calls:
                # The oldest epoch lets the agent drop slots that were renumbered since.
                route = requests[0].entries[0].route
                self._header = b"%s %d %d" % (
                    target.holder,
                    route.generation,
                    route.epoch,
                )
            self._calls += len(requests)
            for op, entries, args, *_ in requests:
                self._keys += len(entries)
                # A write to several servers stays on each of them after a handover.
                if op == b"get" or (args and args[0] == b"only"):
                    for _, route in entries:
                        if route.read_set[0].node_id == target.node_id:
                            self._slots.append(route.slot)
            now = time.monotonic()
            if self._keys < MAX_KEYS and now - self._reported < _INTERVAL_SECONDS:
                return None
            header, slots = self._header, self._slots
            numbers = [self._calls, self._keys - len(slots), *slots]
            self._calls, self._keys, self._slots, self._reported = 0, 0, [], now
        return (
            "PUBLISH",
            "annulus:load",
            header + b" %d" * len(numbers) % tuple(numbers),
        )
