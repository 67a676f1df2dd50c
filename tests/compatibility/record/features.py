"""Measures which commands, rejections and optional fields a log covers."""

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from model import Decision

# Fields whose string values are enum variants.
ENUM_FIELDS = {"from_step", "availability", "kind"}
UNIT_VARIANT = re.compile(r"([A-Z][a-z]+)+")


def variants(decision: Decision) -> Iterator[str]:
    """Yields `Enum::Variant` for an accepted command, or for the rejection."""
    if "Rejected" in decision.outcome:
        yield f"Rejection::{_name(decision.outcome['Rejected'])}"
        return
    command = decision.entry["command"]
    yield f"Command::{_name(command)}"
    if "Ring" in command:
        command = command["Ring"]["command"]
        name = _name(command)
        yield f"RingCommand::{name}"
        if name == "Change":
            yield f"Change::{_name(command[name]['change'])}"
        elif name == "HandOver":
            yield f"HandOver::{_name(command[name])}"


def covered(decision: Decision) -> set[str]:
    """Returns the variants and the populated JSON fields that a decision covers."""
    value = decision.outcome.get("Rejected", decision.entry["command"])
    return {*variants(decision), *_paths(value, "")}


def summarize(log: list[Decision], enums: dict[str, list[str]]) -> dict[str, Any]:
    """Counts entries per variant. Fails unless every command variant was accepted."""
    seen = Counter(name for decision in log for name in variants(decision))
    names = [f"{enum}::{name}" for enum in enums for name in enums[enum]]
    missing = [n for n in names if not seen[n] and not n.startswith("Rejection::")]
    if missing:
        raise RuntimeError(f"no accepted entry covers {missing}; add episodes")
    return {
        "entries": len(log),
        "rejected": sum("Rejected" in decision.outcome for decision in log),
        "with_request_id": sum(bool(decision.entry["request_id"]) for decision in log),
        "variants": {name: seen[name] for name in names},
    }


def _name(value: Any) -> str:
    return value if isinstance(value, str) else str(next(iter(value)))


def _paths(value: Any, path: str) -> Iterator[str]:
    if isinstance(value, dict):
        for key, child in value.items():
            if key in ENUM_FIELDS:
                yield f"{path}/{key}={child}"
            yield from _paths(child, f"{path}/{key}")
    elif isinstance(value, list):
        for child in value:
            yield from _paths(child, path)
    elif isinstance(value, str) and UNIT_VARIANT.fullmatch(value):
        yield f"{path}/{value}"
    elif value:
        yield path
