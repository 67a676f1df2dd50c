"""Performs one task of docs/external/mover.md. It does not support recoveries."""

import json
import sys
from contextlib import suppress
from typing import Any

from replicated.wire import Json, Refused, call

COPY_AGAIN = 65


class Mover:
    """Each task's method takes one slot, with its old and new replica set."""

    def __init__(self, task: Json) -> None:
        self.task = task
        self.members = {member["node"]: member for member in task["members"]}
        self.source = task["source"] and task["source"]["node"]
        self.target = task["target"] and task["target"]["node"]

    def call(self, name: str, operation: str, slot: int, **arguments: Any) -> Json:
        task, member = self.task, self.members[name]
        if member["dead"]:
            raise ConnectionRefusedError(f"{name} is dead")
        if operation != "inspect":
            arguments["token"] = [task["token"]["generation"], task["token"]["counter"]]
        arguments["identity"] = [task["cluster"], task["ring"], name]
        try:
            return call(member["address"], operation, slot=slot, **arguments)
        except OSError as error:
            raise OSError(f"{operation} of slot {slot} on {name}: {error}") from None

    def copy(self, slot: int, old: list[str], new: list[str]) -> None:
        self.call(self.target, "stage", slot)
        address = self.members[self.target]["address"]
        self.call(old[0], "add_learner", slot, target=self.target, address=address)

    def catch_up(self, slot: int, old: list[str], new: list[str]) -> None:
        self.call(old[0], "catch_up", slot, target=self.target)

    def fence(self, slot: int, old: list[str], new: list[str]) -> None:
        self.call(old[0], "fence", slot, target=self.target, new=new)

    def unfence(self, slot: int, old: list[str], new: list[str]) -> None:
        self.call(old[0], "unfence", slot)

    def cancel(self, slot: int, old: list[str], new: list[str]) -> None:
        self.call(old[0], "cancel", slot)

    def activate(self, slot: int, old: list[str], new: list[str]) -> None:
        self.hand_over(slot, old, new)
        committed = self.call(new[0], "activate", slot, new=new)
        if self.source:
            # An unreachable source can no longer get a quorum, so it cannot serve.
            with suppress(OSError):
                self.call(self.source, "retire", slot, committed=committed, erase=False)

    def hand_over(self, slot: int, old: list[str], new: list[str]) -> None:
        # An election or an earlier attempt may have made any of them the primary.
        for name in dict.fromkeys(old + new):
            try:
                self.call(name, "hand_over", slot, new=new)
                return
            except Refused as refusal:
                if refusal.code != "moved":
                    raise
            except OSError as error:
                print(error, file=sys.stderr)
        raise Refused("no_primary", f"slot {slot} is waiting for an election")

    def delete(self, slot: int, old: list[str], new: list[str]) -> None:
        committed = self.call(new[0], "inspect", slot)
        self.call(self.source, "retire", slot, committed=committed, erase=True)

    def bootstrap(self) -> None:
        groups = self.task["groups"]
        sets = {slot: group["new"] for group in groups for slot in group["slots"]}
        addresses = {name: member["address"] for name, member in self.members.items()}
        for slot in range(1 << self.task["slot_bits"]):
            new = sets.get(slot, [])
            self.call(self.target, "bootstrap", slot, new=new, addresses=addresses)

    def run(self) -> None:
        if self.task["origin"] == "recovery":
            raise Refused("unsupported", "this store cannot take part in a recovery")
        if self.task["origin"] == "bootstrap":
            self.bootstrap()
            return
        for group in self.task["groups"]:
            for slot in group["slots"]:
                getattr(self, self.task["task"])(slot, group["old"], group["new"])

    def perform(self) -> int:
        """Returns the exit code."""
        try:
            self.run()
        except Refused as refusal:
            print(refusal, file=sys.stderr)
            if stored := refusal.details.get("stored_token"):
                print(json.dumps({"stored_token": stored}))
            return COPY_AGAIN if refusal.code == "copy_again" else 1
        except OSError as error:
            print(error, file=sys.stderr)
            return 1
        return 0


if __name__ == "__main__":
    sys.exit(Mover(json.load(sys.stdin)).perform())
