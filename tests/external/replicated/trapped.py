"""The store's mover, which a test can stop in the middle of a task. See `Trap`."""

import json
import sys
import time
from pathlib import Path
from typing import Any

from replicated.mover import Mover
from replicated.wire import Json

# A task's first request to the primary, if it is not named after the task.
DECISIVE = {"copy": "add_learner", "activate": "hand_over", "delete": "inspect"}


class TrappedMover(Mover):
    def call(self, name: str, operation: str, slot: int, **arguments: Any) -> Json:
        kind, groups = self.task["task"], self.task["groups"]
        if operation != DECISIVE.get(kind, kind):
            return super().call(name, operation, slot, **arguments)
        # A slot that changes its owner has the most to lose.
        group = max(groups, key=lambda it: it["old"][:1] != it["new"][:1])
        is_chosen = slot == group["slots"][0]
        if is_chosen:
            self.pass_traps("before", slot)
        reply = super().call(name, operation, slot, **arguments)
        if is_chosen:
            self.pass_traps("after", slot)
        return reply

    def pass_traps(self, moment: str, slot: int) -> None:
        for armed in Path().glob(f"trap-*/{moment}-{self.task['task']}"):
            trap = armed.parent
            try:
                armed.unlink()
            except FileNotFoundError:
                continue
            (trap / "partial").write_text(json.dumps(self.task | {"slot": slot}))
            (trap / "partial").rename(trap / "task")
            while not (trap / "resume").exists():
                if (trap / "fail").exists() or not trap.exists():
                    sys.exit("failed by the test")
                time.sleep(0.05)


if __name__ == "__main__":
    sys.exit(TrappedMover(json.load(sys.stdin)).perform())
