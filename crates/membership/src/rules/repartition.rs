//! Changing the hash or seed of a durable ring.
//!
//! ```text
//!   Repartition --> nodes stage, verify and catch up --> BeginCutover: all members stop and flush
//!                       ^                                    |-- FinishConversion: the new hash
//!                       '------- AbortConversion ------------'   (after 5 s without all flushes)
//! ```
//!
//! The slot table stays as it is, and only the slots of keys change. Owners may change meanwhile,
//! but replica sets may not.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Epoch, Handle, Slot};

use crate::model::{Cutover, Repartition, RetainedCopies, RingState};

impl RingState {
    /// Applies the new seed and retains every member's replicas.
    pub(crate) fn cut_over(&mut self, repartition: &Repartition, stopped: Epoch, now_ms: u64) {
        let mut held: BTreeMap<Handle, BTreeSet<Slot>> = BTreeMap::new();
        for slot in self.slots.slots() {
            for handle in self.slots.list(slot) {
                held.entry(*handle).or_default().insert(slot);
            }
        }
        for member in self.members.values() {
            let copies = held.remove(&member.handle).map(|kept| RetainedCopies {
                node: member.node_id.clone(),
                incarnation: member.incarnation,
                session: repartition.session,
                since_ms: now_ms,
                since_epoch: self.epoch,
                discarded: false,
                kept,
                permitted: BTreeSet::new(),
            });
            self.retained.extend(copies);
        }
        if std::mem::replace(&mut self.config.seed, repartition.seed) != repartition.seed {
            // Computed layouts depend on the seed.
            self.realign_later();
        }
        self.cutover = Some(Cutover {
            session: repartition.session,
            stopped,
            epoch: self.epoch,
            proven: false,
        });
    }

    /// The epoch since which every slot must be verified before any retained replica is deleted.
    pub(crate) fn unproven_since(&self) -> Option<Epoch> {
        self.cutover
            .filter(|cutover| !cutover.proven)
            .map(|cutover| cutover.epoch)
    }
}
