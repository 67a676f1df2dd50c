//! Access to the admin API. Commands call [`AdminClient`] directly and return its errors with `?`.

pub mod failure;
pub mod survey;

use std::{sync::Arc, time::Duration};

use annulus_client::{AdminClient, AdminConfig, AdminError, Client, admin::Read};
use annulus_proto::{snapshot::DecodeError, v1};
use annulus_ring::{Placement, RingName, Snapshot};

use crate::{
    exit::{Failure, Kind, Result},
    input::{Global, values},
};

/// A client for these servers that tries each call for `timeout`. Connects on the first call.
pub fn connect(endpoints: &[String], timeout: Duration) -> Result<AdminClient> {
    let endpoints = endpoints
        .iter()
        .map(|text| values::endpoint(text.trim(), "--endpoints"))
        .collect::<Result<_>>()?;
    let config = AdminConfig {
        deadline: timeout,
        ..AdminConfig::new(endpoints)
    };
    AdminClient::start(config)
        .map_err(|error| Failure::usage(error, "correct --endpoints or --timeout"))
}

impl Global {
    /// A client for `--endpoints` and `--timeout`.
    pub(crate) fn admin(&self) -> Result<AdminClient> {
        connect(&self.endpoints, self.timeout)
    }
}

/// The read mode that `--local` selects.
pub fn read_mode(local: bool) -> Read {
    if local {
        Read::Local
    } else {
        Read::Linearizable
    }
}

/// Waits for the first snapshot of a client's ring; a ring that the control plane does not know
/// or that is in recovery is not waited for.
pub async fn first_snapshot(admin: &AdminClient, client: &Client, limit: Duration) -> Result {
    let refused = async {
        match admin.ring(client.ring(), Read::Linearizable).await {
            Err(error @ (AdminError::Refused { .. } | AdminError::Invalid { .. })) => error,
            Ok(v1::RingStatus {
                ring,
                recovery: Some(reason),
                ..
            }) => AdminError::Refused {
                name: "Recovering".to_owned(),
                message: format!(
                    "ring {ring} is in recovery: {reason}; run `annulus ring recover {ring}`"
                ),
            },
            // It is there, or nobody knows: what the client waits for tells.
            Ok(_) | Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        ready = client.ready(limit) => match ready {
            Ok(_) => Ok(()),
            Err(error) => Err(Failure::unavailable(
                error,
                "check --endpoints (or ANNULUS_ENDPOINTS), and that the servers are running: \
                 `annulus cluster status`",
            )),
        },
        error = refused => Err(error.into()),
    }
}

/// A snapshot's strategy name and placement. The placement is empty for a strategy that is newer
/// than this CLI.
pub fn placement(bytes: &v1::SnapshotBytes) -> Result<(String, Placement)> {
    match annulus_proto::snapshot::placement(bytes) {
        Ok(placement) => Ok((placement.strategy.name().to_owned(), placement)),
        Err(DecodeError::UnknownStrategy { found, .. }) => Ok((found, Placement::default())),
        Err(error) => Err(Failure::failed(error, failure::REPORT_BUG)),
    }
}

/// The newest snapshot of a ring and its bytes, from whichever server answers.
pub async fn newest_snapshot(
    global: &Global,
    ring: &RingName,
) -> Result<(Arc<Snapshot>, v1::SnapshotBytes)> {
    let admin = global.admin()?;
    match admin
        .snapshot_bytes(ring, None, Read::Linearizable)
        .await
        .map_err(Failure::from)
    {
        Ok((snapshot, bytes)) => Ok((Arc::new(snapshot), bytes)),
        Err(failure) if failure.kind() == Kind::Unavailable => {
            // Where a key lives is known without a leader too; it only may be old.
            let Ok((snapshot, bytes)) = admin.snapshot_bytes(ring, None, Read::Local).await else {
                return Err(failure);
            };
            eprintln!(
                "STALE: {}",
                survey::diagnose(&global.endpoints, failure).await
            );
            Ok((Arc::new(snapshot), bytes))
        }
        Err(failure) => Err(failure),
    }
}
