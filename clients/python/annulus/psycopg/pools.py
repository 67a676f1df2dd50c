"""The idle connections to each node.

psycopg_pool connects in the background, so its callers get a timeout in place of the
cause, such as a wrong password. Here the caller connects.
"""

import os
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from ..snapshot import Member
from ..table import Table
from .connecting import CONNECT_SECONDS, Login, require_own_host
from .entries import ShardingError
from .passwords import is_unprotected
from .routing import Routing

_MAX_IDLE_SECONDS = 600


class Pool[C: psycopg.BaseConnection[Any], S]:
    """Thread-safe. A caller holds one of the ``permits`` while it has a connection."""

    def __init__(
        self, login: Login | None, arguments: dict[str, Any], permits: S
    ) -> None:
        self.login, self.arguments, self.permits = login, arguments, permits
        self._idle: deque[tuple[float, C]] = deque()
        self._lock = threading.Lock()
        self._is_closed = False

    def take(self) -> C | None:
        """The connection that was used last, so that the others can expire."""
        with self._lock:
            expired = time.monotonic() - _MAX_IDLE_SECONDS
            while self._idle and self._idle[0][0] < expired:
                self._close_oldest()
            return self._idle.pop()[1] if self._idle else None

    def put(self, db: C) -> None:
        """Keeps an idle connection, and closes any other."""
        is_idle = db.pgconn.transaction_status == psycopg.pq.TransactionStatus.IDLE
        with self._lock:
            if is_idle and not self._is_closed:
                self._idle.append((time.monotonic(), db))
            else:
                db.pgconn.finish()

    def close(self) -> None:
        """Connections in use are closed when they return."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._close_oldest()

    def _close_oldest(self) -> None:
        _, db = self._idle.popleft()
        db.pgconn.finish()


class Pools[C: psycopg.BaseConnection[Any], S]:
    """One pool for each node at its current address. Thread-safe."""

    def __init__(
        self,
        routing: Routing,
        conninfo: str,
        arguments: dict[str, Any],
        permits: Callable[[], S],
        insecure_secrets: bool,
    ) -> None:
        self._routing, self._permits = routing, permits
        self._insecure_secrets = insecure_secrets
        # A prepared statement would stay in the session, which a pooler gives to others.
        defaults: dict[str, Any] = {"prepare_threshold": None}
        if "PGCONNECT_TIMEOUT" not in os.environ:
            defaults["connect_timeout"] = CONNECT_SECONDS
        self._arguments = {**defaults, **conninfo_to_dict(conninfo), **arguments}
        self._arguments["autocommit"] = True
        self._is_closed = False
        self._reset()

    def _reset(self) -> None:
        self._pid, self._lock = os.getpid(), threading.Lock()
        self._pools: dict[tuple[str, str] | None, Pool[C, S]] = {}
        self._pruned_at: Table | None = None

    def _leave_parent(self) -> None:
        # The connections belong to the parent of a fork, and closing them would end them.
        if self._pid != os.getpid():
            self._reset()

    def get(self, node: Member | None) -> Pool[C, S]:
        """Also closes the pools of nodes that have left or changed their address."""
        self._leave_parent()
        key, ring = node and (node.node_id, node.endpoint), self._routing.ring
        with self._lock:
            if self._is_closed:
                raise ShardingError("the shards are closed")
            if ring and (table := ring.table()) is not self._pruned_at:
                for old in self._pools.keys() - self._routing.nodes():
                    self._pools.pop(old).close()
                self._pruned_at = table
            if key not in self._pools:
                address = self._routing.address(node) if node else None
                # PGHOSTADDR would override the host.
                server = {**address._asdict(), "hostaddr": ""} if address else {}
                arguments = {**self._arguments, **server}
                is_exposed = is_unprotected(arguments) and not self._insecure_secrets
                opt_in = "insecure_secrets=True" if is_exposed else None
                login = Login(address, opt_in) if address else None
                if opt_in and not address:
                    require_own_host(arguments, opt_in)
                self._pools[key] = Pool(login, arguments, self._permits())
                self._pruned_at = None
            return self._pools[key]

    def close(self) -> None:
        self._leave_parent()
        with self._lock:
            self._is_closed = True
            for pool in self._pools.values():
                pool.close()
