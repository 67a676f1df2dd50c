//! Remembers, across restarts of the sidecar, that its service holds state from before a removal.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
};

use annulus_sidecar::Sidecar;

use crate::{
    daemons::rejoin,
    exit::{Failure, Result},
};

/// What the data directory held before the sidecar started. A running sidecar changes both facts.
#[derive(Clone, Copy)]
pub(super) struct BeforeStart {
    pub had_identity: bool,
    pub was_outdated: bool,
}

impl BeforeStart {
    pub fn read(identity: &Path) -> Self {
        Self {
            had_identity: identity.exists(),
            was_outdated: OutdatedState::beside(identity).remains(),
        }
    }
}

/// A file beside the identity's directory, so that it outlives the identity.
pub(super) struct OutdatedState(PathBuf);

impl OutdatedState {
    pub fn beside(identity: &Path) -> Self {
        Self(identity.with_file_name("outdated-state"))
    }

    /// Call this before deleting the identity.
    pub fn record(&self) -> Result {
        annulus_util::write_atomically(&self.0, &self.0.with_extension("tmp"), |_| Ok(()))
            .map(drop)
            .map_err(|error| {
                Failure::failed(
                    format!("cannot create {}: {error}", self.0.display()),
                    "make its directory writable, and restart the process",
                )
            })
    }

    pub fn remains(&self) -> bool {
        self.0.exists()
    }

    /// Deletes the record once the service has deleted the state. Returns only on an error.
    pub async fn delete(&self, sidecar: &Sidecar) -> Result<Infallible> {
        if self.remains() {
            sidecar.outdated_state_deleted().await;
            rejoin::delete(&self.0)?;
        }
        std::future::pending().await
    }
}
