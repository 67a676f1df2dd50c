"""Each kind of daemon exports the metrics that the shipped alerts read from it."""

import re
import subprocess
import unittest
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

from harness.fleet import REDIS
from harness.paths import BINARY
from harness.processes import HOST, TIMEOUT, Processes, free_port, wait_until

RULES = Path(__file__).parents[2] / "deploy/prometheus/alerts.yml"
# The daemons that must export a metric, by the first prefix that fits.
EXPORTERS = {
    "annulus_tls_": "server relay kv redis sidecar gateway mover haproxy",
    "annulus_client_": "relay gateway mover haproxy",
    # Requests to a Redis server or a service bypass its agent, which never sees their epochs.
    "annulus_agent_stale_epoch_": "kv",
    # A sidecar counts requests only if its service reports them.
    "annulus_agent_requests_": "kv redis",
    "annulus_agent_": "kv redis sidecar",
    "annulus_gateway_": "gateway",
    "annulus_mover_": "mover",
    "annulus_forks_": "server relay",
    "annulus_": "server",
}


def address() -> str:
    return f"{HOST}:{free_port()}"


class AlertMetricsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.processes = self.enterContext(Processes())
        self.endpoint = address()
        self.ports: dict[str, int] = {}

    def command(self, line: str, holder: str) -> list[str]:
        if holder:
            line += f" --endpoints {self.endpoint} --tls-ca pki/ca.crt"
            line += f" --tls-cert pki/{holder}.crt --tls-key pki/{holder}.key"
        return [BINARY, *line.split()]

    def annulus(self, line: str, holder: str = "admin") -> str:
        result = subprocess.run(
            self.command(line, holder),
            cwd=self.processes.directory,
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT,
        )
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout

    def start(self, name: str, role: str, line: str, flag: str = "--metrics") -> None:
        holder = role if "--ring" in role else f"{role} --all-rings"
        self.annulus(
            f"cert issue --dir pki --name {name} --role {holder} --host {HOST}", ""
        )
        port = self.ports[name] = free_port()
        self.processes.spawn(
            name, port, self.command(f"{line} {flag} {HOST}:{port}", name)
        )

    def start_ring(self, name: str, flags: str, line: str) -> None:
        self.annulus(f"ring create {name} --rf 1 --slot-bits 4 {flags}")
        line += f" --ring {name} --node {name} --zone z --data-dir {name} --listen {address()}"
        self.start(name, f"node --ring {name}", line)
        self.assert_exports(name, ["annulus_agent_linked 1"])
        self.annulus(f"ring bootstrap {name} {name}")

    def assert_exports(self, name: str, patterns: list[str]) -> None:
        def missing() -> list[str]:
            with closing(HTTPConnection(HOST, self.ports[name], TIMEOUT)) as http:
                http.request("GET", "/metrics")
                page = http.getresponse().read().decode()
            return [one for one in patterns if not re.search(rf"(?m)^{one}", page)]

        with suppress(TimeoutError):
            wait_until("the metrics", lambda: not missing())
        self.assertEqual(missing(), [], name)

    def test_every_daemon_exports_what_the_alerts_read(self) -> None:
        self.annulus("cert init --dir pki", "")
        self.annulus("cert issue --dir pki --role admin --name admin", "")
        self.start(
            "server",
            "server",
            f"serve --id 1 --listen {self.endpoint} --data-dir server",
        )
        self.annulus(f"cluster init 1={self.endpoint}")
        store = f"{HOST}:{self.processes.start_redis(REDIS)}"
        self.start_ring("kv", "", "kv serve")
        self.start_ring("redis", "--kind cache", f"redis serve --server {store}")
        self.start_ring("sidecar", "--kind cache", f"agent --service {store}")
        self.annulus("ring create shards --external --slot-bits 4")
        self.annulus(f"node add shards live --address {store} --zone z")
        self.annulus(f"node add shards dead --address {address()} --zone z")
        self.annulus("ring bootstrap shards")
        self.start(
            "mover", "operator", "mover --ring shards --exec true --probe-stores"
        )
        self.start(
            "relay",
            "relay",
            f"relay --ring kv --upstream {self.endpoint} --listen {address()}",
        )
        self.start(
            "gateway",
            "client --ring redis",
            f"redis proxy --ring redis --listen {address()}",
        )
        self.start("haproxy", "viewer", "haproxy sync sidecar --dir .", "--probes")
        # A ring without load has no skew.
        self.annulus("cert issue --dir pki --role client --name app --ring kv", "")
        self.annulus("kv put kv key value", "app")

        expected: dict[str, list[str]] = {name: [] for name in self.ports}
        for metric, label in re.findall(
            r'\b(annulus_\w+)(?:\{(\w+="\w+"))?', RULES.read_text()
        ):
            prefix = next(filter(metric.startswith, EXPORTERS))
            for name in EXPORTERS[prefix].split():
                expected[name].append(rf"{metric}\b.*{label}")
        expected["mover"] += ['.*_reachable.*"live"} 1', '.*_reachable.*"dead"} 0']
        for name, patterns in expected.items():
            self.assert_exports(name, patterns)
