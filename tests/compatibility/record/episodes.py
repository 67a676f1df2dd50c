"""Selects model episodes and merges them into one log, with one ring per episode."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from . import features, scripted
from .model import BALANCED, EXCLUSIVE, EXCLUSIVE_BALANCED, Decision, Model

# Episodes 11 to 14 need too many entries or edit the state without a log entry.
CANDIDATES = [*range(11), *range(15, 90), 115, 118, 119, 124, 128, 130]
# More repartitions and moves of single replicas.
CANDIDATES += [*range(133, 400, 16)]
for first in (BALANCED, EXCLUSIVE, EXCLUSIVE_BALANCED):
    CANDIDATES += range(first, first + 10)
# Rejections do not change a ring, so the log keeps only a few of each shape.
MAX_REPEATS = 3
MAX_TICK_MS = 10_000
# A cluster has at most 256 rings, and the scripted entries need some of them.
MAX_RINGS = 236
# Another ring counts as this many entries: the first number with which the rings fit.
RING_COSTS = [40, 160, 640, 10_000]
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
    "RingCommand::AbortRound",
    "RingCommand::AbortUnreadable",
    "RefillCommand::Plan",
    "ExternalCommand::Claim",
    "ExternalCommand::PlanOwners",
    "ExternalCommand::Stop",
    "ExternalCommand::Recover",
    "ExternalCommand::EvenOwners",
    "ExternalCommand::OpenHandover",
    "ExternalCommand::Redirect",
    "ExternalCommand::Detour",
    "external RingCommand::Balance",
]
# Lifecycle tests of commands and rules that the models rarely or never reach. The log
# has their clusters in full, because a rule can differ where the commands do not.
LIFECYCLE = {
    "auto_removals": [
        "a_node_that_is_back_or_forgotten_is_neither_counted_nor_shown",
        "a_removal_waits_for_a_reboot_only_if_that_saves_entries",
    ],
    "availability": [
        "an_outgoing_replica_takes_over_and_only_from_the_joint_step_on_needs_a_rollback",
    ],
    "cache_balance": [
        "a_switched_round_soaks_and_rolls_back_if_a_new_owner_fails",
        "copying_needs_level_5_and_sizes_need_one_replica_and_reports",
        "each_measure_is_evened_out_and_a_join_keeps_the_result",
    ],
    "cache_drops": [
        "a_join_that_rolls_back_keeps_the_counts_of_its_node",
        "drops_after_the_switch_are_counted_and_do_not_hold_up_the_change",
    ],
    "cache_faults": [
        "a_purged_warm_up_starts_again_once_the_node_is_up_and_ends_warm",
        "a_change_records_the_slots_and_entries_that_it_did_not_move",
    ],
    "contained": [
        "a_dead_member_leaves_a_cache_with_one_replica_at_once",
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
    "failover": [
        "a_failover_is_rejected_until_the_successor_has_the_tails_of_enough_replicas",
    ],
    "foreign_keys": [
        "a_queued_join_or_replacement_is_refused_unless_the_deletion_was_accepted",
    ],
    "refill": [
        "a_planned_change_of_owner_first_brings_over_the_keys_that_a_replica_has_dropped",
        "a_dead_member_can_be_removed_during_a_refill",
        "a_refill_that_runs_out_of_time_or_skips_entries_is_reported_until_one_succeeds",
        "a_rollback_to_an_emptied_replica_refills_it",
        "an_emptied_owner_is_replaced_and_refilled_without_a_warm_up",
        "a_server_that_keeps_restarting_does_not_block_a_change",
        "slots_whose_replicas_are_all_empty_open_cold_and_are_reported_for_an_hour",
    ],
    "salvage": [
        "a_salvaged_change_ends_when_the_dead_nodes_are_removed",
        "pins_follow_a_salvaged_replacement_and_new_ones_are_accepted",
    ],
    "warm_up": ["members_get_a_new_epoch_when_they_must_start_or_stop_copying"],
}
# The same for the model's scenarios of external rings.
EXTERNAL = {
    "external::balance": ["a_round_that_is_turned_off_stops_where_it_stands"],
    "external::changes": [
        "an_abort_after_a_switch_activates_it_and_moves_the_slots_back",
        "an_abort_before_any_switch_leaves_the_map_and_deletes_the_incoming_copy",
    ],
    "external::elections": [
        "a_late_report_cannot_undo_a_confirmation",
        "a_late_report_cannot_undo_an_activation",
        "a_repeated_report_publishes_nothing_and_cancels_no_move",
        "electing_the_outgoing_replica_moves_the_activation_to_a_live_member",
        "an_activation_does_not_wait_for_a_new_owner_that_is_down",
    ],
    "external::failures": [
        "a_dead_joiner_gets_no_slot_and_its_tasks_are_waived",
        "a_standby_of_either_member_restarts_the_move_at_its_copy",
        "an_election_ends_the_claim_of_a_fence_or_an_activation",
    ],
    "external::maintenance": [
        "a_second_member_of_a_slot_cannot_stop",
        "maintenance_waits_for_a_running_task_and_holds_back_the_next",
        "maintenance_takes_slots_from_an_owner_in_the_middle_of_their_copy",
        "the_limit_decides_how_many_copies_run",
        "maintenance_ends_the_claim_of_an_incoming_copy_and_keeps_its_move",
        "an_owner_hands_over_a_slot_whose_fence_outlasted_the_start_of_its_maintenance",
        "a_failing_heir_is_passed_over_only_if_the_slot_keeps_its_quorum_without_it",
    ],
    "external::heirs": [
        "a_drain_finishes_although_one_member_cannot_become_an_owner",
        "a_move_returns_to_its_first_heir_if_the_incoming_member_fails_too",
        "evening_out_ends_without_a_failing_follower_and_says_so",
        "the_end_of_a_maintenance_cancels_its_failing_handovers",
    ],
    "external::large_changes": [
        "an_abort_publishes_no_finished_slot_in_the_next_target",
    ],
    "external::zones": [
        "joins_in_a_new_zone_never_put_two_replicas_in_one_zone",
        "the_replicas_of_a_lost_zone_are_rebuilt_in_the_others_once_that_is_accepted",
    ],
    "external::refusals": ["invalid_and_repeated_task_requests_are_refused"],
    "external::repairs": [
        "a_removal_avoids_a_member_that_is_down_and_gives_it_its_share_later",
    ],
}
# The clusters of these modules' tests are candidates, like the episodes.
LIFECYCLE_CANDIDATES = ["cache_balance", "cache_drops", "foreign_keys", "refill"]
LIFECYCLE_CANDIDATES += ["store_maps", "warm_up"]
# Each run of this test plays six episodes of an external ring.
EXTERNAL_EPISODES = "external::episode::invariants_hold_in_the_first_episodes"
# Some tests name level 7, whose commands the next level accepts too.
SIMILAR_LEVELS = [{"RaiseLevel": {"level": level}} for level in (7, 8)]


def select(model: Model) -> list[dict[str, Any]]:
    """Returns entries that cover all that the candidates cover."""
    logs = _at_level(_scenarios(model))
    whole = [(number, len(log)) for number, log in enumerate(logs)]
    logs += ([one.entry for one in model.play(number)] for number in CANDIDATES)
    logs += _at_level(_candidate_clusters(model))
    played = {number: _replay(model, log) for number, log in enumerate(logs)}
    covered = {number: _covered(decisions) for number, decisions in played.items()}
    repeats: Counter[frozenset[str]] = Counter()
    entries: list[dict[str, Any]] = []
    choices = ([*_prefixes(covered, cost), *whole] for cost in RING_COSTS)
    chosen = next((rings for rings in choices if len(rings) <= MAX_RINGS), None)
    if chosen is None:
        raise RuntimeError(f"too many rings; drop some of the {len(whole)} scenarios")
    for ring, (number, end) in enumerate(chosen):
        for decision in _thin(played[number][:end], repeats):
            _append(entries, _rename(decision, ring, len(entries)))
    return entries


def _scenarios(model: Model) -> Iterator[list[dict[str, Any]]]:
    for suite, modules in ("lifecycle", LIFECYCLE), ("model", EXTERNAL):
        for module, tests in modules.items():
            for test in tests:
                yield from model.clusters(suite, f"{module}::{test}")


def _candidate_clusters(model: Model) -> Iterator[list[dict[str, Any]]]:
    for module in LIFECYCLE_CANDIDATES:
        yield from model.clusters("lifecycle", f"{module}::")
    yield from model.clusters("model", "external::refusals::")
    for first in range(0, 48, 6):
        yield from model.clusters(
            "model", EXTERNAL_EPISODES, ANNULUS_MODEL_EPISODE=str(first)
        )


def _at_level(logs: Iterator[list[dict[str, Any]]]) -> list[list[dict[str, Any]]]:
    """Keeps the logs whose feature level has nearly the rules of the merged log's."""
    return [log for log in logs if log[1]["command"] in SIMILAR_LEVELS]


def _covered(episode: list[Decision]) -> list[set[str]]:
    """An external ring has its own rules, so its variants also count separately."""
    covered = [features.covered(decision) for decision in episode]
    if any("ExternalCommand::Declare" in found for found in covered):
        for decision, found in zip(episode, covered, strict=True):
            found |= {f"external {name}" for name in features.variants(decision)}
    return covered


def _replay(model: Model, entries: list[dict[str, Any]]) -> list[Decision]:
    """Returns an episode's decisions at the merged log's feature level."""
    start = [{"wall_ms": 0, "command": command} for command in scripted.START]
    return model.replay(start + entries)[len(start) :]


def _prefixes(
    covered: dict[int, list[set[str]]], ring_cost: int
) -> Iterator[tuple[int, int]]:
    """Greedily yields (episode, length), preferring the fewest entries per new feature."""
    for feature in STOP_AFTER:
        end, number = min(
            (length, n)
            for n in covered
            for length, found in enumerate(covered[n], start=1)
            if feature in found
        )
        yield number, end
    firsts = {number: _first_seen(episode) for number, episode in covered.items()}
    missing = set[str]().union(*firsts.values())
    while missing:
        _, number, end = min(
            ((end + ring_cost) / count, number, end)
            for number, seen in firsts.items()
            for count, end in enumerate((seen[f] for f in seen if f in missing), 1)
        )
        missing = missing.difference(*covered[number][:end])
        yield number, end


def _first_seen(episode: list[set[str]]) -> dict[str, int]:
    """Maps each feature to the shortest prefix that covers it, in order of length."""
    lengths: dict[str, int] = {}
    for length, found in enumerate(episode, start=1):
        for feature in found:
            lengths.setdefault(feature, length)
    return lengths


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
    entry = {"request_id": request_id, "command": command}
    if "ExternalCommand::Recover" in features.variants(decision):
        # The survey's token derives from this time, and the adoption repeats the token.
        entry["wall_ms"] = decision.entry["wall_ms"]
    return entry
