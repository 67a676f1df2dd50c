"""Takes each key of a write to its owner, and then to the other servers of its slot."""

import time
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from functools import partial

from .deadline import Deadline
from .redis_fence import (
    MAX_KEYS,
    Discarded,
    Disconnected,
    Entry,
    Request,
    Retryable,
    Target,
)
from .redis_io import Jobs
from .redis_ring import Ring
from .redis_server import Outcome, ServerDown, WriteTimeout

_MAX_PIPELINE_BYTES = 1 << 20


class _Attempt:
    """The writes of one key under one snapshot."""

    __slots__ = ("entry", "error", "expires_at", "others", "unanswered", "value")

    def __init__(self, entry: Entry, value: bytes, others: list[Target]) -> None:
        self.entry, self.value, self.others = entry, value, others
        self.unanswered = 1
        self.expires_at: int | None = None
        self.error: Exception | None = None


# An attempt and the owner's version, which is None in the request to the owner.
_Step = tuple[_Attempt, "bytes | None"]
_Reply = tuple[Target, "list[Outcome] | Exception"]


class Batch:
    """One call of ``set``, ``del``, ``add`` or ``touch`` for any number of keys.

    Each server has at most one pipeline in flight and is waited for separately, so a
    server that hangs delays only its own keys. Only failed keys wait for a retry.
    """

    def __init__(
        self,
        ring: Ring,
        deadline: Deadline,
        op: bytes,
        values: Mapping[bytes, bytes],
        ttl_ms: int,
    ) -> None:
        self._ring, self._op, self._values, self._ttl_ms = ring, op, values, ttl_ms
        self._deadline = deadline
        self._queues: dict[Target, deque[_Step]] = defaultdict(deque)
        # Sent first: a copy that a later write to its slot overtakes only invalidates.
        self._copies: dict[Target, deque[_Step]] = defaultdict(deque)
        self._in_flight: dict[Target, list[_Step]] = {}
        self._pipelines: Jobs[_Reply] = ring.io.jobs()
        self._to_retry: list[bytes] = []
        self._retry_at = 0.0
        self._versioned: set[bytes] = set()
        self._unfinished = len(values)
        self._applied, self._abandoned = True, False
        self._obstacle: Exception | None = None
        self._fatal: Exception | None = None

    def abandon(self) -> None:
        """Starts no further key or retry. Started keys still go on to their replicas."""
        self._abandoned = True

    async def run(self) -> bool:
        """Writes every key that it can. Returns False if ``add`` or ``touch`` did not apply."""
        try:
            await self._send_all()
        finally:
            await self._pipelines.cancel()
        if self._fatal is not None:
            raise self._fatal
        if self._unfinished:
            error, total = self._obstacle, len(self._values)
            reason = str(error or "no time left to send")
            if total > 1:
                reason = f"{self._unfinished} of {total} keys are unfinished: {reason}"
            raise self._ring.timed_out(reason) from (error and error.__cause__)
        return self._applied

    async def _send_all(self) -> None:
        await self._route(list(self._values))
        while True:
            if self._abandoned:
                self._queues.clear()
                self._to_retry.clear()
            if self._deadline.left():
                if self._to_retry and time.monotonic() >= self._retry_at:
                    await self._route(self._to_retry)
                    self._to_retry = []
                await self._send_queued()
            retrying = self._to_retry and self._deadline.left()
            pause = max(0.0, self._retry_at - time.monotonic())
            if self._in_flight:
                if reply := await self._pipelines.next_result(
                    pause if retrying else None
                ):
                    await self._receive(*reply)
            elif not retrying:
                break
            elif await self._ring.io.refresh(self._place, pause):
                self._retry_at = 0.0

    async def _route(self, keys: Sequence[bytes]) -> None:
        view = await self._ring.view()
        self._place = view.table.place
        for key in keys:
            route = view.table.route(key)
            owner = route.owner
            others = [view.target(n) for n in route.write_set if n.up and n != owner]
            attempt = _Attempt(Entry(key, route), self._values[key], others)
            self._queues[view.target(owner)].append((attempt, None))

    async def _send_queued(self) -> None:
        for target in (
            self._copies.keys() | self._queues.keys()
        ) - self._in_flight.keys():
            self._in_flight[target] = steps = self._take(target)
            requests = [self._request(target, *step) for step in steps]
            send = partial(self._send, target, requests)
            await self._pipelines.start(send, inline=len(self._values) == 1)
            if not self._deadline.left():
                return

    def _take(self, target: Target) -> list[_Step]:
        """Removes one pipeline's steps from a server's queues."""
        steps: list[_Step] = []
        size = 0
        for queues in (self._copies, self._queues):
            waiting = queues[target]
            while waiting and len(steps) < MAX_KEYS and size < _MAX_PIPELINE_BYTES:
                attempt, _ = step = waiting.popleft()
                steps.append(step)
                size += len(attempt.entry.key) + len(attempt.value)
            if not waiting:
                del queues[target]
        return steps

    def _request(
        self, target: Target, attempt: _Attempt, version: bytes | None
    ) -> Request:
        op, entries = self._op, [attempt.entry]
        order = version or (b"first" if attempt.others else b"only")
        if op == b"del":
            return Request(op, entries, [order])
        args = [order, attempt.value, self._ttl_ms]
        needs_clock = bool(self._ttl_ms and attempt.others)
        if op == b"set" or version:
            return Request(b"set", entries, args, needs_clock, attempt.expires_at)
        args.append(int(target.down))
        if op == b"add":
            args.append(int(attempt.entry.key in self._versioned))
        return Request(op, entries, args, needs_clock)

    async def _send(self, target: Target, requests: list[Request]) -> _Reply:
        try:
            server = self._ring.server(target)
            return target, await server.run(target, requests, self._deadline)
        except Exception as error:  # noqa: BLE001 (run raises it for the caller)
            return target, error

    async def _receive(self, target: Target, result: list[Outcome] | Exception) -> None:
        steps = self._in_flight.pop(target)
        is_dead = (
            target.down
            and isinstance(result, Disconnected)
            and not await self._ring.io.refresh(self._place, 0)
        )
        if isinstance(result, Exception):
            # The server's other pipelines would fail in the same way.
            steps += [*self._copies.pop(target, ()), *self._queues.pop(target, ())]
            result = [result] * len(steps)
        for (attempt, version), outcome in zip(steps, result):
            if is_dead and self._is_stranded(attempt):
                self._fail(attempt, ServerDown(str(outcome)))
            elif isinstance(outcome, Exception):
                self._fail(attempt, outcome)
            elif version is None:
                self._forward(attempt, *outcome)
            attempt.unanswered -= 1
            if attempt.unanswered:
                continue
            if attempt.error is None:
                self._unfinished -= 1
            elif isinstance(attempt.error, Retryable):
                await self._retry_later(attempt.entry.key)

    def _is_stranded(self, attempt: _Attempt) -> bool:
        """Whether the newest snapshot has no replica of the key that could take over."""
        route = attempt.entry.route
        return route.epoch == self._place.epoch and not any(
            node.up for node in route.read_set
        )

    def _forward(
        self,
        attempt: _Attempt,
        version: bytes,
        held: bytes = b"",
        expires_at: int | None = None,
    ) -> None:
        """Passes the owner's decision on to the other servers."""
        if not version:
            self._applied = False
            return
        if self._op == b"add":
            self._versioned.add(attempt.entry.key)
        if self._op == b"touch":
            attempt.value = held
        attempt.expires_at = expires_at
        attempt.unanswered += len(attempt.others)
        for target in attempt.others:
            self._copies[target].append((attempt, version))

    def _fail(self, attempt: _Attempt, error: Exception) -> None:
        if isinstance(error, Discarded):
            self._versioned.add(attempt.entry.key)
        if isinstance(error, Retryable):
            self._obstacle = error
            attempt.error = attempt.error or error
            return
        attempt.error = error
        if self._fatal is None or isinstance(error, WriteTimeout):
            self._fatal = error

    async def _retry_later(self, key: bytes) -> None:
        if not self._to_retry:
            await self._ring.io.refresh(self._place, 0)
            self._retry_at = time.monotonic() + self._deadline.next_pause()
        self._to_retry.append(key)
