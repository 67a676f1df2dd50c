//! Describes damaged records and an overdue scrub to the operator.

use std::path::Path;

use annulus_ring::{Epoch, Slot};

use crate::{
    context::damage::CLEAR_FILE,
    identity::integrity::{DAY_SECONDS, DamageRecord, ScrubProgress},
};

/// How long repaired damage is reported.
const REPORT_SECONDS: u64 = DAY_SECONDS;
/// Twice the time that a pass over a large node may take.
const OVERDUE_DAYS: u64 = 14;
/// The most slots that a sentence names.
const NAMED: usize = 8;

fn name(slots: &[Slot]) -> String {
    let named = Vec::from_iter(slots.iter().take(NAMED).map(ToString::to_string)).join(", ");
    match slots.len() {
        1 => format!("slot {named}"),
        count if count <= NAMED => format!("slots {named}"),
        count => format!("slots {named} and {} more", count - NAMED),
    }
}

/// The records that may be lost. `converted` is the epoch of the current slot numbering.
pub(super) fn loss(record: &DamageRecord, converted: Epoch, dir: &Path) -> Option<String> {
    let (first, _) = record.lost.first()?;
    let slots = name(&Vec::from_iter(record.lost.iter().map(|(_, slot)| *slot)));
    let numbering = match *first == converted {
        true => "",
        false => " (as numbered at the time)",
    };
    Some(format!(
        "damaged records of {slots}{numbering} could not be repaired and may be lost; check the disk, \
         restore them from a backup, then run `touch {}` on the node",
        dir.join(CLEAR_FILE).display()
    ))
}

/// The damaged replicas in `waiting`, or else recent damage that has cost no records.
pub(super) fn repair(record: &DamageRecord, waiting: &[Slot], now: u64) -> Option<String> {
    if !waiting.is_empty() {
        return Some(format!(
            "the records of {} differed from their digest, and await repair from another replica; \
             check the disk",
            name(waiting)
        ));
    }
    let latest = record.latest.filter(|_| record.lost.is_empty())?;
    let outcome = match latest.is_live {
        true => "that replica was repaired or has moved",
        false => "that replica was not in service",
    };
    (now.abs_diff(latest.at) < REPORT_SECONDS).then(|| {
        let slot = latest.slot;
        format!("the records of slot {slot} differed from their digest; {outcome}; check the disk")
    })
}

/// A scrub that failed or is overdue.
pub(super) fn scrub(progress: &ScrubProgress, now: u64) -> Option<String> {
    if let Some(slot) = progress.unread {
        return Some(format!(
            "the scrub could not read slot {slot}; check the log and the disk"
        ));
    }
    let days = now.saturating_sub(progress.completed.or(progress.since)?) / DAY_SECONDS;
    (days >= OVERDUE_DAYS).then(|| {
        format!(
            "the scrub is overdue: it has not read all replicas for {days} days; keep the node \
             running, and check whether its disk is slow"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::integrity::LatestDamage;

    #[test]
    fn repaired_damage_is_reported_for_a_day_and_a_loss_without_limit() {
        let mut record = DamageRecord {
            latest: Some(LatestDamage {
                slot: Slot(3),
                is_live: true,
                at: 0,
            }),
            ..DamageRecord::default()
        };
        assert!(repair(&record, &[], 1).unwrap().contains("was repaired"));
        assert_eq!(repair(&record, &[], DAY_SECONDS), None);
        assert!(repair(&record, &[Slot(3)], DAY_SECONDS).is_some());
        record.lost.insert((Epoch(0), Slot(3)));
        assert_eq!(repair(&record, &[], 1), None);
        let text = loss(&record, Epoch(0), Path::new("/d")).unwrap();
        assert!(text.contains("slot 3 could not") && text.contains("`touch /d/clear-damage`"));
    }

    #[test]
    fn a_scrub_is_overdue_two_weeks_after_its_last_full_pass() {
        let mut progress = ScrubProgress::default();
        assert_eq!(scrub(&progress, 99 * DAY_SECONDS), None);
        progress.since = Some(0);
        assert!(scrub(&progress, 14 * DAY_SECONDS).is_some());
        progress.completed = Some(DAY_SECONDS);
        assert_eq!(scrub(&progress, 14 * DAY_SECONDS), None);
    }
}
