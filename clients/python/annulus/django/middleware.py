"""Runs each view for its request's tenant."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction

from .config import config
from .scope import current, scoped, tenant_scope


class TenantMiddleware:
    """Calls ``ANNULUS["TENANT"]`` with the request, once its URL is resolved.

    The function runs without a tenant, and may query shared tables. Its result, unless
    None, is the tenant of the view, of its template and of a streamed response.
    """

    sync_capable = async_capable = True

    def __init__(self, get_response: Callable[[Any], Any]) -> None:
        self._get_response, self._hook = get_response, config().tenant_hook()
        if iscoroutinefunction(get_response):
            markcoroutinefunction(self)

    def __call__(self, request: Any) -> Any:
        """The tenant ends with the request."""
        if iscoroutinefunction(self):
            return self._call_async(request)
        with scoped(None):
            return _keep_scope(self._get_response(request))

    async def _call_async(self, request: Any) -> Any:
        with scoped(None):
            return _keep_scope(await self._get_response(request))

    def process_view(self, request: Any, *_: object) -> None:
        """Under ASGI, Django runs this in a thread and copies the context back."""
        current.set(tenant_scope(self._hook(request)))


def _keep_scope(response: Any) -> Any:
    """The server reads and closes a streamed body after the middleware has returned."""
    if not response.streaming or getattr(response, "file_to_stream", None):
        return response
    body, closers = _Body(), response._resource_closers
    if response.is_async:
        closers.append(partial(_close_async, response._iterator))
    closers[:] = [body.resumed()(close) for close in closers]
    wrap = body.stream_async if response.is_async else body.stream
    response.streaming_content = wrap(response.streaming_content)
    return response


def _close_async(parts: Any) -> None:
    """Django leaves this to the garbage collector, which runs in any request's scope."""

    async def close() -> None:
        await parts.aclose()

    if getattr(parts, "ag_frame", None):
        async_to_sync(close)()


class _Body:
    """A streamed body's scope, which its generator can change with ``tenant``."""

    def __init__(self) -> None:
        self._scope = current.get()

    @contextmanager
    def resumed(self) -> Iterator[None]:
        with scoped(self._scope):
            try:
                yield
            finally:
                self._scope = current.get()

    def stream(self, parts: Iterator[bytes]) -> Iterator[bytes]:
        while True:
            with self.resumed():
                part = next(parts, None)
            if part is None:
                return
            yield part

    async def stream_async(self, parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        while True:
            try:
                with self.resumed():
                    part = await parts.__anext__()
            except StopAsyncIteration:
                return
            yield part
