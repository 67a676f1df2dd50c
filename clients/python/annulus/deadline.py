"""The time limit and backoff of one request."""

import random
import threading
import time


def check_seconds(name: str, seconds: float) -> float:
    """Returns ``seconds`` if it is positive and finite."""
    if not 0 < seconds < threading.TIMEOUT_MAX:
        raise ValueError(
            f"{name} is {seconds}, expected a positive, finite number of seconds"
        )
    return seconds


class Deadline:
    """Expires after ``timeout`` seconds. Pauses double from ``first`` to ``longest``."""

    def __init__(self, timeout: float, first: float, longest: float) -> None:
        self._end = time.monotonic() + check_seconds("timeout", timeout)
        self._ceiling, self._longest = first, longest

    def left(self) -> float:
        """Seconds remaining; 0 once expired."""
        return max(0.0, self._end - time.monotonic())

    def next_pause(self) -> float:
        """A jittered pause that ends no later than the deadline."""
        pause = random.uniform(self._ceiling / 2, self._ceiling)
        self._ceiling = min(self._ceiling * 2, self._longest)
        return min(pause, self.left())
