//! What leads to one published epoch from those that readers have: made once per base, for all
//! streams of this server, and links of data nodes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use annulus_proto::{
    convert::EpochRef,
    delta::{self, Held},
    snapshot::{DecodeError, Expect, verify_and_decode},
    v1::{self, watch_event::Event},
};
use annulus_ring::{Checksum, Epoch, RingName, Snapshot};
use tokio::sync::OnceCell;

use super::{frames::Frame, hub::Published};
use crate::Source;

/// So many bases of one epoch get a delta; whoever has another one gets the full snapshot. Bounds
/// what is kept for an epoch to as many times half of its size.
const MAX_BASES: usize = 32;

/// None where the full snapshot serves better.
type Made = Arc<OnceCell<Option<Arc<Frame>>>>;

/// Those of one epoch; gone with it.
#[derive(Debug, Default)]
pub(crate) struct Deltas {
    by_base: Mutex<BTreeMap<(Epoch, Checksum), Made>>,
}

impl Deltas {
    fn known(&self, base: EpochRef) -> Option<Made> {
        let all = self.by_base.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(&(base.epoch, base.checksum)).map(Arc::clone)
    }

    fn enter(&self, base: EpochRef) -> Option<Made> {
        let mut all = self.by_base.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (base.epoch, base.checksum);
        if all.len() >= MAX_BASES && !all.contains_key(&key) {
            return None;
        }
        Some(Arc::clone(all.entry(key).or_default()))
    }
}

impl Published {
    /// What leads here from `base`; none if that is not kept, is of another generation, or is so
    /// different that the full snapshot is hardly longer. The first caller has it made, in
    /// O(members + slots x rf) on a thread for such work; the others wait for that.
    pub(crate) async fn delta<S: Source>(
        self: &Arc<Self>,
        source: &S,
        ring: &RingName,
        base: EpochRef,
    ) -> Option<Arc<Frame>> {
        if base.generation != self.generation || base.epoch >= self.epoch {
            return None;
        }
        let kept = || source.kept(ring, base);
        let made = match self.deltas.known(base) {
            Some(made) => made,
            // A reader may name anything; what is not kept takes nobody's place.
            None => {
                kept()?;
                self.deltas.enter(base)?
            }
        };
        let make = || async {
            let (leads_to, ring, kept) = (Arc::clone(self), ring.clone(), kept()?);
            let made = S::blocking(move || leads_to.make(&kept, base.epoch, &ring)).await;
            made.unwrap_or_else(|error| {
                tracing::error!(%error, "cannot compute a delta, sending the full snapshot");
                None
            })
        };
        made.get_or_init(make).await.clone()
    }

    /// The same as a message, for who puts it into one of its own. Shares the bytes.
    pub async fn delta_message<S: Source>(
        self: &Arc<Self>,
        source: &S,
        ring: &RingName,
        base: EpochRef,
    ) -> Option<v1::Delta> {
        match self.delta(source, ring, base).await?.event() {
            Some(Event::Delta(delta)) => Some(delta),
            _ => None,
        }
    }

    fn make(&self, kept: &v1::SnapshotBytes, from: Epoch, ring: &RingName) -> Option<Arc<Frame>> {
        let decode = |bytes: &v1::SnapshotBytes| {
            let expect = Expect {
                cluster_id: None,
                ring,
                held: None,
            };
            verify_and_decode(bytes, expect)
                .inspect_err(|error: &DecodeError| {
                    tracing::error!(%ring, epoch = %self.epoch, %error, "cannot decode a stored snapshot");
                })
                .ok()
                .map(Arc::new)
        };
        // The bytes that are kept are of `from`: its epoch and checksum.
        let is_base =
            |before: &&Arc<Snapshot>| (before.generation, before.epoch) == (self.generation, from);
        let before = self.before.as_ref().filter(is_base);
        let base = before.map_or_else(|| decode(kept), |before| Some(Arc::clone(before)))?;
        let new = self.decoded.get_or_init(|| decode(&self.bytes));
        let new = new.as_ref()?;
        let delta = delta::between(
            Held {
                bytes: kept,
                snapshot: &base,
            },
            Held {
                bytes: &self.bytes,
                snapshot: new,
            },
        )?;
        Some(Arc::new(Frame::new(ring, Event::Delta(delta))))
    }
}
