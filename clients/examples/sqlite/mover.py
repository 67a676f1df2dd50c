#!/usr/bin/env python3
"""Performs one task of docs/external/mover.md on the shards of store.py, with one replica."""

import json
import sys
from contextlib import suppress
from typing import Any

import rpc
from rpc import Json, Refused

COPY_AGAIN = 65
NOT_SERVING = "absent staged fenced retained"
ANY = f"serving {NOT_SERVING}"
SETTINGS = ["slot_bits", "hash", "seed", "hash_tags"]
SERVING = {"state": "serving", "to_node": "", "to_address": ""}


class Mover:
    def __init__(self, task: Json) -> None:
        self.task, self.source, self.target = task, task["source"], task["target"]
        self.all_slots = list(range(1 << task["slot_bits"]))

    def call(self, member: Json, operation: str, states: str, **more: Any) -> Json:
        """One transaction, which checks the member's identity, the token and the states."""
        task, name = self.task, f"{member['node']} at {member['address']}"
        request = {
            "identity": f"{task['cluster']}/{task['ring']}/{member['node']}",
            "settings": " ".join(f"{key}={task[key]}" for key in SETTINGS),
            "token": [task["token"]["generation"], task["token"]["counter"]],
            "slots": task["slots"],
            "states": states.split(),
        }
        try:
            return rpc.post(member["address"], operation, request | more)
        except Refused as refusal:
            raise Refused(f"{name}: {refusal}", **refusal.details) from None
        except OSError as error:
            raise OSError(f"{name}: {error}") from None

    def mark(self, member: Json, states: str, fields: Json, **more: Any) -> None:
        self.call(member, "mark", states, fields=fields, **more)

    def transfer(self, source_states: str) -> None:
        """Sends the rows that the target lacks. The last page's digest verifies the copy."""
        # The empty page raises the target's token before any row is read.
        page: Json = {"rows": [], "digest": ""}
        while True:
            position = self.call(self.target, "import", "staged", **page)
            if page["digest"]:
                return
            page = self.call(self.source, "export", source_states, **position)

    def copy(self) -> None:
        self.call(self.source, "records", "serving")
        stage = {"state": "staged"}
        self.mark(self.target, NOT_SERVING, stage, erase=True, unnamed="adopt_if_empty")
        self.transfer("serving")

    def catch_up(self) -> None:
        self.transfer("serving")

    def fence(self) -> None:
        self.transfer("serving fenced")
        to = {"to_node": self.target["node"], "to_address": self.target["address"]}
        self.mark(self.source, "serving fenced", {"state": "fenced", **to})
        self.transfer("fenced")

    def unfence(self) -> None:
        self.mark(self.source, "fenced serving", SERVING)

    def cancel(self) -> None:
        # The rows' versions track the changes, so there is no tracking to stop.
        self.unfence()

    def activate(self) -> None:
        serve = SERVING | {"activation": self.task["token"]}
        retain = {"state": "retained", "epoch": self.task["epoch"]}
        if self.task["origin"] == "bootstrap":
            self.bootstrap(serve)
        elif self.task["origin"] == "recovery":
            self.recover(serve, retain)
        else:
            self.mark(self.target, "staged serving", serve)
            # An unreachable source stays fenced, which is safe.
            if not self.source["dead"]:
                with suppress(OSError):
                    self.mark(self.source, "serving fenced retained", retain)

    def bootstrap(self, serve: Json) -> None:
        target, own, unmoved = self.target, self.task["slots"], "absent serving"
        others = sorted(set(self.all_slots) - set(own))
        self.call(target, "records", unmoved, slots=others, unnamed="allow")
        self.mark(target, unmoved, serve, only_rows_of=own, unnamed="adopt")
        self.mark(target, unmoved, {"state": "absent"}, slots=others, only_rows_of=own)

    def recover(self, serve: Json, retain: Json) -> None:
        records = enumerate(self.records())
        live = {slot for slot, it in records if it["state"] in ("serving", "fenced")}
        self.mark(self.target, ANY, serve, unnamed="adopt")
        self.mark(self.target, ANY, retain, slots=list(live - set(self.task["slots"])))

    def delete(self) -> None:
        members = {member["node"]: member for member in self.task["members"]}
        for group in self.task["groups"]:
            # A higher token would stop a move that the owner has begun since.
            owner = members[group["new"][0]]
            self.call(owner, "records", "serving", slots=group["slots"], token=None)
        # The target of a canceled move has no identity if the copy never reached it.
        absent = {"state": "absent"}
        self.mark(self.source, NOT_SERVING, absent, erase=True, unnamed="allow")

    def survey(self) -> None:
        fields = ["state", "activation", "to_node", "to_address"]
        entries: dict[str, Json] = {}
        for slot, record in enumerate(self.records()):
            entry = {field: record.get(field) for field in fields}
            entries.setdefault(str(entry), entry | {"slots": []})["slots"].append(slot)
        print(json.dumps({"entries": list(entries.values())}))

    def records(self) -> list[Json]:
        """Raises the token of every slot on the target, and returns their records."""
        target, slots = self.target, self.all_slots
        reply = self.call(target, "records", ANY, slots=slots, unnamed="allow")
        return list(reply["records"])


def perform(task: Json) -> int:
    """Returns the exit code."""
    try:
        if task["rf"] != 1:
            raise Refused("this store does not replicate; create the ring with --rf 1")
        getattr(Mover(task), task["task"])()
    except Refused as refusal:
        print(refusal, file=sys.stderr)
        # With this token, servers that have lost their history notice it.
        if stored := refusal.details.get("stored_token"):
            print(json.dumps({"stored_token": stored}))
        return COPY_AGAIN if refusal.details.get("copy_again") else 1
    except OSError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(f"usage: annulus mover --ring RING --exec {sys.argv[0]}")
    sys.exit(perform(json.load(sys.stdin)))
