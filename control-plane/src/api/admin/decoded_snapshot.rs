//! `GetDecodedSnapshot`: an epoch in a form that scripts can read.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use annulus_proto::{convert, snapshot, v1};
use annulus_ring::{Epoch, Generation, Handle, RingName, Slot, Snapshot};
use prost::Message as _;
use tokio::time::{Instant, sleep};
use tonic::{Status, metadata::MetadataMap};

use super::{Admin, change::LEADER_CHECK_INTERVAL, decode_stored, ring, unknown_ring};
use crate::api::{check_not_recovering, count, forwarding::Call, run_blocking, status::ApiError};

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
    let stored = v1::GetSnapshotRequest {
        ring: request.ring,
        mode: request.mode,
        epoch: request.epoch,
    };
    let v1::GetSnapshotResponse {
        freshness,
        snapshot,
    } = ring::snapshot(admin, &call, stored).await?;
    let page = request.first_slot..request.first_slot.saturating_add(page_size);
    let decoded = run_blocking(move || decode(&name, &snapshot?, page)).await?;
    let decoded = decoded.ok_or_else(|| {
        let message =
            "cannot read the stored snapshot; try another server, and report this as a bug";
        ApiError::Passed(Box::new(Status::internal(message)))
    })?;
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

/// Verifies and decodes `bytes`, in O(members + slots). `None` if they are invalid.
fn decode(
    name: &RingName,
    bytes: &v1::SnapshotBytes,
    page: Range<u32>,
) -> Option<v1::DecodedSnapshot> {
    let snapshot = decode_stored(name, bytes)?;
    let placement = snapshot::placement(bytes).ok()?;
    let mut sections = bytes.sections.iter().cloned();
    let header = v1::SnapshotHeader::decode(sections.next()?).ok()?;
    let members = sections
        .take(snapshot.members.len())
        .map(|section| v1::MemberSection::decode(section).ok())
        .collect::<Option<_>>()?;
    let slot_count = count(snapshot.layout.slots.slot_count());
    let page = page.start..page.end.min(slot_count);
    let targets = placement
        .waiting(&snapshot)
        .filter(|change| page.contains(&change.slot.0))
        .map(|change| (change.slot, change.to.as_slice()))
        .collect();
    let step = snapshot
        .transition
        .as_ref()
        .map(|transition| transition.step.as_str());
    Some(v1::DecodedSnapshot {
        freshness: None,
        cluster_id: snapshot.cluster_id.to_string(),
        ring: header.ring,
        generation: header.generation,
        epoch: header.epoch,
        checksum: hex::encode(&bytes.checksum),
        previous_checksum: snapshot.previous_checksum.to_string(),
        created_at_ms: header.created_at_ms,
        hash: header.hash,
        seed: header.seed,
        layout: placement.strategy.name().to_owned(),
        rf: header.rf,
        w: header.w,
        r: header.r,
        slot_count,
        step: step.unwrap_or_default().to_owned(),
        members,
        next_slot: (!page.is_empty() && page.end < slot_count).then_some(page.end),
        slots: slots(&snapshot, &targets, page),
    })
}

fn slots(
    snapshot: &Snapshot,
    targets: &BTreeMap<Slot, &[Handle]>,
    page: Range<u32>,
) -> Vec<v1::decoded_snapshot::Slot> {
    let members: BTreeMap<_, _> = snapshot
        .members
        .iter()
        .map(|member| (member.handle, member))
        .collect();
    let names = |handles: &[Handle]| {
        let known = handles.iter().filter_map(|handle| members.get(handle));
        known.map(|member| member.node_id.to_string()).collect()
    };
    page.map(Slot)
        .map(|slot| {
            let sets = snapshot.sets(slot);
            v1::decoded_snapshot::Slot {
                slot: Some(slot.0),
                read_set: names(sets.read_set()),
                write_set: names(&sets.write_set()),
                target: names(targets.get(&slot).copied().unwrap_or_default()),
            }
        })
        .collect()
}
