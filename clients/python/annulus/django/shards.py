"""One thread's connections to the shards."""

import os
from contextlib import suppress
from functools import partial
from typing import Any

import psycopg
from django import db as django_db
from django.db.backends.postgresql import base as postgresql
from psycopg.pq import TransactionStatus

from ..client import NoSnapshot, Stale
from ..psycopg.connecting import CONNECT_SECONDS, Address
from ..psycopg.entries import characteristics
from ..psycopg.exchange import run
from ..psycopg.opening import OPEN_STATES, Attempt, check_can_commit
from ..router import Unavailable
from .config import config
from .extension_types import replace_receiver
from .scope import ShardScope, TenantScope, scoped
from .shared_writes import SharedWrites, find_shared_tables


class ShardTransaction:
    """A transaction that has entered its scope's slots."""

    def __init__(
        self,
        scope: TenantScope | ShardScope,
        db: psycopg.Connection[Any],
        watch: SharedWrites,
    ) -> None:
        self.scope, self.db, self._watch = scope, db, watch

    def commit(self) -> None:
        """Fails if any statement or trigger has written to a shared table."""
        check_can_commit(self.db)
        if isinstance(self.scope, ShardScope) and self.scope.writes_shared:
            self.db.commit()
        else:
            self.db.execute(f"{self._watch.refusal()}; COMMIT", prepare=False)

    def end(self) -> None:
        """Rolls back unless it has committed, or else closes the connection."""
        if self.db.info.transaction_status in OPEN_STATES:
            with suppress(psycopg.Error):
                self.db.rollback()
        if self.db.info.transaction_status != TransactionStatus.IDLE:
            self.db.close()


class Shards:
    """Each connection belongs to a stock wrapper, which applies the database's settings."""

    def __init__(self, owner: Any) -> None:
        self._owner = owner
        # By node name and ring address. None is the configured host.
        self._wrappers: dict[tuple[str, str] | None, Any] = {}

    def begin(
        self, scope: TenantScope | ShardScope, is_atomic: bool
    ) -> ShardTransaction:
        """Raises ``django.db.OperationalError`` if no shard admits it within the timeout."""
        entry, routing = SharedWrites(scope.entry), config().routing()
        mode = scope.mode
        level = self._owner.settings_dict["OPTIONS"].get("isolation_level")
        if is_atomic and level is not None:
            # As in Django, this setting skips autocommit statements. The last level wins.
            mode = f"{characteristics(level, read_only=False)} {mode}"

        def attempt(it: Attempt) -> psycopg.Connection[Any]:
            for old in self._wrappers.keys() - routing.nodes() - {None}:
                self._close(self._wrappers.pop(old))
            is_writer = isinstance(scope, ShardScope) and scope.is_writer
            node = None if is_writer else it.node
            key = node and (node.node_id, node.endpoint)
            address = node and routing.address(node)
            if key not in self._wrappers:
                self._wrappers[key] = self._wrap(address)
            wrapper = self._wrappers[key]
            db: psycopg.Connection[Any] | None = wrapper.connection

            def opens(db: psycopg.Connection[Any], is_reused: bool) -> bool:
                # Django declares a cursor WITH HOLD in autocommit mode.
                db.autocommit = not is_atomic
                return run(it.begin(db, entry, mode, is_reused))

            if db is None or db.closed or not opens(db, is_reused=True):
                dial = partial(self._connect, wrapper)
                login = address and config().login(address, wrapper.settings_dict)
                db = login.connect(dial) if login else dial()
                opens(db, is_reused=False)
            return db

        try:
            with self._owner.wrap_database_errors:
                db = routing.open(entry, attempt)
        except (Unavailable, NoSnapshot, Stale) as error:
            message = f"cannot open a transaction for {scope}: {error}"
            raise django_db.OperationalError(message) from error
        return ShardTransaction(scope, db, entry)

    def _wrap(self, address: Address | None) -> Any:
        settings = dict(self._owner.settings_dict)
        options = settings["OPTIONS"] = dict(settings["OPTIONS"])
        # Django keeps one pool for each alias, whatever the host.
        options.pop("pool", None)
        if "PGCONNECT_TIMEOUT" not in os.environ:
            options.setdefault("connect_timeout", CONNECT_SECONDS)
        if address:
            settings["HOST"], settings["PORT"] = address
            options["hostaddr"] = ""
        wrapper = postgresql.DatabaseWrapper(settings, self._owner.alias)
        if not address:
            config().check_password_route(wrapper.get_connection_params())
        wrapper.is_shard = True
        replace_receiver()
        # The owner checks the thread.
        wrapper.inc_thread_sharing()
        return wrapper

    def _connect(self, wrapper: Any) -> psycopg.Connection[Any]:
        self._close(wrapper)
        try:
            # A receiver of connection_created may run queries of its own.
            with scoped(None):
                wrapper.connect()
            db: psycopg.Connection[Any] = wrapper.connection
            find_shared_tables(db)
        except BaseException:
            self._close(wrapper)
            raise
        return db

    def _close(self, wrapper: Any) -> None:
        with suppress(django_db.Error):
            wrapper.close()

    def close(self) -> None:
        while self._wrappers:
            self._close(self._wrappers.popitem()[1])

    def close_obsolete(self) -> None:
        """Applies ``CONN_MAX_AGE``. The next opening replaces a broken connection."""
        for wrapper in self._wrappers.values():
            wrapper.close_if_unusable_or_obsolete()
