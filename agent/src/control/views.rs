//! The newest view that this node has received, in this process or an earlier one.

use std::{path::Path, sync::Arc};

use annulus_client::revocations::Unreadable;
use annulus_proto::{convert, snapshot::DecodeError, v1};
use annulus_ring::{ClusterId, RingName, copies::live_slots};
use bytes::Bytes;
use tracing::warn;

use super::{
    revocations,
    wire::{self, View, Viewed, WireError},
};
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
            Ok(mut next) => {
                last.iter().for_each(|last| next.descend_from(last));
                last = Some(next);
            }
            Err(error) => {
                warn!(%error, "ignoring an invalid saved view");
                break;
            }
        }
    }
    last
}

/// Why a node does not use its saved view, or a peer's.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unusable {
    #[error("the node has a leader, or was rejected by one")]
    Unwanted,
    #[error(transparent)]
    Invalid(#[from] WireError),
    #[error("its checksums do not link it to this node's view")]
    Unlinked,
    #[error("it stops the ring for a conversion, which only a leader can finish")]
    Converting,
    #[error(
        "no leader has sent this node a view since it was rejected, found to be restored, or upgraded \
         from a version before 0.3.0"
    )]
    Forbidden,
    #[error("the directory has none")]
    Missing,
    #[error("the node has adopted a newer view that it could not save")]
    Outdated,
    #[error("the ring is exclusive, has a safety window or stops when isolated")]
    NeedsLeader,
    #[error("the node's address differs from the one that the ring publishes")]
    Moved,
    #[error("{0}; copy that file from another node and restart this one")]
    Revocations(Unreadable),
}

#[derive(Default)]
pub(super) struct Views {
    /// The newest view in use, which is the base of the next delta.
    received: Option<Arc<Viewed>>,
    /// The view read from disk, until the node resumes from it or the leader sends one at least as new.
    /// It is reported for recovery.
    stored: Option<Viewed>,
    /// Whether the leader's view counts as new even if it has the epoch of `received`.
    awaits_leader: bool,
    /// Set if serving from `stored` could admit revoked callers.
    lost_revocations: Option<Unreadable>,
}

impl Views {
    /// Replays the view file. Blocks.
    pub(super) fn load(shared: &Shared) -> Self {
        let (log, ring) = (&shared.view_log, &shared.config.ring);
        let cluster = shared.identity.get().cluster_id;
        Self {
            stored: cluster.and_then(|cluster| replay(log, ring, Some(cluster))),
            lost_revocations: revocations::load(shared).err(),
            ..Self::default()
        }
    }

    pub(super) fn newest(&self) -> Option<&View> {
        self.received.as_ref().map(|received| &received.view)
    }

    pub(super) fn expect_again(&mut self) {
        self.awaits_leader = true;
    }

    /// Verifies the leader's view and queues it to be saved. `None` if it is not new.
    pub(super) fn receive(
        &mut self,
        shared: &Shared,
        message: &v1::View,
    ) -> Result<Option<View>, WireError> {
        let cluster = shared.identity.get().cluster_id;
        let ring = &shared.config.ring;
        let mut next = match wire::view(message, ring, cluster, self.received.as_deref()) {
            Err(WireError::Decode(DecodeError::NotNewer {
                found_generation,
                found,
                held_generation,
                held,
            })) => {
                let is_equal = (found_generation, found) == (held_generation, held);
                if !self.awaits_leader {
                    self.repeat(shared, message, is_equal);
                    return Ok(None);
                }
                if !is_equal {
                    // The next handshake names the newer view, so that the leader can judge it.
                    return Err(WireError::Behind { found, held });
                }
                shared.view_log.start_over();
                wire::view(message, ring, cluster, None)?
            }
            other => other?,
        };
        let own = next.view.lookup.snapshot().member(&shared.config.node_id);
        if self.received.is_none() && own.is_some() {
            shared.restart.get().is_sole_user = false;
        }
        let earlier = (self.stored).take_if(|stored| stored.view.order() <= next.view.order());
        if let Some(earlier) = earlier.as_ref().or(self.received.as_deref()) {
            next.descend_from(earlier);
        }
        self.awaits_leader = false;
        let view = self.keep(shared, message, next);
        shared.permit_resume(view.order());
        Ok(Some(view))
    }

    /// A new stream resends the current view. Keeps its manifest, which the stream will not repeat.
    fn repeat(&mut self, shared: &Shared, message: &v1::View, is_current: bool) {
        let Some(received) = &mut self.received else {
            return;
        };
        if let Some(manifest) = &message.manifest {
            Arc::make_mut(received).manifest = manifest.clone();
            shared.outage.set_newest(received.clone());
        }
        if is_current {
            shared.permit_resume(received.view.order());
        }
    }

    /// Verifies a peer's view and queues it to be saved.
    pub(super) fn fetched(&mut self, shared: &Shared, message: v1::View) -> Result<View, Unusable> {
        let own = self.received.clone().ok_or(Unusable::Unwanted)?;
        let cluster = Some(own.view.lookup.snapshot().cluster_id);
        let next = match wire::view(&message, &shared.config.ring, cluster, Some(&own)) {
            Err(WireError::Decode(DecodeError::NotNewer { .. })) => return Err(Unusable::Unwanted),
            other => other?,
        };
        if !next.ancestry.contains(own.view.id()) {
            return Err(Unusable::Unlinked);
        }
        // Without this node's acknowledgment the conversion cannot happen, so its slots may keep serving.
        if next.view.converting {
            return Err(Unusable::Converting);
        }
        let mut next = next.into_provisional();
        next.descend_from(&own);
        self.awaits_leader = true;
        Ok(self.keep(shared, &next.full(), next))
    }

    /// Starts to use the view on disk. `None` if a leader has sent one.
    pub(super) fn resume(&mut self, shared: &Shared) -> Result<Option<View>, Unusable> {
        if self.received.is_some() {
            return Ok(None);
        }
        let known = shared.identity.get();
        let view = &self.stored.as_ref().ok_or(Unusable::Missing)?.view;
        let snapshot = view.lookup.snapshot();
        let own = snapshot.member(&known.node_id);
        let slots = own.map_or(0, |own| live_slots(snapshot, own.handle).len());
        (shared.outage.waiting).set(i64::try_from(slots).unwrap_or(i64::MAX));
        let oldest = shared.marks.get().resume.oldest_view;
        if view.order()
            < oldest
                .ok_or(Unusable::Forbidden)?
                .max((known.generation, known.adopted))
        {
            return Err(Unusable::Outdated);
        }
        let policy = view.terms;
        if policy.has_leases() || policy.safety_window.is_some() || !policy.serves_when_isolated {
            return Err(Unusable::NeedsLeader);
        }
        if has_moved(shared, view) {
            return Err(Unusable::Moved);
        }
        if let Some(error) = &self.lost_revocations {
            return Err(Unusable::Revocations(error.clone()));
        }
        let Some(saved) = self
            .stored
            .take()
            .map(|stored| Arc::new(stored.into_provisional()))
        else {
            return Ok(None);
        };
        self.awaits_leader = true;
        shared.outage.set_newest(saved.clone());
        Ok(Some(self.received.insert(saved).view.clone()))
    }

    fn keep(&mut self, shared: &Shared, message: &v1::View, next: Viewed) -> View {
        if self.stored.is_none() {
            shared
                .view_log
                .stage(message, &next.manifest, || next.full());
        }
        let next = Arc::new(next);
        shared.outage.set_newest(next.clone());
        self.received.insert(next).view.clone()
    }

    /// This node's cluster and newest epoch, for a handshake.
    pub(super) fn lineage(&self, shared: &Shared, with_view: bool) -> v1::Lineage {
        let known = shared.identity.get();
        let used = shared.marks.get().newest_used_view(&known);
        let newest = self.stored.as_ref().or(self.received.as_deref());
        let newest = newest.filter(|newest| newest.view.order() >= used);
        let (generation, epoch) = newest.map_or(used, |newest| newest.view.order());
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

/// Whether clients reach this member at another address than this process has. A cache's clients go to
/// its service, and its agent may listen on any free port.
fn has_moved(shared: &Shared, view: &View) -> bool {
    let node = &shared.config.node_id;
    let service = (shared.store.inner().service()).filter(|_| view.terms.routes_to_services());
    let member = view.lookup.snapshot().member(node);
    member.is_some_and(|member| match &service {
        Some(service) => view.lookup.service(node) != Some(service),
        None => member.endpoint != shared.config.endpoint,
    })
}
