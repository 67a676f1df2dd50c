"""Compares lookups of string keys with uhashring's, over the members of an exported ring."""

import argparse
import time
from collections.abc import Callable

from annulus import Client
from uhashring import HashRing


def main() -> None:
    """Prints the best CPU time per call of 30 interleaved rounds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ring")
    parser.add_argument("file", help="written by `annulus ring export`")
    args = parser.parse_args()
    client = Client([], args.ring, file=args.file)
    nodes = [member.node_id for member in client.table().snapshot.members]
    keys = [f"user:{number}" for number in range(20_000)]
    calls: dict[str, Callable[[str], object]] = {
        "uhashring": HashRing(nodes).get_node,
        "owner": client.owner,
        "lookup": client.lookup,
        "route": client.route,
    }
    best = dict.fromkeys(calls, float("inf"))
    for _ in range(30):
        for name, call in calls.items():
            start = time.process_time_ns()
            for key in keys:
                call(key)
            best[name] = min(best[name], (time.process_time_ns() - start) / len(keys))
    print(f"{len(nodes)} nodes, {len(client.table().lists)} slots")
    for name, nanos in best.items():
        print(f"{name:10}{nanos:6.0f} ns  {nanos / best['uhashring']:.2f} x")


if __name__ == "__main__":
    main()
