//! Describes damaged records and an overdue scrub to the operator.

use annulus_ring::{Epoch, Slot};

use crate::identity::integrity::{DAY_SECONDS, DamageRecord, ScrubProgress};

/// How long repaired damage is reported.
const REPORT_SECONDS: u64 = DAY_SECONDS;
/// Twice the time that a pass over a large node may take.
const OVERDUE_DAYS: u64 = 14;
/// The most slots that a sentence names.
const NAMED: usize = 8;
/// The leader keeps 512 characters of a message, whose end must fit too.
const MAX_LIST_BYTES: usize = 160;

fn name(slots: &[Slot]) -> String {
    let named = Vec::from_iter(slots.iter().take(NAMED).map(ToString::to_string)).join(", ");
    match slots.len() {
        1 => format!("slot {named}"),
        count if count <= NAMED => format!("slots {named}"),
        count => format!("slots {named} and {} more", count - NAMED),
    }
}

fn advice(record: &DamageRecord) -> String {
    match &record.cause {
        Some(cause) => format!("check the disk ({cause} could not be read)"),
        None => "check the disk".to_owned(),
    }
}

/// The records that may be lost. `converted` is the epoch of the current slot numbering.
pub(super) fn loss(
    record: &DamageRecord,
    converted: Epoch,
    ring: &str,
    node: &str,
) -> Option<String> {
    let Some((first, _)) = record.lost.first() else {
        if let Some((numbering, _)) = record.accepted.first() {
            let mut slots = record.accepted_slots();
            if let Some(end) = slots
                .get(..MAX_LIST_BYTES)
                .and_then(|start| start.rfind(','))
            {
                slots.replace_range(end.., " and more (the node's log has all)");
            }
            if *numbering != converted {
                slots += " (as numbered at the time)";
            }
            return Some(format!(
                "an operator accepted a loss in slots {slots}, whose tags may hold part of a transaction; \
                 restore them from a backup, then run `annulus node clear-damage {ring} {node}`"
            ));
        }
        return record.was_used_while_old.then(|| {
            format!(
                "its directory was in use before a peer showed that it is an older copy, so later \
                 writes may be lost; restore them from a backup, then run `annulus node clear-damage {ring} {node}`"
            )
        });
    };
    let slots = name(&Vec::from_iter(record.lost.iter().map(|(_, slot)| *slot)));
    let numbering = match *first == converted {
        true => "",
        false => " (as numbered at the time)",
    };
    Some(format!(
        "damaged records of {slots}{numbering} could not be repaired and may be lost; {}, \
         restore them from a backup, then run `annulus node clear-damage {ring} {node}`",
        advice(record)
    ))
}

/// The damaged replicas that no other can repair. `accept` is the command that ends their wait.
pub(super) fn stop(slots: &[Slot], accept: &str) -> Option<String> {
    (!slots.is_empty()).then(|| {
        let slots = name(slots);
        format!(
            "it has stopped serving {slots}; to continue without the damaged records, run {accept}"
        )
    })
}

/// The damaged replicas in `waiting`, or else recent damage that has cost no records.
pub(super) fn repair(record: &DamageRecord, waiting: &[Slot], now: u64) -> Option<String> {
    if !waiting.is_empty() {
        return Some(format!(
            "the records of {} differed from their digest, and await repair from another replica; {}",
            name(waiting),
            advice(record)
        ));
    }
    let latest = record.latest.filter(|_| record.lost.is_empty())?;
    let outcome = match latest.is_live {
        true => "that replica was repaired or has moved",
        false => "that replica was not in service",
    };
    (now.abs_diff(latest.at) < REPORT_SECONDS).then(|| {
        let (slot, advice) = (latest.slot, advice(record));
        format!("the records of slot {slot} differed from their digest; {outcome}; {advice}")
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
    fn an_accepted_loss_lists_its_slots_as_an_import_takes_them() {
        let text = |slots: Vec<u32>| {
            let accepted = slots
                .into_iter()
                .map(|slot| (Epoch(0), Slot(slot)))
                .collect();
            let record = DamageRecord {
                accepted,
                ..DamageRecord::default()
            };
            loss(&record, Epoch(0), "r", "n").unwrap()
        };
        assert!(text(vec![0, 1, 2, 4, 7, 8]).contains("slots 0-2,4,7-8, whose"));
        let long = text((0..9_000).step_by(2).collect());
        assert!(long.len() < 400 && long.contains("log has all"), "{long}");
    }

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
        let text = loss(&record, Epoch(0), "users", "n1").unwrap();
        assert!(text.contains("slot 3 could not") && text.contains("clear-damage users n1`"));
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
