"""The session, lease, routes and slots of one process.

Everything runs on one event loop, so the code between two awaits is atomic.
"""

import asyncio
import contextlib
import math
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass

from .flight import Admission, Ownership
from .hold import Line
from .messages import HookError, Identity, Node, Routes
from .secret import Secrets
from .stop import Stop
from .tally import Tally
from .tasks import invoke, is_async, to_completion
from .worker import SlotWorker, Work, log

# A bulk copy in a thread skips a slot that has a request older than this many seconds.
EXPORT_DRAIN_TIMEOUT = 0.5
# For how many seconds `lease` reports a worker's failure.
REPORT_TIME = 10.0


def now_ms() -> int:
    """The lease clock, which counts system sleep on Linux and macOS."""
    if sys.platform == "linux":
        nanoseconds = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    elif sys.platform == "darwin":
        nanoseconds = time.clock_gettime_ns(time.CLOCK_MONOTONIC)
    else:
        nanoseconds = time.monotonic_ns()
    return nanoseconds // 1_000_000


@dataclass(frozen=True)
class Callbacks:
    export: Callable[[int], object] | None
    import_: Callable[[int, bytes], object] | None
    drop: Callable[[int], object] | None


class State:
    def __init__(
        self, callbacks: Callbacks, work: Work | None = None, has_tls: bool = False
    ) -> None:
        self.pid = os.getpid()
        self.instance = secrets.token_hex(16)
        self.session = ""
        self.identity: Identity | None = None
        self.routes = Routes(0, 0, [])
        self.served: dict[int, Ownership] = {}
        # Of the last import, for slots that were not served or deleted since.
        self.digests: dict[int, str] = {}
        self.tally = Tally()
        self.lines: dict[bytes, Line] = {}
        self.secrets = Secrets(has_tls)
        self.stateless = callbacks.export is None
        # Set by the shutdown call.
        self.stop: Stop | None = None
        # The sidecar's answer to `stopping`: why it cannot drain, or "" once it has.
        self.drain_error: str | None = None
        self.last_lease_call = -math.inf
        self._callbacks = callbacks
        self._work = work
        self._problem = ("", -math.inf)
        # Slots whose worker is in a task for which a handover no longer waits.
        self._abandoned_workers: set[int] = set()
        self._workers: dict[int, SlotWorker] = {}
        self._sessions = 0
        self._expiry: asyncio.TimerHandle | None = None
        self._lease_end_ms = 0
        # The term that a slot's state belongs to. None: a copy, or partly deleted.
        self._state_terms: dict[int, int | None] = {}
        self._in_flight: dict[int, set[Admission]] = {}
        # The lock that `attach` waits for: the slot being imported or deleted.
        self._changing: int | None = None
        self._exporting: set[int] = set()
        # Slots that admit no request because a thread is exporting them.
        self._paused: set[int] = set()
        self._waiters: set[asyncio.Future[None]] = set()

    async def changed(
        self, timeout: float | None = None, *others: asyncio.Future[None]
    ) -> None:
        """Returns when the state may have changed, or at the timeout or ``others``."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            await asyncio.wait(
                [waiter, *others], timeout=timeout, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            self._waiters.discard(waiter)

    def notify(self) -> None:
        while self._waiters:
            self._waiters.pop().set_result(None)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self.changed()

    async def _until_in_session(
        self, session: str, condition: Callable[[], bool]
    ) -> None:
        await self._until(lambda: session != self.session or condition())
        self.check_session(session)

    # Lease and routes

    def leased(self) -> bool:
        return now_ms() < self._lease_end_ms

    def extend_lease(self, end_ms: int) -> None:
        if end_ms <= max(self._lease_end_ms, now_ms()):
            return
        if has_lapsed := not self.leased():
            # After a freeze, this call may run before the timer does.
            self._watch_expiry()
        self._lease_end_ms = end_ms
        self._watch_expiry()
        for slot in self.served if has_lapsed else ():
            self._start_worker(slot)
        self.notify()

    def _watch_expiry(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        if (left_ms := self._lease_end_ms - now_ms()) > 0:
            loop = asyncio.get_running_loop()
            self._expiry = loop.call_later(left_ms / 1000, self._watch_expiry)
            return
        for worker in self._workers.values():
            worker.is_over = True
        for admissions in self._in_flight.values():
            for admission in admissions:
                admission.cut_off()
        self.notify()

    def update_routes(self, routes: Routes) -> None:
        if routes.version >= self.routes.version:
            self.routes = routes
            self.notify()

    # Requests

    def admit(self, slot: int, grace: float | None = None) -> Admission | None:
        """Counts a request as in flight until ``finish``, if it may run now."""
        if slot not in self.served or slot in self._paused or not self.leased():
            return None
        worker = self._workers.get(slot)
        if self._work and not (worker and worker.is_ready and not worker.is_over):
            return None
        return self.begin(Admission(self.served[slot], grace))

    def begin(self, admission: Admission) -> Admission:
        self._in_flight.setdefault(admission.ownership.slot, set()).add(admission)
        return admission

    def admissions(self, slot: int) -> Iterable[Admission]:
        return self._in_flight.get(slot, ())

    def has_requests(self, slot: int) -> bool:
        return slot in self._in_flight

    def _is_busy(self, slot: int) -> bool:
        has_worker = slot in self._workers and slot not in self._abandoned_workers
        return slot in self._in_flight or has_worker

    def _revoke(self, slot: int) -> None:
        if worker := self._workers.get(slot):
            worker.is_over = True
        for admission in self.admissions(slot):
            admission.revoked = True
            admission.cut_off()

    def report(self, problem: str) -> None:
        self._problem = (problem, time.monotonic() + REPORT_TIME)

    def problem(self) -> dict[str, str]:
        """The field of a response to ``lease``, if a worker has just failed."""
        text, until = self._problem
        return {"problem": text} if time.monotonic() < until else {}

    def _start_worker(self, slot: int) -> None:
        # A thread that exports the slot must not see it change.
        is_free = slot not in self._workers and slot not in self._paused
        may_start = slot in self.served and is_free
        if self._work and may_start and self.leased():
            self._workers[slot] = SlotWorker(self, self._work, self.served[slot])
            to_completion(self._run_worker(slot))

    async def _run_worker(self, slot: int) -> None:
        await self._workers[slot].run()
        del self._workers[slot]
        self._start_worker(slot)
        self.notify()

    def finish(self, admission: Admission) -> None:
        slot = admission.ownership.slot
        if not admission.is_task:
            busy_ns = time.perf_counter_ns() - admission.started_ns
            self.tally.add(slot, admission.cost, busy_ns)
        else:
            self._abandoned_workers.discard(slot)
        if admission in self.admissions(slot):
            self._forget(admission)

    def abandon_requests(self) -> None:
        """Stops waiting for what has ignored its signal. It can no longer respond.

        The process is about to exit, so waiting would lose the slot's state.
        """
        running = [flight for slot in self._in_flight.values() for flight in slot]
        overdue = [flight for flight in running if flight.has_ignored_signal]
        for admission in overdue:
            admission.revoked = True
            admission.cut_off()
            if admission.is_task:
                self._abandoned_workers.add(admission.ownership.slot)
            self._forget(admission)
        if overdue:
            log.warning(
                "abandoned %d request(s) that ignored their signal", len(overdue)
            )

    def _forget(self, admission: Admission) -> None:
        slot = admission.ownership.slot
        self._in_flight[slot].remove(admission)
        if not self._in_flight[slot]:
            del self._in_flight[slot]
            if slot not in self.served or slot in self._paused:
                self.notify()

    def other_owner(self, slot: int) -> Node | None:
        """The node to which the routes send the slot, unless that is this node."""
        owners, identity = self.routes.owners, self.identity
        if identity is None or len(owners) != 1 << identity.slot_bits:
            return None
        return None if owners[slot].name == identity.node else owners[slot]

    def slots_left(self) -> int:
        """Counts the slots that are served or routed here, as a released one is."""
        node = self.identity and self.identity.node
        owners = enumerate(self.routes.owners)
        return len({slot for slot, it in owners if it.name == node}.union(self.served))

    # Hooks

    def check_session(self, session: str) -> Identity:
        if self.identity is None or session != self.session:
            raise HookError(
                409, f"session {session!r:.60} is not the current one, {self.session!r}"
            )
        return self.identity

    def check_not_served(self, slots: Iterable[int]) -> None:
        for slot in slots:
            if slot in self.served:
                raise HookError(409, f"slot {slot} is being served")

    def check_released(self, slots: Iterable[int]) -> None:
        for slot in slots:
            self.check_not_served([slot])
            if self._is_busy(slot):
                raise HookError(409, f"slot {slot} has a request in flight")

    async def attach(self, identity: Identity, terms: dict[int, int]) -> str:
        first = asdict(self.identity or identity)
        for name, value in asdict(identity).items():
            if value != first[name]:
                raise HookError(
                    409,
                    f"{name} is {value!r:.50}, but was {first[name]!r:.50} at the "
                    "first attach: restart the service to change it",
                )
        self.identity = identity
        self._sessions += 1
        session = self.session = f"{self.instance}-{self._sessions}"
        for slot, owned in list(self.served.items()):
            if terms.get(slot) != owned.term:
                del self.served[slot]
        # This covers released slots too: their requests may outlast the term.
        for slot in {*self._in_flight, *self._workers}:
            if terms.get(slot) != self._state_terms.get(slot):
                self._revoke(slot)
        self.notify()
        await self._until(lambda: self._changing is None)
        return session

    async def release(
        self, session: str, slots: list[int], wait: float, sidecar_stop: Stop | None
    ) -> list[int]:
        """Returns the slots that are still busy after ``wait`` seconds."""
        self.check_session(session)
        deadline = time.monotonic() + wait
        # Holding new requests would not help these.
        stuck = [s for s in slots if any(one.is_stuck for one in self.admissions(s))]
        if stuck and wait < math.inf:
            return stuck
        for slot in slots:
            self.served.pop(slot, None)
            for admission in self.admissions(slot):
                admission.signal()
        self.notify()
        while slots := list(filter(self._is_busy, slots)):
            if (left := deadline - time.monotonic()) <= 0:
                break
            stop = self.stop or sidecar_stop
            for slot in slots:
                for admission in self.admissions(slot):
                    left = min(left, admission.close_if_overdue(stop))
            await self.changed(None if left == math.inf else left)
            self.check_session(session)
        return slots

    async def gain(
        self, session: str, gained: list[Ownership], reassigned: set[int]
    ) -> None:
        outdated = [
            owned.slot
            for owned in gained
            if owned.slot in reassigned
            and self._state_terms.get(owned.slot, owned.term) != owned.term
        ]
        await self.lose(session, outdated)
        await self._until_in_session(session, lambda: self._changing is None)
        for owned in gained:
            self.served[owned.slot] = owned
            self._state_terms[owned.slot] = owned.term
            self.digests.pop(owned.slot, None)
            # What runs with an outdated token must end.
            if worker := self._workers.get(owned.slot):
                worker.is_over |= worker.ownership != owned
            for admission in self.admissions(owned.slot):
                if admission.ownership.term != owned.term:
                    admission.revoked = True
                    admission.cut_off()
                elif admission.ownership != owned:
                    admission.signal()
            self._start_worker(owned.slot)
        self.notify()

    async def lose(self, session: str, slots: list[int]) -> None:
        self.check_session(session)
        for slot in slots:
            self.served.pop(slot, None)
            self._revoke(slot)
        self.notify()
        for slot in slots:
            await self.replace(session, slot, b"", None)

    async def replace(
        self, session: str, slot: int, data: bytes, digest: str | None
    ) -> None:
        """Deletes the slot's state, then imports ``data`` unless it is empty."""

        def idle() -> bool:
            in_use = self._is_busy(slot) or slot in self._exporting
            return slot in self.served or (self._changing is None and not in_use)

        await self._until_in_session(session, idle)
        self.check_not_served([slot])
        if data and self._callbacks.import_ is None:
            raise HookError(500, f"slot {slot} has state, but import_ is not set")
        self._changing = slot
        self._state_terms[slot] = None
        self.digests.pop(slot, None)
        await to_completion(self._replace(slot, data, digest))

    async def _replace(self, slot: int, data: bytes, digest: str | None) -> None:
        try:
            await _call("drop", self._callbacks.drop, slot)
            if data:
                await _call("import", self._callbacks.import_, slot, data)
            if digest is not None:
                self.digests[slot] = digest
        finally:
            self._changing = None
            self.notify()

    async def export(self, slot: int, is_final: bool) -> bytes:
        if self._callbacks.export is None:
            return b""
        await self._until(
            lambda: self._changing != slot and slot not in self._exporting
        )
        self._exporting.add(slot)
        return await to_completion(self._export(slot, self._callbacks.export, is_final))

    async def _export(
        self, slot: int, export: Callable[[int], object], is_final: bool
    ) -> bytes:
        try:
            if not is_async(export) and not await self._pause(slot):
                if is_final:
                    raise HookError(409, f"slot {slot} has a request in flight")
                # The final copy will find that the slot differs.
                return b""
            data = await _call("export", export, slot)
        finally:
            self._exporting.remove(slot)
            self._paused.discard(slot)
            self._start_worker(slot)
            self.notify()
        if not isinstance(data, (bytes, bytearray, memoryview)):
            found = type(data).__name__
            raise HookError(500, f"export of slot {slot} returned {found}, not bytes")
        return bytes(data)

    async def _pause(self, slot: int) -> bool:
        """Keeps handlers away from a slot whose state a thread is about to read."""
        self._paused.add(slot)
        if self._is_busy(slot) and slot not in self._workers:
            oldest_ns = min(one.started_ns for one in self.admissions(slot))
            age = (time.perf_counter_ns() - oldest_ns) / 1e9
            drained = self._until(lambda: slot not in self._in_flight)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(drained, EXPORT_DRAIN_TIMEOUT - age)
        return not self._is_busy(slot)


async def _call(
    name: str, callback: Callable[..., object] | None, slot: int, *args: object
) -> object:
    if callback is None:
        return None
    try:
        return await invoke(callback, slot, *args)
    except Exception as error:
        log.exception("%s of slot %d failed", name, slot)
        raise HookError(500, f"{name} of slot {slot} failed: {error!r:.150}") from error
