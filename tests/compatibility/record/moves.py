"""Performs an external ring's tasks by hand, and stops each move of a join at another."""

import json
import subprocess
from abc import ABC, abstractmethod
from typing import Any

from .release import Release, address, wait_until

RING = "shards"
SLOT_BITS = 4
NODES = ["db1", "db2"]


class Stores(ABC):
    """The stores of `nodes`, on the ports after `port`."""

    def __init__(self, release: Release, port: int, nodes: list[str] = NODES) -> None:
        self.release = release
        self.ports = {name: port + n for n, name in enumerate(nodes, start=1)}

    @abstractmethod
    def task_command(self, task: str) -> list[str]:
        """Returns the release's program that performs a task."""

    @abstractmethod
    def write(self, owners: dict[int, str], version: int) -> None:
        """Inserts, updates and deletes rows of each slot, on its owner."""


def start_join(stores: Stores) -> dict[str, Any]:
    """Leaves `db2` in the middle of its join, and returns what the release reports."""
    release = stores.release
    release.bootstrap()
    release.run(f"ring create {RING} --external --slot-bits {SLOT_BITS} --hash md5-64")
    for name, port in stores.ports.items():
        release.run(f"node add {RING} {name} --address {address(port)} --zone z1")
    release.run(f"ring bootstrap {RING} db1")
    perform(stores, release.run(f"move claim {RING}"))
    owners = dict.fromkeys(range(2**SLOT_BITS), "db1")
    stores.write(owners, 1)

    join = release.run(f"node join {RING} db2 --detach")
    wait_until("four moves", lambda: len(list_moves(release)) >= 4)
    first_four = [move["id"] for move in list_moves(release)[:4]]
    finished, switched, caught_up, _copied = first_four
    for move in first_four:
        perform(stores, claim(release, move, "copy"))
    stores.write(owners, 2)
    for move in finished, switched, caught_up:
        perform(stores, claim(release, move, "catch_up"))
    stores.write(owners, 3)
    activation = perform(stores, claim(release, finished, "fence"))["next"]
    perform(stores, activation)
    owners |= dict.fromkeys(activation["slots"], "db2")
    # The activation inherits the lease, which a test must wait out.
    fence = claim(release, switched, "fence", lease="10s")
    perform(stores, fence)
    stores.write({at: owners[at] for at in owners if at not in fence["slots"]}, 4)

    return kill_server(stores) | {"join": join["change_id"]}


def kill_server(stores: Stores) -> dict[str, Any]:
    """Returns what the server reported last."""
    release = stores.release
    expected = {
        "ring": RING,
        "addresses": {name: address(port) for name, port in stores.ports.items()},
        "epochs": {RING: release.checksums(RING)},
        "moves": list_moves(release),
    }
    release.kill("s1")
    return expected


def list_moves(release: Release) -> list[Any]:
    return list(release.run(f"move list {RING}")["moves"])


def claim(release: Release, move: str, task: str, lease: str = "1h") -> Any:
    claimed = release.run(f"move claim {RING} {move} --name recorder --lease {lease}")
    if claimed["task"] != task:
        raise RuntimeError(f"expected the task {task}, claimed {claimed}")
    return claimed


def perform(stores: Stores, task: Any) -> Any:
    """Performs and reports a task, and returns the output of `move done`."""
    output = subprocess.check_output(
        stores.task_command(task["task"]),
        cwd=stores.release.directory,
        input=json.dumps(task).encode() + b"\n",
        timeout=60,
    )
    line = "move done {} {generation}.{counter}".format(RING, **task["token"])
    if cursor := json.loads(output or "{}").get("cursor"):
        line += f" --cursor {cursor}"
    return stores.release.run(line)
