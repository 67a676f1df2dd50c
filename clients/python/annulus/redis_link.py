"""One connection to Redis, and the identity of the server at its other end."""

import re
import time
import weakref
from collections.abc import Sequence
from typing import Any

import redis
from redis.exceptions import NoPermissionError

from .deadline import Deadline
from .redis_fence import FENCE, Command, Identity
from .redis_io import Pool, resolve

ROLE_CHECK = ("INFO", "replication")
# REPLICAOF keeps connections open, so the role is checked again after this time.
_RECHECK_SECONDS = 0.1
# A connection sends no load reports for this long after an ACL denied one.
_DENIED_PAUSE_SECONDS = 60.0


class Unanswered(Exception):
    """A write was sent and got no reply."""


class Link:
    """Sends pipelines over a redis-py connection. Has one user at a time."""

    def __init__(self, connection: Any, pool: Pool) -> None:
        self._connection = weakref.proxy(connection)
        self._pool = weakref.proxy(pool)
        self._identity: Identity | None = None
        self._checked = self._reports_resume = 0.0
        # redis-py reconnects silently.
        connection.register_connect_callback(self._forget)

    def _forget(self, _connection: object) -> None:
        self._identity = None

    async def close(self) -> None:
        """Disconnects. The next call connects again."""
        self._identity = None
        await self._pool.disconnect(self._connection)

    async def identify(self) -> Identity | None:
        """The server's identity, or None for a replica. Asks once per connection."""
        await resolve(self._connection.check_health())
        if self._identity is None:
            self._checked = time.monotonic()
            # EXISTS raises while the server loads its data. A pipeline of writes must not
            # be the first to learn that, because redis-py then drops the other replies.
            commands = [("INFO", "server"), ROLE_CHECK, ("EXISTS", FENCE)]
            server, replication, _ = await self._send(commands, None)
            for reply in (server, replication):
                if isinstance(reply, Exception):
                    raise reply
            self._identity = _primary(_field(server, b"run_id"), replication)
        return self._identity

    async def exchange(
        self,
        commands: Sequence[Command],
        write_deadline: Deadline | None = None,
        report: Command | None = None,
    ) -> tuple[list[Any], bool]:
        """The replies, and whether the identity from ``identify`` still holds.

        An error reply is returned as an exception. Writes pass their deadline, and raise
        ``Unanswered`` if a reply does not arrive by then. A load ``report`` goes first, where
        its reply cannot hold up the others.
        """
        known, now = self._identity, time.monotonic()
        recheck = now - self._checked > _RECHECK_SECONDS
        pipeline = [*commands, ROLE_CHECK] if recheck else commands
        if reporting := report if now >= self._reports_resume else None:
            pipeline = [reporting, *pipeline]
        try:
            replies = await self._send(pipeline, write_deadline)
        except (redis.ConnectionError, redis.TimeoutError) as error:
            refused = isinstance(error, redis.AuthenticationError) or (
                isinstance(error, redis.BusyLoadingError) and len(commands) == 1
            )
            if write_deadline is None or refused:
                raise
            raise Unanswered(error) from error
        if reporting and isinstance(replies.pop(0), NoPermissionError):
            self._reports_resume = now + _DENIED_PAUSE_SECONDS
        replication = replies.pop() if recheck else None
        if known is None or known is not self._identity:
            return replies, False
        if recheck:
            same = _primary(known.run, replication) == known
            self._identity, self._checked = known if same else None, now
        return replies, self._identity is not None

    async def _send(
        self, commands: Sequence[Command], deadline: Deadline | None
    ) -> list[Any]:
        connection = self._connection
        packed = connection.pack_commands(commands)
        replies = []
        try:
            await resolve(connection.send_packed_command(packed, check_health=False))
            for _ in commands:
                try:
                    # A write cannot be repeated, so it outwaits the socket's timeout.
                    replies.append(await self._pool.read(connection, deadline))
                except redis.ResponseError as error:
                    replies.append(error)
        except BaseException:
            # The next caller must not read these commands' replies.
            await self.close()
            raise
        return replies


def _primary(run: bytes, replication: object) -> Identity | None:
    if not isinstance(replication, bytes) or _field(replication, b"role") != b"master":
        return None
    return Identity(run, _field(replication, b"master_replid"))


def _field(info: bytes, name: bytes) -> bytes:
    found = re.search(rb"\n%s:(\w+)" % name, info)
    return found[1] if found else b"0"
