"""Stops every watch before a fork and restarts it in both processes.

Neither a thread nor an open gRPC channel survives a fork.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import sys
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .client import Client

_MADV_WIPEONFORK = 18

_lock = threading.RLock()
_clients: set[Client] = set()
_stopped: list[Client] = []


def register(client: Client) -> None:
    """Carries the client's watch across forks until ``unregister``."""
    with _lock:
        _clients.add(client)


def unregister(client: Client) -> None:
    """Waits for a fork in progress, which would restart the watch."""
    with _lock:
        _clients.discard(client)


def process_flag() -> mmap.mmap | bytearray:
    """One byte that Linux zeroes in a child, even if C code forked without Python's hooks.

    Reading it is much cheaper than calling ``os.getpid`` in every lookup.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            page = mmap.mmap(-1, 1, flags=mmap.MAP_PRIVATE)
            page.madvise(_MADV_WIPEONFORK)
            return page
    return bytearray(1)


def _before() -> None:
    _lock.acquire()
    for client in list(_clients):
        if (
            client._pid == os.getpid()
            and client._thread is not threading.current_thread()
        ):
            client._before_fork()
            _stopped.append(client)


def _after_in_parent() -> None:
    try:
        while _stopped:
            _stopped.pop()._after_fork(child=False)
    finally:
        _lock.release()


def _after_in_child() -> None:
    global _lock
    _lock = threading.RLock()
    while _stopped:
        _stopped.pop()._after_fork(child=True)


if hasattr(os, "register_at_fork"):
    # Hooks registered earlier run after ``_before``. These two take locks that a watch
    # thread may need before it can stop.
    import concurrent.futures.thread  # noqa: F401
    import logging  # noqa: F401

    os.register_at_fork(
        before=_before, after_in_parent=_after_in_parent, after_in_child=_after_in_child
    )
