"""The form of a tenant that the database and the client both hash."""

import re
from uuid import UUID

Tenant = int | UUID | str

# PostgreSQL reads the first form, and prints the second.
_UUID = re.compile(r"\{?([0-9a-fA-F]{4}-?){8}\}?")
_PRINTED_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_INTEGER = re.compile(r"-?[0-9]+")


def canonical(tenant: Tenant, modulus: int | None, text_tenants: bool) -> str:
    """The tenant as PostgreSQL prints it; raises ``TypeError`` or ``ValueError``."""
    if isinstance(tenant, bool) or not isinstance(tenant, (int, UUID, str)):
        raise TypeError(f"a tenant is an int, UUID or str, not {type(tenant).__name__}")
    # str() of an enum's member is its name.
    if isinstance(tenant, int):
        return str(int(tenant))
    text = str.__str__(tenant) if isinstance(tenant, str) else str(tenant)
    if modulus is not None:
        if not _INTEGER.fullmatch(text):
            raise ValueError(
                f"tenant {text!r} is not an integer, which a modulus needs"
            )
        return str(int(text))
    if "\0" in text:
        raise ValueError(f"tenant {text!r} has a NUL, which PostgreSQL cannot store")
    if not text_tenants and _UUID.fullmatch(text) and not _PRINTED_UUID.fullmatch(text):
        raise ValueError(
            f"tenant {text!r} is not in lower case with hyphens, so its slot differs from that of "
            "the same UUID; pass a uuid.UUID, or declare text tenants if the column is text"
        )
    return text
