//! What is left out or done wrong, one at a time, and the test that must notice it. `docs/protocol.md`
//! states most of the rules.

use super::suites::{
    CUT_POWER, DELTAS, GUARD, KV, LIFECYCLE, MODEL, MOVING, PROCESSES, RING, SERVERS, SIMULATED,
    SNAPSHOTS, Suite,
};

pub struct Bait {
    /// As `ANNULUS_BAIT` names it.
    pub name: &'static str,
    /// The rule that does not hold with it.
    pub rule: &'static str,
    pub suite: &'static Suite,
    pub test: &'static str,
}

const fn bait(
    name: &'static str,
    rule: &'static str,
    suite: &'static Suite,
    test: &'static str,
) -> Bait {
    Bait {
        name,
        rule,
        suite,
        test,
    }
}

/// The model plays until a promise breaks, whichever.
const fn modelled(name: &'static str, rule: &'static str) -> Bait {
    let test = "run::every_promise_holds_through_random_changes_and_failures";
    bait(name, rule, &MODEL, test)
}

/// First those of the protocol, in the order of a change; some have a side at the leader and one at
/// the data node. Then those of the control plane, of whoever reads snapshots, of the store.
pub const BAITS: &[Bait] = &[
    bait(
        "copying-before-owners-drained",
        "barrier before copy, as the leader has it",
        &LIFECYCLE,
        "stories::copies_begin_when_every_owner_has_drained_what_does_not_go_to_gainers",
    ),
    bait(
        "copy-before-barrier",
        "barrier before copy, as the source has it",
        &MOVING,
        "rules::no_copy_is_cut_before_every_owner_feeds_the_gainers",
    ),
    bait(
        "copy-from-anybody",
        "the source of a copy is the owner",
        &MOVING,
        "rules::only_the_owner_is_a_source_of_copies",
    ),
    bait(
        "copy-without-tombstones",
        "tombstones are copied",
        &MOVING,
        "stories::f12_no_tombstone_is_ever_collected",
    ),
    bait(
        "digests-not-compared",
        "a copy is verified by its digest",
        &LIFECYCLE,
        "stories::a_copy_with_another_digest_is_not_verified",
    ),
    bait(
        "digests-at-two-cuts",
        "of both sides at the same cut",
        &LIFECYCLE,
        "stories::digests_at_two_cuts_prove_nothing",
    ),
    bait(
        "digest-older-than-the-copy",
        "at a cut that is not older than the copy",
        &LIFECYCLE,
        "stories::a_digest_older_than_the_copy_proves_nothing",
    ),
    bait(
        "joint-after-switch",
        "joint before the switch",
        &MOVING,
        "rules::from_the_joint_step_on_two_of_both_lists_are_needed",
    ),
    bait(
        "switch-not-waiting-for-joint",
        "the switch waits for J, as the leader has it",
        &LIFECYCLE,
        "stories::the_switch_waits_until_gainers_merged_everything_up_to_j",
    ),
    bait(
        "evidence-of-any-reign",
        "J and all that is said of a step are of the reign that runs",
        &LIFECYCLE,
        "stories::f03_a_failover_voids_j_and_the_evidence_of_before",
    ),
    bait(
        "watermark-over-holes",
        "a watermark leaves no hole below",
        &MOVING,
        "stories::f09_no_watermark_over_a_hole",
    ),
    bait(
        "watermark-without-base",
        "nor the base of its reign",
        &MOVING,
        "stories::f09_no_watermark_in_a_reign_without_its_base",
    ),
    bait(
        "joint-until-switch",
        "joint through the soak",
        &MOVING,
        "stories::f06_through_the_soak_the_old_list_counts_too",
    ),
    bait(
        "joint-until-flip-back",
        "joint through the soak of a flip back",
        &MOVING,
        "stories::f08_a_flip_back_has_a_soak_of_its_own",
    ),
    bait(
        "abort-before-gainers-know",
        "the way back ends when every gainer refuses reads of before",
        &LIFECYCLE,
        "failures::every_change_survives_every_failure_at_every_step_as_written",
    ),
    bait(
        "reads-not-fenced",
        "fence at replicas, for reads",
        &MOVING,
        "stories::f08_a_flip_back_has_a_soak_of_its_own",
    ),
    bait(
        "sessions-never-close",
        "packets of a session that is over are refused",
        &MOVING,
        "stories::f13_a_session_ends_with_success_too",
    ),
    bait(
        "wipe-before-barrier",
        "staging is wiped only when nobody writes to it",
        &MOVING,
        "transition::an_aborted_copy_is_closed_at_once_and_wiped_when_everyone_knows",
    ),
    bait(
        "compared-without-tail",
        "a permit's proof is of everything the owner holds",
        &MOVING,
        "rules::a_member_is_compared_with_everything_that_its_owner_holds",
    ),
    bait(
        "delete-without-permit",
        "a copy is deleted under a permit alone",
        &MOVING,
        "rules::a_retained_copy_goes_only_by_a_permit_that_was_read_right_before",
    ),
    bait(
        "no-seal",
        "an owner that hands over seals",
        &MOVING,
        "rules::a_seal_holds_until_a_newer_reign",
    ),
    bait(
        "seal-ends-by-itself",
        "no timer lifts a seal",
        &MOVING,
        "rules::a_seal_holds_until_a_newer_reign",
    ),
    bait(
        "writes-not-fenced",
        "fence at replicas, for writes",
        &MOVING,
        "stories::f01_a_seal_by_refusals_seals",
    ),
    bait(
        "tails-not-read",
        "a new owner reads the tails",
        &MOVING,
        "stories::f02_what_a_silent_owner_acknowledged_is_in_the_tails",
    ),
    bait(
        "tails-before-refusal",
        "given after the refusal",
        &MOVING,
        "stories::f04_no_tail_is_given_before_the_refusal",
    ),
    bait(
        "intent-changes-nothing",
        "a failover begins with an epoch that changes its ranges for writes",
        &LIFECYCLE,
        "failover::an_intent_changes_its_ranges_for_writes_and_no_others",
    ),
    bait(
        "succession-without-tails",
        "the successor holds the tails of whoever is counted",
        &LIFECYCLE,
        "failover::a_successor_without_the_tails_of_enough_members_is_refused",
    ),
    bait(
        "refusals-of-any-reign",
        "who refused one owner has not refused the next",
        &LIFECYCLE,
        "stories::f03_refusals_of_one_reign_do_not_count_in_the_next",
    ),
    bait(
        "refusals-of-any-list",
        "refusals are counted in the list by which writes are acknowledged",
        &LIFECYCLE,
        "stories::f05_whose_refusal_counts_follows_the_list_that_acknowledges",
    ),
    bait(
        "successor-of-one-list",
        "while a range moves its owner is of the old list and of the new one",
        &LIFECYCLE,
        "stories::f03_no_failover_leaves_an_owner_of_one_list_alone",
    ),
    bait(
        "strays-kept",
        "what a deposed owner left behind is given up",
        &MOVING,
        "stories::f10_strays_of_a_deposed_owner_block_nothing",
    ),
    bait(
        "never-restamped",
        "a write refused for its age is stamped anew",
        &MOVING,
        "stories::f14_a_write_refused_for_its_age_blocks_no_barrier",
    ),
    bait(
        "never-restamped",
        "the same, in the reference store",
        &KV,
        "tests::paths::a_write_in_flight_is_stamped_anew_and_needs_both_lists",
    ),
    bait(
        "conversion-without-everyone",
        "a conversion takes effect when every member serves nobody",
        &LIFECYCLE,
        "scenarios::scenarios_read_as_written",
    ),
    bait(
        "conversion-before-acks",
        "the same: their word is of the epoch that began it",
        &LIFECYCLE,
        "scenarios::scenarios_read_as_written",
    ),
    bait(
        "window-not-waited-for",
        "who is taken for dead may serve until its safety window has run out",
        &LIFECYCLE,
        "window::old_reads_of_the_dead_end_with_its_window",
    ),
    bait(
        "succession-beside-others",
        "of a range that is given up, n - w + 1 refuse or are silent for good",
        &LIFECYCLE,
        "window::a_successor_waits_for_the_window_of_an_owner_that_needs_nobody",
    ),
    bait(
        "reads-of-the-dead",
        "who is taken for dead is fenced for reads by n - r + 1 others, or stopped",
        &LIFECYCLE,
        "stories::f07_reads_of_the_dead_are_fenced_by_as_many_as_a_read_asks",
    ),
    bait(
        "dead-passed-by",
        "nor does a step go on without it before that",
        &LIFECYCLE,
        "failures::every_change_survives_every_failure_at_every_step_as_written",
    ),
    bait(
        "dead-leaver-stays",
        "who dies while it leaves can be taken for dead",
        &LIFECYCLE,
        "scenarios::scenarios_read_as_written",
    ),
    bait(
        "drained-dead-stays",
        "and who dies when it has given everything away",
        &LIFECYCLE,
        "scenarios::scenarios_read_as_written",
    ),
    bait(
        "removal-outlives-drain",
        "the removal of a leaver is done with its drain",
        &LIFECYCLE,
        "scenarios::scenarios_read_as_written",
    ),
    bait(
        "dead-behind-what-fails",
        "a waiting change that no longer passes keeps nobody from removing the dead",
        &MODEL,
        "run::scenarios_that_broke_a_promise_break_none_now",
    ),
    bait(
        "pins-never-give-way",
        "a pin gives way to the only copies of a range",
        &MODEL,
        "run::scenarios_that_broke_a_promise_break_none_now",
    ),
    bait(
        "first-of-a-zone-unasked",
        "nobody is the first of a new zone, and gets everything, unasked",
        &LIFECYCLE,
        "scenarios::scenarios_read_as_written",
    ),
    bait(
        "maintenance-excuses-owners",
        "the silence of a member in maintenance counts while it owns what others could",
        &LIFECYCLE,
        "scenarios::scenarios_read_as_written",
    ),
    bait(
        "flip-back-taken-for-done",
        "what flips back is not counted on",
        &LIFECYCLE,
        "failures::every_change_survives_every_failure_at_every_step_as_written",
    ),
    bait(
        "acknowledges-after-window",
        "the safety window stops acknowledging, not only admitting",
        &GUARD,
        "guard::tests::f11_what_was_admitted_in_the_window_is_not_acknowledged_after_it",
    ),
    bait(
        "serves-while-converting",
        "a member serves nobody while the ring is converted",
        &GUARD,
        "guard::tests::while_the_ring_is_converted_nobody_is_served_and_who_waits_goes_on_after_it",
    ),
    bait(
        "slots-of-before",
        "a slot that was named before a conversion is nobody's after it",
        &GUARD,
        "guard::tests::a_slot_that_was_named_before_a_conversion_is_not_the_one_of_that_number_after_it",
    ),
    modelled(
        "evidence-of-any-life",
        "a step is entered on the word of present incarnations",
    ),
    modelled("evidence-of-any-session", "and of the present session"),
    modelled(
        "evidence-of-any-epoch",
        "and only when every node has acked its epoch",
    ),
    modelled("evidence-of-unequal-roots", "and source and gainer agree"),
    modelled(
        "step-before-hand-over",
        "owners that leave have handed over before gainers are written to",
    ),
    modelled(
        "end-before-soak",
        "the old lists hold until the soak is over",
    ),
    modelled(
        "end-without-losers",
        "and until every loser refuses reads of them",
    ),
    modelled(
        "abort-without-flip-back",
        "a switched transition flips back before it is aborted",
    ),
    modelled("wave-over-a-wave", "one hand-over wave runs at a time"),
    modelled(
        "hand-over-of-any-reign",
        "a wave ends by the F of its own reign",
    ),
    modelled(
        "hand-over-not-held",
        "and when the successor holds what the owner sealed",
    ),
    modelled(
        "permit-in-grace",
        "no retained copy is deleted in its grace",
    ),
    modelled("permit-on-old-proof", "nor on proof from before it was one"),
    bait(
        "late-word-of-copies",
        "nor is a copy taken for deleted on a report from before it was one",
        &MODEL,
        "run::scenarios_that_broke_a_promise_break_none_now",
    ),
    modelled("permit-of-the-last", "nor with too few copies elsewhere"),
    modelled(
        "target-led-by-anyone",
        "a range is led by a node that holds it",
    ),
    modelled("drain-below-rf", "a drain leaves as many nodes as rf"),
    modelled(
        "request-done-again",
        "a repeated request id changes nothing",
    ),
    modelled(
        "refusals-not-remembered",
        "and is answered as before, also where it was refused",
    ),
    modelled(
        "handle-given-again-at-once",
        "a handle is free when its member is gone",
    ),
    bait(
        "switch-not-waiting-for-joint",
        "the switch waits for J, under load",
        &PROCESSES,
        "main_job::switch::a_switch_waits_for_what_only_the_old_list_had_acknowledged",
    ),
    bait(
        "joint-after-switch",
        "joint before the switch, under load",
        &PROCESSES,
        "main_job::switch::a_switch_waits_for_what_only_the_old_list_had_acknowledged",
    ),
    bait(
        "ack-before-sync",
        "an append is answered when it is on disk",
        &CUT_POWER,
        "acknowledged_entries_survive_power_cuts",
    ),
    bait(
        "published-before-commit",
        "nobody is shown an epoch before it is committed",
        &SIMULATED,
        "a_leader_that_is_cut_off_shows_nothing_uncommitted_and_calls_nothing_current",
    ),
    bait(
        "current-by-its-own-word",
        "who answers for the present asks a majority first",
        &SIMULATED,
        "a_leader_that_is_cut_off_shows_nothing_uncommitted_and_calls_nothing_current",
    ),
    bait(
        "vote-behind-appends",
        "votes and appends reach the disk in their order",
        &CUT_POWER,
        "acknowledged_entries_survive_power_cuts",
    ),
    bait(
        "failed-sync-retried",
        "a sync that failed is never tried again",
        &CUT_POWER,
        "after_a_failed_sync_nothing_is_acknowledged",
    ),
    bait(
        "answers-not-in-log-snapshot",
        "a log snapshot has the answers to request ids",
        &SERVERS,
        "cluster::a_follower_beyond_the_purge_gets_the_log_snapshot",
    ),
    bait(
        "watch-resumed-off-by-one",
        "a watch goes on right behind what its reader has",
        &SERVERS,
        "api::c36_a_watch_resumes_from_where_the_reader_is",
    ),
    bait(
        "progress-ahead-of-events",
        "no reader is told that it has what it was not sent",
        &SERVERS,
        "api::c36_a_watch_resumes_from_where_the_reader_is",
    ),
    bait(
        "chain-not-checked",
        "the next epoch follows from the one that is held",
        &SNAPSHOTS,
        "a_receiver_checks_in_the_order_of_the_rules",
    ),
    bait(
        "fork-taken-for-old-news",
        "one epoch with two checksums is an alarm",
        &SNAPSHOTS,
        "a_receiver_checks_in_the_order_of_the_rules",
    ),
    bait(
        "applied-before-verified",
        "bytes are verified before anything is done with them",
        &SNAPSHOTS,
        "c46_the_checksum_of_another_epoch_is_refused",
    ),
    bait(
        "delta-onto-any-base",
        "a delta is put on the very snapshot that it was made from",
        &DELTAS,
        "a_delta_is_refused_for_what_it_is",
    ),
    bait(
        "map-order-in-placement",
        "no map's order has a part in placement",
        &RING,
        "cases::c01_the_map_is_a_function_of_the_set_of_nodes",
    ),
    bait(
        "removed-serves-after-restart",
        "a removed life of a node serves nothing, whatever its id does now",
        &MOVING,
        "outage::a_former_life_of_a_member_serves_nothing_when_it_comes_back",
    ),
    bait(
        "seals-not-durable",
        "a seal outlives a restart",
        &MOVING,
        "hand_over::a_seal_survives_a_restart_and_is_lifted_by_a_committed_abort_only",
    ),
    bait(
        "lost-data-served-as-empty",
        "a range whose copy is lost is refused, not served empty",
        &MOVING,
        "outage::a_store_that_lost_its_data_is_never_served_as_an_empty_one",
    ),
    bait(
        "positions-given-twice",
        "an owner that restarts counts on from all that it holds",
        &KV,
        "tests::paths::a_restarted_owner_shows_no_record_that_it_alone_holds",
    ),
    bait(
        "reign-not-confirmed",
        "an owner asks whether it still is, before it answers an exact read",
        &KV,
        "tests::paths::a_deposed_owner_acknowledges_nothing",
    ),
    bait(
        "unknown-told-as-refused",
        "who cannot know whether a write was done does not call it refused",
        &KV,
        "tests::paths::without_a_quorum_nothing_is_acknowledged_and_the_outcome_is_unknown",
    ),
    bait(
        "newest-arrival-wins",
        "the newest version wins, whatever the order of arrival",
        &KV,
        "store::tests::newest_version_wins_whatever_the_order_of_arrival",
    ),
];
