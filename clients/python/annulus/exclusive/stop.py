"""The one grace that all releases of a stopping node share.

A grace for each batch would outlast the stop. All times are in seconds.
"""

from dataclasses import dataclass

from .asgi import Scope

# The usual timeout of a stop. It fits a termination grace period of 30 s.
STOP_TIMEOUT = 25.0
# How long a handler always has to react to its signal.
NOTICE = 0.1
# How long an ordinary request may always run.
MIN_REQUEST_TIME = 0.5
# How long a request has had its signal before a shutdown call abandons it.
ABANDON_NOTICE = 1.0


@dataclass(frozen=True)
class Stop:
    began: float
    timeout: float = STOP_TIMEOUT

    def is_late(self, now: float) -> bool:
        """Whether a shutdown call abandons requests.

        Those that were closed at half time have had time to end.
        """
        return now >= self.began + self.timeout * 0.6

    def due(self, grace: float, signaled: float, started: float) -> float:
        """When a request is closed at the latest."""
        # The second half of the timeout is kept for moving the state.
        shared = min(max(started, self.began) + grace, self.began + self.timeout / 2)
        return max(shared, signaled + NOTICE, started + MIN_REQUEST_TIME)


def is_long_lived(scope: Scope) -> bool:
    """Whether it opens a WebSocket or an event stream, which does not end by itself."""
    accepted = (value.lower() for name, value in scope["headers"] if name == b"accept")
    return scope["type"] == "websocket" or b"text/event-stream" in accepted
