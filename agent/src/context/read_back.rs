//! Digests for verification. A store's running digest is available at once, so two nodes can compare
//! them however large the slot is. It says what the store was given, though, not what its disk holds. Each
//! node therefore first reads its own records back against it, and that scan has no deadline.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_ring::{Epoch, Position, SessionId, Slot};
use parking_lot::Mutex;
use tokio::{sync::SemaphorePermit, time::Instant};

use super::Shared;
use crate::store::{Copy, DigestAt, RangeStore, StoreError};

/// A read-back counts for this many times its duration, so repeats use a thousandth of the disk's time.
const VALIDITY_FACTOR: u32 = 1_000;
const MAX_VALIDITY: Duration = Duration::from_secs(24 * 3_600);

/// The result of a read-back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scan {
    Intact,
    Damaged,
    /// The store keeps no running digests.
    Unsupported,
}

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
}

impl ReadBacks {
    /// Makes the next digest of this slot read it back again.
    pub(crate) fn forget(&self, slot: Slot) {
        self.valid.lock().retain(|key, _| key.subject.slot != slot);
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
        let until = self.read_backs.valid.lock().get(&key).copied();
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

    /// Scans the replica, whether or not an earlier read-back still counts. Fails if it is damaged.
    pub(crate) fn read_back(
        &self,
        store: &dyn RangeStore,
        subject: Subject,
    ) -> Result<(), StoreError> {
        if self.scan(store, subject)? != Scan::Damaged {
            return Ok(());
        }
        let slot = subject.slot;
        Err(StoreError::Backend {
            doing: "read a replica back",
            source: format!("the records of slot {slot} differ from their digest").into(),
        })
    }

    /// Scans the replica, and takes it out of use if it is damaged. Blocks.
    pub(crate) fn scan(
        &self,
        store: &dyn RangeStore,
        subject: Subject,
    ) -> Result<Scan, StoreError> {
        let Subject { slot, copy, .. } = subject;
        let _scanning = self.damage.begin_scan(slot, copy);
        let (key, findings) = (
            self.read_back_key(subject),
            self.damage.findings(slot, copy),
        );
        // Ask first, because the scan may reset what the store knows about the damage.
        let cause = match store.running_digest(slot, copy, None) {
            Err(StoreError::Damaged { what, .. }) => Some(what),
            _ => None,
        };
        let (began, mut is_damaged, mut is_recorded) = (Instant::now(), false, false);
        let scanned = store.read_back(slot, copy, &mut || {
            is_damaged = true;
            if !is_recorded {
                self.distrust(slot, copy, cause.clone())?;
                is_recorded = true;
            }
            Ok(())
        });
        match scanned {
            Err(StoreError::Damaged { what, .. }) if is_damaged => {
                self.note_cause(what);
                return Ok(Scan::Damaged);
            }
            _ if is_damaged => return Ok(Scan::Damaged),
            Err(StoreError::Damaged { what, .. }) => {
                // The store has kept the damage, so the next scan repeats a record that fails here.
                let _repeated = self.distrust(slot, copy, Some(what));
                return Ok(Scan::Damaged);
            }
            Err(error) => return Err(error),
            Ok(false) => return Ok(Scan::Unsupported),
            Ok(true) => {}
        }
        let (now, validity) = (Instant::now(), began.elapsed() * VALIDITY_FACTOR);
        // Small slots are cheap to read again, and too many to remember.
        let is_large = validity >= Duration::from_secs(1);
        if is_large && !matches!(store.running_digest(slot, copy, None), Ok(None)) {
            let mut valid = self.read_backs.valid.lock();
            valid.retain(|_, until| now < *until);
            // Another scan may have found damage meanwhile.
            if self.damage.findings(slot, copy) == findings {
                valid.insert(key, now + validity.min(MAX_VALIDITY));
            }
        }
        Ok(Scan::Intact)
    }
}
