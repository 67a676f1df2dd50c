"""Measures the CPU time from the received bytes of a snapshot or delta to a table."""

import statistics
import time
from random import Random

from annulus import messages
from tests.history import (
    Follower,
    Move,
    Published,
    Ring,
    delta_of,
    publish,
    random_ring,
    random_set,
)

SIZES = [(120, 14, 9), (1_000, 17, 3), (10_000, 18, 3)]


def epochs_of(ring: Ring, random: Random) -> dict[str, tuple[Ring, Ring]]:
    """Pairs of rings, by what the epoch between them changes."""
    members, sets, _, _ = ring
    target = {slot: random_set(random, members, 3) for slot in range(1, len(sets), 2)}
    moving = ring._replace(move=Move(target))
    one_slot = [sets[0], target[1], *sets[2:]]
    down = [members[0]._replace(availability=2), *members[1:]]
    others = members[1:]
    drained = [random_set(random, others, 3) if 0 in row else row for row in sets]
    return {
        "one slot": (ring, ring._replace(sets=one_slot)),
        "one slot, half of all moving": (moving, moving._replace(sets=one_slot)),
        "a member is down": (ring, ring._replace(members=down)),
        "a member leaves": (Ring(members, drained), Ring(others, drained)),
    }


def measure(rings: tuple[Ring, Ring], runs: int) -> float:
    """The median seconds of a delta, as the ring alternates between two states."""
    history: list[Published] = [publish(rings[0])]
    times = []
    with Follower(history[0].message) as client:
        for run in range(2 * runs):
            history.append(publish(rings[1 - run % 2], history[-1]))
            raw = delta_of(*history[-2:])
            start = time.process_time()
            client.take_delta(raw)
            times.append(time.process_time() - start)
    return statistics.median(times[::2])


def main() -> None:
    """Prints the milliseconds of each kind of epoch, at three sizes."""
    random = Random(1)
    for member_count, slot_bits, runs in SIZES:
        print(f"{member_count} members, 2^{slot_bits} slots")
        ring = random_ring(random, member_count, slot_bits)
        raw, times = messages.SNAPSHOT_BYTES.encode(publish(ring).message), []
        for _ in range(runs):
            start = time.process_time()
            with Follower(messages.SNAPSHOT_BYTES.decode(raw)):
                times.append(time.process_time() - start)
        print(f"  {'a full snapshot':30}{statistics.median(times) * 1_000:8.1f}")
        for name, rings in epochs_of(ring, random).items():
            print(f"  {name:30}{measure(rings, runs) * 1_000:8.1f}")


if __name__ == "__main__":
    main()
