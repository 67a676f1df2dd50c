//! Digests for verification. A store's running digest is available at once, so two nodes can compare
//! them however large the slot is. It says what the store was given, though, not what its disk holds. Each
//! node therefore first reads its own records back against it, and that scan has no deadline.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use annulus_ring::{Epoch, Position, SessionId, Slot};
use tokio::{sync::SemaphorePermit, time::Instant};
use tracing::error;

use super::Shared;
use crate::{
    store::{Copy, DigestAt, RangeStore, StoreError},
    types::{slot_set::SlotSet, sync::lock},
};

/// A read-back counts for this many times its duration, so repeats use a thousandth of the disk's time.
const VALIDITY_FACTOR: u32 = 1_000;
const MAX_VALIDITY: Duration = Duration::from_secs(24 * 3_600);
/// How long damage is reported after it was found.
const DAMAGE_REPORT_DURATION: Duration = Duration::from_secs(3_600);

/// A replica, and the verification that needs its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subject {
    pub slot: Slot,
    pub copy: Copy,
    /// The transition, or [`LIVE`](super::board::LIVE). Each has its own read-back.
    pub session: SessionId,
    /// The attempt that filled a staging replica.
    pub attempt: u32,
}

impl Subject {
    pub(crate) fn live(slot: Slot, session: SessionId) -> Self {
        Self {
            slot,
            copy: Copy::Live,
            session,
            attempt: 0,
        }
    }
}

/// A read-back stops counting when any of these changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    subject: Subject,
    converted: Epoch,
    /// A deletion follows a change of the slot's replicas, and needs a read-back from after it.
    last_change: Epoch,
    /// A store may have to scan for its digest after a collection.
    collected: Option<Position>,
}

#[derive(Debug, Default)]
pub(crate) struct ReadBacks {
    /// When each read-back expires.
    valid: Mutex<BTreeMap<Key, Instant>>,
    /// The last damaged slot, and when it was found.
    damage: Mutex<Option<(Slot, Instant)>>,
}

impl ReadBacks {
    /// Makes the next digest of this slot read it back again.
    pub(crate) fn forget(&self, slot: Slot) {
        lock(&self.valid).retain(|key, _| key.subject.slot != slot);
    }

    /// A slot that was recently found damaged.
    pub(crate) fn damaged(&self) -> Option<Slot> {
        let (slot, at) = (*lock(&self.damage))?;
        (at.elapsed() < DAMAGE_REPORT_DURATION).then_some(slot)
    }
}

impl Shared {
    fn read_back_key(&self, subject: Subject) -> Key {
        let view = self.guard.view();
        Key {
            subject,
            converted: view.converted,
            last_change: view.last_change(subject.slot),
            collected: self.store.inner().collected(subject.slot, subject.copy),
        }
    }

    /// Whether the digest of `subject` needs no scan.
    pub(crate) fn is_read_back(&self, subject: Subject) -> bool {
        let key = self.read_back_key(subject);
        let until = lock(&self.read_backs.valid).get(&key).copied();
        until.is_some_and(|until| Instant::now() < until)
    }

    /// Waits for a turn to scan, if the digest of `subject` needs one.
    pub(crate) async fn scan_permit(&self, subject: Subject) -> Option<SemaphorePermit<'_>> {
        match self.is_read_back(subject) {
            true => None,
            false => self.scans.acquire().await.ok(),
        }
    }

    /// The digest at `cut`, or at the watermark. Hold a [`Self::scan_permit`] meanwhile.
    pub(crate) async fn digest(
        self: &Arc<Self>,
        subject: Subject,
        cut: Option<Position>,
    ) -> Result<DigestAt, StoreError> {
        let shared = self.clone();
        let digest = move |store: &dyn RangeStore| shared.digest_now(store, subject, cut);
        self.store.call(digest).await
    }

    /// As [`Self::digest`], for a caller on a blocking thread.
    pub(crate) fn digest_now(
        &self,
        store: &dyn RangeStore,
        subject: Subject,
        cut: Option<Position>,
    ) -> Result<DigestAt, StoreError> {
        let Subject { slot, copy, .. } = subject;
        // A given cut gets older during the scan, and the watermark newer.
        let early = cut.and_then(|cut| store.running_digest(slot, copy, Some(cut)).transpose());
        let early = early.transpose()?;
        if !self.is_read_back(subject) {
            self.read_back(store, subject)?;
        }
        match early {
            Some(digest) => Ok(digest),
            None => (store.running_digest(slot, copy, cut)?)
                .map_or_else(|| store.digest(slot, copy, cut), Ok),
        }
    }

    /// Scans the replica, whether or not an earlier read-back still counts.
    pub(crate) fn read_back(
        &self,
        store: &dyn RangeStore,
        subject: Subject,
    ) -> Result<(), StoreError> {
        let key = self.read_back_key(subject);
        let (began, mut is_damaged) = (Instant::now(), false);
        let scanned = store.read_back(subject.slot, subject.copy, &mut || {
            is_damaged = true;
            self.distrust(subject)
        })?;
        if is_damaged {
            self.read_backs.forget(subject.slot);
            let text = format!(
                "the records of slot {} differ from their digest",
                subject.slot
            );
            return Err(StoreError::Backend {
                doing: "read a replica back",
                source: text.into(),
            });
        }
        let (now, validity) = (Instant::now(), began.elapsed() * VALIDITY_FACTOR);
        // Small slots are cheap to read again, and too many to remember.
        let is_large = scanned && validity >= Duration::from_secs(1);
        if is_large
            && !matches!(
                store.running_digest(subject.slot, subject.copy, None),
                Ok(None)
            )
        {
            let mut valid = lock(&self.read_backs.valid);
            valid.retain(|_, until| now < *until);
            valid.insert(key, now + validity.min(MAX_VALIDITY));
        }
        Ok(())
    }

    /// Makes a damaged live replica count as old: it gives up ownership, and is repaired from the next
    /// owner. Otherwise its damage would be copied to the other replicas.
    fn distrust(&self, Subject { slot, copy, .. }: Subject) -> Result<(), StoreError> {
        error!(%slot, %copy, "the replica's records differ from their digest; check the disk");
        *lock(&self.read_backs.damage) = Some((slot, Instant::now()));
        self.board.touch();
        let view = self.guard.view();
        // If the owner alone acknowledges writes, no other replica may take over, and the slot would stop.
        if copy != Copy::Live || (view.owns(slot) && view.confirmations(slot) <= 1) {
            return Ok(());
        }
        self.change_old(|old| {
            if old.slots.is_empty() {
                *old = SlotSet::of(&view, [slot]);
            } else if !old.contains(&view, slot) {
                old.slots.insert(slot);
            }
        });
        let saved = self.marks.advance();
        saved.map(drop).map_err(|error| StoreError::Backend {
            doing: "record a damaged replica",
            source: error.to_string().into(),
        })
    }
}
