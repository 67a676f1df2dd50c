"""A request or a task in flight, and how it is told to end."""

import asyncio
import math
import time
from dataclasses import dataclass, field

from .stop import ABANDON_NOTICE, Stop


@dataclass(frozen=True)
class Ownership:
    """A slot that this process serves. (generation, term) is its fencing token."""

    slot: int
    generation: int
    term: int


@dataclass(eq=False)
class Admission:
    """A request or a task in flight. Once ``revoked``, it must not be acknowledged."""

    ownership: Ownership
    # Seconds from its signal until a release closes it. None if it is never closed.
    grace: float | None = None
    # A worker's task is no load.
    is_task: bool = False
    revoked: bool = False
    cost: int = 1
    started_ns: int = field(default_factory=time.perf_counter_ns)
    leaving: asyncio.Event = field(default_factory=asyncio.Event)
    closed: asyncio.Event = field(default_factory=asyncio.Event)
    # When an ordinary request with a grace began. Unset for a long-lived one.
    began: float = -math.inf
    _signaled: float = math.inf

    @property
    def is_stuck(self) -> bool:
        """Whether it has ignored an earlier signal, and nothing more can end it."""
        return self.leaving.is_set() and (self.grace is None or self.closed.is_set())

    @property
    def has_ignored_signal(self) -> bool:
        return time.monotonic() >= self._signaled + ABANDON_NOTICE

    def signal(self) -> None:
        self._signaled = min(self._signaled, time.monotonic())
        self.leaving.set()

    def cut_off(self) -> None:
        """Signals it, and closes it without waiting for its grace."""
        self.signal()
        if self.grace is not None:
            self.revoked = True
            self.closed.set()

    def close_if_overdue(self, stop: Stop | None) -> float:
        """Closes it if its grace has passed. Otherwise returns the seconds left."""
        if self.grace is None or self.closed.is_set():
            return math.inf
        due = self._signaled + self.grace
        if stop:
            due = min(due, stop.due(self.grace, self._signaled, self.began))
        if (left := due - time.monotonic()) > 0:
            return left
        self.cut_off()
        return math.inf
