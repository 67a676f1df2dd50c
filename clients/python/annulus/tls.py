"""Mutual TLS for the watch."""

from __future__ import annotations

import base64
import os
import re
import socket
import ssl
import time
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import grpc

# A server that many clients reconnect to at once needs time for their handshakes.
HANDSHAKE_SECONDS = 5.0
# The most trial handshakes before one connection.
MAX_TRIALS = 64
_SNAPSHOT_SOURCES = ("annulus://server/", "annulus://relay/")
# The DER prefix of an Ed25519 public key (RFC 8410). The ssl module does not report key types.
_ED25519_KEY = bytes.fromhex("302a300506032b6570032100")
# The DER algorithm identifier of a P-521 public key (RFC 5480).
_P521_KEY = bytes.fromhex("06072a8648ce3d020106052b81040023")
_PEM_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END")
_NO_ED25519 = (
    "has an Ed25519 key, which grpcio does not support; "
    "reissue it with an ECDSA (P-256, P-384) or RSA key"
)


@dataclass(frozen=True)
class Tls:
    """Paths of PEM files. They are read again for each connection, so they can be rotated.

    Raises ``ValueError`` if the files are unusable.
    """

    ca: str | os.PathLike[str]
    cert: str | os.PathLike[str]
    key: str | os.PathLike[str]

    def __post_init__(self) -> None:
        """Reports bad files at once, rather than from the watch thread."""
        for name, path in vars(self).items():
            # The value is not shown, in case it is the key itself.
            if not os.path.isfile(os.fspath(path)):
                raise ValueError(
                    f"tls {name}: no such file; expected the path of a PEM file"
                )
        _context(self)


class Peer(NamedTuple):
    """A server or relay that has passed a trial handshake."""

    # ROLE/NAME.
    identity: str
    # Unix time.
    expires: float
    # In PEM.
    certificate: str
    # The IP address that answered.
    address: str


def _context(tls: Tls) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.hostname_checks_common_name = False
    # Trusts an intermediate in the CA file.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(tls.ca)
    except OSError as error:
        raise ValueError(f"{tls.ca}: expected CA certificates: {error}") from None
    try:
        # Without a password, OpenSSL would prompt for one.
        context.load_cert_chain(tls.cert, tls.key, password="")
    except OSError as error:
        expected = "expected a certificate and its unencrypted key"
        raise ValueError(f"{tls.cert}, {tls.key}: {expected}: {error}") from None
    leaf = _PEM_CERTIFICATE.search(Path(tls.cert).read_bytes())
    der = base64.b64decode(leaf[1]) if leaf else b""
    if _P521_KEY in der:
        raise ValueError(
            f"{tls.cert}: the certificate has a P-521 key, which the servers do not "
            "support; reissue it with an ECDSA (P-256, P-384) or RSA key"
        )
    if _ED25519_KEY in der:
        raise ValueError(f"{tls.cert}: the certificate {_NO_ED25519}")
    return context


def _check_server(tls: Tls, endpoint: str, timeout: float) -> Peer:
    """Makes a trial handshake, because grpcio hides the peer's certificate and TLS alerts."""
    host, _, port = endpoint.rpartition(":")
    host = host.strip("[]")
    context = _context(tls)
    with socket.create_connection((host, int(port)), timeout) as plain:
        plain.settimeout(HANDSHAKE_SECONDS)
        address = plain.getpeername()[0]
        try:
            with context.wrap_socket(plain, server_hostname=host) as secure:
                certificate: dict[str, Any] = secure.getpeercert() or {}
                der = secure.getpeercert(binary_form=True) or b""
                # In TLS 1.3, a rejection of our certificate arrives after the handshake.
                secure.recv(1)
        except OSError as error:
            plaintext = "WRONG_VERSION_NUMBER" in str(error)
            cause = "the peer does not use TLS" if plaintext else error
            raise ConnectionError(f"TLS handshake failed: {cause}") from None
    names = certificate.get("subjectAltName", ())
    found = [
        name for kind, name in names if kind == "URI" and name.startswith("annulus://")
    ]
    if len(found) != 1 or not found[0].startswith(_SNAPSHOT_SOURCES):
        raise ConnectionError(
            f"wrong role: the certificate is for {', '.join(found) or 'no identity'}, "
            "expected role server or relay"
        )
    if _ED25519_KEY in der:
        raise ConnectionError(f"the certificate of {found[0]} {_NO_ED25519}")
    identity = found[0].removeprefix("annulus://").partition("?")[0]
    expires = ssl.cert_time_to_seconds(certificate["notAfter"])
    return Peer(identity, expires, ssl.DER_cert_to_PEM_cert(der), address)


def check_peers(peers: Iterable[Peer], revoked: Container[str]) -> None:
    """Raises ``ConnectionError`` if a peer is revoked, or its certificate has expired."""
    for peer in peers:
        if peer.identity in revoked:
            raise ConnectionError(f"the peer's identity {peer.identity} is revoked")
        if time.time() > peer.expires:
            raise ConnectionError(f"the certificate of {peer.identity} has expired")


def open_channel(
    endpoint: str,
    options: Sequence[tuple[str, int]],
    tls: Tls | None,
    timeout: float,
    revoked: Container[str],
    trials: int,
    known: dict[str, Peer],
) -> tuple[grpc.Channel, list[Peer]]:
    """A channel to a server or relay, with the current credentials, and its possible peers.

    The channel trusts only the certificates that trial handshakes have checked: up to
    ``trials`` now, and those in ``known``, to which this adds. A load balancer gives
    the channel another server than each trial, so it takes several to meet that one.
    """
    import grpc

    if tls is None:
        return grpc.insecure_channel(endpoint, options), []
    peers: list[Peer] = []
    for _trial in range(trials):
        try:
            peer = _check_server(tls, endpoint, timeout)
            check_peers([peer], revoked)
        except OSError:
            if not peers:
                raise
            break
        if peer in peers:
            break
        peers.append(peer)
    address = peers[0].address
    known.update((peer.certificate, peer) for peer in peers)
    for peer in list(known.values()):
        if peer.identity in revoked or time.time() > peer.expires:
            del known[peer.certificate]
    peers = list(known.values())
    credentials = grpc.ssl_channel_credentials(
        "".join(known).encode(),
        Path(tls.key).read_bytes(),
        Path(tls.cert).read_bytes(),
    )
    # gRPC might resolve the name to another server.
    host, _, port = endpoint.rpartition(":")
    target = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
    name = ("grpc.ssl_target_name_override", host)
    same = host.startswith("[") or host == address
    channel = grpc.secure_channel(
        target, credentials, [*options] if same else [*options, name]
    )
    return channel, peers
