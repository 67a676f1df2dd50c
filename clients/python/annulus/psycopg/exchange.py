"""Queries that the caller can abandon at any moment, which psycopg's own cannot.

A query is a generator that yields whenever it must wait for the socket, so that the same
code serves threads and asyncio.
"""

import asyncio
import selectors
from collections.abc import Callable, Generator
from contextlib import closing
from typing import Any

import psycopg
from psycopg.pq import ExecStatus

# Yields a socket and the selector event to wait for.
type Steps[T] = Generator[tuple[int, int], None, T]

_CHECK_SECONDS = 0.1
# Unlike epoll, these need no descriptor of their own.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


def query(
    db: psycopg.BaseConnection[Any], statements: str, check: Callable[[], None]
) -> Steps[list[str]]:
    """Returns the last statement's first row. ``check`` may raise to end the wait."""
    raw, encoding = db.pgconn, db.info.encoding
    raw.send_query(statements.encode(encoding))
    while raw.flush():
        yield raw.socket, selectors.EVENT_WRITE
        check()
    error, row = None, []
    try:
        while True:
            while raw.is_busy():
                check()
                yield raw.socket, selectors.EVENT_READ
                raw.consume_input()
            if (result := raw.get_result()) is None:
                break
            if result.status == ExecStatus.FATAL_ERROR:
                error = error or psycopg.errors.error_from_result(result, encoding)
            elif result.ntuples:
                values = (result.get_value(0, at) for at in range(result.nfields))
                row = [(value or b"").decode(encoding) for value in values]
    except psycopg.OperationalError:
        # A server that closes the connection has usually sent the reason first.
        if error is None:
            raise
    if error is not None:
        raise error
    return row


def run[T](steps: Steps[T]) -> T:
    """Runs the steps in this thread."""
    with closing(steps):
        while True:
            try:
                socket, event = next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            with _Selector() as selector:
                selector.register(socket, event)
                selector.select(_CHECK_SECONDS)


async def run_async[T](steps: Steps[T]) -> T:
    """Runs the steps in this task."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    with closing(steps):
        while True:
            try:
                socket, event = next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            reads = event == selectors.EVENT_READ
            ready.clear()
            (loop.add_reader if reads else loop.add_writer)(socket, ready.set)
            timer = loop.call_later(_CHECK_SECONDS, ready.set)
            try:
                await ready.wait()
            finally:
                timer.cancel()
                (loop.remove_reader if reads else loop.remove_writer)(socket)
