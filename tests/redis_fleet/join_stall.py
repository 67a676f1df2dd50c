"""Measures the slowest request for a key that stays, during a join, by slot count.

Usage: join_stall.py [ROUNDS], with ANNULUS_BIN naming a release build.
Exits with 1 if the default slot count is more than twice as slow as 256 slots.
"""

import random
import statistics
import sys
import time
from contextlib import closing
from functools import partial

from harness.fleet import REDIS, RING, running_fleet
from harness.gateway_case import Gateway
from harness.gateway_wire import Connection
from workload import repeating

SLOT_BITS = (8, 14)
GOAL = 2.0
KEYS = [f"key:{index}" for index in range(20_000)]
CLIENTS = 4
PAUSE_SECONDS = 0.002


def slowest_ms(slot_bits: int) -> float:
    waits: list[tuple[float, str]] = []

    def request(connection: Connection) -> None:
        key, began = random.choice(KEYS), time.perf_counter()
        if random.random() < 0.8:
            assert connection.call("GET", key) == "value"
        else:
            assert connection.call("SET", key, "value") == "OK"
        waits.append((time.perf_counter() - began, key))
        time.sleep(PAUSE_SECONDS)

    with running_fleet(slot_bits, ring_flags="--soak 1s") as fleet:
        fleet.bootstrap(fleet.add(REDIS, 3), dict.fromkeys(KEYS, "value"))
        (joiner,) = fleet.add(REDIS, 1)
        gateway = Gateway(fleet)
        gateway.wait_until_ready()
        # Decoding the snapshots would stall this process's own requests.
        fleet.client.close()
        connections = [Connection(gateway.port) for _ in range(CLIENTS)]
        with repeating([partial(request, one) for one in connections]):
            time.sleep(1)
            waits.clear()
            fleet.run(f"node join {RING} {joiner}")
        for connection in connections:
            connection.close()
        with closing(fleet.servers[joiner]) as server:
            moved = {key.decode() for key in server.scan_iter("key:*", count=5_000)}
    return 1_000 * max(wait for wait, key in waits if key not in moved)


def main() -> None:
    rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 7
    # The two sizes take turns, so that other load on the machine affects both.
    pairs = [[slowest_ms(bits) for bits in SLOT_BITS] for _ in range(rounds)]
    for bits, times in zip(SLOT_BITS, zip(*pairs, strict=True), strict=True):
        each = " ".join(f"{one:.0f}" for one in times)
        print(f"{1 << bits} slots: median {statistics.median(times):.1f} ms of {each}")
    ratio = statistics.median(many / few for few, many in pairs)
    print(f"ratio {ratio:.2f}, goal at most {GOAL}")
    sys.exit(ratio > GOAL)


if __name__ == "__main__":
    main()
