//! Feeds applied snapshots to the `Watch` service and to control streams. Runs on every server.

use std::{collections::BTreeMap, future::Future, sync::Arc, time::Duration};

use annulus_membership::Rejection;
use annulus_proto::{convert::EpochRef, v1};
use annulus_publish::{Published, Publisher, Refusal, Source};
use annulus_ring::{Checksum, Epoch, Generation, RingName};
use tokio::{sync::watch::Receiver, task::JoinHandle};
use tonic::{Status, metadata::MetadataMap};

use super::{check_not_recovering, forwarding::Call, security, status::ApiError};
use crate::{context::Context, raft};

/// Publishes each ring's newest epoch to its streams, until the server stops.
pub(crate) async fn run(context: Arc<Context>) {
    let mut applied = context.node.shared().applied();
    let mut standings = context.node.standings();
    let mut offered = Arc::new(BTreeMap::new());
    loop {
        let standing = standings.borrow_and_update().clone();
        announce(&context, &standing);
        let epochs = Arc::clone(&applied.borrow_and_update().epochs);
        security::apply_revocations(&context);
        withdraw(&context);
        if !Arc::ptr_eq(&epochs, &offered) {
            for (ring, place) in &*epochs {
                if offered.get(ring) != Some(place) {
                    refresh(&context, ring);
                }
            }
        }
        // A diverged server has offered nothing.
        offered = match context.node.shared().divergence() {
            Some(_) => Arc::default(),
            None => epochs,
        };
        tokio::select! {
            biased;
            () = context.stop.cancelled() => return,
            changed = applied.changed() => if changed.is_err() { return },
            changed = standings.changed() => if changed.is_err() { return },
        }
    }
}

/// Tells watchers the cluster ID and the current servers.
fn announce(context: &Context, standing: &raft::Standing) {
    if let Some(cluster_id) = context.read_state(|state| state.cluster_id) {
        let servers = standing.servers.values();
        let endpoints = servers.map(|server| server.endpoint.clone()).collect();
        let index = standing.last_log_index.unwrap_or(0);
        context.publisher.hub.announce(cluster_id, endpoints, index);
    }
}

/// Subscribes to the newest snapshot of `ring`. `None` if this server does not publish the ring.
pub(crate) fn subscribe(context: &Context, ring: &RingName) -> Option<Receiver<Arc<Published>>> {
    // `run` may lag behind the state, and a client that just created the ring must find it.
    refresh(context, ring);
    context.publisher.hub.subscribe(ring)
}

/// The newest epoch of `ring` and the delta to it from `base`. `None` if a full snapshot should be sent
/// instead.
pub(crate) async fn delta(
    context: &Context,
    ring: &RingName,
    base: EpochRef,
) -> Option<(Epoch, v1::Delta)> {
    let newest = Arc::clone(&subscribe(context, ring)?.borrow());
    let delta = newest.delta_message(context, ring, base).await?;
    Some((newest.epoch, delta))
}

/// Ends the streams of rings that were deleted or are in recovery.
pub(crate) fn withdraw(context: &Context) {
    context.read_state(|state| {
        context.publisher.hub.retain(|ring| {
            state.rings.contains_key(ring) && context.recoveries.reason(state, ring).is_none()
        });
    });
}

/// Publishes the ring's newest stored snapshot, if it is newer than the published one.
fn refresh(context: &Context, ring: &RingName) {
    if context.node.shared().divergence().is_some() {
        return;
    }
    let held = context.publisher.hub.place(ring);
    let newer = context.node.shared().read(|state, snapshot_store| {
        let known = state.rings.get(ring)?;
        let place = (known.generation, known.epoch);
        if held.is_some_and(|held| held >= place)
            || context.recoveries.reason(state, ring).is_some()
        {
            return None;
        }
        Some((place, snapshot_store.get(ring, known.epoch)?))
    });
    if let Some((place, bytes)) = newer {
        let decoded = context.node.shared().newest(ring);
        context.publisher.hub.offer(ring, place, bytes, decoded);
        // The ring may have been deleted or put into recovery since the state was read.
        if context.epoch(ring).is_none() || check_not_recovering(context, ring).is_err() {
            withdraw(context);
        }
    }
}

impl Source for Context {
    fn publisher(&self) -> &Publisher {
        &self.publisher
    }

    fn kept(&self, ring: &RingName, at: EpochRef) -> Option<v1::SnapshotBytes> {
        let shared = self.node.shared();
        shared.read(|_, snapshot_store| {
            snapshot_store.kept(ring, at.generation, at.epoch, at.checksum)
        })
    }

    fn checksum(&self, ring: &RingName, at: (Generation, Epoch)) -> Option<Checksum> {
        let kept = self.node.shared().read(|_, store| store.epochs(ring));
        let same =
            |(generation, epoch, _): &(Generation, Epoch, Checksum)| (*generation, *epoch) == at;
        kept.into_iter().find(same).map(|(_, _, checksum)| checksum)
    }

    fn behind(&self, _: &RingName) -> Duration {
        self.behind()
    }

    fn unavailable(&self) -> Option<Status> {
        Some(ApiError::Diverged(self.node.shared().divergence()?).into())
    }

    fn withdrawn(&self, ring: &RingName) -> v1::bye::Reason {
        match self.epoch(ring) {
            Some(_) => v1::bye::Reason::Behind,
            None => v1::bye::Reason::UnknownRing,
        }
    }

    fn others(&self) -> Vec<String> {
        self.other_endpoints()
    }

    fn find(
        &self,
        ring: &RingName,
        metadata: &MetadataMap,
    ) -> impl Future<Output = Result<(), Status>> + Send {
        let call = Call::from_metadata(self, metadata);
        async move {
            if subscribe(self, ring).is_some() {
                return Ok(());
            }
            call.linearize(self).await?;
            check_not_recovering(self, ring)?;
            // If the ring exists, its creation is applied by now, and subscribing publishes it.
            let _known = subscribe(self, ring);
            Ok(())
        }
    }

    fn refuse(&self, refusal: Refusal) -> Status {
        let error = match refusal {
            Refusal::Convert(error) => error.into(),
            Refusal::Field { field, reason } => ApiError::field(field, reason),
            Refusal::TooMany(error) => error.into(),
            Refusal::UnknownRing(ring) => Rejection::UnknownRing { ring }.into(),
        };
        error.into()
    }

    fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        raft::spawn_blocking(work)
    }
}
