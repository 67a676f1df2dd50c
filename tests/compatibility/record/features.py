"""Measures which commands, rejections and optional fields a log covers."""

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from .model import Decision

# Fields whose string values are enum variants.
ENUM_FIELDS = {"from_step", "availability", "kind", "task", "by", "cause"}
# For a variant that contains a command: that command's enum, and its field if any.
NESTED = {
    "Command::Ring": ("RingCommand", "command"),
    "RingCommand::AcceptUnreadable": ("RingCommand", None),
    "RingCommand::Change": ("Change", "change"),
    "RingCommand::External": ("ExternalCommand", None),
    "RingCommand::HandOver": ("HandOver", None),
    "RingCommand::KeepForeignKeys": ("RingCommand", None),
    "RingCommand::Refill": ("RefillCommand", None),
    "ExternalCommand::Finish": ("TaskResult", "result"),
}
UNIT_VARIANT = re.compile(r"([A-Z][a-z]+)+")


def variants(decision: Decision) -> Iterator[str]:
    """Yields `Enum::Variant` for an accepted command, or for the rejection."""
    if "Rejected" in decision.outcome:
        yield f"Rejection::{_name(decision.outcome['Rejected'])}"
        return
    yield from _commands("Command", decision.entry["command"])


def covered(decision: Decision) -> set[str]:
    """Returns the variants and the populated JSON fields that a decision covers."""
    command = decision.entry["command"]
    value = decision.outcome.get("Rejected", command)
    found = {*variants(decision), *_paths(value, "")}
    if "Rejection::NotForExternal" in found:
        # Each command has its own rule for external rings.
        found |= {f"rejected {name}" for name in _commands("Command", command)}
    return found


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


def _commands(enum: str, value: Any) -> Iterator[str]:
    variant = f"{enum}::{_name(value)}"
    yield variant
    if variant in NESTED:
        inner_enum, field = NESTED[variant]
        content = value[_name(value)]
        yield from _commands(inner_enum, content[field] if field else content)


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
