import unittest

from annulus import Refused

from .common import cases, fixture, opened, with_section
from .test_vectors import hex64, led_to, sent


def with_tokens(*members):
    """A table whose first members have these packed tokens."""
    message = fixture()
    for at, packed in enumerate(members, 1):
        field = bytes([9 << 3 | 2, len(packed), *packed])
        message = with_section(message, at, message["sections"][at] + field)
    return opened(message)


class Placements(unittest.TestCase):
    def test_strategies_and_tokens_match_the_vectors(self):
        table = None
        for case in cases("strategies.json"):
            with self.subTest(case["name"]):
                if case["delta"]:
                    self.assertEqual(
                        led_to(table, bytes.fromhex(case["delta"])), sent(case)
                    )
                table = opened(sent(case))
                for field in ("strategy", "token_count", "buckets"):
                    self.assertEqual(getattr(table.placement, field), case[field])
                tokens = {
                    node: list(map(hex64, own))
                    for node, own in table.placement.tokens.items()
                }
                self.assertEqual(tokens, case["tokens"])
                for lookup in case["lookups"]:
                    key = bytes.fromhex(lookup["key"])
                    nodes = [node.node_id for node in table.lookup(key).nodes]
                    self.assertEqual(nodes, lookup["nodes"])
                    found = table.token_of(key)
                    expected = case["slot_tokens"][lookup["slot"]]
                    self.assertEqual(
                        found and [hex64(found.token), found.node_id], expected
                    )

    def test_a_slots_ring_has_no_tokens(self):
        self.assertEqual(with_tokens().placement, ("slots", 0, {}, {}))

    def test_equal_tokens_go_to_the_first_node(self):
        self.assertEqual(with_tokens([5], [5]).token_of(b"k"), (5, "a"))

    def test_malformed_tokens_do_not_affect_routing(self):
        for packed in ([2, 1], [0x80]):
            table = with_tokens(packed)
            self.assertEqual(table.lookup(b"k"), with_tokens().lookup(b"k"))
            self.assertRaises(Refused, table.token_of, b"k")
