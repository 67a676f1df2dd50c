"""The base of tests that install the chart."""

import json
import subprocess
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

from kube import get, kubectl, start_control_plane
from sandbox import BINARY, REPOSITORY, Network, Sandbox, run, spawn, until

CHART = REPOSITORY / "deploy/helm/annulus"
ROLL = REPOSITORY / "deploy/helm/roll"
IMAGE = "--set=image.repository=registry.example/annulus"
DOMAIN = "annulus.annulus.svc.cluster.local"
# Version 0.1.1, the first with a chart.
RELEASE_COMMIT = "b0a26b8"


class ReleaseTest(unittest.TestCase):
    admin: Sandbox

    def setUp(self) -> None:
        self.network = Network(self)
        self.certs = self.network.directory / "certs"
        start_control_plane(self.network)

    def install(self, chart: Path = CHART, **values: object) -> str:
        command = "helm upgrade --install --reuse-values --values=- annulus"
        return run(*command.split(), chart, IMAGE, stdin=json.dumps(values))

    def ask(self, command: str) -> Any:
        return json.loads(self.admin.annulus(*command.split(), "--output=json"))

    def released_chart(self) -> Path:
        archive = self.network.directory / "released.tgz"
        tree = f"{RELEASE_COMMIT}:deploy/helm"
        run("git", "-C", REPOSITORY, "archive", f"--output={archive}", tree, "annulus")
        return archive

    def controller_is_current(self) -> bool:
        return all(
            item["metadata"]["generation"] == item["status"].get("observedGeneration")
            for item in get("statefulsets")["items"]
        )

    def start_roll(self) -> subprocess.Popen[bytes]:
        return spawn(self, ROLL, "annulus", "annulus")

    def finish_roll(
        self, roll: subprocess.Popen[bytes], step: Callable[[], object]
    ) -> None:
        """Repeats `step` until the script has succeeded."""

        def ended() -> bool:
            step()
            return roll.poll() is not None

        until("the restarts", ended, seconds=400)
        self.assertEqual(roll.returncode, 0)

    def issue(self, role: str, name: str, *args: str) -> None:
        issue = (BINARY, "cert", "issue", "--dir", self.certs)
        is_limited = any(arg.startswith("--ring") for arg in args)
        rings = () if is_limited else ("--all-rings",)
        run(*issue, f"--role={role}", f"--name={name}", *args, *rings)

    def create_secret(self, name: str, holder: str) -> None:
        kubectl(
            f"create secret generic {name}",
            f"--from-file={self.certs}/ca.crt",
            f"--from-file=tls.crt={self.certs}/{holder}.crt",
            f"--from-file=tls.key={self.certs}/{holder}.key",
        )

    def create_server_secret(self) -> None:
        run(BINARY, "cert", "init", "--dir", self.certs)
        self.issue("server", "servers", f"--host=*.{DOMAIN}")
        self.create_secret("annulus-tls", "servers")

    def create_node_secret(self, ring: str, *nodes: str) -> None:
        """Creates the Secret RING-tls."""
        files = [f"--from-file={self.certs}/ca.crt"]
        for node in nodes:
            host = f"--host={node}.annulus-{ring}.annulus.svc.cluster.local"
            self.issue("node", node, host, f"--ring={ring}")
            files += [f"--from-file={self.certs}/{node}.{e}" for e in ("crt", "key")]
        kubectl(f"create secret generic {ring}-tls", *files)

    def user(self, role: str) -> Sandbox:
        """A host outside Kubernetes, with a certificate named after its role."""
        self.issue(role, role)
        user = Sandbox(self.network)
        files = {"CA": "ca.crt", "CERT": f"{role}.crt", "KEY": f"{role}.key"}
        for variable, name in files.items():
            user.path(f"/certs/{name}").write_text((self.certs / name).read_text())
            user.env[f"ANNULUS_TLS_{variable}"] = f"/certs/{name}"
        return user
