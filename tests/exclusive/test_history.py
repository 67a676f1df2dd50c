"""The checker accepts correct histories and rejects each kind of violation."""

import unittest
from dataclasses import replace

from history import Operation, Outcome, violations


def ack(start: float, count: int, port: int = 1, term: int = 5) -> Operation:
    """An increment that takes one second."""
    return Operation(
        "a",
        0,
        start,
        start + 1,
        Outcome.ACKNOWLEDGED,
        port=port,
        token=(1, term),
        count=count,
    )


def read(start: float, count: int) -> Operation:
    return replace(ack(start, count), increment=False)


UNKNOWN = Operation("a", 0, 0)
REFUSED = Operation("a", 0, 0, 1, Outcome.NOT_APPLIED)


class CheckerTest(unittest.TestCase):
    def assert_finds(self, text: str, *history: Operation, lossy: bool = False) -> None:
        self.assertIn(text, "\n".join(violations(history, [0] if lossy else [])))

    def test_handover_with_overlapping_requests_passes(self) -> None:
        history = [ack(0, 2, port=2, term=6), ack(0.5, 1), ack(2, 3, port=2, term=6)]
        self.assertEqual(violations(history), [])

    def test_unknown_outcome_may_or_may_not_count(self) -> None:
        for count in [1, 2]:
            self.assertEqual(violations([UNKNOWN, ack(2, count), read(4, count)]), [])

    def test_slots_have_separate_owners_and_terms(self) -> None:
        other = replace(ack(2, 1, port=2, term=4), key="b", slot=1)
        self.assertEqual(violations([ack(0, 1), other]), [])

    def test_two_owners_in_one_term_fail_even_for_different_keys(self) -> None:
        other = replace(ack(0, 1, port=2), key="b")
        self.assert_finds("two owners", ack(0, 1), other, lossy=True)

    def test_earlier_owner_that_acknowledges_again_fails(self) -> None:
        history = [ack(0, 1, port=2, term=6), ack(0.5, 1), ack(2, 2)]
        self.assert_finds("went backward", *history, lossy=True)

    def test_generation_outranks_term(self) -> None:
        restored = replace(ack(0, 1, port=2), token=(2, 1))
        self.assert_finds("went backward", restored, ack(2, 2))

    def test_duplicate_count_fails(self) -> None:
        self.assert_finds("acknowledged twice", ack(0, 1), ack(0.5, 1))

    def test_increment_missing_from_a_later_read_fails(self) -> None:
        self.assert_finds("was lost", ack(0, 1), ack(2, 2), read(4, 1))

    def test_unknown_outcome_does_not_hide_a_loss(self) -> None:
        self.assert_finds("was lost", UNKNOWN, ack(2, 2), ack(4, 1))

    def test_request_that_counts_twice_fails(self) -> None:
        self.assert_finds("impossible", ack(0, 1), ack(2, 3))

    def test_refused_request_that_counts_fails(self) -> None:
        self.assert_finds("impossible", REFUSED, read(2, 1))

    def test_only_a_lossy_slot_may_start_again(self) -> None:
        history = [ack(0, 1), ack(2, 1, port=2, term=6)]
        self.assertEqual(violations(history, [0]), [])
        self.assertNotEqual(violations(history, [1]), [])
