"""Keeps a Redis password on this host, unless TLS protects it and verifies the server."""

import ipaddress
import ssl
from typing import Any

import redis

from .redis_io import resolve


def protect_password(options: dict[str, Any], *, is_async: bool) -> None:
    """Changes redis-py's options, so that no connection exposes their password."""
    if not options.get("password") and not options.get("credential_provider"):
        return
    checks_chain = options.get("ssl_cert_reqs", "required") not in (
        None,
        "none",
        ssl.CERT_NONE,
    )
    if options.get("ssl") and checks_chain and options.get("ssl_check_hostname", True):
        return
    log_in = options.get("redis_connect_func") or (lambda it: it.on_connect())

    def connect(connection: Any) -> None:
        _require_own_host(connection._sock)
        log_in(connection)

    async def connect_async(connection: Any) -> None:
        _require_own_host(connection._writer.get_extra_info("socket"))
        await resolve(log_in(connection))

    # redis-py calls this on each new socket, in place of its own login.
    options["redis_connect_func"] = connect_async if is_async else connect


def _require_own_host(sock: Any) -> None:
    """The kernel connects to one of the host's own addresses from that same address."""
    try:
        own, peer = sock.getsockname()[0], sock.getpeername()[0]
    except OSError as error:
        raise redis.ConnectionError(
            f"the server closed the connection: {error}"
        ) from error
    if own != peer and not ipaddress.ip_address(peer).is_loopback:
        raise redis.AuthenticationError(
            f"the password would go to {peer}, on another host, in plaintext or without "
            "verifying the server; pass ssl=True with certificate checks, or "
            "insecure_secrets=True on a trusted network"
        )
