"""Finds a key for each slot, for applications that compute slots themselves."""

from array import array
from functools import lru_cache

from . import hashes
from .snapshot import Snapshot


class _Search:
    """Hashes 1, 2, 3 and so on, and remembers the first number of each slot."""

    def __init__(self, hash_name: str, seed: int, slot_bits: int) -> None:
        self._hash, self._seed = hashes.key_first(hash_name), seed
        self._shift = 64 - slot_bits
        self._numbers = array("I", [0]) * (1 << slot_bits)
        self._tried = 0

    def find(self, slot: int) -> int:
        # Threads that race only repeat each other's work. A lock would not survive a fork.
        numbers, number = self._numbers, self._tried
        while not numbers[slot]:
            number += 1
            found = self._hash(b"%d" % number, self._seed) >> self._shift
            if not numbers[found]:
                numbers[found] = number
            self._tried = number
        return numbers[slot]


_search = lru_cache(maxsize=64)(_Search)


def slot_key(snapshot: Snapshot, slot: int) -> str:
    """The lowest positive decimal number that hashes to ``slot``."""
    if not 0 <= slot < 1 << snapshot.slot_bits:
        last = (1 << snapshot.slot_bits) - 1
        raise ValueError(f"ring {snapshot.ring} has slots 0 to {last}, not {slot}")
    return str(_search(snapshot.hash, snapshot.seed, snapshot.slot_bits).find(slot))
