"""Writers that check every read against their acknowledged writes."""

import itertools
import random
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from annulus import Client, OutcomeUnknown, Unavailable
from caller import Shards
from harness.processes import TIMEOUT
from rpc import Refused, post

WRITERS = 3


class Load:
    """Each slot has one key, which one thread uses at a time."""

    def __init__(self, client: Client, addresses: list[str]) -> None:
        self.slots = range(len(client.table().lists))
        self._client, self._addresses = client, addresses
        self._patient = Shards(client, TIMEOUT)
        self._hasty = Shards(client, 0.2)
        self._locks = [threading.Lock() for _ in self.slots]
        self._acknowledged: dict[int, str | None] = {}
        # A write without a response may take effect at any later time.
        self._uncertain: set[tuple[int, str | None]] = set()
        self._values = map(str, itertools.count())
        self._stopped = threading.Event()
        self.verify(self.slots)
        self._pool = ThreadPoolExecutor(WRITERS)
        self._writers = [self._pool.submit(self._run) for _ in range(WRITERS)]

    def close(self) -> None:
        """Raises what the writers have found."""
        self._stopped.set()
        self._pool.shutdown()
        for writer in self._writers:
            writer.result()

    def verify(self, slots: Iterable[int]) -> None:
        """Reads and writes each slot, which must succeed."""
        for slot in slots:
            self._use(self._patient, slot)

    def misroute(self, slots: Iterable[int]) -> None:
        """Reads and writes on every store, as clients with outdated maps would."""
        for slot, address in itertools.product(slots, self._addresses):
            row = {"slot": slot, "key": self._client.slot_key(slot)}
            value = next(self._values)
            with self._locks[slot]:
                with suppress(Refused, OSError):
                    self._check(slot, post(address, "get", row)["value"])
                try:
                    post(address, "put", row | {"value": value})
                    self._acknowledged[slot] = value
                except Refused, ConnectionRefusedError:
                    pass
                except OSError:
                    self._uncertain.add((slot, value))

    def _run(self) -> None:
        while not self._stopped.wait(0.02):
            moving = self._client.table().snapshot.transition
            slot = random.choice(
                moving.slots if moving and moving.slots else self.slots
            )
            with suppress(Unavailable, OutcomeUnknown):
                self._use(self._hasty, slot)
            if random.random() < 0.1:
                self.misroute([slot])

    def _use(self, shards: Shards, slot: int) -> None:
        key, value = self._client.slot_key(slot), next(self._values)
        with self._locks[slot]:
            self._check(slot, shards.get(key))
            try:
                shards.put(key, value)
            except OutcomeUnknown:
                self._uncertain.add((slot, value))
                raise
            self._acknowledged[slot] = value

    def _check(self, slot: int, found: str | None) -> None:
        expected = self._acknowledged.get(slot)
        if found != expected and (slot, found) not in self._uncertain:
            raise AssertionError(f"slot {slot} has {found}, expected {expected}")
