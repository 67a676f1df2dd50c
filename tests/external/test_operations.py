"""The commands in docs/operations and in each store's operate.md print what they show.

The blocks that need Redis are compared in tests/redis_fleet.
"""

import ast
import json
import re
import shlex
import shutil
import subprocess
import unittest
from collections.abc import Sequence

import pytest
from annulus import Client
from harness.exclusive_ring import Daemon
from harness.external_ring import ControlCase
from harness.pasted_guide import page
from harness.paths import BINARY, ROOT
from harness.processes import HOST, TIMEOUT, free_port, wait_until
from harness.shown_output import (
    DOCS,
    assert_output,
    output_blocks,
    shown_under,
    wait_for_output,
)

VARYING = [
    r"\b[0-9a-f]{32}\b",
    r"( [\d.]+ ([KMGT]iB|B|ms|s|min|h)\b)+",
    r"(?<=epoch )\d+",
    r"(?<=has failed )\d+",
    r"\S+(?=; feature level)",
]


def mask(line: str) -> str:
    """Hides random IDs, sizes, times, epochs, retries, the version and column widths."""
    return re.sub("|".join(VARYING), "#", " ".join(line.split()))


class CoverageTest(unittest.TestCase):
    def test_every_output_block_is_compared_by_a_test(self) -> None:
        paths = [*DOCS.glob("operations/*.md"), *DOCS.glob("*/operate.md")]
        names = {f"{path.parent.name}/{path.stem}" for path in paths}
        # test_guides.py pastes the first. The second also quotes single log lines.
        names -= {"operations/placement", "redis/operate"}
        untested = {(name, *place) for name in names for place in output_blocks(name)}
        self.assertTrue(untested, "no output block was found")
        for path in ROOT.glob("tests/*/test_*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                match node:
                    case ast.Call(ast.Name("shown_under"), arguments):
                        name, heading, *rest = map(ast.literal_eval, arguments)
                        untested.discard((name, heading, rest[0] if rest else 0))
        self.assertFalse(untested, "compare each with a real run, using shown_under()")


class PageCase(ControlCase):
    def setUp(self) -> None:
        super().setUp()
        # The real address or path that stands in for each one on the pages.
        self.actual: dict[str, str] = {}

    def paste(self, name: str, line: str, code: int | None = 0) -> str:
        """Runs a command of a page, and returns what a terminal would show."""
        pattern = rf"(?m)(^|\$ |`)annulus {re.escape(line)}($| +#|`)"
        self.assertTrue(re.search(pattern, page(name)), f"{name}.md lacks {line!r}")
        return self.output(line, code)

    def output(self, line: str, code: int | None = 0) -> str:
        """A `code` of None allows any exit code."""
        for shown, actual in self.actual.items():
            line = line.replace(shown, actual)
        result = subprocess.run(
            [BINARY, *shlex.split(line), "--endpoints", self.endpoints],
            cwd=self.directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=TIMEOUT,
        )
        output = result.stdout
        self.assertIn(code, (None, result.returncode), f"annulus {line}\n{output}")
        for shown, actual in self.actual.items():
            output = output.replace(actual, shown)
        return output

    def expect(self, lines: Sequence[str], name: str, *commands: str) -> None:
        assert_output(lines, "".join(self.paste(name, it) for it in commands), mask)

    def poll(self, lines: Sequence[str], name: str, line: str) -> None:
        wait_for_output(lines, lambda: self.paste(name, line, None), mask)


@pytest.mark.long
@pytest.mark.cluster
class ServersTest(PageCase):
    def test_servers_are_added_and_removed(self) -> None:
        self.start_four_servers()
        self.expect(
            shown_under("operations/servers", "Add a server"),
            "operations/servers",
            "cluster add 4=cp4:7400",
        )
        self.expect(
            shown_under("operations/servers", "Remove a server"),
            "operations/servers",
            "cluster remove 4",
        )

    def test_a_server_is_replaced(self) -> None:
        self.start_four_servers()
        lines = shown_under("operations/servers", "Replace a server")
        self.expect(
            lines,
            "operations/servers",
            "cluster replace 1 4=cp4:7400",
            "cluster verify",
        )

    def start_four_servers(self) -> None:
        self.start_servers(3)
        spare = Daemon(self.processes, "annulus-4", False)
        self.serve(spare, "4")
        self.actual["cp4:7400"] = spare.address

    def test_the_dashboard_prints_its_url(self) -> None:
        self.start_servers()
        ui = Daemon(self.processes, "ui", False)
        ui.start(self.command(f"ui --listen {ui.address}"))
        log = self.directory / "ui.log"
        wait_for_output(
            shown_under("operations/dashboard", "Dashboard"),
            lambda: log.read_text().replace(ui.address, "127.0.0.1:7080"),
            mask,
        )


@pytest.mark.long
@pytest.mark.kv
class KeyValueTest(PageCase):
    def setUp(self) -> None:
        super().setUp()
        self.nodes: dict[str, Daemon] = {}

    def start_nodes(self, *numbers: int, ring: str = "users") -> None:
        """n1 to n3 are in z1 to z3, and n4 is in z1 again."""
        for number in numbers:
            name, zone = f"n{number}", f"z{(number - 1) % 3 + 1}"
            node = self.nodes[name] = Daemon(self.processes, f"annulus-{name}", False)
            self.actual[f"10.0.0.{number}:7101"] = node.address
            line = (
                f"kv serve --ring {ring} --node {name} --zone {zone} --data-dir {name}"
            )
            node.start(
                self.command(f"{line} --listen {node.address} --until-stdin-closes")
            )

        def are_connected() -> bool:
            nodes = self.annulus(f"ring show {ring}")["nodes"]
            return {it["node"] for it in nodes if it["linked"]} >= {
                f"n{it}" for it in numbers
            }

        wait_until("the nodes to connect", are_connected)

    def start_ring(self, ring: str = "users", servers: int = 1, nodes: int = 3) -> None:
        self.start_servers(servers)
        self.annulus(f"ring create {ring} --slot-bits 6 --soak 1s")
        self.start_nodes(*range(1, nodes + 1), ring=ring)
        self.annulus(f"ring bootstrap {ring} {' '.join(self.nodes)}")
        self.annulus(f"kv load {ring} --count 1000")

    def kill(self, name: str) -> None:
        self.nodes[name].kill()
        wait_until(
            f"{name} to be down", lambda: "node_down" in self.output("check", None)
        )

    def test_a_ring_is_created(self) -> None:
        self.start_servers()
        self.annulus("ring create users --slot-bits 6")
        self.start_nodes(1, 2, 3)
        lines = shown_under("operations/rings", "Create a durable ring")
        self.expect(
            lines,
            "operations/rings",
            "node list users",
            "ring bootstrap users n1 n2 n3",
        )

    def test_a_ring_file_is_applied(self) -> None:
        self.start_ring()
        file = page("operations/apply").split("```toml\n")[1].split("```")[0]
        (self.directory / "ring.toml").write_text(file)
        lines = shown_under("operations/apply", "Declare a ring in a file")
        self.expect(lines, "operations/apply", "apply -f ring.toml --dry-run")
        lines = shown_under("operations/apply", "Declare a ring in a file", 1)
        self.expect(lines, "operations/apply", "apply -f ring.toml")

    def test_nodes_are_planned_joined_and_drained(self) -> None:
        self.start_ring()
        wait_until(
            "the key counts", lambda: "3,000 keys" in self.output("node list users")
        )
        self.start_nodes(4, 5, 7)
        lines = shown_under("operations/nodes", "Plan a change first")
        self.expect(
            lines, "operations/nodes", "plan make users join n7 drain n1 weight n3=200"
        )
        lines = shown_under("operations/nodes", "Change membership")
        self.expect(
            lines, "operations/nodes", "node join users n4 n5", "node drain users n1"
        )
        self.poll(
            shown_under("operations/nodes", "Follow a change"),
            "operations/nodes",
            "change list users",
        )

    def test_curl_joins_and_drains_nodes_and_reads_the_ring(self) -> None:
        self.start_ring()
        self.start_nodes(4)
        blocks = re.findall(r"```sh\n(.*?)```", page("operations/scripting"), re.DOTALL)
        _, api, join_and_drain, _, read, _ = blocks
        api = api.replace("127.0.0.1:7001", self.endpoints)
        for script, lines in [
            (join_and_drain, shown_under("operations/scripting", "Join and drain")),
            (read, shown_under("operations/scripting", "Read and follow a ring")),
        ]:
            output = self.execute(["env", "no_proxy=*", "bash", "-c", api + script])
            # The order of a slot's replicas depends on the slot count.
            assert_output(
                lines, output, lambda line: re.sub(r"( n[234]){3}$", " #", mask(line))
            )

    def test_a_dead_node_is_reported_rebuilt_and_replaced(self) -> None:
        self.start_ring(servers=3)
        lines = shown_under("operations/health", "Check a cluster")
        self.poll(lines, "operations/health", "check")
        self.kill("n3")
        self.poll(
            shown_under("operations/health", "Check a cluster", 1),
            "operations/health",
            "check",
        )
        lines = shown_under("operations/failures", "A node stops responding")
        self.poll(lines[-1:], "operations/failures", "node list users")
        # The survivors need not share n3's slots evenly, so this ignores numbers.
        wait_for_output(lines, lambda: self.output("node list users"))

        shutil.rmtree(self.directory / "n3")
        self.nodes["n3"].restart()
        lines = shown_under("kv/operate", "A node has lost its disk")
        self.expect(lines, "kv/operate", "node rebuild users n3")

        self.start_nodes(9)
        self.kill("n3")
        lines = shown_under("operations/failures", "A node is gone for good")
        self.expect(lines, "operations/failures", "node replace users n3 n9 --dead")

    def test_a_node_enters_and_leaves_maintenance(self) -> None:
        self.start_ring()
        wait_until(
            "n2 to be spare",
            lambda: "batch" in self.output("node ok-to-restart users n2", None),
        )
        self.expect(
            shown_under("operations/maintenance", "With several replicas"),
            "operations/maintenance",
            "node ok-to-restart users n2",
            "node maintain users n2 --for 30m --wait",
        )
        lines = shown_under("operations/maintenance", "With several replicas", 1)
        assert_output(
            lines,
            self.paste("operations/maintenance", "node ok-to-restart users n3", 3),
            mask,
        )

    def test_a_ring_is_exported_and_repartitioned(self) -> None:
        self.start_ring()
        lines = shown_under("kv/operate", "Export a ring's data")
        self.expect(
            lines, "kv/operate", "kv export users users.kv", "kv verify users.kv"
        )
        convert = "ring convert users --hash siphash-2-4"
        lines = shown_under("operations/repartition", "Plan")
        self.poll(
            lines, "operations/repartition", f"{convert} --dry-run --throttle 50MB"
        )
        self.expect(
            shown_under("operations/repartition", "Run"),
            "operations/repartition",
            convert,
        )

    def test_a_backup_is_saved_and_restored(self) -> None:
        self.start_ring("orders")
        lines = shown_under("operations/backup", "Save a backup")
        self.expect(
            lines,
            "operations/backup",
            "backup save annulus.backup",
            "backup verify annulus.backup",
        )
        server = self.servers["1"]
        server.kill()
        self.actual = {"cp1:7400": server.address, "/var/lib/annulus/cp4": "server-4"}
        flags = "--data-dir /var/lib/annulus/cp4 --id 4 --advertise cp1:7400"
        lines = shown_under("operations/backup", "Restore a backup")
        self.expect(
            lines, "operations/backup", f"backup restore annulus.backup {flags}"
        )
        self.serve(server, "4")
        self.poll(
            shown_under("operations/backup", "Recover a ring"),
            "operations/backup",
            "ring recover orders",
        )

    def test_the_balancer_suggests_moves(self) -> None:
        self.start_ring()
        self.annulus("ring balance users suggest --every 2s")
        # n1 owns half of the keys that are read.
        client = self.enterContext(Client(self.endpoints, "users"))
        wait_until("the snapshot", lambda: client.wait_for(2, timeout=0))
        keys = [f"key{it}" for it in range(1200)]
        keys[600:] = [
            it for it in keys[600:] if client.owner(it.encode()).node_id == "n1"
        ]
        (self.directory / "keys").write_text("\n".join(keys))
        line = "kv load users --keys keys --preload 1 --run 2m --rate 600 --read-percent 100"
        load = subprocess.Popen(
            self.command(line),
            cwd=self.directory,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self.enterContext(load)
        self.addCleanup(load.kill)
        wait_for_output(
            shown_under("operations/balance", "Turn it on"),
            lambda: self.paste("operations/balance", "ring balance users"),
        )


class ExternalTest(PageCase):
    """No store runs: the tests report tasks and surveys as an operator would."""

    def start_ring(self, slot_bits: int, members: str) -> None:
        self.start_servers()
        self.annulus(f"ring create shards --external --slot-bits {slot_bits}")
        for name in ["db1", "db2", "db3", "db4"]:
            address = self.actual[f"{name}.example:5432"] = f"{HOST}:{free_port()}"
            self.declare(name, address)
        self.annulus(f"ring bootstrap shards {members}")

    def claim(self, move: int | str) -> str:
        """Waits until the move's task is ready, and returns the claim's token."""
        wait_until(
            "the task",
            lambda: any(
                str(it["id"]) == str(move) and it["state"] == "ready"
                for it in self.moves()
            ),
        )
        token = self.annulus(f"move claim shards {move} --name mover-a")["token"]
        return f"{token['generation']}.{token['counter']}"

    def start_join(self) -> None:
        self.start_ring(8, "db1 db2 db3")
        for move in self.moves():
            self.annulus(f"move done shards {self.claim(move['id'])}")
        self.annulus("node join shards db4 --detach")
        wait_until("the moves", self.moves)

    def test_a_task_is_performed_by_hand(self) -> None:
        self.start_join()
        lines = shown_under("external/operate", "Move slots by hand")
        self.expect(
            lines, "external/operate", "move claim shards", "move done shards 1.4"
        )

    def test_a_failed_move_is_listed_first(self) -> None:
        self.start_join()
        self.claim(4)

        # A short backoff can end before the list is printed, so each try fails the task again.
        def list_after_failure() -> str:
            self.output(
                f"move fail shards {self.claim(5)} --error 'database or disk is full'"
            )
            return self.paste("external/operate", "move list shards")

        wait_for_output(
            shown_under("external/operate", "Follow the moves"),
            list_after_failure,
            mask,
        )

    def test_a_ring_is_recovered_without_a_store(self) -> None:
        (self.directory / "map.csv").write_text("0-6,db1\n7-12,db2\n13-15,db3\n")
        self.start_ring(4, "--map map.csv")
        token = self.annulus("ring recover shards --begin")["survey"]["token"]
        moved = {"to_node": "db3", "to_address": self.actual["db3.example:5432"]}
        records = {
            "db1": [{"slots": [*range(7)], "state": "serving"}],
            "db2": [
                {"slots": [*range(7, 13)], "state": "serving"},
                {"slots": [13, 14], "state": "retained", **moved},
            ],
        }
        members = [
            {
                "node": name,
                "address": self.actual[f"{name}.example:5432"],
                "entries": entries,
            }
            for name, entries in records.items()
        ]
        surveys = {"ring": "shards", "token": token, "members": members}
        (self.directory / "surveys.json").write_text(json.dumps(surveys))
        lines = shown_under("external/operate", "Recover without a store")
        commands = [it.removeprefix("$ annulus ") for it in lines if it[0] == "$"]
        self.expect(lines, "external/operate", *commands)
