"""Reads each key from the first of its replicas that can serve it."""

import contextlib
from collections import defaultdict
from collections.abc import Iterable, Iterator

import redis

from .deadline import Deadline
from .messages import COPYING
from .redis_fence import (
    MAX_KEYS,
    Disconnected,
    Entry,
    Queued,
    Request,
    Retryable,
    Stale,
    Target,
    Unreachable,
    Unready,
)
from .redis_ring import Ring, View
from .route import Route
from .snapshot import Member


async def read(ring: Ring, keys: list[bytes]) -> dict[bytes, bytes | None]:
    """The values by key. A key that missed is absent or None."""
    deadline = await ring.start()
    while True:
        view = await ring.view()
        try:
            return await _attempt(ring, view, deadline, keys)
        except Retryable as error:
            await ring.io.refresh(view.table.place, deadline.next_pause())
            if not deadline.left():
                raise ring.timed_out(error) from error.__cause__


async def _attempt(
    ring: Ring, view: View, deadline: Deadline, keys: list[bytes]
) -> dict[bytes, bytes | None]:
    table = view.table
    entries = [Entry(key, table.route(key)) for key in dict.fromkeys(keys)]
    candidates = {entry.key: _readers(entry.route) for entry in entries}
    values: dict[bytes, bytes | None] = {}
    unready: set[bytes] = set()
    dead: dict[Target, Unreachable] = {}
    failures: dict[bytes, Unreachable] = {}
    while pending := [e for e in entries if e.key not in values and candidates[e.key]]:
        choices = ((candidates[entry.key].pop(0), entry) for entry in pending)
        for target, batch in _batches(view, choices):
            names = [entry.key for entry in batch]
            if target not in dead:
                _check(deadline, target)
                try:
                    found = await ring.server(target).read(target, batch, deadline)
                    values.update(zip(names, found))
                except Unready:
                    unready.update(names)
                except Unreachable as error:
                    dead[target] = error
            if target in dead and not _is_miss(ring, target, dead[target]):
                failures.update(dict.fromkeys(names, dead[target]))
    if unanswered := candidates.keys() - values.keys():
        if await ring.io.refresh(table.place, 0):
            raise Stale("the ring changed during the read")
        for failure in failures.values():
            if isinstance(failure, Queued):
                raise failure
        if (unanswered & failures.keys()) - unready:
            raise redis.ConnectionError("; ".join(map(str, dead.values())))
    transition = table.snapshot.transition
    if transition is not None and transition.step == COPYING:
        hits = [entry for entry in entries if values.get(entry.key) is not None]
        await _probe(ring, view, deadline, hits)
    return values


def _is_miss(ring: Ring, target: Target, error: Unreachable) -> bool:
    """Whether a server's failure makes its keys miss, instead of failing the read."""
    return isinstance(error, Disconnected) and (target.down or ring.miss_on_failure)


async def _probe(ring: Ring, view: View, deadline: Deadline, hits: list[Entry]) -> None:
    """Lets incoming servers measure the hit ratio they would have."""
    incoming = (
        (node, entry)
        for entry in hits
        for node in entry.route.write_set
        if node.up and node not in entry.route.read_set
    )
    for target, batch in _batches(view, incoming):
        with contextlib.suppress(Retryable, redis.RedisError):
            _check(deadline, target)
            await ring.server(target).run(target, [Request(b"probe", batch)], deadline)


def _check(deadline: Deadline, target: Target) -> None:
    if not deadline.left():
        raise Retryable(f"no time left to ask {target.node_id}")


def _readers(route: Route) -> list[Member]:
    """Writers skip a replica that is down, unless it is the owner, so readers must too."""
    up = [node for node in route.read_set if node.up]
    return up if route.owner.up else [*up, route.owner]


def _batches(
    view: View, pairs: Iterable[tuple[Member, Entry]]
) -> Iterator[tuple[Target, list[Entry]]]:
    groups = defaultdict(list)
    for node, entry in pairs:
        groups[node].append(entry)
    for node, entries in groups.items():
        for at in range(0, len(entries), MAX_KEYS):
            yield view.target(node), entries[at : at + MAX_KEYS]
