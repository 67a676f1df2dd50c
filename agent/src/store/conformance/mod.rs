//! A conformance suite that checks a [`RangeStore`] against its contract.
//!
//! Implement two small traits. [`Subject`] adds the few client operations that the suite needs to your
//! store. [`Lab`] opens the store in a directory, and reopens it after a crash. Then write one test:
//!
//! ```
//! # use annulus_agent::conformance::{self, Lab};
//! # fn test<MyLab: Lab>(my_lab: &MyLab, scratch: &std::path::Path) {
//! let report = conformance::run(my_lab, scratch);
//! assert!(report.passed_all(), "{report}");
//! # }
//! ```
//!
//! A failure reports the check's name, its rule, and the expected and actual results. Checks are narrow,
//! so that one bug fails one check where possible. The suite's own tests include broken stores, each
//! caught by exactly one check. `docs/kv/store.md` suggests an order of implementation.
//!
//! To add a check, write a function and list it in [`CHECKS`].

mod bench;
mod collection;
mod copies;
mod crash;
mod cuts;
mod digests;
mod divergent;
mod finish;
mod hidden;
mod idempotence;
mod large;
mod order;
mod repartition;
mod rewrite;
mod scenario;
mod sessions;
mod splits;
mod watermarks;

use std::{fmt, path::Path};

use annulus_ring::{Position, Slot};
use bytes::Bytes;

use self::bench::{Bench, Done, Stop};
use crate::store::{RangeStore, StoreError};

/// A store's own error from opening.
pub type OpenError = Box<dyn std::error::Error + Send + Sync>;

/// A store under test: the agent's interface plus client reads and writes.
///
/// A read of a slot without a live replica may return an empty result or [`StoreError::Missing`].
pub trait Subject: RangeStore {
    /// Stores a write durably as the slot's owner, at the next position, and returns that position.
    ///
    /// # Errors
    /// Any error of the store's write path.
    fn write(&self, slot: Slot, key: &[u8], value: Option<&[u8]>) -> Result<Position, StoreError>;

    /// Reads a key as a client would. Returns `None` if the key is absent or deleted.
    ///
    /// # Errors
    /// Any error of the store's read path.
    fn read(&self, slot: Slot, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Lists the keys with a value that a client could read or scan in the slot, in any order.
    ///
    /// # Errors
    /// Any error of the store's read path.
    fn scan(&self, slot: Slot) -> Result<Vec<Bytes>, StoreError>;

    /// Counts the slot's keys that have a value.
    ///
    /// # Errors
    /// Any error of the store's read path.
    fn count(&self, slot: Slot) -> Result<u64, StoreError>;
}

/// Opens stores for the checks. Slots 0 to 15 are used.
pub trait Lab: Sync {
    /// Opens the store in this directory, or creates an empty one.
    ///
    /// # Errors
    /// Any error from opening the store. It fails the check.
    fn open(&self, dir: &Path) -> Result<Box<dyn Subject>, OpenError>;

    /// Simulates a killed process and reopens the store. The default drops the store and opens it again.
    /// If dropping your store writes anything, override this to discard those writes.
    ///
    /// # Errors
    /// As [`Lab::open`].
    fn crash(&self, store: Box<dyn Subject>, dir: &Path) -> Result<Box<dyn Subject>, OpenError> {
        drop(store);
        self.open(dir)
    }

    /// Copies a closed store into another directory. By default all files are copied.
    ///
    /// # Errors
    /// As [`Lab::open`].
    fn fork(&self, from: &Path, to: &Path) -> Result<(), OpenError> {
        Ok(copy_files(from, to)?)
    }

    /// Opens a store whose disk fails permanently after `writes` more writes. The suite uses this to
    /// interrupt a call at each of its writes. The default, `None`, means that this is unsupported, and
    /// those checks appear in [`Report::skipped`].
    fn open_failing(&self, dir: &Path, writes: u64) -> Option<Result<Box<dyn Subject>, OpenError>> {
        let _ = (dir, writes);
        None
    }
}

fn copy_files(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_files(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// One rule of the store contract, with its test.
#[derive(Clone, Copy)]
pub struct Check {
    /// The check's name, for reports and for [`run_one`].
    pub name: &'static str,
    /// The rule that the store must follow.
    pub promise: &'static str,
    run: fn(&Bench<'_>) -> Done,
}

impl fmt::Debug for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Check")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

const fn check(name: &'static str, promise: &'static str, run: fn(&Bench<'_>) -> Done) -> Check {
    Check { name, promise, run }
}

/// All checks, in the suggested order of implementation.
#[rustfmt::skip] // Keep one check per line.
pub const CHECKS: &[Check] = &[
    check("bytes_are_bytes", "keys and values come back byte for byte, and an empty value is a value", order::bytes_are_bytes),
    check("slots_are_apart", "keys in different slots are independent", order::slots_are_apart),
    check("newest_version_wins", "the newest version of a key wins, whatever the order of arrival", order::newest_version_wins),
    check("tombstone_outlives_late_put", "a put that arrives after a newer delete stays deleted", order::tombstone_outlives_late_put),
    check("owner_positions_go_on", "an owner's positions increase by one within an ownership term and restart in the next", order::owner_positions_are_consecutive),
    check("holdings_say_attempt_and_marker", "holdings list each replica with its attempt and completion marker", copies::holdings_list_attempt_and_marker),
    check("watermark_stops_at_a_hole", "a watermark advances only over contiguous positions", watermarks::stops_at_a_hole),
    check("hole_is_reported", "records above a gap are reported as pending until it is filled", watermarks::hole_is_reported),
    check("watermark_waits_for_the_base", "positions of a newer ownership term count only once its base is held", watermarks::waits_for_the_base),
    check("watermark_never_goes_back", "nothing that arrives late lowers a watermark", watermarks::never_goes_back),
    check("through_moves_the_watermark", "`through` advances the watermark, even without records", watermarks::through_moves_it),
    check("marker_moves_the_watermark", "the completion marker advances the watermark to the cut", watermarks::marker_moves_it),
    check("reign_begins_at_its_base", "begin_reign raises an older watermark to (ownership term, 0) and leaves a newer one", watermarks::new_term_starts_at_zero),
    check("staging_is_not_read", "a read sees nothing of a staging replica, opened or demoted", hidden::not_read),
    check("staging_is_not_scanned", "a scan sees nothing of a staging replica", hidden::not_scanned),
    check("staging_is_not_counted", "a count sees nothing of a staging replica", hidden::not_counted),
    check("staging_is_no_source", "cuts and tails read only the live replica", hidden::no_source),
    check("retained_is_not_served", "a retained replica is neither read, scanned, counted nor copied", hidden::retained_not_served),
    check("cut_is_one_moment", "a cut contains exactly the records present when it was taken", cuts::one_moment),
    check("cut_says_how_far", "a cut's position is the last one that the owner assigned", cuts::reports_its_position),
    check("tail_is_all_above", "a tail has every record above its start and none below", cuts::tail_is_all_above),
    check("tombstones_travel", "cuts and tails carry tombstones", cuts::include_tombstones),
    check("digest_is_the_defined_sum", "a digest is annulus_agent::digest::Sum over the newest records", digests::defined_sum),
    check("digest_ignores_arrival", "two stores fed the same records in different orders have one digest", digests::ignores_arrival),
    check("digest_tells_a_flipped_value", "one flipped bit of a value changes the digest", digests::detects_a_flipped_bit),
    check("digest_tells_tombstones", "tombstones are digested and counted, and none equals an empty value", digests::distinguishes_tombstones),
    check("digest_of_every_copy", "staging and retained replicas have digests too", digests::of_every_copy),
    check("digest_waits_for_holes", "a digest at the watermark is rejected with Pending while records are held above it", digests::waits_for_holes),
    check("digest_is_not_ahead", "a digest at a cut that is not reached is rejected with NotThere", digests::not_ahead),
    check("digest_at_an_older_cut", "an owner returns its digest at a recent cut, or returns CutTrimmed and succeeds at the next cut", digests::at_an_older_cut),
    check("promote_brings_what_was_staged", "staged records are served after promote", copies::promote_brings),
    check("promote_needs_a_copy", "promoting a slot that was neither staged nor live is rejected with Missing", copies::promote_needs_a_copy),
    check("demote_keeps_what_came_since", "demote hides a live replica, complete and with everything written since", copies::demote_keeps),
    check("retain_keeps_what_was_live", "a retained replica holds what the live one held, and its slot has no live replica", copies::retain_keeps),
    check("retained_goes_only_by_name", "drop_retained deletes only the replicas of the given session and slots", copies::retained_by_name),
    check("drop_staging_takes_its_session", "drop_staging deletes all staging of its session and nothing else", copies::drop_staging_takes),
    check("absent_slots_are_passed_over", "demote, retain and drop_retained skip slots without a matching replica", copies::absent_slots_are_skipped),
    check("new_attempt_begins_empty", "a newer attempt or session begins with an empty staging replica", sessions::begins_empty),
    check("late_attempt_changes_nothing", "opening an older attempt again leaves the newer one as it is", sessions::late_attempt),
    check("late_session_changes_nothing", "calls of an older session leave the newer one's staging replica as it is", sessions::late_session),
    check("late_record_finds_no_copy", "a record for staging that was promoted, dropped or never opened is rejected with Missing", sessions::late_record),
    check("late_marker_finds_no_copy", "a marker for staging that was dropped or promoted is rejected with Missing", sessions::late_marker),
    check("find_has_the_newest", "find returns a key's newest record or tombstone from the live replica only", divergent::find_the_newest),
    check("versions_are_of_all_above", "versions lists every key above its start, including tombstones, for any replica", divergent::versions_of_all),
    check("records_are_all_of_any_copy", "records lists each key's newest record or tombstone for any replica, or returns None if \
     unsupported", divergent::records_of_all),
    check("fork_is_what_was_raised", "fork returns the watermark that begin_reign raised, or None if unsupported", divergent::fork_is_what_was_raised),
    check("strays_alone_are_given_up", "give_up removes exactly the given versions and stores the given replacements", divergent::discards_only_given_versions),
    check("strays_go_with_the_watermark", "give_up_through discards the given records and raises the watermark", divergent::discards_and_enters_term),
    check("open_term_rewrites_records_in_doubt", "open_term gives the owner's own and fetched records in doubt new positions, once", rewrite::own_and_fetched_records),
    check("fetched_record_is_in_doubt", "a record from a sealed tail is in doubt whatever its position, even after a crash", rewrite::records_below_the_acknowledged_position),
    check("open_term_rewrites_only_if_allowed", "a term that has opened without rewriting keeps its records' positions", rewrite::only_if_allowed),
    check("late_tail_is_refused", "a sealed tail is rejected with NotThere once a later term has begun", rewrite::refuses_late_tails),
    check("split_deals_out", "a split moves each record and tombstone to its key's half and deletes staging replicas", splits::distributes_records),
    check("split_is_of_every_copy", "retained replicas are split as live ones are", splits::of_every_copy),
    check("split_only_once", "a split into the current number of slots does nothing, even after a crash", splits::only_once),
    check("split_is_whole_or_not_at_all", "a split is atomic across a crash", splits::is_atomic),
    check("finish_merges_and_marks", "finish stores its records, advances the watermark, and sets the marker only if asked", finish::merges_and_marks),
    check("finish_needs_a_replica", "finish reports Missing for a replica that does not exist", finish::needs_a_replica),
    check("finish_is_not_overtaken", "a later call takes effect after a queued finish", finish::is_not_overtaken),
    check("finish_is_durable", "a finish that reported Ok survives a crash", finish::is_durable),
    check("each_call_twice", "every call is idempotent", idempotence::each_call_twice),
    check("crash_after_each_call", "a call that returned Ok survives a crash", crash::after_each_call),
    check("crash_inside_each_call", "every call is atomic across a crash", crash::inside_each_call),
    check("positions_outlive_a_crash", "an owner never assigns a position twice, even after a crash", crash::positions_survive),
    check("stage_shares_versions", "stage keeps each key's newest record, even if keys share a version", repartition::shares_versions),
    check("cut_over_swaps_replicas", "cut_over retains the live replicas and serves the staged ones", repartition::swaps_replicas),
    check("cut_over_only_once", "a repeated cut_over does nothing, even after a crash", repartition::only_once),
    check("cut_over_is_atomic", "cut_over is atomic across a crash", repartition::is_atomic),
    check("collect_hides_tombstones", "tombstones up to the floor leave cuts and digests, and newer ones stay", collection::hides_tombstones),
    check("collect_ignores_late_puts", "merge ignores records up to the floor, and restore stores them", collection::ignores_late_puts),
    check("floor_stops_at_the_watermark", "the floor never exceeds the watermark and never decreases", collection::stops_at_the_watermark),
    check("floor_is_kept", "the floor survives a crash, promotion, retention and a split", collection::floor_is_kept),
    check("pages_cover_the_replica", "pages stay within their limits, and together hold each record once", large::pages_cover_the_replica),
    check("cursor_goes_with_its_records", "a saved copy cursor never outlives its records or its attempt", large::cursor_goes_with_its_records),
    check("running_digest_follows_the_records", "a running digest equals a scanned one, and intact records are not reported as damaged", large::running_digest_follows_the_records),
];

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The check's name.
    pub check: &'static str,
    /// The rule that the store broke.
    pub promise: &'static str,
    /// The expected result.
    pub expected: String,
    /// The actual result.
    pub came: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.check)?;
        writeln!(f, "    rule:     {}", self.promise)?;
        writeln!(f, "    expected: {}", self.expected)?;
        write!(f, "    found:    {}", self.came)
    }
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The names of the checks that passed.
    pub passed: Vec<&'static str>,
    /// The names of the checks that could not run, each with the reason.
    pub skipped: Vec<(&'static str, &'static str)>,
    /// The checks that failed.
    pub failed: Vec<Failure>,
}

impl Report {
    /// Whether every check ran and passed.
    #[must_use]
    pub fn passed_all(&self) -> bool {
        self.failed.is_empty() && self.skipped.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (passed, skipped) = (self.passed.len(), self.skipped.len());
        let failed = self.failed.len();
        write!(
            f,
            "{passed} checks passed, {skipped} skipped, {failed} failed"
        )?;
        for (name, why) in &self.skipped {
            write!(f, "\n  skipped {name}: {why}")?;
        }
        for failure in &self.failed {
            write!(f, "\n  {failure}")?;
        }
        Ok(())
    }
}

/// Runs every check, each in its own directory below `scratch`.
#[must_use]
pub fn run(lab: &dyn Lab, scratch: &Path) -> Report {
    let mut report = Report::default();
    for check in CHECKS {
        make(check, lab, scratch, &mut report);
    }
    report
}

/// Runs the check with this name. Returns `None` if there is no such check.
#[must_use]
pub fn run_one(name: &str, lab: &dyn Lab, scratch: &Path) -> Option<Report> {
    let check = CHECKS.iter().find(|check| check.name == name)?;
    let mut report = Report::default();
    make(check, lab, scratch, &mut report);
    Some(report)
}

fn make(check: &Check, lab: &dyn Lab, scratch: &Path, report: &mut Report) {
    let bench = Bench::new(lab, scratch.join(check.name));
    // A panic fails only this check, so that the others still run.
    let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| (check.run)(&bench)));
    let panicked = Stop::broken("no panic", "the store panicked, see standard error");
    match done.unwrap_or(Err(panicked)) {
        Ok(()) => report.passed.push(check.name),
        Err(Stop::Skipped(why)) => report.skipped.push((check.name, why)),
        Err(Stop::Broken { expected, came }) => report.failed.push(Failure {
            check: check.name,
            promise: check.promise,
            expected,
            came,
        }),
    }
}
