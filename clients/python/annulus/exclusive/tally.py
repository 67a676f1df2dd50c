"""Counts the requests that ran here, for the response to ``lease``."""

from collections import Counter

MAX_SLOTS = 256
MAX_COST = 2**32 - 1


class Tally:
    def __init__(self) -> None:
        self._costs: Counter[int] = Counter()
        self._requests = 0
        self._busy_ns = 0

    def add(self, slot: int, cost: int, busy_ns: int) -> None:
        if cost:
            self._costs[slot] += cost
        self._requests += 1
        self._busy_ns += busy_ns

    def take(self) -> dict[str, object]:
        """The load since the previous call. A fraction of a millisecond carries over."""
        costs, requests = self._costs, self._requests
        self._costs, self._requests = Counter(), 0
        busy_ms, self._busy_ns = divmod(self._busy_ns, 1_000_000)
        named = dict(costs.most_common(MAX_SLOTS))
        return {
            "slots": list(named),
            "costs": list(named.values()),
            "rest": sum(costs.values()) - sum(named.values()),
            "requests": requests,
            "busy_ms": busy_ms,
        }
