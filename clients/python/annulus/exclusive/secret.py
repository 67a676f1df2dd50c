"""The secret that hooks and transfers must carry."""

from __future__ import annotations

import hmac
import os

from .asgi import Scope
from .messages import HookError

HEADER = b"annulus-hook-secret"


def required() -> list[bytes]:
    """The secrets of which a hook needs one. Without any, the hooks are open."""
    if os.getenv("ANNULUS_HOOK_SECRET_OPTIONAL") == "1":
        return []
    listed = os.fsencode(os.getenv("ANNULUS_HOOK_SECRET", "")).split(b",")
    return [secret.strip() for secret in listed if secret.strip()]


def check(scope: Scope, secrets: list[bytes]) -> bytes:
    """Returns the request's secret, which its transfers pass on.

    A caller thus cannot make this service send a secret that the caller lacks.
    """
    sent: bytes = next((it for name, it in scope["headers"] if name == HEADER), b"")
    if secrets and not any(hmac.compare_digest(sent, one) for one in secrets):
        raise HookError(
            403,
            "the hook secret is missing or wrong; give the sidecars and the services "
            "the same ANNULUS_HOOK_SECRET",
        )
    return sent
