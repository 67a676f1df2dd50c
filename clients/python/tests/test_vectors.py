"""Every answer that all clients must give alike."""

import tempfile
import unittest
from pathlib import Path

from annulus import REASONS, Client, NoOwner, Refused, delta, hashes, messages, packing
from annulus.wire import Malformed

from .common import NOBODY, cases, opened


class Vectors(unittest.TestCase):
    def test_hashes_match_the_vectors(self):
        seen = set()
        for case in cases("hashes.json"):
            key = bytes.fromhex(case["key"]) * case["times"]
            found = hashes.of(case["hash"])(int(case["seed"], 16), key)
            self.assertEqual("%016x" % found, case["value"], case)
            seen.add(case["hash"])
        self.assertEqual(seen, set(hashes.NAMES))

    def test_slots_are_found_by_the_top_bits(self):
        [ring] = [case for case in cases("slots.json") if case["name"] == "eight slots"]
        found = [case for case in cases("lookups.json") if case["name"] == "eight slots"]
        self.assertTrue(found)
        for case in found:
            slot = int(case["hash"], 16) >> 64 - ring["bits"]
            self.assertEqual(ring["lists"][slot], case["list"], case)

    def test_packing_with_and_without_numpy_and_back(self):
        kept = packing._numpy
        self.addCleanup(setattr, packing, "_numpy", kept)
        for highest in (0, 1, 2, 3, 6, 7, 100, 254, 255, 1000, 65534):
            flat = [n * 7919 % (highest + 1) for n in range(1199)] + [highest]
            bits, data = packing.pack(flat)
            for module in (None, kept):
                packing._numpy = module
                self.assertEqual(list(packing.unpack(data, bits, 1, 1200)), flat)


def sent(case):
    """The message that a case gives."""
    sections = [bytes.fromhex(section) for section in case["sections"]]
    return {
        "format": case["format"], "checksum": bytes.fromhex(case["checksum"]), "sections": sections,
    }


def snapshots():
    return {case["name"]: case for case in cases("snapshots.json")}


def hex64(number):
    return "%016x" % number


def led_to(table, raw):
    """The message that a delta leads to; raises ``Refused``."""
    try:
        message = messages.DELTA.decode(raw)
    except Malformed as error:
        raise Refused("malformed", str(error)) from None
    return delta.apply(table.place, table.message, table.snapshot, message)


class Snapshots(unittest.TestCase):
    def test_every_snapshot_is_taken_and_says_and_routes_what_is_written(self):
        for name, case in snapshots().items():
            with self.subTest(name):
                table = opened(sent(case), ring=case["header"]["ring"])
                snapshot = table.snapshot
                self.assertEqual(self.header(snapshot), case["header"])
                self.assertEqual(self.transition(snapshot.transition), case["transition"])
                self.assertEqual([self.member(one) for one in snapshot.members], case["members"])
                self.assertTrue(case["lookups"])
                for lookup in case["lookups"]:
                    self.assertEqual(self.lookup(table, bytes.fromhex(lookup["key"])), lookup)

    def header(self, snapshot):
        return {
            "cluster": snapshot.cluster_id, "ring": snapshot.ring,
            "generation": hex64(snapshot.generation), "epoch": hex64(snapshot.epoch),
            "previous": snapshot.previous_checksum.hex(),
            "created_at_ms": hex64(snapshot.created_at_ms),
            "placement_version": snapshot.placement_version, "hash": snapshot.hash,
            "seed": hex64(snapshot.seed), "layout": "slots", "slot_bits": snapshot.slot_bits,
            **snapshot.replication._asdict(),
        }

    def transition(self, found):
        return found and {
            "id": hex64(found.id), "step": found.step, "changed": len(found.slots),
            "replication": found.replication and found.replication._asdict(),
        }

    def member(self, found):
        return {
            "id": found.node_id, "incarnation": hex64(found.incarnation), "handle": found.handle,
            "zone": found.zone, "weight": found.weight, "endpoint": found.endpoint,
            "state": found.state, "availability": "up" if found.up else "down",
        }

    def lookup(self, table, key):
        # Not by `Table.lookup`, which raises where nobody owns the slot.
        hashed = hashes.of(table.snapshot.hash)(table.snapshot.seed, key)
        slot = hashed >> 64 - table.snapshot.slot_bits
        nodes = table.lists[slot]
        if nodes:
            self.assertEqual(table.lookup(key)[:1] + table.lookup(key)[3:5], (nodes, hashed, slot))
        else:
            self.assertRaises(NoOwner, table.lookup, key)
        names = [member.node_id for member in nodes]
        return {"key": key.hex(), "hash": hex64(hashed), "slot": slot, "nodes": names}

    def test_every_delta_gives_the_bytes_of_the_full_snapshot(self):
        named = snapshots()
        for case in cases("deltas.json"):
            with self.subTest(case["name"]):
                base = opened(sent(named[case["base"]]), ring=named[case["base"]]["header"]["ring"])
                message = led_to(base, bytes.fromhex(case["delta"]))
                self.assertEqual(message, sent(named[case["to"]]))
                opened(message, held=base.place, ring=base.snapshot.ring)


class Refusals(unittest.TestCase):
    """Through the client's own door; one that holds the same serves all cases, as none may change it."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder, self.clients, self.snapshots = Path(folder.name), {}, snapshots()

    def client(self, case):
        key = case["ring"], case["cluster"], case["held"]
        if key not in self.clients:
            # Port 9 is "discard", which no machine serves any more: without a file somebody must be named.
            file, endpoints = None, NOBODY
            if case["held"] is not None:
                file, endpoints = self.folder / str(len(self.clients)), []
                file.write_bytes(messages.SNAPSHOT_BYTES.encode(sent(self.snapshots[case["held"]])))
            client = Client(endpoints, case["ring"], file=file, cluster_id=case["cluster"])
            self.addCleanup(client.close)
            self.clients[key] = client, client._table
        return self.clients[key]

    def test_everything_is_refused_for_its_reason_and_changes_nothing(self):
        seen = set()
        for case in cases("refusals.json"):
            with self.subTest(case["name"]):
                client, table = self.client(case)
                with self.assertRaises(Refused) as refused:
                    if case["kind"] == "delta":
                        message = led_to(table, bytes.fromhex(case["delta"]))
                    else:
                        message = sent(case)
                    client._offer(message, "test", 0.0)
                self.assertEqual(refused.exception.why, case["why"], refused.exception)
                seen.add(case["why"])
                self.assertIs(client._table, table)
                if table is not None:
                    held = self.snapshots[case["held"]]
                    self.assertEqual(table.message, sent(held))
        self.assertEqual(seen, set(REASONS))
