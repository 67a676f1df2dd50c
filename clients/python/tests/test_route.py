"""String keys, hash tags, service addresses and replica sets."""

import unittest

from annulus import NoOwner, messages
from annulus.client import difference

from .common import bent, cases, fixture, opened, why
from .rings import ring


class Routes(unittest.TestCase):
    def test_strings_are_utf8(self):
        table, raw = opened(fixture()), "größe".encode()
        for key in ["größe", raw, bytearray(raw), memoryview(raw)]:
            self.assertEqual(table.lookup(key), table.lookup(raw))
            self.assertEqual(table.owner(key), table.lookup(raw).owner)
        self.assertRaises(TypeError, table.owner, 5)
        self.assertRaises(NoOwner, opened(ring(10, [], rf=1)).owner, "a")

    def test_only_the_first_nonempty_tag_is_hashed(self):
        plain = opened(fixture())
        tagged = opened(bent(fixture(), hash=plain.snapshot.hash + "+tags"))
        tags = {"x{a}{b}": "a", "{{a}}": "{a", "}{a}": "a"}
        for key in [*tags, "{}{a}", "{a", "a}", ""]:
            self.assertEqual(tagged.lookup(key), plain.lookup(tags.get(key, key)))
        self.assertEqual(why(bent(fixture(), hash="xxh3-64+tags+tags")), "unknown_hash")

    def test_service_vectors(self):
        for case in cases("services.json"):
            message = messages.SNAPSHOT_BYTES.decode(bytes.fromhex(case["snapshot"]))
            table = opened(message, ring=case["ring"])
            self.assertEqual(table.services, case["services"])
            for expected in case["lookups"]:
                route = table.route(bytes.fromhex(expected["key"]))
                self.assertEqual(route.slot, expected["slot"])
                self.assertEqual(route.owner.node_id, expected["owner"])
                self.assertEqual(route.service, case["services"].get(expected["owner"]))

    def test_service_addresses_are_validated_and_count_as_changes(self):
        self.assertEqual(why(ring(10, [0], services=["no port", "", ""])), "malformed")
        after = opened(ring(20, [0], services=["", "127.0.0.1:2", ""]))
        self.assertEqual(difference(opened(ring(10, [0])), after).altered, ("n1",))

    def test_sets_follow_the_step(self):
        for step in messages.STEPS:
            route = opened(ring(10, [0, 1], [2, 1], step=step, rf=3)).route("a")
            reads = [node.handle for node in route.read_set]
            writes = [node.handle for node in route.write_set]
            self.assertEqual(reads, [2, 1] if step == 7 else [0, 1])
            self.assertEqual(writes, [0, 1] if step == 1 else [0, 1, 2])
            self.assertEqual(route.under_replicated, step != 7)
