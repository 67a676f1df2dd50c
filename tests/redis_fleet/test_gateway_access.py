"""Passwords and TLS, toward clients and toward servers."""

import ssl

from harness.gateway_case import REDIS, Gateway, GatewayCase
from harness.processes import HOST, free_port, wait_until

LISTEN_TLS = "--listen-cert ours/server.crt --listen-key ours/server.key"


class TlsCase(GatewayCase):
    @classmethod
    def issue_certificates(cls) -> None:
        for authority in ("ours", "theirs"):
            folder = f"--dir {cls.processes.directory / authority}"
            cls.fleet.run(f"cert init {folder}")
            cls.fleet.run(
                f"cert issue {folder} --role client --name client --all-rings"
            )
            server = f"--role server --name server --host {HOST}"
            cls.fleet.run(f"cert issue {folder} {server}")


class ClientAccessTest(TlsCase):
    @classmethod
    def setUpClass(cls) -> None:
        fleet = cls.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 1), {"key": "value"})
        cls.issue_certificates()

    def tls(self, authority: str = "") -> ssl.SSLContext:
        """Returns a client's settings, with a certificate from `authority` if given."""
        directory = self.processes.directory
        context = ssl.create_default_context(cafile=directory / "ours/ca.crt")
        if authority:
            folder = directory / authority
            context.load_cert_chain(folder / "client.crt", folder / "client.key")
        return context

    def test_password_is_required_until_auth_and_again_after_reset(self) -> None:
        (self.processes.directory / "password").write_text("secret\n")
        client = self.connect(self.gateway("--password-file password"))
        for line in ("SET key other", "KEYS *", "FLUSHDB", "INFO", "MULTI", "HELLO 3"):
            self.assert_error(client.call(*line.split()), "NOAUTH")
        for line in ("AUTH secre", "AUTH root secret", "HELLO 3 AUTH default wrong"):
            self.assert_error(client.call(*line.split()), "WRONGPASS")
        for line in (
            "AUTH secret",
            "AUTH default secret",
            "HELLO 3 AUTH default secret",
        ):
            self.assert_error(client.call("GET", "key"), "NOAUTH")
            replies = client.pipeline([line.split(), ("GET", "key"), ("RESET",)])
            self.assertEqual(replies[1:], ["value", "RESET"])

    def test_tls_listener_serves_only_tls(self) -> None:
        gateway = self.gateway(LISTEN_TLS)
        self.assertRaises(ConnectionError, self.connect(gateway).call, "GET", "key")
        client, large = self.connect(gateway, self.tls()), "x" * 1_000_000
        replies = client.pipeline([("GET", "key"), ("ECHO", large)])
        self.assertTrue(replies == ["value", large])

    def test_listen_ca_admits_only_its_own_certificates(self) -> None:
        gateway = self.gateway(f"{LISTEN_TLS} --listen-ca ours/ca.crt")
        for authority in ("", "theirs"):
            with self.assertRaises((ssl.SSLError, ConnectionError)):
                self.connect(gateway, self.tls(authority)).call("GET", "key")
        client = self.connect(gateway, self.tls("ours"))
        self.assertEqual(client.call("GET", "key"), "value")


class ServerAccessTest(TlsCase):
    def test_gateway_reaches_servers_with_tls_and_a_password(self) -> None:
        fleet, port = self.start_fleet(), free_port()
        self.issue_certificates()
        # The agent keeps the plain port, and publishes the one with TLS.
        fleet.add(REDIS, 1, f"--service {HOST}:{port}")
        server = fleet.servers["n1"]
        server.config_set("tls-cert-file", "ours/server.crt")
        server.config_set("tls-key-file", "ours/server.key")
        server.config_set("tls-ca-cert-file", "ours/ca.crt")
        server.config_set("tls-port", port)
        server.acl_setuser(
            "app", True, passwords="+secret", commands=["+@all"], keys=["*"]
        )
        fleet.bootstrap(["n1"], {})

        def start(password: str, authority: str) -> Gateway:
            flags = f"--server-url rediss://app:{password}@{{service}}"
            flags += " --server-cert ours/client.crt --server-key ours/client.key"
            return self.gateway(f"{flags} --server-ca {authority}/ca.crt", ready=False)

        def assert_refused(gateway: Gateway, reason: str) -> None:
            self.assert_error(self.connect(gateway).call("INCR", "key"), "UNAVAILABLE")
            log = self.processes.directory / f"annulus-gateway{gateway.port}.log"
            wait_until(f"{reason} in the log", lambda: reason in log.read_text())
            self.assertNotRegex(log.read_text(), "mistaken|secret")

        assert_refused(start("mistaken", "ours"), "WRONGPASS")
        assert_refused(start("secret", "theirs"), "certificate")
        gateway = start("secret", "ours")
        gateway.wait_until_ready()
        self.assertEqual(self.connect(gateway).call("INCR", "key"), 1)
