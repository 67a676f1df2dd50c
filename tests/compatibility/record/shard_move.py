"""Records `shard-move`: two nodes of the counter example, killed during a join."""

import signal
import subprocess
import time
from collections import Counter
from pathlib import Path

from . import moves
from .moves import RING
from .output import write_archive, write_json
from .release import SERVER_PORT, SHARD_PORT, Release, address, wait_until

SLOT_BITS = 5
KEYS = [f"key{number}" for number in range(96)]
# The recording needs a move at each of these tasks, and one before its fence.
LATE_TASKS = {"activate", "delete"}
EARLY_TASKS = {"copy", "catch_up", "fence"}
STEP_SECONDS = 0.002


class Counters(moves.Stores):
    def __init__(self, release: Release) -> None:
        super().__init__(release, SHARD_PORT)
        program = str(Path(release.binary).with_name("counter"))
        self._command = [program, address(SERVER_PORT), RING]
        self.counts: Counter[str] = Counter()

    def start(self) -> None:
        for name, port in self.ports.items():
            (self.release.directory / name).mkdir()
            node = ["node", name, address(port), f"{name}/counters"]
            self.release.spawn(name, port, [*self._command, *node])
            self.release.run(f"node add {RING} {name} --address {node[2]} --zone z1")

    def task_command(self, task: str) -> list[str]:
        raise RuntimeError(f"only `annulus mover` can perform {task} on these nodes")

    def write(self, owners: dict[int, str], version: int) -> None:
        routes = self.release.lookup(RING, [key.encode() for key in KEYS])
        for key, route in zip(KEYS, routes, strict=True):
            if route["slot"] in owners:
                subprocess.check_output([*self._command, "add", key], timeout=30)
                self.counts[key] += 1


def record(binary: Path, work: Path, output: Path) -> None:
    with Release(binary, work / "shard-move") as release:
        release.bootstrap()
        release.run(f"ring create {RING} --external --slot-bits {SLOT_BITS}")
        stores = Counters(release)
        stores.start()
        mover = release.launch("mover", [release.binary, "mover", "--ring", RING])
        release.run(f"ring bootstrap {RING} db1")
        wait_until("the activation", lambda: not moves.list_moves(release))
        stores.write(dict.fromkeys(range(2**SLOT_BITS), "db1"), 1)

        mover.send_signal(signal.SIGSTOP)
        join = release.run(f"node join {RING} db2 --detach")
        wait_until("moves at every stage", lambda: _step(release, mover))
        # The targets of the early moves lack these writes.
        early = [m for m in moves.list_moves(release) if m["task"] in EARLY_TASKS]
        stores.write({slot: "db1" for move in early for slot in _slots(move)}, 2)
        expected = moves.kill_server(stores)
    expected |= {"join": join["change_id"], "keys": stores.counts}
    write_archive(output / "shard-move.tar.gz", release.directory)
    write_json(output / "shard-move.json", expected)


def _step(release: Release, mover: subprocess.Popen[bytes]) -> bool:
    """Lets the mover run for a moment. Returns whether the moves are as wanted."""
    mover.send_signal(signal.SIGCONT)
    time.sleep(STEP_SECONDS)
    mover.send_signal(signal.SIGSTOP)
    tasks = {move["task"] for move in moves.list_moves(release)}
    return LATE_TASKS <= tasks and bool(EARLY_TASKS & tasks)


def _slots(move: dict[str, str]) -> list[int]:
    spans = (span.split("-") for span in move["slots"].split(","))
    return [slot for span in spans for slot in range(int(span[0]), int(span[-1]) + 1)]
