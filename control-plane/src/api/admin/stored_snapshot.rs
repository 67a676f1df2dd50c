//! `GetSnapshot`: a stored epoch, in full or as a delta.

use annulus_proto::{
    convert,
    delta::{self, Held},
    v1,
};
use annulus_ring::{Epoch, RingName};

use super::{Admin, unknown_ring};
use crate::api::{check_not_recovering, forwarding::Call, run_blocking, status::ApiError};

pub(super) async fn get(
    admin: &Admin,
    call: &Call,
    request: v1::GetSnapshotRequest,
) -> Result<v1::GetSnapshotResponse, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let freshness = admin.freshness(call, request.mode).await?;
    let snapshot = read(admin, &name, request.epoch)?;
    let delta = match request.have {
        Some(have) => delta_from(admin, &name, &have, snapshot.clone()).await?,
        None => None,
    };
    Ok(v1::GetSnapshotResponse {
        freshness: Some(freshness),
        snapshot: delta.is_none().then_some(snapshot),
        delta,
    })
}

/// Reads this server's copy of `epoch`, or of the newest epoch for 0.
pub(super) fn read(
    admin: &Admin,
    name: &RingName,
    epoch: u64,
) -> Result<v1::SnapshotBytes, ApiError> {
    check_not_recovering(&admin.context, name)?;
    admin.context.node.shared().read(|state, snapshot_store| {
        let ring = state.rings.get(name).ok_or_else(|| unknown_ring(name))?;
        let epoch = if epoch == 0 { ring.epoch } else { Epoch(epoch) };
        snapshot_store
            .get(name, epoch)
            .ok_or_else(|| ApiError::UnknownEpoch {
                epoch: epoch.0,
                oldest: snapshot_store
                    .epochs(name)
                    .first()
                    .map_or(ring.epoch, |kept| kept.1),
                newest: ring.epoch,
                ring: name.clone(),
            })
    })
}

/// `None` if `have` is not stored, or if a delta would save little.
async fn delta_from(
    admin: &Admin,
    name: &RingName,
    have: &v1::EpochRef,
    bytes: v1::SnapshotBytes,
) -> Result<Option<v1::Delta>, ApiError> {
    let base = read(admin, name, have.epoch).ok();
    let Some(base) = base.filter(|base| base.checksum == have.checksum) else {
        return Ok(None);
    };
    let old = admin.decoded.get(name.clone(), base.clone()).await?;
    let new = admin.decoded.get(name.clone(), bytes.clone()).await?;
    run_blocking(move || {
        delta::between(
            Held {
                bytes: &base,
                snapshot: &old?.snapshot,
            },
            Held {
                bytes: &bytes,
                snapshot: &new?.snapshot,
            },
        )
    })
    .await
}
