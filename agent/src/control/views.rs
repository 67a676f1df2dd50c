//! The newest view that this node has received, in this process or an earlier one.

use std::path::Path;

use annulus_proto::{convert, snapshot::DecodeError, v1};
use annulus_ring::{ClusterId, RingName};
use bytes::Bytes;
use tracing::warn;

use super::wire::{self, View, Viewed, WireError};
use crate::{context::Shared, identity::view_log::ViewLog, store::KeyHash};

/// The hash of `ring` in the last view that an agent saved in its directory `dir`, if any. Blocks.
#[must_use]
pub fn saved_key_hash(dir: &Path, ring: &RingName) -> Option<KeyHash> {
    let saved = replay(&ViewLog::new(dir), ring, None)?;
    Some(KeyHash::of(&saved.view.lookup.snapshot().layout))
}

/// The last valid view in the file.
fn replay(log: &ViewLog, ring: &RingName, cluster: Option<ClusterId>) -> Option<Viewed> {
    let records = log.read().unwrap_or_else(|error| {
        warn!(%error, "cannot read the saved view");
        Vec::new()
    });
    let mut last = None;
    for record in records {
        match wire::view(&record, ring, cluster, last.as_ref()) {
            Ok(next) => last = Some(next),
            Err(error) => {
                warn!(%error, "ignoring an invalid saved view");
                break;
            }
        }
    }
    last
}

#[derive(Default)]
pub(super) struct Views {
    /// The base of the next delta.
    received: Option<Viewed>,
    /// The view read from disk, kept until the leader sends one at least as new. It is reported for
    /// recovery but never served from, because the ring may have changed while this node was down.
    stored: Option<Viewed>,
}

impl Views {
    /// Replays the view file. Blocks.
    pub(super) fn load(shared: &Shared) -> Self {
        let (log, ring) = (&shared.view_log, &shared.config.ring);
        let cluster = shared.identity.get().cluster_id;
        Self {
            received: None,
            stored: cluster.and_then(|cluster| replay(log, ring, Some(cluster))),
        }
    }

    /// Verifies a view and queues it to be saved. `None` if it is not new.
    pub(super) fn receive(
        &mut self,
        shared: &Shared,
        message: &v1::View,
    ) -> Result<Option<View>, WireError> {
        let cluster = shared.identity.get().cluster_id;
        let ring = &shared.config.ring;
        let next = match wire::view(message, ring, cluster, self.received.as_ref()) {
            // A new stream resends the current view. Keep its manifest, which the stream will not repeat.
            Err(WireError::Decode(DecodeError::NotNewer { .. })) => {
                if let (Some(received), Some(manifest)) = (&mut self.received, &message.manifest) {
                    received.manifest = manifest.clone();
                }
                return Ok(None);
            }
            other => other?,
        };
        self.stored
            .take_if(|stored| stored.view.order() <= next.view.order());
        if self.stored.is_none() {
            shared
                .view_log
                .stage(message, &next.manifest, || next.full());
        }
        Ok(Some(self.received.insert(next).view.clone()))
    }

    /// This node's cluster and newest epoch, for a handshake.
    pub(super) fn lineage(&self, shared: &Shared, with_view: bool) -> v1::Lineage {
        let known = shared.identity.get();
        let acknowledged = (known.generation, known.adopted);
        let newest = self.stored.as_ref().or(self.received.as_ref());
        let newest = newest.filter(|newest| newest.view.order() >= acknowledged);
        let (generation, epoch) = newest.map_or(acknowledged, |newest| newest.view.order());
        let policy = self.received.as_ref().map(|received| received.view.terms);
        v1::Lineage {
            cluster_id: known.cluster_id.map(|id| convert::id128_bytes(id.0)),
            generation: generation.0,
            epoch: epoch.0,
            checksum: newest.map(|newest| Bytes::copy_from_slice(&newest.view.checksum.0)),
            view: newest
                .filter(|_| with_view)
                .map(|newest| Box::new(newest.full())),
            has_safety_window: policy.is_some_and(|policy| policy.safety_window.is_some()),
            ..v1::Lineage::default()
        }
    }
}
