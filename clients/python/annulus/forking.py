"""Stops every watch before a fork and restarts it in both processes.

Neither a thread nor an open gRPC channel survives a fork.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import sys
import threading
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .client import Client

_MADV_WIPEONFORK = 18

_lock = threading.RLock()
_clients: set[Client] = set()
_stopped: list[Client] = []
_idle_channel: object = None


def register(client: Client) -> None:
    """Carries the client's watch across forks until ``unregister``."""
    with _lock:
        if _idle_channel is None and hasattr(os, "register_at_fork"):
            _install_hooks(client._endpoints[0])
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
    if os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "false", "no"):
        # gRPC would crash the child, so its lookups raise instead.
        return
    for client in list(_clients):
        if (
            client._pid == os.getpid()
            and client._thread is not threading.current_thread()
            and client._before_fork()
        ):
            _stopped.append(client)
    if _stopped:
        # gRPC skips its own fork handlers while its threads are still closing a channel,
        # and offers no way to wait for them.
        time.sleep(0.03)


def _after_in_parent() -> None:
    try:
        while _stopped:
            _stopped.pop()._after_fork(child=False)
    finally:
        _lock.release()


def _after_in_child() -> None:
    global _lock
    _lock = threading.RLock()
    for client in _clients:
        client._direct[0] = 0
    while _stopped:
        _stopped.pop()._after_fork(child=True)


def _install_hooks(endpoint: str) -> None:
    """Registers last, so that ``_before`` runs first: gRPC's own hook would block the watch."""
    global _idle_channel
    import grpc

    # It never connects. Without a channel, gRPC shuts down in the background and may hold a
    # lock at the fork.
    _idle_channel = grpc.insecure_channel(endpoint)
    os.register_at_fork(
        before=_before, after_in_parent=_after_in_parent, after_in_child=_after_in_child
    )
