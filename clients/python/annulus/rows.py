"""Compares and searches flat tables, in which each row is rf handles."""

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from itertools import compress, count


def differing(before: array[int], after: array[int], rf: int) -> list[int]:
    """The rows that differ between two tables of the same shape, in order."""
    # Comparing long runs first keeps the Python-level work proportional to the change.
    starts, length = [0], len(after)
    for step in (1_024 * rf, 32 * rf, rf):
        starts = [
            at
            for start in starts
            for at in range(start, start + length, step)
            if before[at : at + step] != after[at : at + step]
        ]
        length = step
    return [start // rf for start in starts]


def naming(flat: array[int], rf: int, handles: AbstractSet[int]) -> set[int]:
    """The rows that have one of the handles."""
    if not handles:
        return set()
    return {at // rf for at in compress(count(), map(handles.__contains__, flat))}


def pick(flat: array[int], rf: int, rows: Iterable[int]) -> array[int]:
    """A table of only these rows."""
    picked = array("H")
    for row in rows:
        picked += flat[row * rf : row * rf + rf]
    return picked


def unfinished(
    flat: array[int], rf: int, slots: Sequence[int], target: array[int]
) -> tuple[list[int], array[int]]:
    """The slots and rows of a target that differ from the slot table ``flat``."""
    rows = differing(pick(flat, rf, slots), target, rf)
    return [slots[row] for row in rows], pick(target, rf, rows)


def still_unfinished(
    flat: array[int],
    rf: int,
    target: tuple[Sequence[int], array[int]],
    earlier: tuple[Sequence[int], array[int]],
    changed: Iterable[int],
) -> tuple[list[int], array[int]]:
    """Updates an earlier result of ``unfinished``, after the sorted slots ``changed`` in ``flat``."""
    (target_slots, target_rows), (earlier_slots, earlier_rows) = target, earlier
    slots: list[int] = []
    rows, copied = array("H"), 0
    for slot in changed:
        at = bisect_left(target_slots, slot)
        if slot not in target_slots[at : at + 1]:
            continue
        end = bisect_left(earlier_slots, slot)
        slots += earlier_slots[copied:end]
        rows += earlier_rows[copied * rf : end * rf]
        copied = bisect_left(earlier_slots, slot + 1, end)
        row = target_rows[at * rf : at * rf + rf]
        if row != flat[slot * rf : slot * rf + rf]:
            slots.append(slot)
            rows += row
    slots += earlier_slots[copied:]
    rows += earlier_rows[copied * rf :]
    return slots, rows
