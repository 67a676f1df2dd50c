"""The secret that hooks and transfers must carry."""

import hmac
import os

from .asgi import Scope
from .messages import HookError

HEADER = b"annulus-hook-secret"
PLAINTEXT = (
    "the hook secret would go to another host in plaintext; use TLS between services, "
    "or set ANNULUS_INSECURE_SECRETS=1"
)
_MISSING = (
    "this service has no hook secret; give the sidecars and the services the same "
    "ANNULUS_HOOK_SECRET, or set ANNULUS_HOOK_SECRET_OPTIONAL=1 to let any caller read "
    "and delete its state"
)
_WRONG = (
    "the hook secret is missing or wrong; give the sidecars and the services the same "
    "ANNULUS_HOOK_SECRET"
)


class Secrets:
    """The secrets in the environment, of which a hook needs one."""

    def __init__(self, has_tls: bool) -> None:
        listed = os.fsencode(os.getenv("ANNULUS_HOOK_SECRET", "")).split(b",")
        self._listed = [secret.strip() for secret in listed if secret.strip()]
        self.are_required = os.getenv("ANNULUS_HOOK_SECRET_OPTIONAL") != "1"
        # Whether transfers may carry a secret only within this host.
        self.are_local_only = (
            not has_tls and os.getenv("ANNULUS_INSECURE_SECRETS") != "1"
        )

    def check(self, scope: Scope) -> bytes:
        """Returns the request's secret, which its transfers pass on.

        A caller thus cannot make this service send a secret that the caller lacks.
        """
        headers = scope["headers"]
        sent: bytes = next((it for name, it in headers if name == HEADER), b"")
        is_known = any(hmac.compare_digest(sent, one) for one in self._listed)
        if self.are_required and not is_known:
            raise HookError(403, _WRONG if self._listed else _MISSING)
        return sent
