"""Place keys on a token ring (md5-64, seed 0, three replicas) without Annulus code.

Usage: walk.py RING_JSON KEY_COUNT
Prints a line for each of key-0, key-1, ...: the owner, then the other replicas, sorted.
"""

import bisect
import functools
import hashlib
import json
import sys
from pathlib import Path

REPLICAS = 3
ring = json.loads(Path(sys.argv[1]).read_text())
zones = {member["node"]: member["zone"] for member in ring["members"]}
points = sorted(
    (int(token, 16), m["node"]) for m in ring["members"] for token in m["tokens"]
)


@functools.cache
def walk(start: int) -> str:
    """Take the nearest unused node of each zone, clockwise, in rounds."""
    clockwise = dict.fromkeys(node for _, node in points[start:] + points[:start])
    chosen: list[str] = []
    for _ in range(REPLICAS):
        nearest: dict[str, str] = {}
        for node in clockwise:
            if node not in chosen:
                nearest.setdefault(zones[node], node)
        chosen += nearest.values()
    return " ".join([chosen[0], *sorted(chosen[1:REPLICAS])])


for number in range(int(sys.argv[2])):
    digest = hashlib.md5(f"key-{number}".encode(), usedforsecurity=False).digest()
    slot_end = int.from_bytes(digest[:8], "little") | (2**64 // ring["slots"] - 1)
    print(walk(bisect.bisect_left(points, (slot_end, ""))))
