import json
import tomllib
import unittest
from functools import partial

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


class Compose(unittest.TestCase):
    def setUp(self) -> None:
        file = REPOSITORY / "deploy/compose/compose.yaml"
        config = run("docker-compose", "--file", file, "config", "--format=json")
        self.services = json.loads(config)["services"]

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
        servers = {name: Sandbox(network) for name in self.services}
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
