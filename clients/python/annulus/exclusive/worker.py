"""Runs the application's code for as long as a slot is owned."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

from .flight import Admission, Ownership
from .tasks import first_of, invoke

log = logging.getLogger("annulus.exclusive")

RETRY_DELAY = 1.0


@dataclass(frozen=True)
class Work:
    gained: Callable[[Ownership], object] | None
    run: Callable[[Ownership], Awaitable[object]] | None
    lost: Callable[[Ownership], object] | None


class Host(Protocol):
    """What a worker needs from the process's state."""

    served: dict[int, Ownership]

    def leased(self) -> bool: ...
    def has_requests(self, slot: int) -> bool: ...
    def begin(self, admission: Admission) -> Admission: ...
    def finish(self, admission: Admission) -> None: ...
    def notify(self) -> None: ...
    def report(self, problem: str) -> None: ...
    async def changed(self) -> None: ...


class SlotWorker:
    """One slot's worker, from ``gained`` to ``lost``."""

    def __init__(self, host: Host, work: Work, ownership: Ownership) -> None:
        self._host, self._work, self.ownership = host, work, ownership
        # Whether `gained` has succeeded, so that requests may run.
        self.is_ready = False
        # Whether the slot or the lease was lost. An aborted release does not count.
        self.is_over = False

    def _is_held(self) -> bool:
        return not self.is_over and self._host.leased()

    def _is_served(self) -> bool:
        return self._is_held() and self.ownership.slot in self._host.served

    async def run(self) -> None:
        if not self._is_served() or not await self._gain():
            return
        self.is_ready = True
        self._host.notify()
        while self._is_held():
            if self._is_served():
                await self._run_until_leaving()
            elif self._host.has_requests(self.ownership.slot):
                # The slot may yet resume.
                await self._host.changed()
            else:
                break
        self.is_ready = False
        await self._succeeds("lost", self._work.lost)

    async def _gain(self) -> bool:
        flight = self._host.begin(Admission(self.ownership, is_task=True))
        try:
            return await self._repeat("gained", self._work.gained, flight)
        finally:
            self._host.finish(flight)

    async def _run_until_leaving(self) -> None:
        flight = self._host.begin(Admission(self.ownership, is_task=True))
        task = asyncio.create_task(self._repeat("run", self._work.run, flight))
        try:
            await flight.leaving.wait()
        finally:
            task.cancel()
            await asyncio.wait([task])
            self._host.finish(flight)

    async def _repeat(
        self,
        name: str,
        callback: Callable[[Ownership], object] | None,
        flight: Admission,
    ) -> bool:
        while not flight.leaving.is_set():
            if await self._succeeds(name, callback):
                return True
            await first_of(flight.leaving.wait(), asyncio.sleep(RETRY_DELAY))
        return False

    async def _succeeds(
        self, name: str, callback: Callable[[Ownership], object] | None
    ) -> bool:
        try:
            if callback is not None:
                await invoke(callback, self.ownership)
        except Exception as error:
            what = f"{name} of slot {self.ownership.slot} failed"
            log.exception(what)
            self._host.report(f"{what}: {error!r:.150}")
            return False
        return True
