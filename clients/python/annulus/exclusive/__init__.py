"""ASGI middleware for a service on an exclusive ring. Needs ``annulus[asgi]``.

It serves the sidecar's hooks, runs a request only while this process owns the key's
slot, holds it during a handover, and otherwise forwards it to the owner.
"""

from .flight import Ownership
from .middleware import (
    ExclusiveMiddleware,
    ShutdownError,
    Slots,
    leaving,
    ownership,
    set_cost,
)
from .peek import peek_json

__all__ = [
    "ExclusiveMiddleware",
    "Ownership",
    "ShutdownError",
    "Slots",
    "leaving",
    "ownership",
    "peek_json",
    "set_cost",
]
