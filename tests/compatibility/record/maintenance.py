"""Records `maintenance`: three replicas, killed while one hands over its slots."""

import sys
from pathlib import Path
from typing import Any

from replicated.wire import call

from . import moves
from .moves import RING
from .output import write_archive, write_json
from .release import REPLICATED_PORT, Release, address, wait_until

SLOT_BITS = 3
NODES = ["db1", "db2", "db3"]


class Replicated(moves.Stores):
    """The release's test store, which elects its own primaries."""

    def __init__(self, release: Release, source: Path) -> None:
        super().__init__(release, REPLICATED_PORT, NODES)
        self._programs = source / "tests/external"
        # For each slot, the acknowledged value of each key.
        self.values: list[dict[str, str]] = [{} for _ in range(2**SLOT_BITS)]
        for name, port in self.ports.items():
            (release.directory / name).mkdir()
            arguments = [f"{name}/store.db", str(port), str(len(self.values))]
            release.spawn(name, port, [*self._python("store"), *arguments])

    def task_command(self, task: str) -> list[str]:
        return self._python("mover")

    def write(self, owners: dict[int, str], version: int) -> None:
        for slot, owner in owners.items():
            for key in "overwritten", f"key{version}":
                value = self.values[slot][key] = f"slot {slot} version {version}"
                call(address(self.ports[owner]), "put", slot=slot, key=key, value=value)

    def primaries(self) -> dict[int, str]:
        return {
            slot: name
            for name, port in self.ports.items()
            for slot, _term in call(address(port), "status")["primary_of"]
        }

    def _python(self, module: str) -> list[str]:
        path = f"PYTHONPATH={self._programs}"
        return ["env", path, sys.executable, "-B", "-m", f"replicated.{module}"]


def record(binary: Path, source: Path, work: Path, output: Path) -> None:
    with Release(binary, work / "maintenance") as release:
        stores = Replicated(release, source)
        _bootstrap(stores)
        stores.write(stores.primaries(), 1)
        # Only a running leader counts this time, so the fixture does not expire.
        release.run(f"node maintain {RING} db1 --for 24h")
        moves.perform(stores, _fence_next(stores, lease="1h"))
        stores.write(stores.primaries(), 2)
        # The activation inherits the lease, which a test must wait out.
        _fence_next(stores, lease="10s")
        expected = moves.kill_server(stores)
    expected |= {"maintained": "db1", "values": stores.values}
    write_archive(output / "maintenance.tar.gz", release.directory)
    write_json(output / "maintenance.json", expected)


def _bootstrap(stores: Replicated) -> None:
    release = stores.release
    release.bootstrap()
    release.run(f"ring create {RING} --external --rf 3 --slot-bits {SLOT_BITS}")
    for name, port in stores.ports.items():
        release.run(f"node add {RING} {name} --address {address(port)} --zone {name}")
    release.run(f"ring bootstrap {RING} {' '.join(NODES)}")
    for _ in NODES:
        moves.perform(stores, release.run(f"move claim {RING}"))
    slots = len(stores.values)
    wait_until("a primary of each slot", lambda: len(stores.primaries()) == slots)


def _fence_next(stores: Replicated, lease: str) -> Any:
    """Performs the next handover up to its switch, and returns its activation."""
    release = stores.release
    wait_until("a handover", lambda: moves.list_moves(release))
    (move,) = moves.list_moves(release)
    if move["task"] == "catch_up":
        moves.perform(stores, moves.claim(release, move["id"], "catch_up"))
    return moves.perform(stores, moves.claim(release, move["id"], "fence", lease))[
        "next"
    ]
