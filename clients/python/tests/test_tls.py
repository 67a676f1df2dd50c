"""Mutual TLS against a real server and node. Needs ANNULUS_BIN."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from annulus import Client, Tls

from .test_live import BINARY, free_ports, until


@unittest.skipUnless(BINARY, "ANNULUS_BIN is not set")
class MutualTls(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        folder = tempfile.TemporaryDirectory()
        cls.addClassCleanup(folder.cleanup)
        cls.folder = Path(folder.name)
        cls.server, cls.node = free_ports(2)
        cls.command("cert init --dir ours")
        cls.command("cert init --dir theirs")
        cls.issue("server", "s1", "--host 127.0.0.1")
        cls.issue("node", "n1")
        cls.issue("admin", "root")
        cls.app = cls.issue("client", "app")
        endpoints = f"--endpoints {cls.server}"
        cls.start(f"serve --id 1 --listen {cls.server} --data-dir s1", "s1")
        line = f"cluster init 1={cls.server} {endpoints} --timeout 60s"
        init = cls.arguments(line, "root")
        # The command fails until the server listens.
        until(lambda: subprocess.call(init, cwd=cls.folder) == 0)
        cls.command(f"ring create users --slot-bits 4 {endpoints}", "root")
        node = f"--ring users --node n1 --zone z --listen {cls.node} --data-dir n1"
        cls.start(f"kv serve {node} {endpoints}", "n1")

    @staticmethod
    def arguments(line, name):
        if name:
            line += f" --tls-ca ours/ca.crt --tls-cert ours/{name}.crt --tls-key ours/{name}.key"
        return [Path(BINARY).resolve(), *line.split()]

    @classmethod
    def command(cls, line, name=None):
        arguments = cls.arguments(line, name)
        done = subprocess.run(
            arguments, cwd=cls.folder, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr

    @classmethod
    def start(cls, line, name):
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        process = subprocess.Popen(cls.arguments(line, name), cwd=cls.folder, **quiet)
        cls.addClassCleanup(process.wait)
        cls.addClassCleanup(process.kill)

    @classmethod
    def issue(cls, role, name, flags="", ca="ours"):
        cls.command(f"cert issue --dir {ca} --role {role} --name {name} {flags}")
        files = ("ours/ca.crt", f"{ca}/{name}.crt", f"{ca}/{name}.key")
        return Tls(*(cls.folder / file for file in files))

    def assert_refused(self, client, cause):
        until(lambda: cause in (client.status().last_error or ""))
        self.assertIsNone(client.status().place)

    def test_a_replaced_certificate_is_used_without_a_restart(self):
        tls = self.issue("client", "app", ca="theirs")
        with Client(self.server, "users", tls=tls) as client:
            self.assert_refused(client, "unknown ca")
            tls.cert.write_bytes(self.app.cert.read_bytes())
            tls.key.write_bytes(self.app.key.read_bytes())
            self.assertTrue(client.wait_for(1, 60), client.status())

    def test_a_refusal_names_its_cause(self):
        distrusting = Tls(self.folder / "theirs/ca.crt", self.app.cert, self.app.key)
        for endpoint, tls, cause in [
            (self.server, None, "plaintext request to a TLS port"),
            (self.server, distrusting, "issuer certificate"),
            (
                self.server,
                self.issue("client", "other", "--ring other"),
                "may not use ring",
            ),
            (
                self.server.replace("127.0.0.1", "localhost"),
                self.app,
                "Hostname mismatch",
            ),
            (self.node, self.app, "wrong role"),
        ]:
            with self.subTest(cause), Client(endpoint, "users", tls=tls) as client:
                self.assert_refused(client, cause)

    def test_bad_files_fail_at_once_without_showing_the_key(self):
        ca, cert, key = self.app.ca, self.app.cert, self.app.key
        for files, cause in [
            ((key, cert, key), "expected CA certificates"),
            ((ca, cert, self.folder / "ours/n1.key"), "mismatch"),
            ((ca, cert, key.read_text()), "expected the path"),
        ]:
            with self.assertRaisesRegex(ValueError, cause) as caught:
                Tls(*files)
            self.assertNotIn("PRIVATE", str(caught.exception))
