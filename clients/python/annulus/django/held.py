"""Transactions that stay open on several shards, so that none commits before all have done their work."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from django.db import DEFAULT_DB_ALIAS, connections, transaction

from .scope import ShardScope, scoped

# Django's record of an on_commit callback: its savepoints, the function, and whether it is robust.
Callback = tuple[object, Callable[[], object], bool]


class HeldTransaction:
    """An atomic block on connections of its own, because a Django connection has one at a time."""

    def __init__(self, scope: ShardScope) -> None:
        usual = connections[DEFAULT_DB_ALIAS]
        self._wrapper = type(usual)(usual.settings_dict, usual.alias)
        for name in ("execute_wrappers", "force_debug_cursor", "queries_log"):
            setattr(self._wrapper, name, getattr(usual, name))
        self._scope, self._block = scope, ExitStack()

    def begin(self) -> None:
        """Enters the scope's slots. ``close`` must follow, even if this fails."""
        with self.resumed():
            self._block.enter_context(transaction.atomic())

    @contextmanager
    def resumed(self) -> Iterator[None]:
        """Sends the block's queries to this transaction."""
        usual = connections[DEFAULT_DB_ALIAS]
        connections[DEFAULT_DB_ALIAS] = self._wrapper
        try:
            with scoped(self._scope):
                yield
        finally:
            connections[DEFAULT_DB_ALIAS] = usual

    def commit(self) -> list[Callback]:
        """Returns the ``on_commit`` callbacks instead of running them, since one that fails would stop the other commits."""
        callbacks: list[Callback] = self._wrapper.run_on_commit
        self._wrapper.run_on_commit = []
        with self.resumed():
            self._block.close()
        return callbacks

    def close(self) -> None:
        """Rolls back unless it has committed."""
        with self.resumed():
            try:
                if self._wrapper.in_atomic_block:
                    transaction.set_rollback(True)
                self._block.close()
            finally:
                self._wrapper.close()
