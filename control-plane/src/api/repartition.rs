//! Converts the state of a repartition to and from protobuf messages.

use annulus_membership::{
    Cutover, Repartition, Reports, RingState,
    repartition::{self, Progress},
};
use annulus_proto::v1;
use annulus_ring::{Epoch, SessionId};

use super::reports::printable;
use crate::hints;

pub(super) fn target(running: &Repartition) -> v1::Repartition {
    v1::Repartition {
        session: running.session.0,
        hash: running.hash.to_string(),
        seed: running.seed,
    }
}

pub(super) fn cutover(cutover: Cutover) -> v1::Cutover {
    v1::Cutover {
        session: cutover.session.0,
        stopped_epoch: cutover.stopped.0,
        epoch: cutover.epoch.0,
    }
}

pub(super) fn progress(message: v1::RepartitionProgress) -> Progress {
    Progress {
        session: SessionId(message.session),
        copied_slots: message.copied_slots,
        verified_slots: message.verified_slots,
        copied_bytes: message.copied_bytes,
        synced: Epoch(message.synced_epoch),
        error: printable(&message.error),
    }
}

/// The status of the running repartition, if any. `reports` is `None` on a follower.
pub(super) fn status(
    name: &str,
    ring: &RingState,
    reports: Option<&Reports>,
    now_ms: u64,
) -> Option<v1::RepartitionStatus> {
    let running = ring.repartition.as_ref()?;
    let summary = repartition::summary(ring, running, reports);
    let obstacles = reports.map(|reports| repartition::obstacles(ring, reports, now_ms));
    Some(v1::RepartitionStatus {
        target: Some(target(running)),
        phase: summary.phase.to_owned(),
        copied_percent: summary.copied_percent,
        verified_percent: summary.verified_percent,
        copied_bytes: summary.copied_bytes,
        waiting_for: hints::fill_all(&obstacles.unwrap_or_default(), name),
    })
}
