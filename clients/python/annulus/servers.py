"""Tracks the control plane's servers as they are replaced."""

import random
from collections.abc import Sequence

from .snapshot import endpoint_is_good

_MAX_LEARNED = 16


class Servers:
    """The configured endpoints, and the servers that the cluster last listed."""

    def __init__(self, configured: Sequence[str]) -> None:
        self._configured = set(configured)
        self._current: set[str] = set()
        self._removed: set[str] = set()
        self.version = (0, 0)

    def learn(self, version: tuple[int, int], endpoints: Sequence[str]) -> None:
        """Adopts a list unless it is empty or its (generation, log index) is older."""
        current = set(filter(endpoint_is_good, endpoints[:_MAX_LEARNED]))
        if current and version >= self.version:
            self._removed = (
                (self._removed | self._current) & self._configured
            ) - current
            self._current, self.version = current, version

    def order(self) -> list[str]:
        """Configured endpoints, then learned ones, then removed ones; each group shuffled."""
        return sorted(
            self._configured | self._current,
            key=lambda one: (
                one in self._removed,
                one not in self._configured,
                random.random(),
            ),
        )
