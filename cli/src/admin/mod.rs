//! Access to the admin API. Commands call [`AdminClient`] directly and return its errors with `?`.

pub mod failure;
pub mod survey;

use std::{sync::Arc, time::Duration};

use annulus_client::{AdminClient, AdminConfig, AdminError, Client, admin::Read};
use annulus_ring::{RingName, Snapshot};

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
/// is not waited for.
pub async fn first_snapshot(admin: &AdminClient, client: &Client, limit: Duration) -> Result {
    let refused = async {
        match admin.ring(client.ring(), Read::Linearizable).await {
            Err(error @ (AdminError::Refused { .. } | AdminError::Invalid { .. })) => error,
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

/// The newest snapshot of a ring, from whichever server answers.
pub async fn newest_snapshot(global: &Global, ring: &RingName) -> Result<Arc<Snapshot>> {
    let admin = global.admin()?;
    match admin
        .snapshot(ring, None, Read::Linearizable)
        .await
        .map_err(Failure::from)
    {
        Ok(snapshot) => Ok(Arc::new(snapshot)),
        Err(failure) if failure.kind() == Kind::Unavailable => {
            // Where a key lives is known without a leader too; it only may be old.
            let Ok(snapshot) = admin.snapshot(ring, None, Read::Local).await else {
                return Err(failure);
            };
            eprintln!(
                "STALE: {}",
                survey::diagnose(&global.endpoints, failure).await
            );
            Ok(Arc::new(snapshot))
        }
        Err(failure) => Err(failure),
    }
}
