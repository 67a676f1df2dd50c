"""Passwords and listeners beyond this host. test_plaintext_passwords.py provides the network."""

import asyncio
import json
import os
import subprocess
from typing import Any

import redis
from annulus.redis import AsyncRedisCache, RedisCache
from harness.fleet import RING
from harness.gateway_case import REDIS, GatewayCase
from harness.paths import ROOT
from harness.processes import HOST, TIMEOUT, free_port, wait_until
from importer import Importer

if os.getpid() != 1:
    raise RuntimeError("these tests need the network of test_plaintext_passwords.py")

OTHER_HOST = "192.0.2.1"
OPT_IN = "--insecure-secrets"
LOGIN = "redis://app:app@"
NODE_PROGRAM = """
import { Client } from './src/index.js';
import { RedisCache } from './src/redis.js';
const [endpoint, ring, options] = process.argv.slice(1);
const client = new Client([endpoint], ring);
await client.waitFor(1, 60_000);
const cache = new RedisCache(client, { attemptTimeoutMs: 5_000, ...JSON.parse(options) });
console.log(await cache.get('key').then(String, (error) => `${error.kind}: ${error.message}`));
process.exit();
"""


class OtherHostTest(GatewayCase):
    port: int

    @classmethod
    def setUpClass(cls) -> None:
        fleet, cls.port = cls.start_fleet(), free_port()
        # The agent stays on this host, and publishes an address on the other.
        fleet.add(REDIS, 1, f"--service {OTHER_HOST}:{cls.port}", port=cls.port)
        server = fleet.servers["n1"]
        server.config_set("bind", f"{HOST} {OTHER_HOST}")
        server.acl_setuser(
            "app", True, passwords="+app", commands=["+@all"], keys=["*"]
        )
        fleet.bootstrap(["n1"], {"key": "value"})

    def setUp(self) -> None:
        self.server = self.fleet.servers["n1"]
        self.server.config_resetstat()

    def assert_no_login(self) -> None:
        commands = self.server.info("commandstats")
        self.assertFalse({"cmdstat_auth", "cmdstat_hello"} & commands.keys())

    def test_gateway_beyond_loopback_needs_credentials_and_tls_for_a_password(
        self,
    ) -> None:
        directory = self.processes.directory
        self.fleet.run(f"cert init --dir {directory}")
        self.fleet.run(
            f"cert issue --dir {directory} --role server --name gateway --host {HOST}"
        )
        (directory / "password").write_text("secret")
        tls = f"--listen-cert {directory}/gateway.crt --listen-key {directory}/gateway.key"
        password = f"--password-file {directory}/password"
        start = f"redis proxy --ring {RING} --listen {OTHER_HOST}:{free_port()}"
        for flags, hint in [
            ("", "--insecure "),
            (tls, "--listen-ca"),
            (password, OPT_IN),
        ]:
            self.assertRaisesRegex(
                RuntimeError, hint, self.fleet.run, f"{start} {flags}"
            )
        for flags in (
            f"{tls} {password}",
            f"{tls} --listen-ca ca.crt",
            f"{password} {OPT_IN}",
        ):
            port = free_port()
            line = f"redis proxy --ring {RING} --listen 0.0.0.0:{port} {flags}"
            command = [
                self.fleet.binary,
                *line.split(),
                "--endpoints",
                self.fleet.endpoint,
            ]
            self.processes.spawn(f"annulus-gateway{port}", port, command).kill()

    def test_gateway_withholds_the_servers_password_and_reports_that(self) -> None:
        flags = f"--server-url {LOGIN}{{service}}"
        gateway = self.gateway(flags, ready=False)
        self.assert_error(
            self.connect(gateway).call("INCR", "n"), f"UNAVAILABLE .*{OPT_IN}"
        )
        wait_until("the finding", lambda: OPT_IN in self.fleet.check())
        self.assertEqual(gateway.get("/readyz")[0], 503)
        self.assert_no_login()
        client = self.connect(self.gateway(f"{flags} {OPT_IN}"))
        self.assertEqual(client.call("GET", "key"), "value")

    def test_agent_does_not_start_without_the_opt_in(self) -> None:
        port = free_port()
        line = f"redis serve --ring {RING} --node n2 --zone z1 --listen {HOST}:{port}"
        line += f" --data-dir {self.processes.directory}/n2"
        line += f" --server {LOGIN}{OTHER_HOST}:{self.port}/1"
        self.assertRaisesRegex(RuntimeError, OPT_IN, self.fleet.run, line)
        self.assert_no_login()
        command = [self.fleet.binary, *line.split(), "--endpoints", self.fleet.endpoint]
        self.addCleanup(
            self.processes.spawn("annulus-n2", port, [*command, OPT_IN]).kill
        )
        self.fleet.wait_for_agents(["n2"])

    def test_importer_logs_in_only_with_the_opt_in(self) -> None:
        server = f"{LOGIN}{OTHER_HOST}:{self.port}"
        flags = f"--via {server} --server {server} --to {HOST}:{self.gateway().port}"
        importer = Importer(self.processes, flags)
        importer.result(4)
        self.assertIn(OPT_IN, importer.log())
        self.assert_no_login()
        importer = Importer(self.processes, f"{flags} {OPT_IN}")
        importer.result(3)
        self.assertIn("share a Redis server", importer.log())

    def test_python_helpers_log_in_only_locally_or_with_the_opt_in(self) -> None:
        login: dict[str, Any] = {
            "username": "app",
            "password": "app",
            "timeout": TIMEOUT,
        }

        def get(**options: Any) -> object:
            with RedisCache(self.fleet.client, **login, **options) as cache:
                return cache.get("key")

        async def read(**options: Any) -> object:
            async with AsyncRedisCache(self.fleet.client, **login, **options) as cache:
                return await cache.get("key")

        def get_async(**options: Any) -> object:
            return asyncio.run(read(**options))

        for call in (get, get_async):
            self.assertRaisesRegex(redis.AuthenticationError, "insecure_secrets", call)
        self.assert_no_login()
        for call in (get, get_async):
            self.assertEqual(call(insecure_secrets=True), b"value")
            self.assertEqual(call(addresses={"n1": f"{HOST}:{self.port}"}), b"value")

    def test_node_helper_logs_in_only_locally_or_with_the_opt_in(self) -> None:
        login = {"username": "app", "password": "app"}

        def get(**options: object) -> str:
            command = ["node", "--input-type=module", "--eval", NODE_PROGRAM]
            command += [
                self.fleet.endpoint,
                RING,
                json.dumps({"redis": login} | options),
            ]
            folder = ROOT / "clients/node"
            return subprocess.check_output(
                command, cwd=folder, text=True, timeout=TIMEOUT
            )

        unverified = {**login, "tls": {"rejectUnauthorized": False}}
        for found in (get(), get(redis=unverified)):
            self.assertRegex(found, "^failed: .*insecureSecrets")
        self.assert_no_login()
        self.assertEqual(get(insecureSecrets=True), "value\n")
        self.assertEqual(get(addresses={"n1": f"localhost:{self.port}"}), "value\n")
