"""The Redis guides' steps print the output that the guides show."""

import random
import re
import shlex
import signal
import subprocess
import unittest
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

import pytest
from harness.fleet import REDIS, RING, Fleet
from harness.gateway_case import Gateway, frozen
from harness.gateway_wire import Connection
from harness.processes import TIMEOUT, Processes, free_port
from harness.shown_output import assert_output, shown_under, wait_for_output
from importer import addresses
from twemproxy import start_twemproxy

GUIDES = Path(__file__).parents[2] / "docs/redis"


def shown(guide: str, text: str) -> list[str]:
    """Returns the lines of the guide's only output block that contains `text`."""
    page = (GUIDES / f"{guide}.md").read_text()
    blocks = re.findall(r"```(?:console|text)\n(.*?)```", page, re.DOTALL)
    found = [block for block in blocks if text in block]
    assert len(found) == 1, f"{len(found)} blocks of {guide}.md contain {text!r}"
    return [line.strip() for line in found[0].splitlines() if line.strip()]


@pytest.mark.long
class GuidesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.processes = self.enterContext(Processes())
        self.fleet = Fleet(self.processes, 14, 1, "--hash-tags")
        self.fleet.bootstrap(self.fleet.add(REDIS, 3), {})
        self.gateway = Gateway(self.fleet)
        self.gateway.wait_until_ready()
        self.client = self.enterContext(closing(Connection(self.gateway.port)))

    def start(self, line: str) -> tuple[subprocess.Popen[bytes], Callable[[], str]]:
        """Returns an `annulus` process, and a function that reads all it has printed."""
        path = self.processes.directory / f"output{free_port()}"
        command = [self.fleet.binary, *line.split(), "--endpoints", self.fleet.endpoint]
        with path.open("wb") as log:
            child = self.enterContext(subprocess.Popen(command, stdout=log, stderr=log))
        self.addCleanup(child.kill)
        return child, path.read_text

    def annulus(self, line: str) -> str:
        child, output = self.start(line)
        self.assertEqual(child.wait(TIMEOUT), 0, output())
        return output()

    def redis_cli(self, *words: str) -> str:
        # `--no-raw` prints what a terminal would show.
        command = ["redis-cli", "--no-raw", "-p", str(self.gateway.port), *words]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT)

    def fill(self, client: Connection, keys: Sequence[str], size: int = 100) -> None:
        # A dump cannot compress this value.
        value = random.Random(0).randbytes(size // 2).hex()
        replies = client.pipeline([("SET", key, value) for key in keys])
        self.assertEqual(set(replies), {"OK"})

    def test_redis_cli(self) -> None:
        for lines in shown("guide", "$ redis-cli"), shown("gateway", "$ redis-cli"):
            commands = [shlex.split(line) for line in lines if line.startswith("$ ")]
            output = "".join(self.redis_cli(*words[4:]) for words in commands)
            assert_output(lines, output)

        def hot_keys() -> str:
            keys = ["page:home"] * 150 + ["user:42"] * 50
            self.client.pipeline([("GET", key) for key in keys])
            return self.redis_cli("INFO", "hotkeys")

        wait_for_output(shown("gateway", "# Hotkeys"), hot_keys)

    def test_join(self) -> None:
        lines = shown_under("redis/operate", "Resize")
        self.fill(self.client, [f"key{index}" for index in range(1_000)])
        # The command shows only the steps that last until it polls.
        self.fleet.add(REDIS, 1, "--throttle 20KB")
        output = self.annulus(lines[0].removeprefix("$ annulus "))
        assert_output(lines, output)

    def test_import(self) -> None:
        ports = [self.processes.start_redis(REDIS) for _ in range(3)]
        via, _ = start_twemproxy(self.processes, ports)
        old = self.enterContext(closing(Connection(via)))
        self.fill(old, [f"{index}:key" for index in range(500)])
        # The importer shows only the phases that last until it polls.
        flags = f"{addresses(via, ports, self.gateway.port)} --scan-rate 500"
        importer, output = self.start(f"redis import {flags}")

        def output_under_writes() -> str:
            self.fill(old, ["busy"])
            return output()

        wait_for_output(shown("import", "$ annulus"), output_under_writes)
        lines = shown("import", "interrupt:")
        with frozen(self.gateway.process):
            self.fill(old, ["last"])
            importer.send_signal(signal.SIGINT)
            wait_for_output(lines[:2], output)
        self.assertEqual(importer.wait(TIMEOUT), 0, output())
        assert_output(lines, output())

    def test_balance(self) -> None:
        # With so few tags, one round moves enough slots.
        keys = [f"{{tenant{index % 300}}}:{index}" for index in range(6_000)]
        owner = self.fleet.client.owner
        heavy = [key for key in keys if owner(key.encode()).node_id == "n1"]
        # The balancer is idle up to 4 MiB per node.
        self.fill(self.client, keys[:3_600] + heavy, size=4_000)

        def status_under_reads() -> str:
            self.client.pipeline([("EXISTS", key) for key in heavy[:200]])
            return self.annulus(f"status {RING}")

        def balance() -> str:
            return self.annulus(f"ring balance {RING}")

        self.annulus(f"ring balance {RING} suggest --by bytes --every 2s")
        wait_for_output(shown("balance", "max/mean"), status_under_reads)
        wait_for_output(shown("balance", "suggested move"), balance)
        self.annulus(f"ring balance {RING} on")
        wait_for_output(shown("balance", "$ annulus"), balance)
