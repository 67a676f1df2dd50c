"""The client: one thread that watches, one reference that lookups read."""

import itertools
import operator
import os
import random
import threading
import time
from pathlib import Path
from typing import Any, Callable, Dict, Iterator, List, NamedTuple, Optional, Sequence, Tuple

from . import delta, forking, keep, messages
from .endpoints import Outage, parse_endpoints
from .refused import Refused
from .revocations import Revocations
from .route import Key, Route
from .servers import Servers
from .slot_keys import slot_key
from .snapshot import EpochRef, Expect, Member, endpoint_is_good, name_is_good
from .table import Lookup, Table
from .tls import HANDSHAKE_SECONDS, MAX_TRIALS, Peer, Tls, check_peers, open_channel
from .waiting import Waiters
from .wire import Malformed

_BYE = {
    1: "it is shutting down",
    2: "it has lost its leader",
    3: "the ring is not known there",
    4: "it has not reached our epoch yet",
}
_BEHIND = 2
_FOLLOWED_HINTS = 16
# Two of five servers may be cut off while the others have a leader. Whoever met more in a row has met a
# control plane that elects, and must not run from server to server meanwhile.
_MOST_WITHOUT_LEADER = 2
# Seconds that a refresh gives the open stream, and between two refreshes.
_REFRESH_DELAY, _REFRESH_INTERVAL = 0.25, 1.0


class NoSnapshot(RuntimeError):
    """Nothing is held yet: no server answered so far, and there is no file."""


class Stale(RuntimeError):
    """What is held is older than the caller allows."""


class Status(NamedTuple):
    """A picture of the client at one moment."""

    ring: str
    place: Optional[EpochRef]
    # none, disk, file, or the endpoint whose stream brought it.
    source: str
    # Seconds since a server that follows its leader last said that this is the newest; for a
    # file, since it was written.
    age: Optional[float]
    # The server whose stream is open.
    endpoint: Optional[str]
    last_error: Optional[str]
    accepted: int
    # How often something was refused, by reason.
    refused: Dict[str, int]
    # The alarm: one epoch was seen with two checksums. Set once, and for good.
    fork: bool


class _Farewell(NamedTuple):
    """What a server said at the end of a stream."""

    # Endpoints to try instead.
    hints: Sequence[str] = ()
    # Seconds until it wants this reader back, at itself or another.
    retry_after: float = 0.0
    behind: bool = False


class Change(NamedTuple):
    """What changed between two snapshots that were held one after the other."""

    before: Optional[EpochRef]
    after: EpochRef
    joined: Tuple[str, ...]
    left: Tuple[str, ...]
    # Nodes of both whose entry differs.
    altered: Tuple[str, ...]
    # Slots (of the finer table) that are read elsewhere, or in another order. Every slot if epochs
    # were skipped, because one may have left and returned, and if the generation or hash changed.
    moved: Tuple[int, ...]


def difference(before: Optional[Table], after: Table) -> Change:
    """O(members + slots)."""
    new = {member.node_id: member for member in after.snapshot.members}
    if before is None:
        return Change(None, after.place, tuple(new), (), (), tuple(range(len(after.lists))))
    old = {member.node_id: member for member in before.snapshot.members}
    count = max(len(before.lists), len(after.lists))

    def names(table: Table, slot: int) -> List[str]:
        return [member.node_id for member in table.lists[slot * len(table.lists) // count]]

    slots: Sequence[int] = range(count)
    was, now = before.snapshot, after.snapshot
    continuous = now.epoch <= was.epoch + 1 and (
        (was.generation, was.hash, was.seed) == (now.generation, now.hash, now.seed)
    )
    if continuous and len(before.lists) == len(after.lists):
        # A table shares the lists that did not change with the one before it.
        slots = list(itertools.compress(slots, map(operator.is_not, before.lists, after.lists)))

    def altered(node: str) -> bool:
        return new[node] != old[node] or before.services.get(node) != after.services.get(node)

    return Change(
        before.place,
        after.place,
        tuple(node for node in new if node not in old),
        tuple(node for node in old if node not in new),
        tuple(node for node in new if node in old and altered(node)),
        tuple(slot for slot in slots if not continuous or names(before, slot) != names(after, slot)),
    )


class Client:
    """Routes keys of one ring.

    ``endpoints`` are servers of the control plane, "host:port"; ``directory`` keeps the last two
    good snapshots for a start without them; ``file`` is read once, for use without any server.
    Lookups go on by what is held for as long as it takes, unless ``refuse_after`` (seconds) says
    that older knowledge must raise ``Stale``. Times are in seconds. ``tls`` enables mutual TLS.
    """

    # False in a subclass that offers its own snapshots.
    _needs_source = True

    def __init__(
        self,
        endpoints: Sequence[str],
        ring: str,
        directory: Optional[str] = None,
        *,
        file: Optional[str] = None,
        cluster_id: Optional[str] = None,
        name: str = "annulus-python",
        refuse_after: Optional[float] = None,
        silence: float = 15.0,
        connect_timeout: float = 2.0,
        backoff: Tuple[float, float] = (0.1, 5.0),
        tls: Optional[Tls] = None,
    ):
        if tls is not None and not isinstance(tls, Tls):
            raise TypeError("tls: expected annulus.Tls(ca, cert, key)")
        self._tls = tls
        if not name_is_good(ring):
            raise ValueError("%r is not a valid ring name" % ring)
        endpoints = parse_endpoints(endpoints)
        self._servers = Servers(endpoints)
        self._outage = Outage(ring, endpoints)
        if not endpoints and file is None and self._needs_source:
            raise ValueError("neither an endpoint nor a file")
        if len(name.encode()) > 128 or not name.isprintable():
            raise ValueError("name: at most 128 printable bytes")
        if silence <= 0 or connect_timeout <= 0 or not 0 < backoff[0] <= backoff[1]:
            raise ValueError("times are above 0, the backoff's cap not below its base")
        self._ring, self._name, self._cluster_id = ring, name, cluster_id
        self._endpoints, self._refuse_after = list(endpoints), refuse_after
        self._silence, self._connect_timeout, self._backoff = silence, connect_timeout, backoff
        self._table: Optional[Table] = None
        self._changed = threading.Condition()
        self._waiters = Waiters()
        self._closed = threading.Event()
        self._source, self._endpoint, self._last_error = "none", None, None
        self._confirmed: Optional[float] = None
        self._accepted, self._refused, self._fork = 0, {}, False  # type: ignore[var-annotated]
        self._without_base = False
        # Seconds for which the server of the stream had not heard of a leader when it last said so.
        self._behind: Optional[float] = None
        # When a snapshot came of which the server has not said yet how old it is: new, until it does.
        self._assumed: Optional[float] = None
        # Every known server sent this reader away for want of a leader: the next is to keep it.
        self._patient = False
        # What the server of the stream was told, and took.
        self._told: Optional[EpochRef] = None
        self._keep = None if directory is None else keep.Keep(directory, ring)
        self._revoked = Revocations(directory if tls else None)
        # Trial handshakes before the next connection. It doubles while connections fail.
        self._trials = 1
        # By endpoint, the certificates that those handshakes have checked since the last stream.
        self._checked: dict[str, dict[str, Peer]] = {}
        self._call: Any = None
        # Ends the watch thread, on close and around a fork.
        self._stop = threading.Event()
        # The open stream has delivered its server's newest epoch.
        self._synced = threading.Event()
        self._outdated: Optional[EpochRef] = None
        self._switching, self._next_refresh, self._next_catch_up = False, 0.0, 0.0
        # The process that runs the watch.
        self._pid = os.getpid()
        # Set in a forked child until gRPC has proved to work there.
        self._resume_by: Optional[float] = None
        # Nonzero while lookups can skip the checks in ``table``.
        self._direct = forking.process_flag()
        if file is not None:
            self._offer(keep.read(Path(file)), "file", _written(Path(file)))
        if self._keep is not None:
            self._start_from_disk(self._keep)
        if self._cluster_id is not None:
            self._revoked.learn(self._cluster_id)
        self._thread = threading.Thread(target=self._watch, name="annulus", daemon=True)
        if endpoints:
            self._thread.start()
            forking.register(self)

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def close(self) -> None:
        """Ends the watch and every ``changes``; lookups go on."""
        self._closed.set()
        if self._pid != os.getpid():
            return
        forking.unregister(self)
        with self._changed:
            self._changed.notify_all()
        self._waiters.notify_all()
        self._stop_watch()

    def table(self) -> Table:
        """What is held, for many lookups at one epoch; raises ``NoSnapshot`` or ``Stale``."""
        if self._direct[0]:
            return self._table
        self._check_process()
        table = self._table
        if table is None:
            raise NoSnapshot("ring %s: %s" % (self._ring, self._last_error or "no answer yet"))
        if self._refuse_after is not None:
            age = self._age()
            if age is not None and age > self._refuse_after:
                raise Stale("epoch %d was confirmed %.1f s ago" % (table.place.epoch, age))
        elif self._resume_by is None:
            self._direct[0] = 1
        return table

    def lookup(self, key: Key) -> Lookup:
        """Where ``key`` lives: asks nobody, waits for nothing."""
        return (self._table if self._direct[0] else self.table()).lookup(key)

    def owner(self, key: Key) -> Member:
        """A faster ``lookup(key).owner``."""
        return (self._table if self._direct[0] else self.table()).owner(key)

    def route(self, key: Key) -> Route:
        """The read set, write set and service addresses of ``key``. No I/O."""
        return self.table().route(key)

    def slot_key(self, slot: int) -> str:
        """A key that hashes to ``slot``, found once and cached; raises ``ValueError``."""
        return slot_key(self.table().snapshot, slot)

    def refresh(self, newer_than: EpochRef, timeout: float = 0.0) -> bool:
        """Asks for a later snapshot and waits up to ``timeout`` seconds; whether one is held.

        If the open stream delivers none soon, the watch changes servers, at most once a second.
        """

        def arrived() -> bool:
            return self._has_newer(newer_than)

        def switch_server() -> None:
            if self._synced.is_set() and not arrived():
                self._switching = True
                self._cancel()

        with self._changed:
            if not arrived():
                self._outdated = newer_than
            if not arrived() and time.monotonic() >= self._next_refresh:
                self._next_refresh = time.monotonic() + _REFRESH_INTERVAL
                timer = threading.Timer(_REFRESH_DELAY, switch_server)
                timer.daemon = True
                timer.start()
            return self._changed.wait_for(arrived, timeout)

    def status(self) -> Status:
        with self._changed:
            return Status(
                self._ring,
                None if self._table is None else self._table.place,
                self._source,
                self._age(),
                self._endpoint,
                self._last_error,
                self._accepted,
                dict(self._refused),
                self._fork,
            )

    def wait_for(self, epoch: int = 1, timeout: Optional[float] = None) -> bool:
        """Waits until this epoch or a newer one is held; whether it is."""
        self._check_process()
        with self._changed:
            self._changed.wait_for(lambda: self._closed.is_set() or self._has(epoch), timeout)
            return self._has(epoch)

    def changes(self) -> Iterator[Change]:
        """What changes from now on, until the client is closed. A slow reader gets several epochs
        as one change, so nothing is queued."""
        # Taken here and not in the generator, which begins only when it is first asked.
        return self._changes_since(self._table)

    def _changes_since(self, before: Optional[Table]) -> Iterator[Change]:
        while True:
            with self._changed:
                self._changed.wait_for(
                    lambda: self._closed.is_set() or self._table is not before
                )
                after = self._table
            if after is None or after is before:
                return
            yield difference(before, after)
            before = after

    def _cancel(self) -> None:
        call = self._call
        if call is not None:
            call.cancel()

    def _check_process(self) -> None:
        late = self._resume_by is not None and time.monotonic() > self._resume_by
        if (late or self._pid != os.getpid()) and self._endpoints and not self._closed.is_set():
            raise Stale(
                f"ring {self._ring}: the watch did not resume after a fork; "
                "create the Client, and any other gRPC channel, after forking"
            )

    def _stop_watch(self) -> bool:
        """Ends the watch thread; False if it is stuck in gRPC since a fork."""
        self._stop.set()
        self._cancel()
        if self._thread.is_alive():
            self._thread.join(None if self._resume_by is None else self._silence)
        return not self._thread.is_alive()

    def _before_fork(self) -> bool:
        if time.monotonic() >= self._next_catch_up:
            # Otherwise a process that forks all the time would never receive an update.
            self._synced.wait(0.25)
            self._next_catch_up = time.monotonic() + 2.0
        return self._stop_watch()

    def _after_fork(self, child: bool) -> None:
        if child:
            # Threads that no longer exist may have held the old locks.
            self._changed = threading.Condition()
            self._waiters = Waiters()
            self._pid = os.getpid()
            self._resume_by = time.monotonic() + self._silence
        self._stop.clear()
        # A child that is about to exec should not start gRPC.
        delay = 0.05 if child else 0.0
        self._thread = threading.Thread(target=self._watch, args=[delay], name="annulus", daemon=True)
        self._thread.start()

    def _has(self, epoch: int) -> bool:
        return self._table is not None and self._table.place.epoch >= epoch

    def _has_newer(self, place: EpochRef) -> bool:
        return self._table is not None and self._table.place[:2] > place[:2]

    def _age(self) -> Optional[float]:
        moments = [one for one in (self._confirmed, self._assumed) if one is not None]
        return max(0.0, time.monotonic() - max(moments)) if moments else None

    def _start_from_disk(self, files: keep.Keep) -> None:
        for path in files.paths():
            try:
                self._offer(keep.read(path), "disk", _written(path))
                return
            except FileNotFoundError:
                continue
            except Refused as error:
                if error.why == "not_newer":
                    # A good one: what ``file`` named is as new.
                    return
                self._note(error, str(path))
                if error.why in ("format", "unknown_hash", "unknown_layout", "unknown_state"):
                    # Intact, but written by a newer version.
                    continue
                # Or the next good snapshot would push the damaged one over the previous.
                try:
                    path.replace(str(path) + ".damaged")
                except OSError as failed:
                    self._note(failed, str(path))
            except OSError as error:
                self._note(error, str(path))

    def _note(self, error: Exception, where: str) -> None:
        with self._changed:
            self._last_error = "%s: %s" % (where, error)
            if isinstance(error, Refused):
                self._refused[error.why] = self._refused.get(error.why, 0) + 1
                self._fork = self._fork or error.why == "fork"

    def _offer(self, message: Dict[str, Any], source: str, confirmed: Optional[float]) -> None:
        """Checks, compiles, then swaps one reference; nothing changes when it raises. ``confirmed``:
        when it was known to be the newest; ``None`` where the server has not said."""
        held = self._table
        place = None if held is None else held.place
        expect = Expect(self._cluster_id, self._ring, place)
        table = Table.open(message, expect) if held is None else held._next(message, expect)
        with self._changed:
            self._table = table
            self._cluster_id = table.snapshot.cluster_id
            self._source = source
            if confirmed is None:
                self._assumed = time.monotonic()
            else:
                self._confirm(confirmed)
            self._accepted += 1
            self._changed.notify_all()
        self._waiters.notify_all()

    def _confirm(self, moment: float) -> None:
        """What is held was the newest at ``moment``. What was known of a later one stays known."""
        if self._confirmed is None or self._confirmed < moment:
            self._confirmed = moment

    def _watch(self, delay: float = 0.0) -> None:
        self._stop.wait(delay)
        ceiling, queue, hints = self._backoff[0], [], []  # type: ignore[var-annotated]
        sent_away = 0
        while not self._stop.is_set():
            if not queue:
                queue = self._servers.order()
            servers = self._servers.version
            by_hint = bool(hints)
            endpoint = hints.pop(0) if hints else queue.pop(0)
            accepted, given, begun = self._accepted, _Farewell(), time.monotonic()
            try:
                given = self._follow(endpoint)
            except Exception as error:  # The thread that watches must outlive any surprise.
                if not self._stop.is_set() and not self._switching:
                    self._note(error, endpoint)
                    self._outage.fail(endpoint, error)
                    if isinstance(error, ConnectionError):
                        self._resume_by = None
            self._endpoint = None
            self._synced.clear()
            if self._switching:
                self._switching = False
                queue = [other for other in self._servers.order() if other != endpoint]
                ceiling = self._backoff[0]
                continue
            # Hints of a hinted server are not followed: two could name each other for ever.
            if not by_hint:
                # Everybody is told the same, and must not go to the same place.
                hints = random.sample(given.hints, len(given.hints))
            if self._servers.version != servers:
                queue = [other for other in self._servers.order() if other != endpoint]
            if self._accepted != accepted:
                ceiling, queue = self._backoff[0], []
            # A server that kept us for long without being asked to had a leader.
            lived = time.monotonic() - begun >= self._backoff[1]
            if lived and not (self._patient and given.behind):
                sent_away, self._patient = 0, False
            if given.behind:
                sent_away += 1
                known = max(len(self._endpoints), len(given.hints) + 1)
                self._patient = sent_away >= min(known, _MOST_WITHOUT_LEADER + 1)
            # Full jitter, so that a crowd that lost one server does not come back together.
            retry_after = min(given.retry_after, self._backoff[1])
            self._stop.wait(retry_after)
            self._back_off(random.uniform(0, ceiling) - retry_after)
            ceiling = min(ceiling * 2, self._backoff[1])

    def _back_off(self, pause: float) -> None:
        """Sleeps for ``pause`` seconds, or for less if a refresh is pending."""
        step = _REFRESH_INTERVAL / 2
        while pause > 0 and not self._stop.wait(min(pause, step)):
            if self._outdated is not None and not self._has_newer(self._outdated):
                return
            pause -= step

    def _follow(self, endpoint: str) -> _Farewell:
        """One stream to its end; answers what the server said of where to go now."""
        import grpc

        options = [
            ("grpc.max_receive_message_length", messages.MAX_MESSAGE_BYTES),
            ("grpc.keepalive_time_ms", 10_000),
            ("grpc.keepalive_timeout_ms", 5_000),
            ("grpc.http2.max_pings_without_data", 0),
            # Pauses are ours, and servers of the control plane are near.
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.enable_http_proxy", 0),
        ]
        table = None if self._without_base else self._table
        if self._assumed is not None:
            # Nobody contradicted.
            self._confirm(self._assumed)
        self._behind, self._assumed, self._told = None, None, None
        request = {"ring": self._ring, "watcher": self._name, "patient": self._patient}
        request["list_servers"] = True
        if table is not None:
            request["cluster_id"] = bytes.fromhex(table.snapshot.cluster_id)
            request["have"] = table.place._asdict()  # type: ignore[assignment]
        channel, peers = open_channel(
            endpoint, options, self._tls, self._connect_timeout, self._revoked, self._trials,
            self._checked.setdefault(endpoint, {}),
        )
        self._trials = min(2 * self._trials, MAX_TRIALS)
        with channel:
            watch = channel.unary_stream("/annulus.v1.Watch/Watch")
            report = channel.unary_unary("/annulus.v1.Watch/ReportApplied")
            call = self._call = watch(messages.WATCH_REQUEST.encode(request))
            handshake = HANDSHAKE_SECONDS if self._tls else 0
            patience = _Patience(self._connect_timeout + handshake, call.cancel)
            try:
                if self._stop.is_set():
                    return _Farewell()
                call.initial_metadata()
                self._endpoint = endpoint
                self._report(report, endpoint)
                patience.extend(self._silence)
                for raw in call:
                    self._resume_by = None
                    patience.extend(self._silence)
                    self._trials = 1
                    self._checked.clear()
                    farewell = self._take(raw, endpoint, report)
                    self._revoked.save()
                    check_peers(peers, self._revoked)
                    if farewell is not None:
                        return farewell
                raise ConnectionError("ended the stream")
            except grpc.RpcError as error:
                # The error is the call, and its traceback refers to it. Left to the garbage collector
                # of a forked child, its finalizer can wait for a lock of a thread that is gone.
                error.__traceback__ = None
                if patience.over:
                    raise TimeoutError("was silent for too long") from None
                raise ConnectionError(error.details() or str(error.code())) from None
            finally:
                patience.stop()
                call.cancel()
                self._call = None

    def _take(self, raw: bytes, endpoint: str, report: Callable) -> Optional[_Farewell]:
        """One event; raises ``Refused``; answers it if it was a farewell."""
        try:
            event = messages.WATCH_EVENT.decode(raw)
        except Malformed as error:
            raise Refused("malformed", str(error)) from None
        if event["servers"] is not None:
            self._learn(event["servers"])
            return None
        message = event["full"]
        if event["delta"] is not None:
            # Whatever is wrong with it, the next stream asks for the full snapshot.
            self._without_base = True
            table = self._table
            if table is None:
                raise Refused("base", "a delta arrived without a base snapshot")
            message = delta.apply(table.place, table.message, table.snapshot, event["delta"])
        if message is not None:
            try:
                # Who has not heard of a leader for an hour sends what is as old.
                known = None if self._behind is None else time.monotonic() - self._behind
                self._offer(message, endpoint, known)
            except Refused as error:
                if error.why != "not_newer":
                    raise
                # Asked for whole, a server that has nothing newer says what is held.
                self._note(error, endpoint)
                self._without_base = False
                return None
            self._without_base = False
            self._synced.set()
            self._report(report, endpoint)
            if self._keep is not None:
                try:
                    self._keep.store(message, self._age() or 0.0)
                except OSError as error:
                    self._note(error, "cannot keep the snapshot")
        progress = event["progress"]
        if progress is not None:
            self._behind = progress["behind_ms"] / 1000
            table = self._table
            if table is not None:
                place = (progress["generation"], progress["epoch"])
                if table.place[:2] >= place:
                    self._synced.set()
                if self._assumed is not None or table.place[:2] == place:
                    self._confirm(time.monotonic() - self._behind)
                    self._assumed = None
                if self._told != table.place:
                    # On a quiet ring no other epoch brings the word of this one.
                    self._report(report, endpoint)
        bye = event["bye"]
        if bye is not None:
            reason = _BYE.get(bye["reason"], "no reason given")
            closed = ConnectionError("closed the watch: " + reason)
            self._note(closed, endpoint)
            self._outage.fail(endpoint, closed)
            tries = bye["try_endpoints"][:_FOLLOWED_HINTS]
            hints = [hint for hint in tries if endpoint_is_good(hint)]
            return _Farewell(hints, bye["retry_after_ms"] / 1000, bye["reason"] == _BEHIND)
        self._outage.clear()
        return None

    def _learn(self, servers: dict[str, Any]) -> None:
        """Learns the servers; raises if they are of another cluster or an older history."""
        cluster_id, generation = servers["cluster_id"].hex(), servers["generation"]
        if self._cluster_id not in (None, cluster_id):
            found = f"belongs to cluster {cluster_id}, expected {self._cluster_id}"
            raise Refused("cluster", f"{found}; check the endpoints")
        if self._table is not None and generation < self._table.place.generation:
            raise ConnectionError(f"serves the outdated generation {generation} of the ring")
        self._revoked.learn(cluster_id, servers["revocations"])
        self._servers.learn((generation, servers["log_index"]), servers["endpoints"])
        self._outage.track(self._servers.order())

    def _report(self, report: Callable, endpoint: str) -> None:
        """Tells the server what is applied: for adoption, and so that it can notice a fork."""
        table = self._table
        if table is None:
            return
        request = {
            "ring": self._ring,
            "watcher": self._name,
            "applied": table.place._asdict(),
            "age_ms": int((self._age() or 0.0) * 1000),
        }
        raw = messages.REPORT_APPLIED_REQUEST.encode(request)
        future = report.future(raw, timeout=self._connect_timeout)  # type: ignore[attr-defined]
        future.add_done_callback(lambda done: self._reported(done, endpoint, table.place))

    def _reported(self, done: Any, endpoint: str, place: EpochRef) -> None:
        # What was lost is said again after the server's next sign of life.
        if done.cancelled() or done.exception() is not None:
            return
        self._resume_by = None
        if endpoint == self._endpoint:
            self._told = place
        try:
            fork = messages.REPORT_APPLIED_RESPONSE.decode(done.result())["fork"]
        except Malformed:
            return
        if fork:
            self._note(Refused("fork", "the server has a different checksum for this epoch"), endpoint)


class _Patience:
    """Cancels a call that was silent for too long."""

    def __init__(self, seconds: float, cancel: Callable[[], Any]):
        self.over = False
        self._cancel, self._until = cancel, time.monotonic() + seconds
        self._stopped = threading.Condition()
        self._stop = False
        self._thread = threading.Thread(target=self._run, name="annulus-patience", daemon=True)
        self._thread.start()

    def extend(self, seconds: float) -> None:
        with self._stopped:
            self._until = time.monotonic() + seconds
            self._stopped.notify()

    def stop(self) -> None:
        with self._stopped:
            self._stop = True
            self._stopped.notify()
        self._thread.join()

    def _run(self) -> None:
        with self._stopped:
            while not self._stop:
                left = self._until - time.monotonic()
                if left <= 0:
                    self.over = True
                    break
                self._stopped.wait(left)
        if self.over:
            self._cancel()


def _written(path: Path) -> float:
    """When a file was written, on the monotonic clock."""
    return time.monotonic() - max(0.0, time.time() - path.stat().st_mtime)
