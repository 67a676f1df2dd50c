"""A counter service whose sidecar is played by the test."""

import itertools
import struct
from collections.abc import Mapping, Sequence
from typing import Any

from harness.counters import counter_command, slot_keys
from harness.loopback_http import Call, Response, post_json
from harness.processes import HOST, Processes, free_port

SECRET = "test-secret"
SLOT_BITS = 10
UNCHANGED = b"\xff\xff\xff\xff"

_epochs = itertools.count(100)


def frame(state: bytes) -> bytes:
    """One slot's part of an export."""
    return struct.pack(">I", len(state)) + state


class Service:
    def __init__(
        self,
        processes: Processes,
        counter: str,
        node: str,
        variables: Sequence[str] = (),
        /,
        **settings: object,
    ) -> None:
        """`variables` are NAME=VALUE, for the service's environment."""
        self.node = node
        self.secret: str | None = SECRET
        self.prefix = "/annulus"
        self.port = free_port()
        self.address = {"node": node, "service": f"{HOST}:{self.port}"}
        self.generation = 1
        self.session = ""
        self.settings: dict[str, Any] = {
            "ring": "counters",
            "node": node,
            "hash": "xxh3-64",
            "seed": "0",
            "hash_tags": False,
            "slot_bits": SLOT_BITS,
        } | settings
        variables = [f"ANNULUS_HOOK_SECRET={SECRET}", *variables]
        command = ["env", *variables, *counter_command(counter, self.port)]
        self.process = processes.spawn(node, self.port, command)

    def post(self, hook: str, body: object) -> Call:
        return post_json(self.port, f"{self.prefix}/{hook}", body, self.secret)

    def start(
        self, hook: str, slots: Sequence[int], term: int = 5, **fields: object
    ) -> Call:
        """Sends a hook on slots. `fields` override the usual ones."""
        body = self.settings | {
            "session": self.session,
            "generation": str(self.generation),
            "epoch": "12",
            "slots": list(slots),
            "terms": [str(term)] * len(slots),
            "reassigned": [],
            "source": None,
            "cursor": None,
        }
        return self.post(hook, body | fields)

    def call(
        self, hook: str, slots: Sequence[int], term: int = 5, **fields: object
    ) -> Any:
        """Runs a hook that must succeed."""
        reply = self.start(hook, slots, term, **fields).response().json()
        if not isinstance(reply, dict):
            raise TypeError(f"{hook} returned {reply!r}, not a JSON object")
        if hook == "attach":
            self.session = reply["session"]
        return reply

    def lease(self, instance: str = "", asked_ms: int = 0, lease_ms: int = 0) -> Any:
        body = {"instance": instance, "asked_ms": asked_ms, "lease_ms": lease_ms}
        return self.post("lease", body).response().json()

    def grant(self, lease_ms: int = 600_000) -> int:
        """Returns the end of the lease on the service's clock."""
        asked = self.lease()
        self.lease(asked["instance"], asked["now_ms"], lease_ms)
        return int(asked["now_ms"]) + lease_ms

    def route(self, owner: Mapping[str, str] | None, **fields: object) -> int:
        """Routes every slot to `owner` in a new epoch, which it returns."""
        epoch = next(_epochs)
        nodes = [self.address] if owner else []
        nodes += [dict(owner)] if owner and owner != self.address else []
        body = {
            "generation": str(self.generation),
            "epoch": str(epoch),
            "owners": [len(nodes) - 1]
            * (1 << self.settings["slot_bits"] if owner else 0),
            "nodes": nodes,
        }
        self.post("routes", body | fields).response().json()
        return epoch

    def export(self, slots: Sequence[int], **fields: object) -> Response:
        body = {
            "ring": self.settings["ring"],
            "slots": list(slots),
            "digests": [None] * len(slots),
            "cursor": None,
        }
        return self.post("export", body | fields).response()

    def key(self, slot: int) -> str:
        ring = self.settings
        return slot_keys(ring["slot_bits"], ring["hash"], int(ring["seed"]))[slot]

    def send(
        self,
        slot: int,
        headers: Mapping[str, str] | None = None,
        method: str = "POST",
        body: bytes | None = None,
    ) -> Call:
        headers = {"X-Key": self.key(slot), **(headers or {})}
        return Call(self.port, method, "/", headers, body)

    def increment(self, slot: int) -> Any:
        return self.send(slot).response().json()

    def count(self, slot: int) -> int:
        return int(self.send(slot, method="GET").response().json()["count"])
