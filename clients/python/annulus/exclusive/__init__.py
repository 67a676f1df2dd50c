"""ASGI middleware for a service on an exclusive ring. Needs ``annulus[asgi]``.

It serves the sidecar's hooks, runs a request only while this process owns the key's
slot, holds it during a handover, and otherwise forwards it to the owner.
"""

from .middleware import ExclusiveMiddleware, ShutdownError, Slots, ownership, set_cost
from .state import Ownership

__all__ = [
    "ExclusiveMiddleware",
    "Ownership",
    "ShutdownError",
    "Slots",
    "ownership",
    "set_cost",
]
