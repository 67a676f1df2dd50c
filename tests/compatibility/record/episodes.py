"""Selects model episodes and merges them into one log, with one ring per episode."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

import features
import scripted
from model import BALANCED, EXCLUSIVE, EXCLUSIVE_BALANCED, Decision, Model

# Episodes 11 to 14 need too many entries or edit the state without a log entry.
CANDIDATES = [*range(11), *range(15, 90), 115, 118, 119, 124, 128, 130]
# More repartitions and moves of single replicas.
CANDIDATES += [*range(133, 400, 16)]
for first in (BALANCED, EXCLUSIVE, EXCLUSIVE_BALANCED):
    CANDIDATES += range(first, first + 10)
# Rejections do not change a ring, so the log keeps only a few of each shape.
MAX_REPEATS = 3
MAX_TICK_MS = 10_000
# One ring stops right after each of these, so the log snapshots hold those states.
STOP_AFTER = [
    "HandOver::Begin",
    "HandOver::Intend",
    "RingCommand::HandOvers",
    "RingCommand::Repartition",
    "RingCommand::BeginCutover",
    "RingCommand::Unseal",
    "RingCommand::Balance",
    "RingCommand::Rebuild",
    "RingCommand::Restart",
    "RingCommand::Reassign",
    "RingCommand::Evacuate",
    "RingCommand::PromoteIncoming",
    "RingCommand::RecordCold",
    "RingCommand::Salvage",
]
# Lifecycle tests of commands and rules that the models rarely or never reach. The log
# has their clusters in full, because a rule can differ where the commands do not.
LIFECYCLE = {
    "availability": [
        "an_outgoing_replica_takes_over_and_only_from_the_joint_step_on_needs_a_rollback",
    ],
    "cache_faults": [
        "a_purged_warm_up_starts_again_once_the_node_is_up_and_ends_warm",
        "a_change_records_the_slots_and_entries_that_it_did_not_move",
    ],
    "contained": [
        "a_dead_member_leaves_a_cache_with_one_replica_at_once_from_level_4",
        "a_second_drain_joins_the_first_instead_of_receiving_its_slots",
        "a_member_that_returns_regains_its_slots_while_a_join_waits_for_a_dead_node",
        "a_new_replica_is_promoted_only_in_place_of_a_switched_owner_that_is_down",
    ],
    "exclusive": ["a_member_with_a_queued_drain_receives_nothing_more"],
    "exclusive::deploys": [
        "a_restarted_service_gets_higher_terms_once_in_its_own_slots",
        "a_removal_records_how_many_slots_started_empty",
        "a_returning_node_may_cancel_an_automatic_removal_but_not_an_operators",
        "an_evacuation_moves_all_slots_of_stopping_members_and_no_others",
    ],
    "foreign_keys": [
        "a_queued_join_or_replacement_is_refused_unless_the_deletion_was_accepted",
    ],
    "salvage": [
        "a_salvaged_change_ends_when_the_dead_nodes_are_removed",
        "pins_follow_a_salvaged_replacement_and_new_ones_are_accepted",
    ],
}


def select(model: Model) -> list[dict[str, Any]]:
    """Returns entries without timestamps that cover all that the candidates cover."""
    logs = list(_lifecycle_logs(model))
    whole = [(number, len(log)) for number, log in enumerate(logs)]
    logs += ([one.entry for one in model.play(number)] for number in CANDIDATES)
    played = {number: _replay(model, log) for number, log in enumerate(logs)}
    covered = {n: [features.covered(one) for one in played[n]] for n in played}
    repeats: Counter[frozenset[str]] = Counter()
    entries: list[dict[str, Any]] = []
    for ring, (number, end) in enumerate([*_prefixes(covered), *whole]):
        for decision in _thin(played[number][:end], repeats):
            _append(entries, _rename(decision, ring, len(entries)))
    return entries


def _lifecycle_logs(model: Model) -> Iterator[list[dict[str, Any]]]:
    """Yields the logs of the tests' clusters that have the merged log's level."""
    for module, tests in LIFECYCLE.items():
        for test in tests:
            logs = model.lifecycle(f"{module}::{test}")
            yield from (log for log in logs if log[1]["command"] == scripted.START[1])


def _replay(model: Model, entries: list[dict[str, Any]]) -> list[Decision]:
    """Returns an episode's decisions at the merged log's feature level."""
    start = [{"wall_ms": 0, "command": command} for command in scripted.START]
    return model.replay(start + entries)[len(start) :]


def _prefixes(covered: dict[int, list[set[str]]]) -> Iterator[tuple[int, int]]:
    """Greedily yields (episode, length), cutting each after its last new feature."""
    for feature in STOP_AFTER:
        end, number = min(
            (length, n)
            for n in covered
            for length, found in enumerate(covered[n], start=1)
            if feature in found
        )
        yield number, end
    totals = {n: set[str]().union(*covered[n]) for n in covered}
    missing = set[str]().union(*totals.values())
    while missing:
        number = max(totals, key=lambda n: len(totals[n] & missing))
        end = 0
        while totals[number] & missing:
            missing -= covered[number][end]
            end += 1
        yield number, end


def _append(entries: list[dict[str, Any]], entry: dict[str, Any]) -> None:
    """Appends an entry, merging consecutive ticks to shorten the log."""
    last = _tick(entries[-1]) if entries else None
    tick = _tick(entry)
    if last and tick and last["elapsed_ms"] + tick["elapsed_ms"] <= MAX_TICK_MS:
        last["elapsed_ms"] += tick["elapsed_ms"]
    else:
        entries.append(entry)


def _tick(entry: dict[str, Any]) -> Any:
    command = entry["command"]
    return command.get("Tick") if isinstance(command, dict) else None


def _thin(
    episode: list[Decision], repeats: Counter[frozenset[str]]
) -> Iterator[Decision]:
    for decision in episode:
        rejection = decision.outcome.get("Rejected")
        if rejection:
            shape = frozenset(features.covered(decision))
            repeats[shape] += 1
            # The merged log is already initialized and would accept such an entry.
            if rejection == "NotInitialised" or repeats[shape] > MAX_REPEATS:
                continue
        elif _ring(decision) not in (None, "test"):
            continue
        yield decision


def _ring(decision: Decision) -> Any:
    command = decision.entry["command"]
    return command["Ring"]["ring"] if "Ring" in command else None


def _rename(decision: Decision, episode: int, index: int) -> dict[str, Any]:
    """Makes the ring name and the request ID unique across episodes."""
    command, request_id = decision.entry["command"], decision.entry["request_id"]
    if _ring(decision) == "test":
        command = {"Ring": command["Ring"] | {"ring": f"episode-{episode}"}}
    if request_id:
        request_id = f"e{episode:07x}{request_id[8:]}"
    elif "Rejected" in decision.outcome:
        # The state stores a rejection only under a request ID.
        request_id = f"d{index:031x}"
    return {"request_id": request_id, "command": command}
