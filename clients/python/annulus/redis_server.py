"""Fenced requests to one Redis server, over a pool of connections."""

import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import redis
from redis.exceptions import ExecAbortError, MasterDownError, NoScriptError

from . import redis_fence as fence
from .deadline import Deadline
from .redis_clock import Clock
from .redis_fence import Entry, Request, Target
from .redis_io import Io
from .redis_link import Link, Unanswered
from .redis_load import Tally
from .redis_outage import Outage

# A request's results, or its failure.
Outcome = Sequence[Any] | Exception

_REDIAL_SECONDS = 1.0
# After this wait for a free connection, a read tries the next replica.
_QUEUE_SECONDS = 1.0
# Reads use the script for this long after a transaction failed.
_FALLBACK_SECONDS = 5.0
_UNFENCED_WARNING_SECONDS = 5.0


class WriteTimeout(redis.TimeoutError):
    """A write may still be applied.

    It is never repeated: the repeat could succeed while the first request is still in
    the network, and that request would then undo a later write.
    """


class ServerDown(redis.ConnectionError, redis.TimeoutError):
    """A write was not sent, because its only server is dead. Earlier releases timed out."""


class Server:
    """One server's pool, whose callers wait for a free connection."""

    def __init__(
        self, io: Io, address: str, options: Mapping[str, Any], report_load: bool
    ) -> None:
        host, _, port = address.rpartition(":")
        self.pool = io.pool(host.strip("[]"), int(port), options)
        self._tally = Tally() if report_load else None
        self._outage = Outage()
        self._clock = Clock()
        self._database = options.get("db") or 0
        self._reconnected = self._fell_back = -math.inf
        # When reads began to find a node unfenced; infinity after the warning.
        self._unfenced_since: dict[str, float] = {}

    async def read(
        self, target: Target, entries: Sequence[Entry], deadline: Deadline
    ) -> Sequence[Any]:
        """The entries' values; raises ``Retryable`` or one of redis-py's errors."""
        request = Request(b"get", entries, [int(target.down)])

        async def ask(link: Link) -> Outcome:
            outcome = await self._transact(link, target, request)
            if outcome is None:
                (outcome,) = await self._evaluate(link, target, [request], None)
            return outcome

        outcome = await self._with_link(target, deadline, ask)
        await self._track_fence(target, [outcome])
        if isinstance(outcome, fence.Unfenced):
            self._warn_if_lasting(target, outcome)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def run(
        self, target: Target, requests: Sequence[Request], deadline: Deadline
    ) -> list[Outcome]:
        """Runs the script for each request, in one pipeline. Raises if that fails as a whole."""
        write_deadline = None if requests[0].op == b"probe" else deadline
        outcomes = await self._with_link(
            target,
            deadline,
            lambda link: self._evaluate(link, target, requests, write_deadline),
        )
        await self._track_fence(target, outcomes)
        return outcomes

    async def _with_link[T](
        self, target: Target, deadline: Deadline, use: Callable[[Link], Awaitable[T]]
    ) -> T:
        # A node whose agent has died is marked down while its server still works.
        if target.down and not self._outage.admits():
            raise fence.Disconnected(
                f"{target} is marked down, and the last connection to it failed"
            )
        began = time.monotonic()
        try:
            result = await self._use_pool(target, deadline, use)
        except fence.Disconnected, WriteTimeout:
            self._outage.note_failure(began)
            raise
        self._outage.note_answer()
        return result

    async def _use_pool[T](
        self, target: Target, deadline: Deadline, use: Callable[[Link], Awaitable[T]]
    ) -> T:
        pool = self.pool
        try:
            connection = await pool.acquire(min(deadline.left(), _QUEUE_SECONDS))
            if connection is None:
                raise fence.Queued(f"{target}: all {pool.limit} connections are in use")
            try:
                if not hasattr(connection, "annulus_link"):
                    connection.annulus_link = Link(connection, pool)
                return await use(connection.annulus_link)
            finally:
                await pool.release(connection)
        except Unanswered as error:
            raise WriteTimeout(
                f"{target} did not reply, and the write may still be applied: {error}"
            ) from error.__cause__
        except redis.RedisError as error:
            if (failure := self._classify(target, error)) is error:
                raise
            raise failure from error

    async def _transact(
        self, link: Link, target: Target, request: Request
    ) -> Outcome | None:
        """Reads without the script; None if the script is needed."""
        if time.monotonic() - self._fell_back < _FALLBACK_SECONDS:
            return None
        if (identity := await link.identify()) is None:
            return self._unfenced(target)
        report = self._tally.count(target, [request]) if self._tally else None
        commands = fence.transaction(request.entries)
        replies, verified = await link.exchange(commands, None, report)
        began, executed = replies[0] == b"OK", replies[-1]
        if began and not isinstance(executed, (list, ExecAbortError)):
            # The transaction may still be open, as when EXEC was renamed.
            await link.close()
        reply = fence.check_read(identity, target, request.entries[0].route, executed)
        if reply is None:
            self._fell_back = time.monotonic()
            return None
        return self._outcome(target, request, reply, verified)

    async def _evaluate(
        self,
        link: Link,
        target: Target,
        requests: Sequence[Request],
        write_deadline: Deadline | None,
    ) -> list[Outcome]:
        if any(request.needs_clock for request in requests):
            await self._clock.read(link)
        if (identity := await link.identify()) is None:
            return [self._unfenced(target)] * len(requests)
        calls = [
            fence.script_call(identity, target, request, self._clock.offset)
            for request in requests
        ]
        report = self._tally.count(target, requests) if self._tally else None
        replies, verified = await link.exchange(calls, write_deadline, report)
        unknown = [at for at, r in enumerate(replies) if isinstance(r, NoScriptError)]
        if unknown and verified:
            first, *rest = (calls[at] for at in unknown)
            again, verified = await link.exchange(
                [("EVAL", fence.SCRIPT, *first[2:]), *rest], write_deadline
            )
            for at, reply in zip(unknown, again):
                replies[at] = reply
        return [
            self._outcome(target, request, reply, verified)
            for request, reply in zip(requests, replies)
        ]

    def _outcome(
        self, target: Target, request: Request, reply: Any, verified: bool
    ) -> Outcome:
        if isinstance(reply, Exception):
            return self._classify(target, reply)
        status, epoch, *results = reply
        if not verified and status == fence.OK and request.op == b"add" and results[0]:
            return self._unfenced(target, fence.Discarded)
        if not verified or (status, epoch) == fence.UNFENCED:
            return self._unfenced(target)
        sent = request.entries[0].route.epoch
        if status == fence.STALE:
            return fence.Stale(
                f"{target} is at epoch {epoch} and rejected epoch {sent}"
            )
        if status == fence.UNREADY:
            return fence.Unready(
                f"{target} is not ready for epoch {sent}; check its agent"
            )
        if request.needs_clock:
            results[2:] = [int(at) - self._clock.offset for at in results[2:]]
        return list(results)

    def _classify(self, target: Target, error: Exception) -> Exception:
        """The ``Retryable`` that stands for an error of redis-py, or else that error."""
        # redis-py leaves a code in the message if it has no class for it.
        code = str(error).partition(" ")[0]
        failure: Exception
        if isinstance(error, redis.AuthenticationError):
            return error
        if isinstance(error, (redis.ReadOnlyError, MasterDownError)) or (
            code == "MASTERDOWN"
        ):
            failure = self._unfenced(target)
        elif isinstance(error, (redis.BusyLoadingError, NoScriptError)):
            failure = fence.Unready(f"{target}: {error}")
        elif isinstance(error, (redis.ConnectionError, redis.TimeoutError)):
            failure = fence.Disconnected(f"{target}: {error}")
        elif code == "BUSY":
            failure = fence.Unreachable(f"{target}: {error}")
        else:
            return error
        failure.__cause__ = error
        return failure

    def _unfenced(
        self, target: Target, kind: type[fence.Unfenced] = fence.Unfenced
    ) -> Exception:
        return kind(
            f"{target} has no valid fence of that node in database {self._database}; "
            "check that its agent runs, that the address and database are the agent's, "
            "and that the server's role is master"
        )

    async def _track_fence(self, target: Target, outcomes: Sequence[Outcome]) -> None:
        now = time.monotonic()
        if not any(isinstance(outcome, fence.Unfenced) for outcome in outcomes):
            self._unfenced_since.pop(target.node_id, None)
            return
        self._unfenced_since.setdefault(target.node_id, now)
        if now - self._reconnected >= _REDIAL_SECONDS:
            # A stale DNS record may have led the connections to another server.
            self._reconnected = now
            await self.pool.close_idle()

    def _warn_if_lasting(self, target: Target, error: Exception) -> None:
        """Reads report an unfenced server only as misses, which would hide the cause."""
        lasted = time.monotonic() - self._unfenced_since.get(target.node_id, math.inf)
        if lasted > _UNFENCED_WARNING_SECONDS:
            self._unfenced_since[target.node_id] = math.inf
            logging.getLogger("annulus").warning(
                "Redis has served no reads for %.0f s: %s", lasted, error
            )
