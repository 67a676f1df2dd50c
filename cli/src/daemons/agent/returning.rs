//! Remembers, across restarts of the sidecar, that the node left for its service's shutdown and must join again.

use std::{
    convert::Infallible,
    io::Write,
    path::{Path, PathBuf},
};

use annulus_sidecar::Sidecar;
use tracing::warn;

use crate::daemons::{join::STATUS_INTERVAL, rejoin};

/// A file beside the identity's directory, which names the incarnation that left.
pub(super) struct Returning(PathBuf);

impl Returning {
    pub fn beside(identity: &Path) -> Self {
        Self(identity.with_file_name("returning"))
    }

    /// A failure is only logged, because the drain must go ahead.
    pub fn record(&self, sidecar: &Sidecar) {
        let text = sidecar.status().incarnation.0.to_string();
        let temporary = self.0.with_extension("tmp");
        let written = annulus_util::write_atomically(&self.0, &temporary, |file| {
            file.write_all(text.as_bytes())
        });
        if let Err(error) = written {
            warn!(%error, path = %self.0.display(), "cannot record the stop, so the node joins again only with --join");
        }
    }

    pub fn remains(&self) -> bool {
        self.0.exists()
    }

    /// Deletes the record once a later incarnation is a member.
    pub async fn delete_when_back(&self, sidecar: &Sidecar) -> Infallible {
        if let Ok(left) = std::fs::read_to_string(&self.0) {
            let is_back = || {
                let status = sidecar.status();
                status.member
                    && status.linked_to.is_some()
                    && status.incarnation.0.to_string() != left
            };
            while !is_back() {
                tokio::time::sleep(STATUS_INTERVAL).await;
            }
            if let Err(failure) = rejoin::delete(&self.0) {
                warn!(%failure, "cannot record the node's return");
            }
        }
        std::future::pending().await
    }
}
