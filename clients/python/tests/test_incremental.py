"""A table that is built on the previous one equals one that is built from its snapshot alone."""

import copy
import unittest
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any
from unittest import mock

from annulus import Refused, Table, delta, snapshot
from annulus.client import difference
from annulus.messages import SWITCHED, WRITING
from annulus.packing import NONE
from annulus.wire import Malformed

from .common import opened
from .history import (
    Entry,
    Follower,
    Handles,
    Move,
    Ring,
    delta_of,
    publish,
    random_ring,
    random_set,
)

UNKNOWN_STATE = 99


def replaced(items: Sequence[Any], at: int, item: object) -> list[Any]:
    return [*items[:at], item, *items[at + 1 :]]


def changes_of(ring: Ring, random: Random) -> dict[str, Callable[[], Ring]]:
    """Changes of a ring, some of which make it invalid."""
    members, sets, rf, move = ring
    at, slot = random.randrange(len(members)), random.randrange(len(sets))
    member, others = members[at], [*members[:at], *members[at + 1 :]]
    newcomer = Entry(f"m{random.randrange(10**9)}", random.randrange(300))

    def altered(**fields: Any) -> Ring:
        return ring._replace(members=replaced(members, at, member._replace(**fields)))

    def assigned(handles: Handles) -> Ring:
        return ring._replace(sets=replaced(sets, slot, handles))

    def evicted(handles: Handles) -> Handles:
        if member.handle in handles:
            return random_set(random, others, len(handles))
        return handles

    def begun(share: float, new_rf: int | None) -> Ring:
        slots = [slot for slot in range(len(sets)) if random.random() < share]
        target = {slot: random_set(random, members, new_rf or rf) for slot in slots}
        return ring._replace(move=Move(target, rf=new_rf))

    always: dict[str, Callable[[], Ring]] = {
        "join": lambda: ring._replace(members=[*members, newcomer]),
        "replace": lambda: altered(node_id=newcomer.node_id),
        "alter": lambda: altered(state=random.randint(1, 6), availability=2),
        "service": lambda: altered(service=random.choice(["", "s:1", "s:2", "bad"])),
        "unknown state": lambda: altered(state=UNKNOWN_STATE),
        "join in unknown state": lambda: ring._replace(
            members=[*members, newcomer._replace(state=UNKNOWN_STATE)]
        ),
        "new handle": lambda: altered(handle=newcomer.handle),
        "vanish": lambda: ring._replace(members=others),
        "leave": lambda: ring._replace(members=others, sets=list(map(evicted, sets))),
        "reassign": lambda: assigned(
            random_set(random, members, random.randint(0, rf))
        ),
        "stray handle": lambda: assigned((newcomer.handle,)),
        "handle twice": lambda: assigned((member.handle, member.handle)),
        "new target": lambda: begun(0.6, None),
    }
    if move is None:
        count = 16 if len(sets) == 2_048 else 2_048
        return {
            **always,
            "convert": lambda: ring._replace(sets=(list(sets) * 128)[:count]),
            "new rf": lambda: begun(1, random.randint(2, 4)),
        }

    def moved(**fields: Any) -> Ring:
        return ring._replace(move=move._replace(**fields))

    def finished(share: float) -> list[Handles]:
        return [
            move.target.get(slot, handles) if random.random() < share else handles
            for slot, handles in enumerate(sets)
        ]

    return {
        **always,
        "step": lambda: moved(step=random.choice([1, WRITING, 6, 9])),
        "switch": lambda: moved(step=SWITCHED),
        "finish some": lambda: ring._replace(sets=finished(0 if move.rf else 0.25)),
        "retarget": lambda: moved(
            target={**move.target, slot: random_set(random, members, 2)}
        ),
        "empty target": lambda: moved(target={**move.target, slot: ()}),
        "stray target": lambda: moved(target={**move.target, slot: (newcomer.handle,)}),
        "miscount": lambda: moved(miscount=1),
        "abort": lambda: ring._replace(move=None),
        "settle": lambda: Ring(members, finished(1), move.rf or rf),
    }


def attempt(action: Callable[[], Any]) -> tuple[Any, tuple[str, str] | None]:
    """The result, or the reason and text of the refusal."""
    try:
        return action(), None
    except Refused as refused:
        return None, (refused.why, str(refused))


def contents(table: Table) -> tuple[object, ...]:
    return table.snapshot, table.lists, table.services, table.place


def apply_change(client: Follower, ring: Ring, **fields: Any) -> Table:
    """Sends the delta from ``ring``, which the client holds, to the changed ring."""
    held = client.table()
    before = publish(ring)._replace(epoch=held.place.epoch, message=held.message)
    client.take_delta(delta_of(before, publish(ring._replace(**fields), before)))
    return client.table()


class Incremental(unittest.TestCase):
    def follow(self, ring: Ring) -> Follower:
        client = Follower(publish(ring).message)
        self.addCleanup(client.close)
        return client

    def test_random_deltas_give_the_table_or_refusal_of_their_snapshots(self) -> None:
        outcomes = {name for seed in (1, 2, 3) for name in self.run_history(seed)}
        wanted = {"join", "leave", "alter", "service", "switch", "finish some"}
        wanted |= {"retarget", "settle", "convert", "new rf"}
        wanted |= {"sense", "malformed", "unknown_state"}
        self.assertEqual(wanted - outcomes, set())

    def run_history(self, seed: int) -> set[str]:
        random, outcomes = Random(seed), set()
        held = publish(random_ring(random, 12, 11))
        client, full = self.follow(held.ring), opened(held.message)
        for number in range(70):
            name, change = random.choice(list(changes_of(held.ring, random).items()))
            label = f"seed {seed}, round {number}, {name}"
            after, before = publish(change(), held), client.table()
            take = partial(client.take_full, after.message)
            old, new = held.ring, after.ring
            if (old.rf, len(old.sets)) == (new.rf, len(new.sets)):
                take = partial(client.take_delta, delta_of(held, after))
            expected, refusal = attempt(partial(opened, after.message, before.place))
            self.assertEqual(attempt(take)[1], refusal, label)
            self.assertTrue(contents(before) == contents(full), label)
            outcomes.add(refusal[0] if refusal else name)
            table = client.table()
            if refusal:
                self.assertIs(table, before, label)
                continue
            self.assertTrue(contents(table) == contents(expected), label)
            self.assertEqual(difference(before, table), difference(full, expected))
            self.assert_read_sets(table, new)
            held, full = after, expected
        return outcomes

    def assert_read_sets(self, table: Table, ring: Ring) -> None:
        switched = ring.move.target if ring.move and ring.move.step == SWITCHED else {}
        found = [tuple(node.handle for node in nodes) for nodes in table.lists]
        self.assertTrue(found == [switched.get(*pair) for pair in enumerate(ring.sets)])

    def test_a_delta_with_a_flipped_byte_is_refused_as_its_snapshot_is(self) -> None:
        ring = random_ring(Random(1), 5, 3)._replace(move=Move({1: (0, 1)}))
        joined = ring._replace(
            members=[*ring.members, Entry("n9", 9)], sets=replaced(ring.sets, 2, (9,))
        )
        good, refused = delta_of(publish(ring), publish(joined, publish(ring))), 0
        for at, byte in enumerate(good):
            client = self.follow(ring)
            try:
                message = client.assemble(bytes(replaced(good, at, byte ^ 1)))
            except Malformed, Refused:
                continue
            _, refusal = attempt(partial(opened, message, client.table().place))
            self.assertEqual(attempt(partial(client.take_full, message))[1], refusal)
            refused += refusal is not None
        self.assertGreater(refused, len(good) / 3)

    def test_a_member_cannot_leave_while_an_unchanged_target_names_it(self) -> None:
        members, sets, _, _ = random_ring(Random(1), 5, 3)
        ring = Ring([*members, Entry("n9", 9)], sets, move=Move({1: (9,)}))
        with self.assertRaisesRegex(Refused, "slot 1 names a handle that no member"):
            apply_change(self.follow(ring), ring, members=members)

    def test_a_finished_slot_is_not_moving_until_its_replicas_differ_again(
        self,
    ) -> None:
        members = random_ring(Random(1), 5, 1).members
        for step in (WRITING, SWITCHED):
            move = Move({0: (2, 1), 1: (3, 1)}, step)
            ring = Ring(members, [(0, 1), (0, 1)], move=move)
            client = self.follow(ring)
            key, finished = client.slot_key(0), ring._replace(sets=[(2, 1), (0, 1)])
            table = apply_change(client, ring, sets=finished.sets)
            self.assertEqual(list(table.snapshot.transition.slots), [1])
            self.assertEqual(list(table.snapshot.transition.flat), [3, 1, NONE])
            self.assertEqual(table.route(key).write_set, table.route(key).read_set)
            self.assertEqual([node.handle for node in table.lists[0]], [2, 1])
            self.assertEqual(contents(copy.deepcopy(table)), contents(table))
            table = apply_change(client, finished, sets=[(4, 1), (0, 1)])
            self.assertEqual(list(table.snapshot.transition.slots), [0, 1])
            writers = table.route(key).write_set
            self.assertEqual([node.handle for node in writers], [4, 1, 2])

    def test_a_delta_handles_only_the_sections_that_it_changes(self) -> None:
        ring = random_ring(Random(1), 12, 12)._replace(move=Move({5: (0,)}))
        client, held = self.follow(ring), publish(ring)
        joined = ring._replace(
            members=[*ring.members, Entry("first", 12)],
            sets=replaced(ring.sets, 0, (12,)),
        )
        raw, before = delta_of(held, publish(joined, held)), client.table()
        with (
            mock.patch.object(delta, "pack", wraps=delta.pack) as encode,
            mock.patch.object(snapshot, "_section", wraps=snapshot._section) as decode,
            mock.patch.object(snapshot, "_digest", wraps=snapshot._digest) as digest,
        ):
            client.take_delta(raw)
        # The header, the new member and one section of slots.
        calls = (encode.call_count, decode.call_count, digest.call_count)
        self.assertEqual(calls, (1, 3, 3))
        self.assertIs(client.table().lists[1], before.lists[1])

    def test_a_table_keeps_no_earlier_table_in_memory(self) -> None:
        ring = random_ring(Random(1), 12, 4)
        client = self.follow(ring)
        table = weakref.ref(client.table())
        flat = weakref.ref(client.table().snapshot.flat)
        apply_change(client, ring, sets=replaced(ring.sets, 0, (0,)))
        self.assertEqual((table(), flat()), (None, None))
