import json
import subprocess
import tomllib
import unittest
from functools import partial
from graphlib import TopologicalSorter
from typing import Any

from sandbox import (
    BINARY,
    DOCKERFILE,
    ENTRYPOINT,
    IMAGE,
    REPOSITORY,
    CommandFailed,
    Network,
    Sandbox,
    run,
    until,
)


def services(*options: str) -> Any:
    file = REPOSITORY / "deploy/compose/compose.yaml"
    config = run("docker-compose", "--file", file, *options, "config", "--format=json")
    return json.loads(config)["services"]


class Compose(unittest.TestCase):
    # Runs the services that have the Annulus image.
    host_type = Sandbox

    def setUp(self) -> None:
        self.services = services()

    def test_image_tags_match_the_binary_and_the_toolchain(self) -> None:
        version = run(BINARY, "--version").split()[1]
        self.assertEqual(self.services["server1"]["image"], f"annulus:{version}")
        chart = run("helm", "show", "chart", REPOSITORY / "deploy/helm/annulus")
        self.assertIn(f"appVersion: {version}\n", chart)
        rust = tomllib.loads((REPOSITORY / "rust-toolchain.toml").read_text())
        self.assertIn(f"rust:{rust['toolchain']['channel']}-", DOCKERFILE)

    def test_the_image_installs_the_system_roots(self) -> None:
        final_stage = DOCKERFILE.rpartition("\nFROM ")[2]
        self.assertRegex(final_stage, r"apt-get install .*\bca-certificates\b")

    def test_three_servers_bootstrap_and_keep_their_data(self) -> None:
        network = Network(self)
        servers = {name: self.host_type(network) for name in self.services}
        network.publish({name: server.ip for name, server in servers.items()})

        def check_health(name: str) -> bool:
            kind, program, *args = self.services[name]["healthcheck"]["test"]
            self.assertEqual((kind, program), ("CMD", ENTRYPOINT))
            servers[name].annulus(*args)
            return True

        def up() -> None:
            for name, service in self.services.items():
                servers[name].env = service["environment"]
                servers[name].start(*service["command"])
            for name in servers:
                until(f"{name} to be healthy", partial(check_health, name))

        up()
        for name, service in self.services.items():
            api, metrics = service["ports"]
            self.assertEqual({api["host_ip"], metrics["host_ip"]}, {"127.0.0.1"})
            self.assertEqual(service["volumes"][0]["target"], IMAGE["WORKDIR"])
            self.assertTrue(servers[name].responds(metrics["target"], "/metrics"))
            # Like the Docker host, this caller cannot resolve the advertised names.
            endpoint = f"--endpoints={servers[name].ip}:{api['target']}"
            run(BINARY, endpoint, "ring", "create", name)

        servers["server3"].stop()
        servers["server2"].stop()
        with self.assertRaises(CommandFailed):
            check_health("server1")
        servers["server1"].stop()
        up()
        self.assertIn("server3", servers["server1"].annulus("ring", "list"))

    def test_the_redis_profile_serves_through_its_gateway(self) -> None:
        self.assertEqual(list(self.services), ["server1", "server2", "server3"])
        self.services = services("--profile=redis")
        network = Network(self)
        hosts = {
            name: (Sandbox if name.startswith("redis") else self.host_type)(network)
            for name in self.services
        }
        network.publish({name: host.ip for name, host in hosts.items()})
        needs = {name: s.get("depends_on", {}) for name, s in self.services.items()}
        order = list(TopologicalSorter(needs).static_order())

        def wait_healthy(name: str) -> None:
            check = self.services[name]["healthcheck"]["test"][1:]
            host = hosts[name]
            until(f"{name} to be healthy", lambda: host.execute(*check) is not None)

        def start(name: str) -> None:
            for other, need in needs[name].items():
                if need["condition"] == "service_healthy":
                    wait_healthy(other)
                elif need["condition"] == "service_completed_successfully":
                    self.assertEqual(hosts[other].process.wait(90), 0)
            service, host = self.services[name], hosts[name]
            is_ours = service["image"].startswith("annulus:")
            entrypoint = service.get("entrypoint") or ([ENTRYPOINT] if is_ours else [])
            host.env = service.get("environment", {}) | {"ANNULUS_LOG": "error"}
            program, *args = entrypoint + service["command"]
            host.start(*args, stdout=subprocess.DEVNULL, entrypoint=program)

        for name, host in hosts.items():
            if name.startswith("redis"):
                host.install("redis-server", "redis-cli")
            else:
                host.install("bash", "sleep")
        for name in order:
            start(name)
        for name in ("agent1", "agent2", "agent3", "gateway"):
            wait_healthy(name)
        ports = self.services["gateway"]["ports"]
        self.assertEqual({port["host_ip"] for port in ports}, {"127.0.0.1"})
        url = f"redis://{hosts['gateway'].ip}:{ports[0]['target']}"
        counts = "".join(f"INCR key-{n}\n" for n in range(100))
        self.assertEqual(run("redis-cli", "-u", url, stdin=counts), "1\n" * 100)

        # Each `up` runs this service again.
        start("create-ring")
        self.assertEqual(hosts["create-ring"].process.wait(90), 0)
        self.assertEqual(run("redis-cli", "-u", url, stdin=counts), "2\n" * 100)
        for n in "123":
            self.assertIn(f"redis{n}", needs[f"agent{n}"])
        for name in reversed(order):
            hosts[name].stop()
