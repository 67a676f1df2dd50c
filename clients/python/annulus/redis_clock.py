"""Compares a Redis server's clock with this process's. See docs/internals/redis.md."""

import time

from .redis_link import Link

_READING_INTERVAL_MS = 1_000
_MAX_READINGS = 3
# The error that is not worth another reading.
_PRECISION_MS = 50
# Covers the rounding of both clocks.
_TOLERANCE_MS = 2
_START_NS = time.time_ns() - time.monotonic_ns()


def _now() -> int:
    """Unix milliseconds that do not jump when the host's clock is set."""
    return (_START_NS + time.monotonic_ns()) // 1_000_000


class Clock:
    """One server's clock, which is ``offset`` milliseconds ahead of this process's."""

    def __init__(self) -> None:
        self.offset = self._due = 0
        self._was_read = False

    async def read(self, link: Link) -> None:
        """Updates the offset if that is due, and only as far as a reading requires."""
        for _ in range(_MAX_READINGS):
            if (asked := _now()) < self._due:
                return
            (reply,), _verified = await link.exchange([("TIME",)])
            if isinstance(reply, Exception):
                raise reply
            answered, before = _now(), self.offset
            remote = int(reply[0]) * 1_000 + int(reply[1]) // 1_000
            least = remote - answered - _TOLERANCE_MS
            self.offset = min(max(before, least), remote - asked + _TOLERANCE_MS)
            is_confirmed = self._was_read and abs(self.offset - before) <= _PRECISION_MS
            if is_confirmed or answered - asked <= _PRECISION_MS:
                self._due = answered + _READING_INTERVAL_MS
            self._was_read = True
