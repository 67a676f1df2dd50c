"""Waits of asyncio tasks: for news from another thread, and with a time limit."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")


class Waiters:
    """Tasks, on any event loop, that wait for a condition which a thread changes."""

    def __init__(self) -> None:
        self._futures: set[asyncio.Future[None]] = set()

    def notify_all(self) -> None:
        """Makes every task check its condition again. Thread-safe."""
        for future in self._futures.copy():
            try:
                future.get_loop().call_soon_threadsafe(_wake, future)
            except RuntimeError:
                # The loop was closed without cancelling its tasks.
                self._futures.discard(future)

    async def wait_for(self, holds: Callable[[], bool], timeout: float | None) -> bool:
        """Waits up to ``timeout`` seconds for the condition, and returns its value."""
        if not holds() and (timeout is None or timeout > 0):
            with contextlib.suppress(asyncio.TimeoutError):
                await within(timeout, self._until(holds))
        return holds()

    async def _until(self, holds: Callable[[], bool]) -> None:
        while True:
            future = asyncio.get_running_loop().create_future()
            # Registering before the check means that no notification is missed.
            self._futures.add(future)
            try:
                if holds():
                    return
                await future
            finally:
                self._futures.discard(future)


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


async def within(seconds: float | None, work: Awaitable[T]) -> T:
    """Awaits ``work`` in this task; cancels it and raises ``asyncio.TimeoutError`` if late.

    Before Python 3.12, ``asyncio.wait_for`` starts another task, and drops a cancellation
    that arrives together with the result.
    """
    if seconds is None:
        return await work
    if sys.version_info >= (3, 11):  # noqa: UP036 (the package supports 3.9)
        async with asyncio.timeout(seconds):
            return await work
    else:
        task, expired = asyncio.current_task(), False

        def expire() -> None:
            nonlocal expired
            expired = task is not None and task.cancel()

        timer = asyncio.get_running_loop().call_later(seconds, expire)
        try:
            return await work
        except asyncio.CancelledError:
            if expired:
                raise asyncio.TimeoutError from None  # noqa: UP041 (differs before 3.11)
            raise
        finally:
            timer.cancel()
