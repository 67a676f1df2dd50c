"""The connections to one Redis server, which run the fence script."""

from __future__ import annotations

import hashlib
import math
import os
import threading
import time
from collections.abc import Mapping, Sequence
from importlib.resources import files
from typing import Any

import redis
from redis.exceptions import NoScriptError

from .deadline import Deadline

_SCRIPT = files("annulus").joinpath("fence.lua").read_bytes()
_SHA = hashlib.sha1(_SCRIPT, usedforsecurity=False).hexdigest()
_REDIAL_SECONDS = 1.0
# After this wait for a free connection, a read tries the next replica.
_QUEUE_SECONDS = 1.0


class PoolFull(Exception):
    """Every connection is in use. Nothing was sent."""


class Unanswered(Exception):
    """A write was sent and got no reply."""


class Server:
    """A pool whose callers wait for a free connection. Thread-safe."""

    def __init__(self, address: str, options: Mapping[str, Any]) -> None:
        host, _, port = address.rpartition(":")
        self._redis: Any = redis.Redis(host.strip("[]"), int(port), **options)
        self._pool: Any = self._redis.connection_pool
        self._socket_timeout: float = options["socket_timeout"] or 0.0
        self._reconnected = -math.inf
        # By process ID, because a child has none of its parent's other threads.
        self._free: dict[int, threading.Semaphore] = {}

    def close(self) -> None:
        """Closes all connections."""
        self._redis.close()

    def close_idle(self) -> None:
        """Closes the connections that are not in use."""
        self._pool.disconnect(inuse_connections=False)

    def reconnect(self) -> None:
        """Resolves the name again, since the connections may lead to another server."""
        now = time.monotonic()
        if now - self._reconnected >= _REDIAL_SECONDS:
            self._reconnected = now
            self.close_idle()

    def run(self, words: Sequence[object], deadline: Deadline, is_write: bool) -> Any:
        """Runs the script and returns its reply."""

        def call(*command: object) -> Any:
            if is_write:
                return self._write(command, deadline)
            return self._redis.execute_command(*command)

        free = self._free.get(os.getpid()) or self._free.setdefault(
            os.getpid(), threading.Semaphore(self._pool.max_connections)
        )
        if not free.acquire(timeout=min(deadline.left(), _QUEUE_SECONDS)):
            raise PoolFull(f"all {self._pool.max_connections} connections are in use")
        try:
            return call("EVALSHA", _SHA, *words)
        except NoScriptError:
            return call("EVAL", _SCRIPT, *words)
        finally:
            free.release()

    def _write(self, command: Sequence[object], deadline: Deadline) -> Any:
        """Sends a command once, and waits for its reply until the deadline.

        A repeat could succeed while the first request is still in the network, and
        that request would then undo a later write.
        """
        # The pool connects, or replaces a connection that the server has closed.
        names = () if tuple(redis.VERSION[:2]) >= (5, 3) else command[:1]
        connection = self._pool.get_connection(*names)
        try:
            connection.send_command(*command)
            connection.can_read(max(0.0, deadline.left() - self._socket_timeout))
            return connection.read_response()
        except (redis.ResponseError, redis.BusyLoadingError, redis.AuthenticationError):
            raise
        except BaseException as error:
            # The next caller must not read this command's reply.
            connection.disconnect()
            if isinstance(error, (redis.ConnectionError, redis.TimeoutError)):
                raise Unanswered(error) from error
            raise
        finally:
            self._pool.release(connection)
