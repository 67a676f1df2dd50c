"""Waits of asyncio tasks: for news from another thread."""

import asyncio
import contextlib
from collections.abc import Callable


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
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._until(holds), timeout)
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
