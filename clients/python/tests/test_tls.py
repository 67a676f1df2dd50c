"""Mutual TLS against a real server and node. Needs ANNULUS_BIN."""

import itertools
import socket
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import grpc
from annulus import Client, Tls

from .test_live import BINARY, free_ports, until
from .test_watch import Server

P256 = "ec -pkeyopt ec_paramgen_curve:P-256"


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
        flags += "" if "--ring" in flags else " --all-rings"
        cls.command(f"cert issue --dir {ca} --role {role} --name {name} {flags}")
        files = ("ours/ca.crt", f"{ca}/{name}.crt", f"{ca}/{name}.key")
        return Tls(*(cls.folder / file for file in files))

    def openssl(self, name, issuer, role=None, key=P256):
        """Issues a certificate with an empty subject, or an intermediate if there is no role."""
        line = f"req -x509 -noenc -newkey {key} -CA ours/{issuer}.crt -CAkey ours/{issuer}.key"
        line += f" -keyout ours/{name}.key -out ours/{name}.crt -config /dev/null"
        if role:
            line += f" -subj / -addext subjectAltName=critical,URI:annulus://{role}/{name},IP:127.0.0.1"
        else:
            line += f" -subj /CN={name} -addext basicConstraints=critical,CA:TRUE"
        arguments = ["openssl", *line.split()]
        subprocess.run(arguments, cwd=self.folder, capture_output=True, check=True)
        cert, key = (self.folder / f"ours/{name}.{kind}" for kind in ("crt", "key"))
        if role:
            cert.write_text(
                cert.read_text() + (self.folder / f"ours/{issuer}.crt").read_text()
            )
        return cert, key

    def relay(self, name):
        (address,) = free_ports(1)
        self.start(f"relay --listen {address} --endpoints {self.server}", name)
        return address

    def test_the_ca_file_may_hold_only_the_issuing_intermediate(self):
        # Only the keys of the two ends take part in the handshake, so a CA may use Ed25519.
        issuing, _ = self.openssl("issuing", "ca", key="ed25519")
        self.openssl("r1", "issuing", "relay")
        cert, key = self.openssl("issued", "issuing", "client")
        combined = self.folder / "combined.pem"
        combined.write_text(key.read_text() + cert.read_text())
        tls = Tls(issuing, combined, combined)
        with Client(self.relay("r1"), "users", tls=tls) as client:
            self.assertTrue(client.wait_for(1, 60), client.status())

    def test_an_ed25519_key_is_named_at_either_end(self):
        with self.assertRaisesRegex(ValueError, "Ed25519"):
            Tls(self.app.ca, *self.openssl("edwards", "ca", "client", "ed25519"))
        self.openssl("r2", "ca", "relay", "ed25519")
        with Client(self.relay("r2"), "users", tls=self.app) as client:
            self.assert_refused(client, "annulus://relay/r2 has an Ed25519 key")

    def test_a_p521_key_fails_at_once(self):
        key = "ec -pkeyopt ec_paramgen_curve:P-521"
        with self.assertRaisesRegex(ValueError, "P-521"):
            Tls(self.app.ca, *self.openssl("large", "ca", "client", key))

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

    def scripted(self, role, name, *scripts):
        """Starts a server with this identity that sends the scripts' events."""
        tls, handler = self.issue(role, name, "--host 127.0.0.1"), Server(*scripts)
        server = grpc.server(ThreadPoolExecutor(4), handlers=[handler])
        pair = (tls.key.read_bytes(), tls.cert.read_bytes())
        credentials = grpc.ssl_server_credentials([pair])
        port = server.add_secure_port("127.0.0.1:0", credentials)
        server.start()
        self.addCleanup(lambda: server.stop(None).wait())
        return f"127.0.0.1:{port}", handler

    def test_a_revoked_relay_is_refused_after_a_restart(self):
        relay, handler = self.scripted("relay", "leaked")
        cache = self.folder / "cache"
        with Client(self.server, "users", cache, tls=self.app) as client:
            self.assertTrue(client.wait_for(1, 60), client.status())
            revoke = f"access revoke relay/leaked --endpoints {self.server}"
            self.command(revoke, "root")
            name = f"{client.table().snapshot.cluster_id}.revocations"
            saved = cache / name
            until(lambda: saved.exists() and b"leaked" in saved.read_bytes())
        with Client(relay, "users", cache, tls=self.app) as client:
            until(lambda: handler.requests or client.status().last_error)
            self.assertEqual(handler.requests, [])
            self.assertIn("relay/leaked is revoked", client.status().last_error)
        # Programs in other languages can share the directory.
        of_node = self.folder / "n1/agent" / name
        until(lambda: of_node.exists() and of_node.read_bytes() == saved.read_bytes())

    def test_a_stream_ends_when_its_peer_is_revoked(self):
        revoked = {"identities": ["relay/open"], "version": 1}
        event = {"servers": {"cluster_id": bytes(16), "revocations": revoked}}
        relay, handler = self.scripted("relay", "open", [event])
        with Client(relay, "users", tls=self.app) as client:
            self.assert_refused(client, "relay/open is revoked")
        self.assertEqual(len(handler.requests), 1)

    def trials_reach(self, *endpoints):
        """Sends the trial handshakes to these endpoints in turn, as a load balancer would."""
        connect, turns = socket.create_connection, itertools.cycle(endpoints)
        return mock.patch(
            "socket.create_connection",
            lambda _, timeout: connect(tuple(next(turns).split(":")), timeout),
        )

    def test_the_watch_trusts_only_a_certificate_that_was_checked(self):
        other, handler = self.scripted("node", "n9")
        with (
            self.trials_reach(self.server),
            Client(other, "users", tls=self.app) as client,
        ):
            until(lambda: handler.requests or client.status().last_error)
            self.assertEqual(handler.requests, [])
            self.assertIn("handshake", client.status().last_error.lower())

    def test_the_watch_connects_through_a_load_balancer(self):
        others = [self.scripted("relay", f"behind{n}")[0] for n in range(11)]
        with (
            self.trials_reach(*others, self.server),
            Client(self.server, "users", tls=self.app) as client,
        ):
            self.assertTrue(client.wait_for(1, 60), client.status())

    def test_a_relay_is_reached_by_its_name(self):
        self.issue("relay", "named", "--host localhost --host 127.0.0.1")
        relay = self.relay("named").replace("127.0.0.1", "localhost")
        with Client(relay, "users", tls=self.app) as client:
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
