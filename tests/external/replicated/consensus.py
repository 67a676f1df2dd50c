"""Raft for one slot, with a register that holds the slot's whole state in place of a log.

Each message from the primary carries the whole state, so one message brings any replica up
to date. The replica set is part of the state, and changes by joint consensus.
"""

import json
import random
import sqlite3
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from queue import SimpleQueue
from typing import Any

from replicated.wire import Json, Refused, call

HEARTBEAT_INTERVAL = 0.5
# Each wait is a random time between this and twice this.
ELECTION_TIMEOUT = 2.5
PEER_TIMEOUT = 4.0


@dataclass(frozen=True)
class State:
    """What the replicas of a slot agree on."""

    # The term of the primary that wrote this state, and a counter.
    version: list[int] = field(default_factory=lambda: [0, 0])
    rows: dict[str, str] = field(default_factory=dict)
    replicas: list[str] = field(default_factory=list)
    # While the set changes, a quorum needs a majority of these members too.
    next_replicas: list[str] = field(default_factory=list)
    # A move's target, which receives every write but is part of no quorum.
    learner: str | None = None
    addresses: dict[str, str] = field(default_factory=dict)
    is_fenced: bool = False
    token: list[int] = field(default_factory=lambda: [0, 0])
    activation: list[int] = field(default_factory=lambda: [0, 0])

    def voters(self) -> set[str]:
        return {*self.replicas, *self.next_replicas}

    def recipients(self) -> set[str]:
        return self.voters() | ({self.learner} if self.learner else set())

    def is_quorum(self, names: set[str]) -> bool:
        sets = filter(None, [self.replicas, self.next_replicas])
        return all(2 * len(names.intersection(it)) > len(it) for it in sets)


class Disk:
    """One member's durable values. Its lock also guards the replicas' fields."""

    def __init__(self, path: str) -> None:
        self.lock = threading.RLock()
        self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self._db.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;"
            "CREATE TABLE IF NOT EXISTS records (name TEXT PRIMARY KEY, value TEXT)"
        )
        # The cluster, the ring and the node name. Empty on a new store.
        self.identity: list[str] = self.load("identity") or []

    def load(self, name: str) -> Any:
        with self.lock:
            query = "SELECT value FROM records WHERE name = ?"
            row = self._db.execute(query, [name]).fetchone()
        return row and json.loads(row[0])

    def save(self, name: str, value: object) -> None:
        with self.lock:
            query = "REPLACE INTO records VALUES (?, ?)"
            self._db.execute(query, [name, json.dumps(value)])


class Replica:
    """One member's copy of one slot."""

    def __init__(self, disk: Disk, slot: int) -> None:
        self.disk, self.slot = disk, slot
        record = disk.load(f"slot {slot}") or {}
        self.term: int = record.get("term", 0)
        self.state = State(**record.get("state", {}))
        # The highest token of the tasks that worked on this copy, and not on the register.
        self.local_token: list[int] = record.get("local_token", [0, 0])
        self.is_primary = False
        # Serializes proposals and campaigns. Peers' requests never wait for it.
        self._proposal_lock = threading.Lock()
        self._last_heartbeat = float("-inf")
        self._reset_election_timer()

    @property
    def name(self) -> str:
        return self.disk.identity[-1] if self.disk.identity else ""

    def save(self) -> None:
        record = {"term": self.term, "local_token": self.local_token}
        self.disk.save(f"slot {self.slot}", record | {"state": vars(self.state)})

    def run(self) -> None:
        """Sends heartbeats as the primary, and otherwise campaigns when they stop."""
        while True:
            time.sleep(HEARTBEAT_INTERVAL * random.uniform(0.5, 1))
            try:
                if self.is_primary:
                    with self.as_primary():
                        self.commit()
                elif self._should_campaign():
                    self.campaign()
            except Refused as refusal:
                print(f"slot {self.slot}: {refusal}", file=sys.stderr)

    @contextmanager
    def as_primary(self) -> Iterator[State]:
        """Yields a committed state, which is the newest only if `commit` then succeeds."""
        with self._proposal_lock:
            with self.disk.lock:
                self._require_primary()
                state = self.state
            yield state

    def commit(self, including: str | None = None, **changes: Any) -> State:
        """Stores the changed state on a quorum. Without changes, confirms the primary.

        Also waits for the member `including`, and raises `lagging` if that one fails.
        """
        with self.disk.lock:
            self._require_primary()
            if changes:
                changes["version"] = [self.term, self.state.version[1] + 1]
                self.state = replace(self.state, **changes)
                self.save()
            state, term = self.state, self.term
        request = {"term": term, "state": vars(state)}
        stored = self._ask(state, state.recipients(), "append", request, including)
        if not state.is_quorum(stored):
            # Stepping down keeps the next request from building on an uncommitted state.
            self.is_primary = False
            self._reset_election_timer()
            raise Refused("no_quorum", f"only {sorted(stored)} accepted term {term}")
        if including and including not in stored:
            raise Refused("lagging", f"{including} did not store slot {self.slot}")
        return state

    def campaign(self, handed_over: list[int] | None = None) -> None:
        """`handed_over` is the version at which the primary asked this member to take over."""
        with self._proposal_lock:
            self._reset_election_timer()
            with self.disk.lock:
                state, term = self.state, self.term + 1
            if self.name not in state.voters():
                raise Refused("not_elected", f"{self.name} is not a replica")
            ballot = {"term": term, "version": state.version}
            if handed_over is None:
                # Without a pre-vote, a member that missed its removal would depose primaries.
                self._collect_votes(state, "pre_vote", ballot)
            elif handed_over != state.version:
                raise Refused("not_elected", "the handover is outdated")
            if not self.vote(term, state.version):
                raise Refused("not_elected", "another primary has appeared")
            self._collect_votes(state, "vote", ballot)
            with self.disk.lock:
                self.is_primary = self.term == term
            # As in Raft, an inherited state is committed only once it has the new term.
            self.commit(rows=state.rows)
            print(f"slot {self.slot}: primary in term {term}", file=sys.stderr)

    def pre_vote(self, term: int, version: list[int]) -> bool:
        with self.disk.lock:
            is_quiet = time.monotonic() - self._last_heartbeat > ELECTION_TIMEOUT
            return is_quiet and not self.is_primary and self._may_vote(term, version)

    def vote(self, term: int, version: list[int]) -> bool:
        with self.disk.lock:
            if not self._may_vote(term, version):
                return False
            self._observe_term(term)
            self._reset_election_timer()
            return True

    def append(self, term: int, state: Json) -> bool:
        with self.disk.lock:
            if term < self.term:
                return False
            self.learn(State(**state))
            self._last_heartbeat = time.monotonic()
            self._reset_election_timer()
            return True

    def learn(self, state: State) -> None:
        """Stores a state that a primary has written, unless this copy is newer."""
        with self.disk.lock:
            self._observe_term(state.version[0])
            if state.version > self.state.version:
                self.state = state
                self.save()

    def _should_campaign(self) -> bool:
        state = self.state
        is_first_owner = state.version == [0, 0] and state.replicas[:1] == [self.name]
        is_due = is_first_owner or time.monotonic() > self._election_deadline
        return is_due and self.name in state.voters()

    def _may_vote(self, term: int, version: list[int]) -> bool:
        # A vote raises the term, so a member votes at most once in each.
        return term > self.term and version >= self.state.version

    def _observe_term(self, term: int) -> None:
        with self.disk.lock:
            if term > self.term:
                self.term, self.is_primary = term, False
                self.save()

    def _reset_election_timer(self) -> None:
        timeout = ELECTION_TIMEOUT * random.uniform(1, 2)
        self._election_deadline = time.monotonic() + timeout

    def _require_primary(self) -> None:
        if not self.is_primary:
            raise Refused("moved", f"{self.name} is not slot {self.slot}'s primary")

    def _collect_votes(self, state: State, operation: str, ballot: Json) -> None:
        granted = self._ask(state, state.voters(), operation, ballot)
        if not state.is_quorum(granted):
            raise Refused("not_elected", f"only {sorted(granted)} gave a {operation}")

    def call_peer(self, name: str, address: str, operation: str, request: Json) -> Json:
        header: Json = {"identity": [*self.disk.identity[:2], name], "slot": self.slot}
        return call(address, operation, PEER_TIMEOUT, **header, **request)

    def _ask(
        self,
        state: State,
        members: Iterable[str],
        operation: str,
        request: Json,
        awaited: str | None = None,
    ) -> set[str]:
        """Returns the members that agreed, as soon as they are a quorum."""
        answers: SimpleQueue[tuple[str, bool]] = SimpleQueue()

        def ask(name: str) -> None:
            try:
                reply = self.call_peer(name, state.addresses[name], operation, request)
            except Refused, OSError:
                answers.put((name, False))
            else:
                self._observe_term(reply["term"])
                answers.put((name, reply["agrees"]))

        agreed, pending = {self.name}, set(members) - {self.name}
        for name in pending:
            threading.Thread(target=ask, args=[name], daemon=True).start()
        while pending and (awaited in pending or not state.is_quorum(agreed)):
            name, agrees = answers.get()
            pending.remove(name)
            if agrees:
                agreed.add(name)
        return agreed
