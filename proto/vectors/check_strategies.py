"""Recomputes strategies.json by the rules in README.md, without any Annulus code.

Usage: python3 check_strategies.py (needs the xxhash package)
"""

import json
import sys
from bisect import bisect_left
from fractions import Fraction
from functools import cache
from pathlib import Path
from typing import Any

from xxhash import xxh3_64_intdigest

MASK = (1 << 64) - 1
Json = dict[str, Any]


def mix64(x: int) -> int:
    for factor in (0xFF51AFD7ED558CCD, 0xC4CEB9FE1A85EC53):
        x = (x ^ x >> 33) * factor & MASK
    return x ^ x >> 33


def node_hash(seed: int, node: str, suffix: bytes = b"") -> int:
    return xxh3_64_intdigest(bytes([len(node)]) + node.encode() + suffix, seed)


@cache
def log_entry(index: int) -> int:
    """log2(1 + index / 2048) with 57 fractional bits."""
    if index == 2048:
        return 1 << 57
    value, log = (2048 + index) << 52, 0
    for _ in range(57):
        square = value * value >> 63
        carry = square >> 64
        value, log = square >> carry, log << 1 | carry
    return log


def cost(seed: int, member: Json, end: int) -> Fraction:
    bid = max(mix64(end ^ node_hash(seed, member["id"])), 1)
    high = bid.bit_length() - 1
    index, rest = divmod((bid << 63 - high) - (1 << 63), 1 << 52)
    low = log_entry(index)
    log = (high << 57) + low + ((log_entry(index + 1) - low) * rest >> 52)
    return Fraction((1 << 63) - log, member["weight"])


def jump(state: int, buckets: int) -> int:
    bucket = following = 0
    while following < buckets:
        bucket = following
        state = state * 2862933555777941757 + 1 & MASK
        following = int((bucket + 1) * ((1 << 31) / ((state >> 33) + 1)))
    return bucket


def tokens_of(seed: int, member: Json, count: int) -> list[str]:
    indexes = range(max(count * member["weight"] // 100, 1))
    return sorted(
        f"{node_hash(seed, member['id'], i.to_bytes(4, 'little')):016x}"
        for i in indexes
    )


def spread(ranked: list[Json]) -> list[int]:
    """Handles of each zone's best node, then of each zone's second best, and so on."""
    zones = [member["zone"] for member in ranked]
    order = sorted(range(len(ranked)), key=lambda at: zones[:at].count(zones[at]))
    return [ranked[at]["handle"] for at in order]


def check(case: Json) -> None:
    def same(found: object, expected: object, what: str) -> None:
        if found != expected:
            sys.exit(f"{case['name']}, {what}: found {found}, expected {expected}")

    header, buckets = case["header"], case["buckets"]
    seed, bits = int(header["seed"], 16), header["slot_bits"]
    members = {member["id"]: member for member in case["members"] if member["weight"]}
    count = case["token_count"]
    tokens = {
        node: tokens_of(seed, member, count)
        for node, member in members.items()
        if count
    }
    same(tokens, case["tokens"], "tokens")
    points = sorted([token, node] for node, own in tokens.items() for token in own)
    for slot in range(1 << bits):
        end = (slot + 1 << 64 - bits) - 1
        start = bisect_left(points, [f"{end:016x}"])
        walk = points[start:] + points[:start]
        same(
            walk[0] if walk else None,
            case["slot_tokens"][slot],
            f"token of slot {slot}",
        )
        if case["table"] is None:
            continue
        if case["strategy"] == "tokens":
            ranked = list(dict.fromkeys(node for _, node in walk))
        elif case["strategy"] == "rendezvous":
            costs = sorted(
                (cost(seed, member, end), node) for node, member in members.items()
            )
            ranked = [node for _, node in costs]
        else:
            bucket = jump(mix64(end ^ seed), len(buckets))
            ranked = [node for node in buckets if buckets[node] == bucket]
        replicas = spread([members[node] for node in ranked])[: header["rf"]]
        same(replicas, case["table"][slot], f"replicas of slot {slot}")


if __name__ == "__main__":
    cases = json.loads(Path(__file__).with_name("strategies.json").read_text())["cases"]
    for each in cases:
        check(each)
    print(f"{len(cases)} strategy cases match")
