//! Deltas from older epochs to a published one. Each is computed once per base epoch, and shared by this
//! server's watch streams and control streams.

use std::{collections::BTreeMap, sync::Arc};

use annulus_proto::{
    convert::EpochRef,
    delta::{self, Held},
    snapshot::{DecodeError, Expect, verify_and_decode},
    v1::{self, watch_event::Event},
};
use annulus_ring::{Checksum, Epoch, RingName, Snapshot};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{frames::Frame, hub::Published};
use crate::Source;

/// The maximum number of older epochs from which a delta to one epoch is cached. Readers at any other epoch
/// get the full snapshot. A delta is at most half the snapshot's size, so this bounds the memory per epoch.
const MAX_BASES: usize = 32;

/// A lazily computed delta. `None` if the full snapshot should be sent instead.
type LazyDelta = Arc<OnceCell<Option<Arc<Frame>>>>;

/// The cached deltas to one epoch, dropped with that epoch.
#[derive(Debug, Default)]
pub(crate) struct Deltas {
    by_base: Mutex<BTreeMap<(Epoch, Checksum), LazyDelta>>,
}

impl Deltas {
    fn known(&self, base: EpochRef) -> Option<LazyDelta> {
        let all = self.by_base.lock();
        all.get(&(base.epoch, base.checksum)).map(Arc::clone)
    }

    fn enter(&self, base: EpochRef) -> Option<LazyDelta> {
        let mut all = self.by_base.lock();
        let key = (base.epoch, base.checksum);
        if all.len() >= MAX_BASES && !all.contains_key(&key) {
            return None;
        }
        Some(Arc::clone(all.entry(key).or_default()))
    }
}

impl Published {
    /// The delta from `base` to this epoch. `None` if `base` is no longer stored, is of another
    /// generation, or differs so much that a delta saves little. The first caller computes it on a
    /// blocking thread, in O(members + slots x rf), and other callers wait for the result.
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
        let computed = match self.deltas.known(base) {
            Some(computed) => computed,
            // A reader can name any base, so only a stored snapshot may take up a cache entry.
            None => {
                kept()?;
                self.deltas.enter(base)?
            }
        };
        let make = || async {
            let (target, ring, kept) = (Arc::clone(self), ring.clone(), kept()?);
            let computed = S::blocking(move || target.make(&kept, base.epoch, &ring)).await;
            computed.unwrap_or_else(|error| {
                tracing::error!(%error, "cannot compute a delta, sending the full snapshot");
                None
            })
        };
        computed.get_or_init(make).await.clone()
    }

    /// The delta from `base`, for embedding in another protobuf message. Shares the cached bytes.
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

    /// Decodes this snapshot or an older one of its ring, and logs a failure.
    pub(super) fn decode(
        &self,
        bytes: &v1::SnapshotBytes,
        ring: &RingName,
    ) -> Option<Arc<Snapshot>> {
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
    }

    fn make(&self, kept: &v1::SnapshotBytes, from: Epoch, ring: &RingName) -> Option<Arc<Frame>> {
        let decode = |bytes: &v1::SnapshotBytes| self.decode(bytes, ring);
        // The caller found `kept` by its checksum, so comparing generation and epoch is enough.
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
