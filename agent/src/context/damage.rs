//! What happens to a replica whose records differ from their digest.
//!
//! ```text
//!   live --> old: fails over, and is repaired from the owner --> matches the owner: repaired
//!     |        '--> an operator accepts it --.
//!     '--> an owner with w = 1, also old ----'--> lost: reported until an operator clears it
//!   staging --> copied again             retained --> seeds no copy
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use annulus_ring::{SessionId, Slot};
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::Shared;
use crate::{
    guard::{NodeView, trust::acknowledges_alone},
    identity::integrity::{DamageRecord, LatestDamage, now_seconds},
    store::{Copy, StoreError},
    types::slot_set::SlotSet,
};

/// How often and when scans have found damage in a replica since its last repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Findings {
    pub count: u32,
    pub last: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Damage {
    /// Also serializes the changes of the [`DamageRecord`]. Lock it before the marks.
    findings: Mutex<BTreeMap<(Slot, Copy), Findings>>,
    /// The replica of each running scan.
    scanning: Mutex<Vec<(Slot, Copy)>>,
    /// An operator has asked for a pass of the scrub.
    pub is_scrub_requested: AtomicBool,
    /// The scrub has found that the store keeps no running digests.
    pub lacks_digests: AtomicBool,
    pub scrubbed: Counter,
    found: Counter,
    pub lost: Gauge,
    pub completed: Gauge,
}

/// Lists a scan as running until it is dropped.
pub(super) struct Scanning<'a>(&'a Damage, (Slot, Copy));

impl Drop for Scanning<'_> {
    fn drop(&mut self) {
        let mut scanning = self.0.scanning.lock();
        if let Some(at) = scanning.iter().position(|replica| *replica == self.1) {
            scanning.swap_remove(at);
        }
    }
}

impl Damage {
    pub(super) fn begin_scan(&self, slot: Slot, copy: Copy) -> Scanning<'_> {
        self.scanning.lock().push((slot, copy));
        Scanning(self, (slot, copy))
    }

    /// The damaged replicas that are being scanned. Such a scan may have begun before another one
    /// reset the digest, and then reports the same damage again.
    fn rescanned(&self) -> Vec<(Slot, Copy)> {
        let mut replicas = self.scanning.lock().clone();
        replicas.retain(|(slot, copy)| self.findings(*slot, *copy).is_some());
        replicas
    }

    pub(crate) fn findings(&self, slot: Slot, copy: Copy) -> Option<Findings> {
        self.findings.lock().get(&(slot, copy)).copied()
    }

    /// Whether a copy may start from this retained replica.
    pub(crate) fn can_seed(&self, slot: Slot, session: SessionId) -> bool {
        self.findings(slot, Copy::Retained(session)).is_none()
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "scrubbed_replicas",
            "Replicas that the background scrub has read back",
            self.scrubbed.clone(),
        );
        registry.register(
            "scrub_completed_timestamp_seconds",
            "Unix time at which the last full scrub ended, or 0",
            self.completed.clone(),
        );
        registry.register(
            "damaged_replicas",
            "Replicas whose records differed from their own digest",
            self.found.clone(),
        );
        registry.register(
            "unrepairable_ranges",
            "Slots that may have lost records to damage, until an operator clears them",
            self.lost.clone(),
        );
    }
}

impl Shared {
    /// Takes a damaged replica out of use. The store may reset the replica's digest, and so hide the
    /// damage from later scans, only if this succeeds. Blocks, and must not call the store, which may
    /// hold its locks meanwhile.
    pub(super) fn distrust(
        &self,
        slot: Slot,
        copy: Copy,
        cause: Option<String>,
    ) -> Result<(), StoreError> {
        error!(%slot, %copy, "the replica's records differ from their digest; check the disk");
        let view = self.guard.view();
        self.record_damage(&view, slot, copy);
        if let Some(cause) = cause {
            self.note_cause(cause);
        }
        self.read_backs.forget(slot);
        self.board.touch();
        let failed = |text: String| StoreError::Backend {
            doing: "record a damaged replica",
            source: text.into(),
        };
        if let Copy::Staging(session) = copy {
            if view.session() == Some(session) {
                self.suspects.add(session, slot);
            }
            // A switch or a restart may come before the next attempt, so the damage must stay visible.
            return Err(failed(format!("slot {slot} must be copied again")));
        }
        let saved = self.marks.advance().map(drop);
        saved.map_err(|error| {
            warn!(%error, %slot, "cannot record that the replica is damaged");
            failed(error.to_string())
        })
    }

    /// Records what the store says about the latest damage, such as the file.
    pub(super) fn note_cause(&self, cause: String) {
        let _findings = self.damage.findings.lock();
        self.marks.get().damage.cause = Some(cause);
    }

    /// Makes a damaged live replica count as old: it gives up ownership, and is repaired from the next
    /// owner. Otherwise its damage would be copied to the other replicas.
    fn record_damage(&self, view: &NodeView, slot: Slot, copy: Copy) {
        let mut findings = self.damage.findings.lock();
        let before = findings.get(&(slot, copy)).map_or(0, |known| known.count);
        let (count, last) = (before.saturating_add(1), Instant::now());
        findings.insert((slot, copy), Findings { count, last });
        self.damage.found.inc_by(u64::from(before == 0));
        let mut record = self.marks.get().damage.clone();
        let (is_live, at) = (copy == Copy::Live, now_seconds());
        if record.lost.is_empty() && record.unrepaired.slots.is_empty() {
            record.cause = None;
        }
        record.latest = Some(LatestDamage { slot, is_live, at });
        if is_live {
            self.renumber_damage(view, &mut record);
            record.unrepaired.slots.insert(slot);
            // During a conversion the view names no own handle, but the node still owns its slots.
            let member =
                (view.lookup.as_ref()).and_then(|lookup| lookup.snapshot().member(&view.node));
            let owns = member.is_some_and(|own| view.sets(slot).owner() == Some(own.handle));
            // If the owner alone acknowledges writes, no replica may take over or repair it.
            if owns && view.confirmations(slot) <= 1 {
                record.lost.insert((view.converted, slot));
            }
            self.add_old(view, [slot]);
        }
        self.marks.get().damage = record;
    }

    /// Stops the slots that an earlier release kept serving although it had found them damaged.
    pub(crate) fn stop_earlier_damage(&self, view: &NodeView) {
        let _findings = self.damage.findings.lock();
        let mut record = self.marks.get().damage.clone();
        if record.take_unstopped() && self.guard.trust().is_durable {
            self.renumber_damage(view, &mut record);
            let damaged = record.unrepaired.slots.iter().copied();
            let stopped: Vec<Slot> = damaged
                .filter(|slot| acknowledges_alone(view, *slot))
                .collect();
            if !stopped.is_empty() {
                self.add_old(view, stopped);
            }
        }
        self.marks.get().damage = record;
    }

    /// Carries damage over to the slots that a doubling made of the damaged ones. Otherwise one damaged
    /// replica would make all of them old. A new hash replaces every replica, and leaves no damage.
    fn renumber_damage(&self, view: &NodeView, record: &mut DamageRecord) {
        let before = &record.unrepaired;
        if before.converted != view.converted {
            let factor = view.slot_count() / record.slot_count.max(1);
            let factor = u32::try_from(factor).ok().filter(|factor| *factor > 1);
            let factor = factor.unwrap_or(0);
            let parts = |slot: &Slot| (slot.0 * factor..(slot.0 + 1) * factor).map(Slot);
            self.change_old(|old| {
                if old.converted == before.converted && old.slots.is_subset(&before.slots) {
                    *old = SlotSet::of(view, old.slots.iter().flat_map(parts));
                }
            });
            record.unrepaired = SlotSet::of(view, before.slots.iter().flat_map(parts));
        }
        record.slot_count = view.slot_count();
    }

    /// Updates the record after slots were renumbered or moved away, or old replicas were accepted.
    pub(crate) fn review_damage(&self) {
        let _findings = self.damage.findings.lock();
        let (view, mut record) = (self.guard.view(), self.marks.get().damage.clone());
        let Some(own) = view.own.filter(|_| !record.unrepaired.slots.is_empty()) else {
            return;
        };
        self.renumber_damage(&view, &mut record);
        let trust = self.guard.trust();
        let slots = &mut record.unrepaired.slots;
        slots.retain(|slot| view.sets(*slot).write_set().contains(&own));
        let in_use = slots.iter().filter(|slot| !trust.is_old(&view, **slot));
        let lost = Vec::from_iter(in_use.map(|slot| (view.converted, *slot)));
        record.lost.extend(lost);
        self.marks.get().damage = record;
    }

    /// Reports a loss that an operator has accepted, until an operator clears it. Only a ring with hash tags needs
    /// that: there, the keys that remain may hold part of a transaction.
    pub(crate) fn note_accepted_loss(&self, view: &NodeView, slots: impl Iterator<Item = Slot>) {
        if !(view.lookup.as_ref()).is_some_and(|map| map.snapshot().layout.hash_tags()) {
            return;
        }
        let _findings = self.damage.findings.lock();
        let mut marks = self.marks.get();
        let before = marks.damage.accepted.len();
        marks
            .damage
            .accepted
            .extend(slots.map(|slot| (view.converted, slot)));
        if marks.damage.accepted.len() > before {
            marks.damage.log_accepted();
        }
    }

    /// The slots whose live replica is damaged, as of the last [`Self::review_damage`].
    pub(crate) fn damaged_slots(&self) -> BTreeSet<Slot> {
        self.marks.get().damage.unrepaired.slots.clone()
    }

    /// Trusts the live replicas that matched their owner's digest. Each comes with its findings from before
    /// the comparison, which proves nothing about damage that was found after it began.
    pub(crate) fn trust_again(&self, matched: impl Iterator<Item = (Slot, Option<Findings>)>) {
        let mut findings = self.damage.findings.lock();
        let mut repaired = BTreeSet::new();
        for (slot, before) in matched {
            if findings.get(&(slot, Copy::Live)) == before.as_ref() {
                findings.remove(&(slot, Copy::Live));
                repaired.insert(slot);
            }
        }
        for slot in &repaired {
            if self.marks.get().damage.unrepaired.slots.remove(slot) {
                info!(%slot, "repaired a damaged replica");
            }
        }
        self.change_old(|old| old.slots.retain(|slot| !repaired.contains(slot)));
    }

    /// The unchecked replicas in which the store has met damage. It lists them before those without a digest.
    pub(crate) async fn unscanned_damage(&self) -> Vec<(Slot, Copy)> {
        let listed = self.store.call(|store| {
            let has_digest = |(slot, copy): &(Slot, Copy)| {
                !matches!(store.running_digest(*slot, *copy, None), Ok(None))
            };
            Ok(Vec::from_iter(
                store.unchecked().into_iter().take_while(has_digest),
            ))
        });
        listed.await.unwrap_or_default()
    }

    /// Has the scrub begin a pass. Returns false if it does not run on this store.
    pub(crate) fn request_scrub(&self) -> bool {
        self.damage.is_scrub_requested.store(true, Relaxed);
        self.guard.terms().verifies_copies() && !self.damage.lacks_digests.load(Relaxed)
    }

    /// The damaged replicas in which a scan may still find further losses.
    pub(crate) async fn unfinished_damage(&self) -> BTreeSet<(Slot, Copy)> {
        let mut unfinished = BTreeSet::from_iter(self.unscanned_damage().await);
        unfinished.extend(self.damage.rescanned());
        unfinished
    }

    /// Forgets the damage that was repaired or cannot be. Returns whether there was any.
    pub(crate) fn clear_damage(&self) -> bool {
        self.review_damage();
        let _findings = self.damage.findings.lock();
        let (view, trust) = (self.guard.view(), self.guard.trust());
        let mut marks = self.marks.get();
        let record = &mut marks.damage;
        (record.unrepaired.slots).retain(|slot| trust.is_old(&view, *slot));
        let had_any = !std::mem::take(&mut record.lost).is_empty()
            | !std::mem::take(&mut record.accepted).is_empty()
            | record.latest.take().is_some()
            | std::mem::take(&mut record.was_used_while_old);
        record.cause = None;
        info!("an operator cleared the report of damaged records");
        had_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_replica_is_unfinished_until_its_last_scan_ends() {
        let damage = Damage::default();
        let [finder, late, _intact] =
            [1, 1, 2].map(|slot| damage.begin_scan(Slot(slot), Copy::Live));
        assert_eq!(damage.rescanned(), []);
        let (count, last) = (1, Instant::now());
        damage
            .findings
            .lock()
            .insert((Slot(1), Copy::Live), Findings { count, last });
        drop(finder);
        assert_eq!(damage.rescanned(), [(Slot(1), Copy::Live)]);
        drop(late);
        assert_eq!(damage.rescanned(), []);
    }
}
