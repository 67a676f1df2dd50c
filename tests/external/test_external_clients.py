"""The clients of this version and of the previous release follow an external ring.

`annulus watch` stands for the Rust client. ANNULUS_RELEASE_BIN adds that of an old build.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import ClassVar

import pytest
from annulus import Table
from caller import Shards
from harness.external_ring import EXAMPLE, PROGRAMS, RING, RingCase
from harness.paths import BINARY, ROOT
from harness.processes import wait_until


class ClientsTest(RingCase):
    commands: ClassVar[list[list[str]]] = []

    @classmethod
    def setUpClass(cls) -> None:
        built = cls.enterClassContext(tempfile.TemporaryDirectory())
        for at, tree in enumerate([ROOT, Path(os.environ["ANNULUS_RELEASE"])]):
            build = ["go", "build", "-o", f"{built}/{at}", f"{PROGRAMS}/follower.go"]
            subprocess.run(build, cwd=tree / "clients/go", check=True)
            path = f"PYTHONPATH={tree}/clients/python:{EXAMPLE}"
            cls.commands += [
                ["env", path, sys.executable, f"{PROGRAMS}/follower.py"],
                ["node", f"{PROGRAMS}/follower.mjs", f"{tree}/clients/node"],
                [f"{built}/{at}"],
            ]

    def spawn(self, command: list[str], output: int) -> subprocess.Popen[str]:
        child = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=output, text=True
        )
        self.addCleanup(self.enterContext(child).kill)
        return child

    def start_followers(self) -> None:
        self.ring = self.client()
        commands = [[*command, self.endpoints] for command in self.commands]
        self.followers = [self.spawn(command, subprocess.PIPE) for command in commands]
        for at, binary in enumerate({BINARY, os.getenv("ANNULUS_RELEASE_BIN", BINARY)}):
            with (self.directory / f"watch-{at}").open("w") as log:
                watch = self.command(f"watch {RING} -o json")[1:]
                self.spawn([binary, *watch], log.fileno())

    def send(self, key: str) -> None:
        for follower in self.followers:
            print(key, file=follower.stdin, flush=True)

    def receive(self) -> list[list[str]]:
        return [next(it.stdout).split() for it in self.followers if it.stdout]

    def assert_followed(self) -> Table:
        table = self.table(self.ring)
        version = [str(number) for number in table.place[:2]]

        def have_arrived() -> bool:
            self.send("?")
            lines = self.receive()
            self.assertEqual([line[2] for line in lines], ["0"] * 6, "rejections")
            watched = [log.read_text() for log in self.directory.glob("watch-*")]
            return all(line[:2] == version for line in lines) and all(
                table.place.checksum.hex() in log for log in watched
            )

        wait_until("the followers", have_arrived)
        keys = {table.lookup(f"?{at}").slot: f"?{at}" for at in range(200)}
        for key in keys.values():
            self.send(key)
            owners = [line[3] for line in self.receive()]
            self.assertEqual(owners, [table.owner(key).node_id] * 6)
        return table

    def test_routers_read_through_a_fence_a_switch_and_a_recovery(self) -> None:
        self.start_ring()
        self.start_followers()
        self.assert_followed()
        serving, fenced = self.trap("fence", "before"), self.trap("fence")
        self.join()
        key = self.ring.slot_key(serving.task()["slots"][0])
        Shards(self.ring).put(key, "Ada")
        serving.resume()
        fenced.task()
        self.send(key)
        fenced.resume()
        self.assertEqual([it[2:] for it in self.receive()], [["0", "db4", "Ada"]] * 6)
        self.settle()
        before = self.assert_followed().place
        self.annulus(f"ring recover {RING} --begin")
        self.recover()
        self.assertGreater(self.assert_followed().place.generation, before.generation)
        self.send(key)
        self.assertEqual([it[2:] for it in self.receive()], [["0", "db4", "Ada"]] * 6)

    @pytest.mark.long
    def test_decoders_follow_a_join_by_hand_with_three_replicas(self) -> None:
        self.start_servers()
        self.annulus(f"ring create {RING} --external --rf 3 --slot-bits 4")
        for name, zone in [("db1", "z1"), ("db2", "z2"), ("db3", "z3"), ("db4", "z1")]:
            self.declare(name, self.start_store(name), zone)
        self.annulus(f"ring bootstrap {RING} db1 db2 db3")
        self.start_followers()
        self.assert_followed()
        self.join()
        shapes = set()

        def work() -> bool:
            if all(move["state"] != "ready" for move in self.moves()):
                return self.is_settled()
            task = self.annulus(f"move claim {RING}")
            while task:
                token = "{generation}.{counter}".format(**task["token"])
                if task := self.annulus(f"move done {RING} {token}")["next"]:
                    shapes.update(shapes_of(self.assert_followed()))
            return False

        wait_until("the join", work)
        self.assert_followed()
        self.assertEqual(shapes, {"catching up", "empty target", "only reordered"})


def shapes_of(table: Table) -> set[str]:
    """What a snapshot has that those of other rings never have."""
    moving = table.snapshot.transition
    assert moving
    old = [{node.handle for node in table.lists[slot]} for slot in moving.slots]
    new = [set(moving.flat[at : at + 3]) for at in range(0, len(moving.flat), 3)]
    shapes = {
        "catching up": any(nodes[0].state == "catching_up" for nodes in table.lists),
        "empty target": not new,
        "only reordered": new and old == new,
    }
    return {name for name, is_present in shapes.items() if is_present}
