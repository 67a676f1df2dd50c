"""Runs application code so that cancellation cannot hide that it is still running."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

# The event loop holds only weak references to tasks.
_running: set[asyncio.Task[Any]] = set()


def to_completion[T](work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
    """Starts ``work``, which continues even if the caller is cancelled.

    Cancelling a task that waits for a thread runs its ``finally`` blocks, and so would
    release the slot, while the thread still changes the slot's state.
    """
    task = asyncio.create_task(work)
    _running.add(task)
    task.add_done_callback(_running.discard)
    return asyncio.shield(task)


async def first_of(*choices: Awaitable[Any]) -> Any:
    """The result of the first to end, or of the leftmost of several. Cancels the rest."""
    tasks = [asyncio.ensure_future(choice) for choice in choices]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            if not task.cancel() and not task.cancelled():
                # This keeps asyncio from logging it.
                task.exception()


def is_async(callback: Callable[..., object]) -> bool:
    return any(map(inspect.iscoroutinefunction, (callback, type(callback).__call__)))


async def invoke(callback: Callable[..., object], *args: object) -> object:
    """Calls an async callback on the event loop, and any other in a thread."""
    if is_async(callback):
        result = callback(*args)
    else:
        result = await asyncio.to_thread(callback, *args)
    return await result if inspect.isawaitable(result) else result
