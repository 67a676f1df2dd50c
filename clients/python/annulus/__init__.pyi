from .async_client import AsyncClient as AsyncClient
from .client import Change as Change
from .client import Client as Client
from .client import NoSnapshot as NoSnapshot
from .client import Stale as Stale
from .client import Status as Status
from .placement import Placement as Placement
from .placement import Token as Token
from .refused import REASONS as REASONS
from .refused import Refused as Refused
from .route import Route as Route
from .router import AsyncRouter as AsyncRouter
from .router import EpochMismatch as EpochMismatch
from .router import Moved as Moved
from .router import OutcomeUnknown as OutcomeUnknown
from .router import Router as Router
from .router import Sealed as Sealed
from .router import Stamp as Stamp
from .router import Target as Target
from .router import Unavailable as Unavailable
from .snapshot import EpochRef as EpochRef
from .snapshot import Member as Member
from .table import Lookup as Lookup
from .table import NoOwner as NoOwner
from .table import Table as Table
from .tls import Tls as Tls

__all__ = [
    "REASONS",
    "AsyncClient",
    "AsyncRouter",
    "Change",
    "Client",
    "EpochMismatch",
    "EpochRef",
    "Lookup",
    "Member",
    "Moved",
    "NoOwner",
    "NoSnapshot",
    "OutcomeUnknown",
    "Placement",
    "Refused",
    "Route",
    "Router",
    "Sealed",
    "Stale",
    "Stamp",
    "Status",
    "Table",
    "Target",
    "Tls",
    "Token",
    "Unavailable",
]
