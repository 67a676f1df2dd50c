//! What the scrub remembers across restarts. It is part of the [marks](super::marks), which are rewritten
//! in place every second, so saving it needs neither a sync of its own nor free disk space.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use annulus_ring::{Epoch, Slot};
use serde::{Deserialize, Serialize};

use crate::types::slot_set::SlotSet;

pub(crate) const DAY_SECONDS: u64 = 24 * 3_600;

/// Seconds since the Unix epoch, or the simulated time.
pub(crate) fn now_seconds() -> u64 {
    wall_time().as_secs()
}

/// The time since the Unix epoch, or the simulated time.
pub(crate) fn wall_time() -> Duration {
    let real = || SystemTime::now().duration_since(UNIX_EPOCH).ok();
    annulus_util::clock::simulated()
        .or_else(real)
        .unwrap_or_default()
}

/// The damage that was found in this directory's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DamageRecord {
    /// The live replicas that have not matched an owner's digest since their damage.
    pub unrepaired: SlotSet,
    /// The number of slots under the numbering of `unrepaired`.
    pub slot_count: usize,
    /// The replicas that stayed in use with their damage, each with the epoch of its numbering.
    pub lost: BTreeSet<(Epoch, Slot)>,
    /// Rings with hash tags: the slots whose loss an operator has accepted, as in `lost`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted: BTreeSet<(Epoch, Slot)>,
    pub latest: Option<LatestDamage>,
    /// What the store could not read, such as a file.
    pub cause: Option<String>,
    /// Whether replicas were in use before a peer showed that the directory is old.
    pub was_used_while_old: bool,
    /// Whether damage that no replica can repair stops its slot. Releases before 0.7.0 kept serving it.
    pub stops_slots: bool,
}

impl DamageRecord {
    /// The slots of `accepted`, such as `3,5-7`.
    pub fn accepted_slots(&self) -> String {
        let slots: Vec<u32> = self.accepted.iter().map(|(_, slot)| slot.0).collect();
        let runs = slots
            .chunk_by(|slot, next| slot + 1 == *next)
            .map(|run| match run {
                [first, .., last] => format!("{first}-{last}"),
                _ => run[0].to_string(),
            });
        runs.collect::<Vec<_>>().join(",")
    }

    /// Logs the whole list, for which a report may lack room.
    pub fn log_accepted(&self) {
        if !self.accepted.is_empty() {
            let slots = self.accepted_slots();
            tracing::warn!(
                slots,
                "an operator accepted a loss, so tags may hold part of a transaction"
            );
        }
    }
}

impl DamageRecord {
    /// Whether an earlier release has left damaged replicas in use. Returns true only once.
    pub(crate) fn take_unstopped(&mut self) -> bool {
        !std::mem::replace(&mut self.stops_slots, true) && !self.unrepaired.slots.is_empty()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LatestDamage {
    pub slot: Slot,
    pub is_live: bool,
    /// See [`now_seconds`].
    pub at: u64,
}

/// The scrub's schedule and position. Times are those of [`now_seconds`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ScrubProgress {
    /// When the first pass was scheduled.
    pub since: Option<u64>,
    /// When the next pass may begin.
    pub due: u64,
    pub pass: Option<Pass>,
    /// When the last pass that read every replica ended.
    pub completed: Option<u64>,
    /// A slot that could not be read since then.
    pub unread: Option<Slot>,
}

/// A running pass over the live replicas, in slot order.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Pass {
    /// How many of `slot_count` slots are done.
    pub done: u64,
    pub slot_count: u64,
    pub has_skipped: bool,
}

impl Pass {
    /// The slot at which the pass continues, if there are `slot_count` slots by now.
    pub(crate) fn next(self, slot_count: u64) -> u64 {
        self.done * slot_count / self.slot_count.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_that_an_earlier_release_found_stops_its_slot_once() {
        let released = r#"{"unrepaired":{"converted":0,"slots":[3]},"slot_count":8}"#;
        let mut record: DamageRecord = serde_json::from_str(released).unwrap();
        assert!(record.take_unstopped(), "NO-LOST-WRITE");
        let saved = serde_json::to_string(&record).unwrap();
        let mut record: DamageRecord = serde_json::from_str(&saved).unwrap();
        assert!(!record.take_unstopped());
    }

    #[test]
    fn a_pass_continues_at_the_same_keys_after_a_doubling() {
        let pass = Pass {
            done: 3,
            slot_count: 8,
            has_skipped: false,
        };
        assert_eq!([pass.next(8), pass.next(16)], [3, 6]);
        assert_eq!(Pass::default().next(8), 0);
    }
}
