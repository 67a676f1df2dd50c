"""One attempt to open a transaction, and the errors after which another may follow."""

import json
import time
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from ..client import Client
from ..router import EpochMismatch, Sealed, Target, Unavailable
from .entries import Entry, ShardingError
from .exchange import Steps, query

HAS_GUARD = "SELECT to_regprocedure('annulus.slot_count()') IS NOT NULL"
OPEN_STATES = (TransactionStatus.INTRANS, TransactionStatus.INERROR)

# A firewall may have dropped an idle connection without telling either end.
_REUSED_SILENCE_SECONDS = 5.0
# Lets the last attempt report the shard's own answer.
_SHORTEST_ATTEMPT_SECONDS = 0.5
# A standby refuses annulus.enter with the first, and SERIALIZABLE with the second.
_STANDBY = ("55000", "0A000")
_TRANSIENT = (
    *_STANDBY,
    "40001",  # The slot changed after the snapshot.
    "55P03",  # lock_timeout ended the wait for a fence.
    "57014",  # So did statement_timeout.
)
_NO_GUARD = ("3F000", "42883")


class _Silent(Exception):
    """A reused connection has not answered."""


class Attempt:
    """Opens a transaction on the target's node, or without a ring on the only database."""

    def __init__(
        self, ring: Client | None, target: Target | None, timeout: float
    ) -> None:
        self._ring = ring
        self.node = target.node if target else None
        self._slot = target.slot if target else None
        seconds = target.timeout if target else timeout
        self._end = time.monotonic() + max(seconds, _SHORTEST_ATTEMPT_SECONDS)

    def left(self) -> float:
        """Seconds until the deadline."""
        return self._end - time.monotonic()

    def check(self, awaited: str = "the server's answer") -> None:
        """Raises ``Unavailable`` after the deadline, or if the node's address has changed."""
        if self.left() <= 0:
            raise Unavailable(f"timed out waiting for {awaited}")
        if self._ring is None or self.node is None:
            return
        name, address = self.node.node_id, self.node.endpoint
        members = self._ring.table().snapshot.members
        if not any(it.node_id == name and it.endpoint == address for it in members):
            raise Unavailable(f"{name} is no longer at {address}")

    def begin(
        self, db: psycopg.BaseConnection[Any], entry: Entry, mode: str, is_reused: bool
    ) -> Steps[bool]:
        """Returns False if a reused connection is stale. A failure leaves ``db`` idle or closed."""
        started = time.monotonic()

        def check() -> None:
            self.check()
            if is_reused and time.monotonic() - started > _REUSED_SILENCE_SECONDS:
                raise _Silent

        try:
            try:
                if self.node is None and (yield from query(db, HAS_GUARD, check)) != [
                    "t"
                ]:
                    yield from query(db, f"BEGIN {mode}", check)
                    return True
                statements = f"BEGIN {mode}; SELECT {entry.columns(db, self._slot)}"
                entry.accept((yield from query(db, statements, check)), self._slot)
                return True
            except psycopg.Error, ShardingError, EpochMismatch:
                if not db.closed:
                    yield from query(db, "ROLLBACK", check)
                raise
        except _Silent:
            return False
        except psycopg.Error as error:
            is_broken = db.closed
            if error.sqlstate in _STANDBY:
                # The same name may lead to the primary by now.
                db.pgconn.finish()
            if is_broken and is_reused:
                return False
            if self.node is not None:
                self._translate(error, is_broken)
            raise
        finally:
            if db.pgconn.transaction_status == TransactionStatus.ACTIVE:
                db.pgconn.finish()

    def _translate(self, error: psycopg.Error, is_broken: bool) -> None:
        if error.sqlstate == "AN001":
            moved = json.loads(error.diag.message_detail or "{}")
            raise EpochMismatch(moved.get("epoch", 0), moved.get("node")) from error
        if error.sqlstate == "AN002":
            raise Sealed(error.diag.message_primary) from error
        if is_broken or error.sqlstate in _TRANSIENT:
            raise Unavailable(error) from error
        if error.sqlstate in _NO_GUARD and self.node is not None:
            raise ShardingError(
                f"{self.node.node_id} at {self.node.endpoint} has no guard, or an older one "
                f"({error.diag.message_primary}); run `annulus postgres install`"
            ) from error


def check_can_commit(db: psycopg.BaseConnection[Any]) -> None:
    """Raises where ``COMMIT`` would succeed without committing the transaction."""
    status = db.pgconn.transaction_status
    if status == TransactionStatus.INERROR:
        raise psycopg.errors.InFailedSqlTransaction(
            "the transaction was rolled back, because one of its statements failed"
        )
    if status == TransactionStatus.UNKNOWN:
        raise psycopg.OperationalError("the connection closed before COMMIT")
    if status == TransactionStatus.ACTIVE:
        raise psycopg.ProgrammingError("cannot commit while a statement is running")
    if status == TransactionStatus.IDLE:
        raise psycopg.ProgrammingError(
            "the application ended the transaction itself, so later statements ran "
            "without annulus.enter"
        )
