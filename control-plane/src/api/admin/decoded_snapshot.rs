//! `GetDecodedSnapshot`: an epoch in a form that scripts can read.

use std::time::Duration;

use annulus_proto::{convert, v1};
use annulus_ring::{Epoch, Generation, RingName};
use tokio::time::{Instant, sleep};
use tonic::{Status, metadata::MetadataMap};

use super::{Admin, change::LEADER_CHECK_INTERVAL, stored_snapshot, unknown_ring};
use crate::api::{check_not_recovering, forwarding::Call, run_blocking, status::ApiError};

const DEFAULT_PAGE_SIZE: u32 = 1_024;
const MAX_PAGE_SIZE: u32 = 16_384;

pub(super) async fn get(
    admin: &Admin,
    call: &Call,
    request: v1::GetDecodedSnapshotRequest,
) -> Result<v1::DecodedSnapshot, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let page_size = request.page_size.unwrap_or(DEFAULT_PAGE_SIZE);
    if page_size > MAX_PAGE_SIZE {
        return Err(ApiError::over_limit(
            "page_size",
            page_size,
            MAX_PAGE_SIZE as usize,
        ));
    }
    let mut call = call.clone();
    if request.after_epoch > 0 {
        await_newer(admin, &call, &name, &request).await?;
        call = fresh_call(admin);
    }
    let freshness = Some(admin.freshness(&call, request.mode).await?);
    let snapshot = stored_snapshot::read(admin, &name, request.epoch)?;
    let page = request.first_slot..request.first_slot.saturating_add(page_size);
    let epoch = admin.decoded.get(name, snapshot).await?;
    let epoch = epoch.ok_or_else(|| {
        let message =
            "cannot read the stored snapshot; try another server, and report this as a bug";
        ApiError::Passed(Box::new(Status::internal(message)))
    })?;
    let decoded = run_blocking(move || epoch.page(page)).await?;
    if request.first_slot >= decoded.slot_count {
        let last = decoded.slot_count as usize - 1;
        return Err(ApiError::over_limit("first_slot", request.first_slot, last));
    }
    Ok(v1::DecodedSnapshot {
        freshness,
        ..decoded
    })
}

/// A wait outlasts the time that one read may take, so each later read gets that time again.
fn fresh_call(admin: &Admin) -> Call {
    Call::from_metadata(&admin.context, &MetadataMap::new())
}

/// Returns when the ring has a newer epoch than the caller's, or after the request's timeout.
async fn await_newer(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    request: &v1::GetDecodedSnapshotRequest,
) -> Result<(), ApiError> {
    let context = &admin.context;
    let (start, limit) = (
        Instant::now(),
        request
            .timeout_ms
            .map_or(Duration::MAX, Duration::from_millis),
    );
    let newest = || {
        check_not_recovering(context, name)?;
        let place = context.read_state(|state| {
            let ring = state.rings.get(name)?;
            Some((ring.generation, ring.epoch))
        });
        place.ok_or_else(|| unknown_ring(name))
    };
    admin.freshness(call, request.mode).await?;
    let current = newest()?.0;
    let generation = match request.after_generation {
        0 => current,
        generation => Generation(generation),
    };
    let mut applied = context.node.shared().entries.subscribe(name);
    loop {
        let left = limit.saturating_sub(start.elapsed());
        if newest()? > (generation, Epoch(request.after_epoch)) || left.is_zero() {
            return Ok(());
        }
        tokio::select! {
            biased;
            () = context.stop.cancelled() => return Err(ApiError::Stopping("the wait has ended".to_owned())),
            Ok(()) = applied.changed() => {}
            () = sleep(left.min(LEADER_CHECK_INTERVAL)) => if left > LEADER_CHECK_INTERVAL {
                admin.freshness(&fresh_call(admin), request.mode).await?;
            }
        }
    }
}
