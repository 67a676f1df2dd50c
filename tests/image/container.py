"""Runs the Annulus image with rootless podman, in place of a sandbox's chroot."""

import os
import shutil
from pathlib import Path

from kube import Pod
from sandbox import ENTRYPOINT, GID, IMAGE, UID, Network, Sandbox, run, spawn

# The host's ID for ID 1 of a container.
FIRST_SUBORDINATE_ID = int(Path("/etc/subuid").read_text().split(":")[1])
RESTRICTIONS = (
    "--read-only",
    # Neither Docker nor Kubernetes makes /tmp and /run writable.
    "--read-only-tmpfs=false",
    "--cap-drop=all",
    "--security-opt=no-new-privileges",
)
CONFIG = "/etc/annulus"


def host_id(inside: int) -> int:
    return FIRST_SUBORDINATE_ID + inside - 1


class Container(Sandbox):
    """Each start creates a new container on the same named volume."""

    def __init__(self, network: Network) -> None:
        super().__init__(network)
        self.container_name = self.root.name
        network.directory.chmod(0o755)
        self.test.addCleanup(
            run, "podman", "rm", "--force", "--ignore", "--time=0", self.container_name
        )

    def start(
        self, *args: str, stdout: int | None = None, entrypoint: str = ENTRYPOINT
    ) -> None:
        variables = self.root.with_suffix(".env")
        variables.write_text("\n".join(map("=".join, self.env.items())))
        options = [
            *("--rm", "--pull=never", f"--name={self.container_name}", *RESTRICTIONS),
            # The "host" is this sandbox's network namespace.
            *("--network=host", "--no-hosts"),
            f"--volume={self.network.hosts}:/etc/hosts:ro",
            f"--volume={self.container_name}:{IMAGE['WORKDIR']}",
            f"--volume={self._copy_config()}:{CONFIG}:ro",
            f"--env-file={variables}",
        ]
        if entrypoint != ENTRYPOINT:
            options.append(f"--entrypoint={entrypoint}")
        command = self._podman("run", *options, "annulus", *args)
        self.process = spawn(self.test, *command, stdout=stdout)

    def execute(self, *command: str) -> str:
        return run(*self._podman("exec", self.container_name, *command))

    def kill(self) -> None:
        run("podman", "kill", self.container_name)
        self.test.assertEqual(self.process.wait(30), 128 + 9)

    def check_confinement(self) -> None:
        """Reads the state of the container's first process from outside."""
        pid = run("podman", "inspect", "--format={{.State.Pid}}", self.container_name)
        process = Path("/proc", pid.strip())
        lines = (process / "status").read_text().splitlines()
        status = {name: values for name, *values in map(str.split, lines)}
        self.test.assertEqual(status["Uid:"], [str(host_id(UID))] * 4)
        self.test.assertEqual(status["NSpid:"][-1], "1")
        self.test.assertEqual(status["NoNewPrivs:"], ["1"])
        for capabilities in ("CapEff:", "CapBnd:"):
            self.test.assertEqual(int(status[capabilities][0], 16), 0)
        self.test.assertTrue(
            (process / "ns/net").samefile(f"/run/netns/{self.namespace}")
        )
        for directory in ("root", "root/tmp", "root/run"):
            self.test.assertTrue(os.statvfs(process / directory).f_flag & os.ST_RDONLY)

    def _podman(self, *args: str) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{self.namespace}", "podman", *args]

    def _copy_config(self) -> Path:
        """Gives a pod's mounted files the group that the container sees as its own."""
        source, copy = self.path(CONFIG), self.root.with_suffix(".config")
        source.mkdir(exist_ok=True)
        shutil.copytree(source, copy, dirs_exist_ok=True)
        for path in copy.rglob("*"):
            os.chown(path, 0, host_id(GID))
        return copy


class ContainerPod(Pod, Container):
    has_run_hook = False

    def start_container(self) -> None:
        super().start_container()
        self.check_confinement()

    def terminate(self) -> None:
        if hook := self.container.get("lifecycle", {}).get("preStop"):
            self.execute(*hook["exec"]["command"])
            self.has_run_hook = True
        super().terminate()
