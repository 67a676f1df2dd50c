"""Keeps a password from an unverified server on another host, unless the user chose that."""

import ipaddress
import os
import socket
from collections.abc import Mapping
from typing import Any


def is_unprotected(arguments: Mapping[str, Any]) -> bool:
    """Whether libpq may have a password, and would use its default ``sslmode``."""

    def setting(key: str) -> Any:
        return arguments.get(key) or os.environ.get(f"PG{key.upper()}")

    # The system's CAs imply verify-full.
    if setting("sslmode") or setting("sslrootcert") == "system":
        return False
    passfile = setting("passfile") or os.path.expanduser("~/.pgpass")
    return bool(setting("password") or setting("service") or os.path.isfile(passfile))


def other_host(arguments: Mapping[str, Any]) -> str | None:
    """A host that libpq may dial with these arguments, and that is not known to be this one."""

    def setting(key: str) -> str:
        return str(arguments.get(key) or os.environ.get(f"PG{key.upper()}", ""))

    if setting("service") and not arguments.get("host"):
        return f"the host of the service {setting('service')}"
    hosts = (setting("hostaddr") or setting("host")).split(",")
    return next((host for host in hosts if host and not is_own_host(host, 5432)), None)


def exposure(host: str, opt_in: str) -> str:
    """The message of a refused login."""
    return (
        f"{host} is on another host and no sslmode is set, so a password would go to an "
        f"unverified server, perhaps in plaintext; set sslmode=verify-full, or {opt_in}"
    )


def is_own_host(host: str, port: int) -> bool:
    """Whether all of its addresses are this host's or pod's. Raises ``OSError`` if it has none."""
    if host.startswith(("/", "@")):
        return True
    found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    return all(_is_own_address(family, address) for family, _, _, _, address in found)


def _is_own_address(family: int, address: Any) -> bool:
    if ipaddress.ip_address(address[0]).is_loopback:
        return True
    try:
        # This sends no packet. The kernel only chooses a source address.
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)
            return bool(probe.getsockname()[0] == address[0])
    except OSError:
        return False
