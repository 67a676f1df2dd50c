"""Clients that route by the ring's map, and check every read against their writes."""

import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import annulus
from harness.processes import TIMEOUT

from replicated.wire import Json, Refused, call

CLIENTS = 2
PAUSE = 0.05
HASTY_TIMEOUT = 0.5


class Load:
    """One thread at a time uses a slot, and reads its key before it overwrites it."""

    def __init__(self, client: annulus.Client, addresses: list[str]) -> None:
        self.slots = range(len(client.table().lists))
        self._client, self._addresses = client, addresses
        self._router = annulus.Router(client, max_attempts=10_000)
        self._locks = [threading.Lock() for _ in self.slots]
        self._numbers = map(str, itertools.count())
        # For each slot's keys, the acknowledged value and then at most one write that got no
        # answer. That write may take effect at any time, so its key is not written again.
        self._values: list[dict[str, list[str | None]]] = [{} for _ in self.slots]
        self._stopped = threading.Event()
        self.verify()
        self._pool = ThreadPoolExecutor(CLIENTS)
        self._clients = [self._pool.submit(self._run) for _ in range(CLIENTS)]

    def close(self) -> None:
        """Raises what the clients have found."""
        self._stopped.set()
        self._pool.shutdown()
        for client in self._clients:
            client.result()

    def verify(self) -> None:
        """Reads every key, and gets a write acknowledged in every slot."""
        for slot in self.slots:
            with self._locks[slot]:
                for key in self._values[slot]:
                    self._read(slot, key, TIMEOUT)
                while not self._write(slot, TIMEOUT):
                    pass

    def read_from(self, address: str) -> None:
        """Reads each slot on one member, as a client with an outdated map would."""
        for slot in self.slots:
            self._read_directly(slot, address)

    def _run(self) -> None:
        while not self._stopped.wait(PAUSE):
            slot = random.choice(self.slots)
            self._read_directly(slot, random.choice(self._addresses))
            with (
                self._locks[slot],
                suppress(annulus.Unavailable, annulus.OutcomeUnknown),
            ):
                self._read(slot, self._last_key(slot), HASTY_TIMEOUT)
                self._write(slot, HASTY_TIMEOUT)

    def _last_key(self, slot: int) -> str:
        return next(reversed(self._values[slot]))

    def _read_directly(self, slot: int, address: str) -> None:
        with self._locks[slot], suppress(Refused, OSError):
            key = self._last_key(slot)
            reply = call(address, "get", HASTY_TIMEOUT, slot=slot, key=key)
            self._check(slot, key, reply["value"])

    def _read(self, slot: int, key: str, timeout: float) -> None:
        self._check(slot, key, self._route(slot, "get", timeout, key=key)["value"])

    def _check(self, slot: int, key: str, found: str | None) -> None:
        allowed = self._values[slot][key]
        if found not in allowed:
            raise AssertionError(
                f"slot {slot}, {key}: read {found}, expected {allowed}"
            )
        # Once a read has seen the unanswered write, the older value is stale.
        del allowed[: allowed.index(found)]

    def _write(self, slot: int, timeout: float) -> bool:
        """Returns whether the write was acknowledged."""
        values, value = self._values[slot], next(self._numbers)
        if not values or len(values[self._last_key(slot)]) > 1:
            values[f"key{value}"] = [None]
        key = self._last_key(slot)
        try:
            self._route(slot, "put", timeout, key=key, value=value)
        except annulus.OutcomeUnknown:
            values[key].append(value)
            return False
        values[key] = [value]
        return True

    def _route(self, slot: int, operation: str, timeout: float, **row: Any) -> Json:
        def attempt(target: annulus.Target) -> Json:
            address = target.node.endpoint
            try:
                return call(address, operation, target.timeout, slot=slot, **row)
            except Refused as refusal:
                errors = {
                    "moved": annulus.EpochMismatch(),
                    "sealed": annulus.Sealed(),
                    "no_quorum": ConnectionError(refusal),
                }
                raise errors.get(refusal.code, refusal) from None

        key, is_read = self._client.slot_key(slot), operation == "get"
        reply: Json = self._router.call(
            key, attempt, timeout=timeout, idempotent=is_read
        )
        return reply
