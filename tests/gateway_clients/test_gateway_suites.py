"""The libraries' own tests pass through a gateway, except for those in refused.toml."""

import os
import re
import subprocess
import tarfile
import tempfile
import tomllib
import unittest
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

from harness.fleet import RING, running_fleet
from harness.paths import TOOLS

if os.getpid() != 1:
    raise RuntimeError("these tests flush port 6379: run `.ci/check gateway_suites`")

VENV = TOOLS / "gateway"
REFUSED = tomllib.loads(Path(__file__).with_name("refused.toml").read_text())
REFUSAL = re.compile(
    r"the gateway does not support '[^']+': ([\w ,]+)|the keys of '[^']+' (are in different slots)"
)


class SuitesTest(unittest.TestCase):
    def setUp(self) -> None:
        fleet = self.enterContext(running_fleet(ring_flags="--hash-tags"))
        fleet.bootstrap(fleet.add("redis-server", 3), {})
        # Each of django-redis's configurations selects another database.
        databases = " ".join(f"--database {number}={RING}" for number in range(1, 16))
        # Both libraries send their pipelines as transactions.
        fleet.start_gateway(
            f"{databases} --strict-multi=false --strict-rename=false", port=6379
        )

    def test_django_redis_at_default_settings(self) -> None:
        source = self.unpack("django_redis")
        self.run_suite("django_redis", source, ["tests", "-k", "not sqlite_"], 185)

    def test_django_redis_at_other_settings(self) -> None:
        source = self.unpack("django_redis")
        # Django loads its settings once, so each of these needs a process of its own.
        # The remaining ones need Sentinel or a Unix socket, or fail on a plain Redis.
        for name in ("gzip", "herd", "json", "lz4", "msgpack", "zlib", "zstd"):
            with self.subTest(name):
                # With msgpack, that test also fails on a plain Redis.
                chosen = f"sqlite_{name} and not (msgpack and test_intenum)"
                self.run_suite("django_redis", source, ["tests", "-k", chosen], 150)

    def test_redis_py_at_default_settings(self) -> None:
        source = self.unpack("redis")
        # The tests before this heading administer a server.
        commands = (source / "tests/test_commands.py").read_text()
        section = commands.split("# BASIC KEY COMMANDS")[1].split("\nclass ")[0]
        selection = [
            f"tests/test_commands.py::TestRedisCommands::{name}"
            for name in re.findall(r"^    def (test_\w+)", section, re.MULTILINE)
        ]
        selection.append("tests/test_commands.py::TestBinarySave")
        for name in ("encoding", "hash", "lock", "pipeline", "scripting"):
            selection.append(f"tests/test_{name}.py")
        selection += ["-m", "not onlycluster and not redismod and not replica"]
        # This test also fails on a plain Redis 7.0.
        selection += ["-k", "not test_xgroup_create_entriesread"]
        self.run_suite("redis", source, selection, 400)

    def unpack(self, package: str) -> Path:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (path,) = VENV.glob(f"sources/{package}-*.tar.gz")
        with tarfile.open(path) as archive:
            archive.extractall(directory, filter="data")
        (source,) = directory.iterdir()
        return source

    def run_suite(
        self, package: str, source: Path, selection: Sequence[str], min_passed: int
    ) -> None:
        command = [str(VENV / "bin/python"), "-m", "pytest", *selection]
        # The packages' own options and warning filters need coverage plugins.
        command += ["-o", "addopts=", "-o", "filterwarnings=", "--timeout=60"]
        # Other styles parse a file of 10,000 lines again for each failure.
        command.append("--tb=native")
        done = subprocess.run(
            [*command, "--junit-xml=report.xml"],
            cwd=source,
            capture_output=True,
            text=True,
            check=False,
            timeout=600,
        )
        self.assertIn(done.returncode, (0, 1), done.stdout + done.stderr)
        print(done.stdout.splitlines()[-1].strip("= "), end=" ", flush=True)

        listed = {
            name: reason
            for reason, names in REFUSED[package].items()
            for name in names.split()
        }
        passed, refused = 0, set()
        for case in ElementTree.parse(source / "report.xml").iter("testcase"):
            name = case.attrib["name"].partition("[")[0]
            passed += len(case) == 0
            for failure in case.findall("failure") + case.findall("error"):
                refused.add(name)
                with self.subTest(case.attrib["name"]):
                    refusal = REFUSAL.search(failure.attrib["message"])
                    if not refusal:
                        self.fail(failure.text)
                    self.assertEqual(refusal[1] or refusal[2], listed.get(name))
        self.assertEqual(listed.keys() - refused, set(), "listed, but did not fail")
        self.assertGreaterEqual(passed, min_passed)
