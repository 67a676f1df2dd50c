"""The chart's Redis servers and gateways, with TLS and passwords on every connection."""

import json
import re
import secrets
import socket
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

from helm_release import ReleaseTest
from kube import Kubelet, Pod, dns_records, get, kubectl
from sandbox import CommandFailed, run, spawn, until

NODES = ["annulus-cache-a-0", "annulus-cache-b-0"]
EXTRA = "annulus-cache-b-1"
GATEWAY = "annulus-cache-gateway"
SUFFIX = "annulus.svc.cluster.local"
KEYS = 100


def accepts(address: tuple[str, int]) -> bool:
    with socket.create_connection(address, timeout=10):
        return True


class RedisPod(Pod):
    """Runs this host's Redis in place of the image's."""

    redis: subprocess.Popen[bytes] | None = None

    def start_sidecars(self) -> None:
        for container in self.spec.get("initContainers", []):
            self.test.assertEqual(container["restartPolicy"], "Always")
            self.install("sh", "redis-server")
            agents, self.env = self.env, {}
            self.set_variables(container)
            args = map(self._expand, container["command"] + container["args"])
            self.redis_command = self.command(*args)
            self.env = agents
            self.redis = spawn(
                self.test, *self.redis_command, stdout=subprocess.DEVNULL
            )
            address = self.ip, container["startupProbe"]["tcpSocket"]["port"]
            until("Redis", partial(accepts, address))
            # The kubelet writes a pod's own name into its hosts file.
            name = f"{self.spec['hostname']}.{self.spec['subdomain']}.{SUFFIX}"
            self.network.publish(dns_records() | {name: self.ip})

    def remove(self) -> None:
        if self.redis:
            self.redis.terminate()
            self.test.assertEqual(self.redis.wait(10), 0)
        super().remove()


class Redis(ReleaseTest):
    pod_type = RedisPod

    def test_counters_survive_scaling_and_a_gateway_update(self) -> None:
        self.install_ring()
        self.count(1)
        self.check_passwords()
        self.check_selectors()

        self.install(rings={"cache": {"zones": {"b": 2}}})
        until("the join", lambda: self.state(EXTRA) == "active")
        self.count(2)
        self.admin.annulus("node", "drain", "cache", EXTRA)
        until("the removal", lambda: self.state(EXTRA) is None)

        old = self.gateway().name
        update = {"zones": {"b": 1}, "gateway": {"podAnnotations": {"round": "1"}}}
        self.install(rings={"cache": update}, acceptRemoval=[EXTRA])

        def is_updated() -> bool:
            ready = self.kubelet.sync()
            self.assertTrue(self.gateway().ready)
            return ready and sorted(self.kubelet.stops) == [EXTRA, old]

        until("the update", is_updated)
        self.count(3)
        self.roll_after_changed_secrets()

    def roll_after_changed_secrets(self) -> None:
        def restarts(secret: str, key: str, value: str) -> list[str]:
            patch = json.dumps({"stringData": {key: value}})
            kubectl(f"patch secret {secret} --patch", patch)
            self.kubelet.stops.clear()
            self.finish_roll(self.start_roll(), self.kubelet.sync)
            until("the pods", self.kubelet.sync)
            return self.kubelet.stops

        old = self.gateway().name
        self.passwords["applications"] = secrets.token_hex()
        new = self.passwords["applications"]
        self.assertEqual(restarts("applications", "password", new), [old])
        self.count(4)
        # The servers reload their certificates.
        self.assertEqual(restarts("annulus-tls", "note", "renewed"), [])

    def state(self, node: str) -> Any:
        self.kubelet.sync()
        nodes = self.ask("node list cache")["nodes"]
        return {n["node"]: n["state"] for n in nodes if n["member"]}.get(node)

    def gateway(self) -> Pod:
        """Prefers a ready pod, as the Kubernetes Service would."""
        pods = [p for p in self.kubelet.running.values() if p.name.startswith(GATEWAY)]
        return max(pods, key=lambda pod: pod.ready)

    def send(self, pod: Pod, commands: str, password: str = "") -> str:
        login = ["env", f"REDISCLI_AUTH={password}"] if password else []
        tls = ("--tls", "--cacert", self.certs / "ca.crt")
        return run(*login, "redis-cli", "-h", pod.ip, *tls, stdin=commands)

    def count(self, expected: int) -> None:
        commands = "".join(f"INCR key-{n}\n" for n in range(KEYS))
        replies = self.send(self.gateway(), commands, self.passwords["applications"])
        self.assertEqual(replies, f"{expected}\n" * KEYS)

    def install_ring(self) -> None:
        self.create_server_secret()
        self.create_node_secret("cache", *NODES, EXTRA)
        self.issue("client", "gateway", "--ring=cache")
        self.create_secret("gateway-tls", "gateway")
        self.issue("relay", "listener", f"--host={GATEWAY}.{SUFFIX}")
        self.create_secret("listener-tls", "listener")
        self.passwords = {s: secrets.token_hex() for s in ("redis", "applications")}
        for name, password in self.passwords.items():
            file = "--from-file=password=/dev/stdin"
            kubectl(f"create secret generic {name} {file}", stdin=password)
        ring = {
            "zones": {"a": 1, "b": 1},
            "tlsSecretName": "cache-tls",
            "redis": {"passwordSecretName": "redis"},
            "gateway": {
                "replicas": 1,
                "tlsSecretName": "gateway-tls",
                "listenSecretName": "listener-tls",
                "passwordSecretName": "applications",
            },
        }
        notes = self.install(
            serverIds=[1],
            tls={"secretName": "annulus-tls"},
            log={"filter": "error"},
            rings={"cache": ring},
        )
        self.assertIn(f"rediss://:PASSWORD@{GATEWAY}.{SUFFIX}:6379", notes)
        self.admin = self.user("admin")
        self.admin.env.update(re.findall(r"(ANNULUS_ENDPOINTS)=(\S+)", notes))
        self.kubelet = Kubelet(self.network)
        self.kubelet.pod_type = self.pod_type

        def server_is_up() -> bool:
            self.kubelet.sync()
            pods = self.kubelet.running
            return len(pods) == 4 and pods["annulus-0"].ready

        until("the server", server_is_up)
        self.assertFalse(self.gateway().ready)
        create, *settings, bootstrap = re.findall(r"(?m)^  annulus (ring .*)", notes)
        for command in (f"{create} --slot-bits=8", *settings):
            self.ask(command)
        until("the agents", lambda: len(self.ask("node list cache")["nodes"]) == 2)
        self.ask(bootstrap)
        until("the pods", self.kubelet.sync)

    def check_passwords(self) -> None:
        node = self.kubelet.running[NODES[0]]
        assert isinstance(node, RedisPod)
        for pod in (node, self.gateway()):
            self.assertIn("NOAUTH", self.send(pod, "GET key-0\n"))
        for file in Path("/proc").glob("[0-9]*/cmdline"):
            for password in self.passwords.values():
                self.assertNotIn(password, file.read_text())
        # Redis would take an empty password as none.
        for password in ("", "a@b", "ab\n"):
            good = self.passwords["redis"]
            command = [arg.replace(good, password) for arg in node.redis_command]
            with self.assertRaisesRegex(CommandFailed, "use only letters"):
                run(*command)

    def check_selectors(self) -> None:
        for name, count in {"annulus-cache": 2, GATEWAY: 1}.items():
            budget = get(f"poddisruptionbudget/{name}")["spec"]["selector"]
            service = get(f"service/{name}")["spec"]["selector"]
            self.assertEqual(budget["matchLabels"], service)
            labels = ",".join(map("=".join, service.items()))
            self.assertEqual(len(get(f"pods --selector={labels}")["items"]), count)
