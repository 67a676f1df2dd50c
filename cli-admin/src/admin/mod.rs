//! Access to the admin API. Commands call [`AdminClient`] directly and return its errors with `?`.

pub mod survey;

use std::{sync::Arc, time::Duration};

pub use annulus_cli_base::admin::failure;
use annulus_client::{AdminClient, AdminError, Client, admin::Read};
use annulus_proto::{snapshot::DecodeError, v1};
use annulus_ring::{Placement, RingName, Snapshot};

use crate::{
    exit::{Failure, Kind, Result},
    input::Global,
    output::views::RingView,
};

/// How long to wait for a watch stream's first snapshot before also requesting it with an admin call,
/// whose error tells whether the ring exists.
const WATCH_HEAD_START: Duration = Duration::from_millis(300);
/// How often to check whether a watch was denied.
const DENIAL_POLL: Duration = Duration::from_millis(100);

/// Fetches a ring's current status through the leader.
pub async fn ring_view(admin: &AdminClient, ring: &RingName) -> Result<RingView, AdminError> {
    Ok(admin.ring(ring, Read::Linearizable).await?.into())
}

/// The read mode that `--local` selects.
pub fn read_mode(local: bool) -> Read {
    if local {
        Read::Local
    } else {
        Read::Linearizable
    }
}

/// Whether every endpoint failed the TLS handshake in a way that would also fail a watch. A relay has the
/// wrong role for admin calls, but can still be watched.
fn cannot_be_watched(error: &AdminError) -> bool {
    let details = error.details();
    matches!(error, AdminError::Unavailable { tried, .. }
        if !tried.is_empty() && details.handshake_failed.len() == tried.len())
        && details.wrong_role.is_empty()
}

/// Whether some endpoint answered an admin call as a relay does, with or without TLS.
fn may_be_relay(error: &AdminError) -> bool {
    error.is_unsupported_by_any() || !error.details().wrong_role.is_empty()
}

/// Waits until the client's watch is denied. A relay takes no admin calls, so only the watch shows this.
async fn denial(client: &Client) -> AdminError {
    loop {
        tokio::time::sleep(DENIAL_POLL).await;
        if let Some(v1::Refused { name, message }) = client.status().denied().cloned() {
            return AdminError::refused(name, message);
        }
    }
}

/// Waits for a client's first snapshot. Fails early if access is denied, or the ring is unknown or in
/// recovery.
pub async fn first_snapshot(global: &Global, client: &Client) -> Result {
    let admin = global.admin()?;
    let refused = async {
        let ring = client.ring();
        let recovery = if global.may_read_status() {
            ring_view(&admin, ring).await.map(|view| view.recovery)
        } else {
            tokio::time::sleep(WATCH_HEAD_START).await;
            let snapshot = admin.snapshot_bytes(ring, None, Read::Linearizable).await;
            snapshot.map(|_| None)
        };
        match recovery {
            Err(error @ (AdminError::Refused { .. } | AdminError::Invalid { .. })) => error,
            Ok(Some(reason)) => AdminError::refused(
                "Recovering",
                format!("ring {ring} is in recovery: {reason}; run `annulus ring recover {ring}`"),
            ),
            Err(error) if cannot_be_watched(&error) => error,
            // The ring exists or its state is unknown, so let the client's own wait decide.
            Ok(_) | Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        ready = client.ready(global.timeout) => ready.map(drop).map_err(|error| {
            let next = if client.status().handshake_failed {
                failure::CHECK_TLS
            } else {
                "check --endpoints (or ANNULUS_ENDPOINTS), and that the servers are running: \
                 `annulus cluster status`"
            };
            Failure::unavailable(error, next)
        }),
        error = refused => Err(error.into()),
        error = denial(client) => Err(error.into()),
    }
}

/// A snapshot's layout name, with its members' tokens, buckets and service addresses. These are empty
/// for a layout that is newer than this CLI.
pub fn placement(bytes: &v1::SnapshotBytes) -> Result<(String, Placement)> {
    match annulus_proto::snapshot::placement(bytes) {
        Ok(placement) => Ok((placement.strategy.name().to_owned(), placement)),
        Err(DecodeError::UnknownStrategy { found, .. }) => Ok((found, Placement::default())),
        Err(error) => Err(Failure::failed(error, failure::REPORT_BUG)),
    }
}

/// Fetches a ring's latest snapshot and its bytes. Without a leader, falls back to a follower's or a
/// relay's, which may be stale.
pub async fn newest_snapshot(
    global: &Global,
    ring: &RingName,
) -> Result<(Arc<Snapshot>, v1::SnapshotBytes)> {
    let admin = global.admin()?;
    let latest = admin.snapshot_bytes(ring, None, Read::Linearizable).await;
    let has_relay = latest.as_ref().is_err_and(may_be_relay);
    match latest.map_err(Failure::from) {
        Ok((snapshot, bytes)) => Ok((Arc::new(snapshot), bytes)),
        Err(failure) if failure.kind() == Kind::Unavailable => {
            // A follower can still serve a snapshot, although it may be stale.
            let Ok((snapshot, bytes)) = admin.snapshot_bytes(ring, None, Read::Local).await else {
                if has_relay {
                    return relayed_snapshot(global, ring).await?.ok_or(failure);
                }
                return Err(failure);
            };
            eprintln!("STALE: {}", survey::diagnose(global, failure).await);
            Ok((Arc::new(snapshot), bytes))
        }
        Err(failure) => Err(failure),
    }
}

/// Takes one snapshot from a watch stream. `None` if no endpoint serves watches.
async fn relayed_snapshot(
    global: &Global,
    ring: &RingName,
) -> Result<Option<(Arc<Snapshot>, v1::SnapshotBytes)>> {
    let client = global.watcher(ring, "annulus")?;
    if let Err(failure) = first_snapshot(global, &client).await {
        let status = client.status();
        if status.denied().is_some() || status.ring_unknown || status.connect_count > 0 {
            return Err(failure);
        }
    }
    let Some(snapshot) = client.snapshot() else {
        return Ok(None);
    };
    eprintln!(
        "note: epoch {} is from a relay, which may be behind the servers",
        snapshot.epoch()
    );
    let decoded = Arc::clone(snapshot.table().snapshot());
    Ok(Some((decoded, snapshot.bytes().clone())))
}
