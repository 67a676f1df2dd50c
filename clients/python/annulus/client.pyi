import threading
from collections.abc import Iterator, Sequence
from mmap import mmap
from os import PathLike
from typing import Any, NamedTuple, Self

from .route import Key, Route
from .snapshot import EpochRef, Member
from .table import Lookup, Table
from .tls import Tls
from .waiting import Waiters

class NoSnapshot(RuntimeError): ...
class Stale(RuntimeError): ...

class Status(NamedTuple):
    ring: str
    place: EpochRef | None
    source: str
    age: float | None
    endpoint: str | None
    last_error: str | None
    accepted: int
    refused: dict[str, int]
    fork: bool

class Change(NamedTuple):
    before: EpochRef | None
    after: EpochRef
    joined: tuple[str, ...]
    left: tuple[str, ...]
    altered: tuple[str, ...]
    moved: tuple[int, ...]

def difference(before: Table | None, after: Table) -> Change: ...

class Client:
    # The private members are those that the package's typed modules use.
    _needs_source: bool
    _ring: str
    _endpoints: list[str]
    _table: Table | None
    _closed: threading.Event
    _waiters: Waiters
    _thread: threading.Thread
    _pid: int
    _direct: mmap | bytearray
    def __init__(
        self,
        endpoints: str | Sequence[str],
        ring: str,
        directory: str | PathLike[str] | None = None,
        *,
        file: str | PathLike[str] | None = None,
        cluster_id: str | None = None,
        name: str = "annulus-python",
        refuse_after: float | None = None,
        silence: float = 15.0,
        connect_timeout: float = 2.0,
        backoff: tuple[float, float] = (0.1, 5.0),
        tls: Tls | None = None,
    ) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *_: object) -> None: ...
    def close(self) -> None: ...
    def table(self) -> Table: ...
    def lookup(self, key: Key) -> Lookup: ...
    def owner(self, key: Key) -> Member: ...
    def route(self, key: Key) -> Route: ...
    def slot_key(self, slot: int) -> str: ...
    def refresh(self, newer_than: EpochRef, timeout: float = 0.0) -> bool: ...
    def status(self) -> Status: ...
    def wait_for(self, epoch: int = 1, timeout: float | None = None) -> bool: ...
    def changes(self) -> Iterator[Change]: ...
    def _has(self, epoch: int) -> bool: ...
    def _has_newer(self, place: EpochRef) -> bool: ...
    def _offer(
        self, message: dict[str, Any], source: str, confirmed: float | None
    ) -> None: ...
    def _before_fork(self) -> bool: ...
    def _after_fork(self, child: bool) -> None: ...
