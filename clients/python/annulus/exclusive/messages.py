"""Parses and validates the bodies of hook calls."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from .. import hashes

MAX_SLOT_BITS = 24


class HookError(Exception):
    """Ends a hook call, or a key function, with an HTTP status and a short reason."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


def invalid(name: str, expected: str, found: object) -> HookError:
    return HookError(400, f"{name} must be {expected}, found {found!r:.60}")


def text(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise invalid(name, "a string", value)
    return value


def optional_text(name: str, value: object) -> str | None:
    return None if value is None else text(name, value)


def integer(name: str, value: object, limit: int = 1 << 64) -> int:
    if type(value) is not int or not 0 <= value < limit:
        raise invalid(name, f"an integer from 0 to {limit - 1}", value)
    return value


def decimal(name: str, value: object) -> int:
    digits = text(name, value)
    if not (digits.isascii() and digits.isdigit() and len(digits) <= 20):
        raise invalid(name, "a decimal string", value)
    return integer(name, int(digits))


class Fields:
    """A JSON object whose accessors raise a 400 that names the field."""

    def __init__(self, name: str, value: object) -> None:
        if not isinstance(value, dict):
            raise invalid(name, "a JSON object", value)
        self.raw: dict[str, Any] = value

    @classmethod
    def parse(cls, body: bytes) -> Fields:
        try:
            return cls("the body", json.loads(body))
        except (ValueError, RecursionError) as error:
            raise HookError(400, f"the body is not valid JSON: {error}") from None

    def get[T](self, name: str, check: Callable[[str, object], T]) -> T:
        return check(name, self.raw.get(name))

    def each[T](self, name: str, check: Callable[[str, object], T]) -> list[T]:
        values = self.raw.get(name)
        if not isinstance(values, list):
            raise invalid(name, "an array", values)
        label = f"each of {name}"
        return [check(label, value) for value in values]

    def indexes(self, name: str, limit: int) -> list[int]:
        values = self.raw.get(name)
        # The routes have an entry for each slot, and arrive with every batch of a move.
        if (
            isinstance(values, list)
            and set(map(type, values)) == {int}
            and min(values) >= 0
            and max(values) < limit
        ):
            return values
        return self.each(name, lambda label, value: integer(label, value, limit))

    def slots(self, slot_bits: int, at_most: int) -> list[int]:
        slots = self.indexes("slots", 1 << slot_bits)
        if len(slots) > at_most:
            raise invalid("the number of slots", f"at most {at_most}", len(slots))
        if slots != sorted(set(slots)):
            raise invalid("slots", "ascending", slots)
        return slots

    def per_slot[T](
        self, name: str, check: Callable[[str, object], T], slots: list[int]
    ) -> dict[int, T]:
        values = self.each(name, check)
        if len(values) != len(slots):
            raise invalid(f"the number of {name}", str(len(slots)), len(values))
        return dict(zip(slots, values))


@dataclass(frozen=True)
class Identity:
    """The fields of ``attach`` that cannot change while the process runs."""

    ring: str
    node: str
    hash: str
    seed: int
    hash_tags: bool
    slot_bits: int

    @classmethod
    def parse(cls, body: Fields) -> Identity:
        name = body.get("hash", text)
        if name not in hashes.NAMES:
            raise invalid("hash", "one of " + ", ".join(hashes.NAMES), name)
        tags = body.raw.get("hash_tags")
        if not isinstance(tags, bool):
            raise invalid("hash_tags", "true or false", tags)
        bits = integer("slot_bits", body.raw.get("slot_bits"), MAX_SLOT_BITS + 1)
        ring, node = body.get("ring", text), body.get("node", text)
        return cls(ring, node, name, body.get("seed", decimal), tags, bits)

    def slot(self, key: bytes) -> int:
        if self.hash_tags:
            key = hashes.hash_tag(key)
        return hashes.NAMES[self.hash](self.seed, key) >> (64 - self.slot_bits)


@dataclass(frozen=True)
class Node:
    name: str
    service: str

    @classmethod
    def parse(cls, name: str, value: object) -> Node:
        fields = Fields(name, value)
        # A node without an address must not invalidate the routes to the others.
        service = fields.get("service", optional_text) or ""
        return cls(fields.get("node", text), service)


@dataclass(frozen=True)
class Routes:
    generation: int
    epoch: int
    owners: list[Node]
    # Whether each member is marked down, by name.
    down: dict[str, bool] = field(default_factory=dict)

    @classmethod
    def parse(cls, body: Fields) -> Routes:
        nodes = body.each("nodes", Node.parse)
        owners = [nodes[index] for index in body.indexes("owners", len(nodes))]
        if len(owners) & (len(owners) - 1):
            raise invalid("the number of owners", "a power of two", len(owners))
        marked = body.indexes("down", len(nodes)) if "down" in body.raw else []
        down = {node.name: index in marked for index, node in enumerate(nodes)}
        version = body.get("generation", decimal), body.get("epoch", decimal)
        return cls(*version, owners, down)

    @property
    def version(self) -> tuple[int, int]:
        return self.generation, self.epoch
