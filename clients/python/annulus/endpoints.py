"""Parses endpoint lists and warns when no endpoint works."""

import contextlib
import logging
import time
from collections.abc import Sequence

from .snapshot import endpoint_is_good

_WARN_EVERY_SECONDS = 30


def parse_endpoints(lists: str | Sequence[str]) -> list[str]:
    """Splits at commas, ignoring spaces, empty items, ``http://`` and a final slash."""
    text = lists if isinstance(lists, str) else ",".join(lists)
    items = filter(None, map(str.strip, text.split(",")))
    endpoints = [item.removeprefix("http://").removesuffix("/") for item in items]
    for endpoint in endpoints:
        if not endpoint_is_good(endpoint):
            raise ValueError(f"endpoint {endpoint!r} is not host:port")
    return endpoints


class Outage:
    """The known endpoints that have failed since a server last answered."""

    def __init__(self, ring: str, endpoints: Sequence[str]) -> None:
        self._ring = ring
        self._endpoints = set(endpoints)
        self._failed: dict[str, str] = {}
        self._next_warning = time.monotonic()

    def track(self, endpoints: Sequence[str]) -> None:
        """Replaces the known endpoints."""
        if set(endpoints) != self._endpoints:
            self._endpoints = set(endpoints)
            self.clear()

    def clear(self) -> None:
        """Records that a server answered."""
        self._failed.clear()

    def fail(self, endpoint: str, error: Exception) -> None:
        """Records a failure, and warns if every endpoint has failed."""
        if endpoint in self._endpoints:
            self._failed[endpoint] = f"{endpoint}: {error}"
        now = time.monotonic()
        if len(self._failed) < len(self._endpoints) or now < self._next_warning:
            return
        self._next_warning = now + _WARN_EVERY_SECONDS
        # A log handler that raises must not end the watch thread.
        with contextlib.suppress(Exception):
            logging.getLogger("annulus").warning(
                "cannot watch ring %s on any server: %s",
                self._ring,
                "; ".join(self._failed.values()),
            )
