"""One member of the store. Usage: python -m replicated.store FILE PORT SLOTS"""

import json
import socketserver
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from replicated.consensus import Disk, Replica, State
from replicated.wire import Json, Refused, encode

PEER_OPERATIONS = {"pre_vote", "vote", "append"}
CLIENT_OPERATIONS = {"get", "put", "inspect"}


def require(condition: object, otherwise: str, code: str = "refused") -> None:
    if not condition:
        raise Refused(code, otherwise)


def check_token(token: list[int], stored: list[int]) -> None:
    if token < stored:
        details = {"generation": stored[0], "counter": stored[1]}
        raise Refused("stale_token", f"{token} < {stored}", stored_token=details)


class Slot:
    """The requests that clients and movers send about one slot."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica

    def get(self, key: str) -> Json:
        with self._serving():
            return {"value": self.replica.commit().rows.get(key)}

    def put(self, key: str, value: str) -> None:
        with self._serving() as state:
            self.replica.commit(rows=state.rows | {key: value})

    def inspect(self) -> Json:
        """The newest state. A quorum confirms that this member is still the primary."""
        with self.replica.as_primary():
            return vars(self.replica.commit())

    # These steps of a task run on the primary, and store the token in the register.

    def add_learner(self, token: list[int], target: str, address: str) -> None:
        with self._task(token) as state:
            require(not state.is_fenced, "the slot is fenced")
            require(target not in state.voters(), f"{target} is already a replica")
            addresses = state.addresses | {target: address}
            self.replica.commit(
                target, token=token, learner=target, addresses=addresses
            )

    def catch_up(self, token: list[int], target: str | None) -> None:
        with self._task(token) as state:
            require(not state.is_fenced, "the slot is fenced")
            self._require_learner(state, target)
            self.replica.commit(target, token=token)

    def fence(self, token: list[int], target: str | None, new: list[str]) -> None:
        with self._task(token) as state:
            self._require_learner(state, target)
            is_fenced = new[0] != self.replica.name
            self.replica.commit(target, token=token, is_fenced=is_fenced)

    def unfence(self, token: list[int]) -> None:
        with self._task(token):
            self.replica.commit(token=token, is_fenced=False)

    def cancel(self, token: list[int]) -> None:
        with self._task(token):
            self.replica.commit(token=token, is_fenced=False, learner=None)

    def hand_over(self, token: list[int], new: list[str]) -> None:
        """Enters the joint replica set, and has `new[0]` elected in it."""
        replica, owner = self.replica, new[0]
        with self._task(token) as state:
            require(state.recipients() >= set(new), "a new replica has no copy")
            is_same_change = set(state.next_replicas) in (set(), set(new))
            require(is_same_change, "the slot is changing to another replica set")
            state = replica.commit(owner, token=token, next_replicas=new)
            if owner != replica.name:
                request = {"version": state.version}
                try:
                    replica.call_peer(owner, state.addresses[owner], "elect", request)
                except OSError as error:
                    raise Refused("not_elected", f"{owner}: {error}") from None

    def elect(self, version: list[int]) -> None:
        self.replica.campaign(version)

    def activate(self, token: list[int], new: list[str]) -> Json:
        """Leaves the joint replica set, and serves."""
        with self._task(token) as state:
            require(state.next_replicas == new, "the handover has not run")
            committed = self.replica.commit(
                token=token,
                activation=token,
                replicas=new,
                next_replicas=[],
                learner=None,
                is_fenced=False,
            )
            return vars(committed)

    # These steps work on one member's copy, and store the token only there.

    def bootstrap(
        self, token: list[int], new: list[str], addresses: dict[str, str]
    ) -> None:
        """`new` is empty for an unlisted slot."""
        with self._local_task(token) as replica:
            require(new or not replica.state.rows, "an unlisted slot has rows")
            # The other replicas may have elected a primary, which has sent its state.
            if new and not replica.state.replicas:
                replica.state = State(replicas=new, addresses=addresses)

    def stage(self, token: list[int]) -> None:
        """Erases nothing, because the primary's first message replaces the whole copy."""
        with self._local_task(token):
            pass

    def retire(self, token: list[int], committed: Json, erase: bool) -> None:
        """Tells a removed member of its removal, which `committed` proves."""
        with self._local_task(token) as replica:
            replica.learn(State(**committed))
            is_needed = replica.name in replica.state.recipients()
            require(not is_needed, "the copy is in use")
            if erase:
                # The term and version stay, or this member could elect an outdated replica.
                replica.state = replace(replica.state, rows={})

    @staticmethod
    def _require_learner(state: State, target: str | None) -> None:
        require(target in (None, state.learner), f"{target} has no copy", "copy_again")

    @contextmanager
    def _serving(self) -> Iterator[State]:
        with self.replica.as_primary() as state:
            require(not state.is_fenced, "the slot is fenced", "sealed")
            yield state

    @contextmanager
    def _task(self, token: list[int]) -> Iterator[State]:
        with self.replica.as_primary() as state:
            check_token(token, state.token)
            yield state

    @contextmanager
    def _local_task(self, token: list[int]) -> Iterator[Replica]:
        with self.replica.disk.lock:
            check_token(token, self.replica.local_token)
            yield self.replica
            self.replica.local_token = token
            self.replica.save()


class Member(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, path: str, port: int, slot_count: int) -> None:
        self.disk = Disk(path)
        self.replicas = [Replica(self.disk, slot) for slot in range(slot_count)]
        super().__init__(("127.0.0.1", port), Handler)
        for replica in self.replicas:
            threading.Thread(target=replica.run, daemon=True).start()

    def answer(self, request: Json) -> Json:
        operation = request.pop("operation")
        if operation == "status":
            led = [it for it in self.replicas if it.is_primary]
            return {"primary_of": [[it.slot, it.term] for it in led]}
        identity = request.pop("identity", None)
        if identity or operation not in CLIENT_OPERATIONS:
            self._check_identity(identity, operation)
        replica = self.replicas[request.pop("slot")]
        if operation in PEER_OPERATIONS:
            agrees = getattr(replica, operation)(**request)
            return {"agrees": agrees, "term": replica.term}
        return getattr(Slot(replica), operation)(**request) or {}

    def _check_identity(self, identity: list[str], operation: str) -> None:
        disk = self.disk
        with disk.lock:
            # A store without an identity refuses its peers, so it has no rows.
            if not disk.identity and operation in ("bootstrap", "stage"):
                disk.save("identity", identity)
                disk.identity = identity
            if disk.identity or operation != "retire":
                found = disk.identity or "a new store"
                require(found == identity, f"this is {found}, expected {identity}")


class Handler(socketserver.StreamRequestHandler):
    server: Member

    def handle(self) -> None:
        with suppress(ConnectionError):
            line = self.rfile.readline()
            if not line.endswith(b"\n"):
                return
            try:
                reply = self.server.answer(json.loads(line))
            except Refused as error:
                reply = {"code": error.code, "message": error.message, **error.details}
            self.wfile.write(encode(reply))


if __name__ == "__main__":
    Member(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])).serve_forever()
