"""Balances a skewed Redis fleet under traffic, and checks that no key changes.

Run it with `PYTHONPATH=clients/python`, and the binary in `ANNULUS_BIN`.
"""

import argparse
import base64
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

from harness.fleet import REDIS, RING, Fleet, running_fleet
from harness.gateway_case import Gateway
from harness.gateway_move import current_step
from harness.gateway_wire import Connection, Error
from harness.processes import wait_until

SKEW, GOAL = 1.5, 1.15
BATCH = 200
# The moves have stopped after this long, which is at least three rounds.
STILL_MS = 30_000


class Tenants:
    """Each tenant has a counter and lists under one hash tag. Those of n1 are heavier."""

    def __init__(self, fleet: Fleet, client: Connection, by: str, count: int) -> None:
        self.fleet, self.client, self._by = fleet, client, by
        self._tags = [f"{{t{index}}}" for index in range(count)]
        heavy = {tag for tag in self._tags if self.owner(tag) == "n1"}
        factor = SKEW / (len(fleet.servers) - SKEW) * (count / len(heavy) - 1)
        self._weights = [factor if tag in heavy else 1 for tag in self._tags]
        self._counters = Counter[str]()
        self._keys: list[str] = []
        self._value = ""
        self.refused = 0

    def owner(self, key: str) -> str:
        return self.fleet.client.owner(key.encode()).node_id

    def fill(self, keys: int, value_bytes: int) -> None:
        self._value = base64.b64encode(random.randbytes(value_bytes * 3 // 4)).decode()
        weights = None if self._by == "requests" else self._weights
        tags = random.Random(0).choices(self._tags, weights, k=keys)
        self._keys = [f"{tag}:{index}" for index, tag in enumerate(tags)]
        for batch in self._batches():
            replies = self.client.pipeline([("RPUSH", k, self._value) for k in batch])
            assert set(replies) == {1}, set(replies)

    def _batches(self) -> Iterator[list[str]]:
        return (self._keys[at : at + BATCH] for at in range(0, len(self._keys), BATCH))

    def increment(self) -> None:
        weights = self._weights if self._by == "requests" else None
        tags = random.choices(self._tags, weights, k=BATCH)
        replies = self.client.pipeline([("INCR", tag) for tag in tags])
        for tag, reply in zip(tags, replies, strict=True):
            # The gateway promises that such a command did not run.
            if isinstance(reply, Error) and reply.message.startswith("UNAVAILABLE"):
                self.refused += 1
                continue
            self._counters[tag] += 1
            assert reply == self._counters[tag], (tag, reply, self._counters[tag])

    def verify(self) -> None:
        found = self.client.pipeline([("GET", tag) for tag in self._counters])
        assert found == [str(count) for count in self._counters.values()]
        for batch in self._batches():
            values = self.client.pipeline([("LINDEX", key, 0) for key in batch])
            assert set(values) == {self._value}, "a key is missing or has changed"

    def skew(self) -> float:
        """Returns the true skew, which does not rest on the agents' estimates."""
        loads = dict.fromkeys(self.fleet.servers, 0.0)
        if self._by == "requests":
            for tag, weight in zip(self._tags, self._weights, strict=True):
                loads[self.owner(tag)] += weight
        else:
            for key in self._keys:
                loads[self.owner(key)] += 1
        return max(loads.values()) * len(loads) / sum(loads.values())

    def turn_on(self) -> None:
        every = "10s" if self._by == "requests" else "2s"
        self.fleet.run(f"ring balance {RING} on --by {self._by} --every {every}")

    def run_until(self, what: str, condition: Callable[[Any], object]) -> Any:
        """Sends requests until the balancer's status meets the condition."""
        status: Any = None

        def holds() -> object:
            nonlocal status
            for _ in range(10):
                self.increment()
            status = self.fleet.run(f"ring balance {RING}")
            return condition(status)

        wait_until(what, holds)
        return status

    def balance(self, still_ms: int = STILL_MS) -> Any:
        """Returns the status once the ring has been balanced for `still_ms`."""
        status: Any = {"state": "", "rounds": []}

        def is_still(now: Any) -> bool:
            return now["state"] == "balanced" and int(now["state_ms"]) >= still_ms

        def has_advanced(now: Any) -> bool:
            return is_still(now) or len(now["rounds"]) > len(status["rounds"])

        self.turn_on()
        while not is_still(status):
            assert len(status["rounds"]) < 30, "the moves do not stop"
            status = self.run_until("a round, or their end", has_advanced)
        self.verify()
        assert self.skew() < GOAL, self.skew()
        return status

    def kill_in_round(self, end: str, step: int) -> float:
        """Kills a server "from" or "to" which slots move. Returns the outage in s."""
        fleet = self.fleet
        fleet.run(f"ring set {RING} --soak 1h")
        fleet.run(f"ring auto-remove {RING} --after 5s --accept")
        owners = {tag: self.owner(tag) for tag in self._tags}
        self.turn_on()
        status = self.run_until("a round", lambda now: now["rounds"])
        victim = status["rounds"][0]["transfers"][0][end]
        wait_until("the step", lambda: current_step(fleet) >= step)
        assert current_step(fleet) == step, "the step has ended"
        fleet.redis_process(victim).kill()
        began = time.monotonic()

        def takes_writes() -> bool:
            replies = self.client.pipeline([("SET", f"{tag}:w", 1) for tag in owners])
            return not any(isinstance(reply, Error) for reply in replies)

        wait_until("the removal", lambda: victim not in fleet.owners())
        wait_until("writes to every tenant", takes_writes)
        outage = time.monotonic() - began
        lost = {tag for tag, owner in owners.items() if owner == victim}
        self._keys = [key for key in self._keys if key.split(":")[0] not in lost]
        for tag in lost:
            del self._counters[tag]
        self.verify()
        return outage


@contextmanager
def skewed(
    by: str, programs: list[str], slot_bits: int, tenants: int, flags: str = ""
) -> Iterator[Tenants]:
    with running_fleet(slot_bits, ring_flags="--hash-tags") as fleet:
        fleet.bootstrap([fleet.add(one, 1, flags)[0] for one in programs], {})
        gateway = Gateway(fleet)
        gateway.wait_until_ready()
        with closing(Connection(gateway.port)) as client:
            yield Tenants(fleet, client, by, tenants)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--by", choices=["requests", "bytes", "keys"], default="bytes")
    parser.add_argument("--keys", type=int, default=120_000, help="of 1 KB each")
    parser.add_argument("--kill", choices=["from", "to"], help="a server of a move")
    parser.add_argument("--step", type=int, default=3, help="3: the copy; 7: the soak")
    arguments = parser.parse_args()
    flags = "--throttle-out 1MB" if arguments.kill else ""
    with skewed(arguments.by, [REDIS] * 6, 14, 5_000, flags) as tenants:
        tenants.fill(arguments.keys, 1_000)
        if arguments.kill:
            outage = tenants.kill_in_round(arguments.kill, arguments.step)
            print(f"writes resumed after {outage:.1f} s")
            return
        before, began = tenants.skew(), time.monotonic()
        status = tenants.balance()
        moved = [one["moved"] for one in status["rounds"]]
        print(f"skew {before:.2f} -> {tenants.skew():.2f}; slots per round: {moved}")
        print(f"estimated {status['skew']:.2f}; took {time.monotonic() - began:.0f} s")
        print(f"every counter is exact; increments refused: {tenants.refused}")


if __name__ == "__main__":
    main()
