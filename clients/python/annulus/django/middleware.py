"""Runs each view for its request's tenant."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction

from .config import config
from .scope import ShardScope, TenantScope, current, scoped, tenant_scope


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
    """The server reads a streamed body after the middleware has returned."""
    scope = current.get()
    if scope and response.streaming and not getattr(response, "file_to_stream", None):
        wrap = _stream_async if response.is_async else _stream
        response.streaming_content = wrap(response.streaming_content, scope)
    return response


def _stream(parts: Iterator[bytes], scope: TenantScope | ShardScope) -> Iterator[bytes]:
    while True:
        with scoped(scope):
            part = next(parts, None)
        if part is None:
            return
        yield part


async def _stream_async(
    parts: AsyncIterator[bytes], scope: TenantScope | ShardScope
) -> AsyncIterator[bytes]:
    while True:
        try:
            with scoped(scope):
                part = await parts.__anext__()
        except StopAsyncIteration:
            return
        yield part
