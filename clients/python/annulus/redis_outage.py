"""Keeps a client from waiting for a dead server on every request."""

import time

# The time between two probes is ten times what the failed attempt took, within these bounds.
_SPACING = 10
_MIN_SECONDS, _MAX_SECONDS = 1.0, 30.0


class Outage:
    """Whether a server's last connection failed, and when to try it again."""

    def __init__(self) -> None:
        self._next_probe = self._interval = 0.0

    def admits(self) -> bool:
        """Whether a request should try the server. One request per interval is the probe."""
        now = time.monotonic()
        if now < self._next_probe:
            return False
        self._next_probe = now + self._interval
        return True

    def note_failure(self, began: float) -> None:
        """Records a failed attempt, which started at the monotonic time ``began``."""
        now = time.monotonic()
        self._interval = min(max(_SPACING * (now - began), _MIN_SECONDS), _MAX_SECONDS)
        self._next_probe = now + self._interval

    def note_answer(self) -> None:
        """Ends the outage."""
        self._next_probe = self._interval = 0.0
