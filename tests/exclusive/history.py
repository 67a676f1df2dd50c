"""Checks a history of counter requests for exclusive ownership and lost increments."""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum


class Outcome(Enum):
    ACKNOWLEDGED = "acknowledged"
    NOT_APPLIED = "not applied"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Operation:
    """One request. Times are seconds on the test's monotonic clock."""

    key: str
    slot: int
    start: float
    end: float = math.inf
    outcome: Outcome = Outcome.UNKNOWN
    increment: bool = True
    sent_to: int = 0
    port: int = 0
    token: tuple[int, int] = (0, 0)
    """The generation and term."""
    count: int = 0
    error: str = ""


def acknowledged(history: Iterable[Operation]) -> list[Operation]:
    return [item for item in history if item.outcome is Outcome.ACKNOWLEDGED]


def violations(history: Sequence[Operation], lossy: Collection[int] = ()) -> list[str]:
    """`lossy` lists the slots that may have lost their state with their service."""
    slots: dict[int, list[Operation]] = defaultdict(list)
    keys: dict[str, list[Operation]] = defaultdict(list)
    for item in history:
        slots[item.slot].append(item)
        keys[item.key].append(item)
    found: list[str] = []
    for items in slots.values():
        found += _two_owners(acknowledged(items))
    for items in keys.values():
        found += _extra_increments(items)
        if items[0].slot not in lossy:
            found += _lost_increments(acknowledged(items))
    return found


def _after_highest(
    items: list[Operation], rank: Callable[[Operation], tuple[int, ...]]
) -> Iterator[tuple[Operation, Operation]]:
    """Pairs each operation with the highest-ranked one that ended before it started."""
    ended = sorted(items, key=lambda item: item.end, reverse=True)
    highest = None
    for item in sorted(items, key=lambda item: item.start):
        while ended and ended[-1].end < item.start:
            earlier = ended.pop()
            highest = max(highest or earlier, earlier, key=rank)
        if highest:
            yield highest, item


def _two_owners(items: list[Operation]) -> Iterator[str]:
    owners: dict[tuple[int, int], Operation] = {}
    for item in items:
        first = owners.setdefault(item.token, item)
        if first.port != item.port:
            yield f"two owners in one term: {first} and {item}"
    for earlier, item in _after_highest(items, lambda item: item.token):
        if item.token < earlier.token:
            yield f"the term went backward: {earlier} and then {item}"


def _lost_increments(items: list[Operation]) -> Iterator[str]:
    counts: dict[int, Operation] = {}
    for item in items:
        if item.increment and counts.setdefault(item.count, item) is not item:
            yield f"a count was acknowledged twice: {counts[item.count]} and {item}"
    for earlier, item in _after_highest(items, lambda item: (item.count,)):
        if item.count < earlier.count + item.increment:
            yield f"an increment was lost: {earlier} and then {item}"


def _extra_increments(items: list[Operation]) -> Iterator[str]:
    """With distinct counts and no unknown outcome, this leaves exactly 1..N."""
    possible = sum(
        item.increment and item.outcome is not Outcome.NOT_APPLIED for item in items
    )
    for item in acknowledged(items):
        if not item.increment <= item.count <= possible:
            yield f"the count is impossible after {possible} increments: {item}"
