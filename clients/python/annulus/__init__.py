"""Which node owns which key, for programs in Python: a client of the Annulus control plane."""

from .async_client import AsyncClient
from .client import Change, Client, NoSnapshot, Stale, Status
from .placement import Placement, Token
from .refused import REASONS, Refused
from .route import Route
from .router import AsyncRouter, EpochMismatch, Moved, OutcomeUnknown, Router, Sealed, Stamp, Target, Unavailable
from .snapshot import EpochRef, Member
from .table import Lookup, NoOwner, Table
from .tls import Tls

__all__ = [
    "Change", "Client", "EpochRef", "Lookup", "Member", "NoOwner", "NoSnapshot", "REASONS",
    "Refused", "Stale", "Status", "Table", "Placement", "Token", "Tls",
    "EpochMismatch", "OutcomeUnknown", "Route", "Router", "Sealed", "Stamp", "Target", "Unavailable",
    "AsyncClient", "AsyncRouter", "Moved",
]
