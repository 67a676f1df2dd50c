"""The example's mover, which a test can stop in the middle of a task. See `Trap`."""

import json
import sys
import time
from pathlib import Path

import mover
import rpc

task = json.load(sys.stdin)
real_post = rpc.post
# A catch-up changes no state, and every other task does so first in a mark.
DECISIVE = "export" if task["task"] == "catch_up" else "mark"
entered: list[Path] = []


def pass_traps(moment: str) -> None:
    for armed in Path().glob(f"trap-*/{moment}-{task['task']}"):
        trap = armed.parent
        try:
            armed.unlink()
        except FileNotFoundError:
            continue
        entered.append(trap)
        (trap / "partial").write_text(json.dumps(task))
        (trap / "partial").rename(trap / "task")
        while not (trap / "resume").exists():
            if (trap / "fail").exists() or not trap.exists():
                sys.exit("failed by the test")
            time.sleep(0.02)


def post(
    address: str, operation: str, request: rpc.Json, timeout: float = 5
) -> rpc.Json:
    if operation == DECISIVE:
        pass_traps("before")
    reply = real_post(address, operation, request, timeout)
    if operation == DECISIVE:
        pass_traps("after")
    return reply


rpc.post = post
code = mover.perform(task)
for trap in entered:
    (trap / f"exit-{code}").touch()
sys.exit(code)
