"""Runs container command lines unchanged, without a container engine.

Each sandbox has its own IP address and root directory, and uses the Dockerfile's user and
entry point. Only the Dockerfile's working directory is writable.
"""

import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

if "pods" not in dict(socket.if_nameindex()).values():
    raise RuntimeError("start these tests with tests/deploy/run")

REPOSITORY = Path(__file__).resolve().parents[2]
BINARY = Path(os.environ["ANNULUS_BIN"])
DOCKERFILE = (REPOSITORY / "deploy/container/Dockerfile").read_text()
# The last argument of each instruction, which is the final stage's.
IMAGE: dict[str, str] = dict(re.findall(r"^([A-Z]+) (.*)", DOCKERFILE, re.MULTILINE))
ENTRYPOINT: str = json.loads(IMAGE["ENTRYPOINT"])[0]
UID, GID = map(int, IMAGE["USER"].split(":"))
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_host_numbers = itertools.count(2)


class CommandFailed(AssertionError):
    """A command exited with a nonzero code."""


def run(*command: str | Path, stdin: str = "") -> str:
    done = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=120, check=False
    )
    if done.returncode:
        raise CommandFailed(f"{command[0]} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def until(what: str, condition: Callable[[], object], seconds: float = 90) -> None:
    """Polls until the condition is true. Failed commands and connections count as false."""
    deadline = time.monotonic() + seconds
    cause = None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (CommandFailed, OSError) as error:
            cause = error
        time.sleep(0.2)
    raise AssertionError(f"timed out waiting for {what}") from cause


def spawn(
    test: unittest.TestCase, *command: str | Path, stdout: int | None = None
) -> subprocess.Popen[bytes]:
    """Starts a process that ends with the test."""
    process = test.enterContext(subprocess.Popen(command, stdout=stdout))
    test.addCleanup(process.kill)
    return process


class Network:
    """Sandboxes that share one hosts file in place of DNS."""

    def __init__(self, test: unittest.TestCase) -> None:
        self.test = test
        # Beside the binary, so that sandboxes can hard-link it.
        directory = tempfile.TemporaryDirectory(dir=BINARY.parent)
        self.directory = Path(test.enterContext(directory))
        self.hosts = self.directory / "hosts"
        self.hosts.touch()

    def publish(self, addresses: dict[str, str]) -> None:
        # Sorted lines of one length, overwritten in place: a reader never sees an empty file.
        lines = (f"{ip:15} {name:111}\n" for name, ip in sorted(addresses.items()))
        with self.hosts.open("r+") as hosts:
            hosts.write("".join(lines))
            hosts.truncate()


class Sandbox:
    def __init__(self, network: Network) -> None:
        self.network, self.test = network, network.test
        self.env: dict[str, str] = {}
        self.renew_address()
        self.root = network.directory / self.namespace
        self.path(ENTRYPOINT).hardlink_to(BINARY)
        self.path("/etc/hosts").hardlink_to(network.hosts)
        self.path("/etc/nsswitch.conf").write_text("hosts: files\n")
        self._copy_libraries(BINARY)
        self.path(IMAGE["WORKDIR"]).mkdir()
        os.chown(self.path(IMAGE["WORKDIR"]), UID, GID)

    def install(self, *programs: str) -> None:
        """Adds this host's programs, in place of an image's. Call it before any start."""
        for program in programs:
            source = shutil.which(program)
            assert source, f"{program} is not installed"
            shutil.copy(source, self.path(f"/usr/bin/{Path(program).name}"))
            self._copy_libraries(source)

    def _copy_libraries(self, program: str | Path) -> None:
        for library in re.findall(r"/\S+", run("ldd", program)):
            shutil.copy(library, self.path(library))
            # The sandbox lacks the host's list of library directories.
            if not library.startswith(("/lib", "/usr/lib")):
                shutil.copy(library, self.path(f"/usr/lib/{Path(library).name}"))

    def renew_address(self) -> None:
        """Gives later commands a new IP address, as a recreated container has."""
        number = next(_host_numbers)
        self.namespace = name = f"host{number}"
        self.ip = f"192.0.2.{number}"
        for command in (
            f"netns add {name}",
            f"link add {name} up master pods type veth peer eth0 netns {name}",
            f"-n {name} address add {self.ip}/24 dev eth0",
            f"-n {name} link set eth0 up",
            f"-n {name} link set lo up",
        ):
            run("ip", *command.split())

    def path(self, inside: str) -> Path:
        """Translates a path and creates its parent."""
        path = self.root / inside.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def command(self, *args: str) -> list[str]:
        """The host's command line that runs a program in the sandbox."""
        return [
            *("env", f"PATH={PATH}", *map("=".join, self.env.items())),
            *("nsenter", f"--net=/run/netns/{self.namespace}"),
            *("chroot", f"--userspec={UID}:{GID}", str(self.root), *args),
        ]

    def execute(self, *command: str) -> str:
        return run(*self.command(*command))

    def annulus(self, *args: str) -> str:
        return self.execute(ENTRYPOINT, *args)

    def start(
        self, *args: str, stdout: int | None = None, entrypoint: str = ENTRYPOINT
    ) -> None:
        self.process = spawn(self.test, *self.command(entrypoint, *args), stdout=stdout)

    def stop(self) -> None:
        self.process.terminate()
        self.test.assertEqual(self.process.wait(30), 0)

    def responds(self, port: int, path: str) -> bool:
        self.test.assertIsNone(self.process.poll(), "the process exited")
        with closing(HTTPConnection(self.ip, port, timeout=10)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status == 200
