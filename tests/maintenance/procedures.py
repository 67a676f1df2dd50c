"""The procedures of docs/operations/maintenance.md, for any kind of ring."""

import socket
import ssl
import time
from pathlib import Path
from typing import Protocol, runtime_checkable

from deployment import NODES, Deployment
from harness.processes import HOST, TIMEOUT, wait_until
from tls_cluster import RING, Cluster, poll

# Longer than it takes to mark a node down and remove it, with the Redis guide's settings for rf 2.
REBOOT_SECONDS = 17


@runtime_checkable
class HasBackups(Protocol):
    def back_up(self) -> None: ...

    def restore(self) -> None: ...


@runtime_checkable
class HasPasswords(Protocol):
    def change_passwords(self) -> None: ...


def restart_annulus(ring: Deployment) -> None:
    leader = ring.cluster.leader()
    for server in sorted(ring.cluster.servers, key=lambda server: server is leader):
        server.cycle()
    ring.restart_daemons()


def restart_nodes(ring: Deployment) -> None:
    for name in NODES:
        with ring.away(name):
            pass


def reboot(ring: Deployment) -> None:
    """The host has a node and the leader."""
    with ring.away("n2"):
        server = ring.cluster.leader()
        server.stop()
        time.sleep(REBOOT_SECONDS)
        server.launch()
    server.wait_until_ready()


def crash(ring: Deployment) -> None:
    """A supervisor restarts the node before it is marked down."""
    ring.kill("n3")
    poll("`check` to name n3", lambda: "n3" in str(ring.cluster.findings()))
    ring.start("n3")


def reboot_unannounced(ring: Deployment) -> None:
    """The host has a node and the leader."""
    server = ring.cluster.leader()
    server.kill()
    ring.kill("n2")
    time.sleep(REBOOT_SECONDS)
    ring.cluster.findings()
    server.launch()
    ring.start("n2")
    server.wait_until_ready()


def back_up_store(ring: Deployment) -> None:
    assert isinstance(ring, HasBackups)
    ring.back_up()


def restore_store(ring: Deployment) -> None:
    """Its load only reads, because no backup holds the writes that follow it."""
    assert isinstance(ring, HasBackups)
    ring.back_up()
    ring.restore()


def back_up_servers(ring: Deployment) -> None:
    (ring.cluster.directory / "annulus.backup").unlink(missing_ok=True)
    ring.run("backup save annulus.backup")
    ring.run("backup verify annulus.backup")


def restore_servers(ring: Deployment, outage: float = 0) -> None:
    back_up_servers(ring)
    cluster = ring.cluster
    for server in cluster.servers:
        server.kill()
    time.sleep(outage)
    first, *others = cluster.servers
    number = cluster.unused_id()
    target = f"--data-dir cp{number} --id {number} --advertise {first.address}"
    ring.run(f"backup restore annulus.backup {target}")
    cluster.serve(first, number)
    first.wait_until_ready()
    cluster.findings()
    ring.adopt()
    ring.run(f"ring resume {RING}")
    ring.run(f"ring unhold {RING}")
    for number, server in enumerate(others, cluster.unused_id()):
        cluster.serve(server, number)
        cluster.repeat(f"cluster add {number}={server.address}")


def restore_slowly(ring: Deployment) -> None:
    """Leases expire meanwhile, and clients back off."""
    restore_servers(ring, outage=REBOOT_SECONDS)


def _client(cluster: Cluster, holder: str) -> ssl.SSLContext:
    tls, files = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), cluster.directory
    tls.load_verify_locations(files / "ca.crt")
    tls.load_cert_chain(files / f"{holder}.crt", files / f"{holder}.key")
    return tls


def _connect(tls: ssl.SSLContext, port: int) -> ssl.SSLSocket:
    with socket.create_connection((HOST, port), TIMEOUT) as plain:
        return tls.wrap_socket(plain, server_hostname=HOST)


def _is_trusted(tls: ssl.SSLContext, port: int) -> bool:
    with _connect(tls, port) as secure:
        try:
            # In TLS 1.3, the alert or the HTTP/2 settings follow the handshake.
            return bool(secure.recv(1))
        except ssl.SSLError:
            return False


def _connections(ports: list[int]) -> set[str]:
    """The inodes of the established connections to these ports."""
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {at[9] for at in rows if at[3] == "01" and int(at[2][-4:], 16) in ports}


def renew_certificates(ring: Deployment) -> None:
    cluster = ring.cluster
    for name, role in cluster.roles.items():
        cluster.issue(name, role)
    ring.reload_certificates()
    files = [cluster.directory / f"{name}.crt" for name in cluster.roles]
    issued = {ssl.PEM_cert_to_DER_cert(file.read_text()) for file in files}
    tls = _client(cluster, "app")

    def is_renewed(port: int) -> bool:
        with _connect(tls, port) as secure:
            return secure.getpeercert(binary_form=True) in issued

    ports = [unit.port for unit in cluster.servers + ring.listeners()]
    wait_until("the new certificates", lambda: all(map(is_renewed, ports)))


def replace_ca(ring: Deployment) -> None:
    cluster = ring.cluster
    cluster.issuer = "new-issuer"
    ring.run(f"cert init --dir {cluster.issuer}")
    old = (cluster.directory / "ca.crt").read_text()
    new = (cluster.directory / cluster.issuer / "ca.crt").read_text()
    cluster.write("ca.crt", old + new)
    cluster.issue("probe", "client")
    before, after = _client(cluster, "app"), _client(cluster, "probe")
    ports = [unit.port for unit in (*cluster.servers, *ring.agents.values())]
    wait_until("the new CA", lambda: all(_is_trusted(after, at) for at in ports))
    outdated = _connections(ports)
    renew_certificates(ring)
    cluster.write("ca.crt", new)
    wait_until(
        "the old CA's removal", lambda: not any(_is_trusted(before, at) for at in ports)
    )
    wait_until("the old connections to end", lambda: not outdated & _connections(ports))


def change_passwords(ring: Deployment) -> None:
    assert isinstance(ring, HasPasswords)
    ring.change_passwords()
