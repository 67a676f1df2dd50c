//! Rolling upgrades and state verification.

use annulus_proto::v1;

use super::{AdminClient, AdminError, wire};

impl AdminClient {
    /// The feature level, and the version of every server and agent.
    ///
    /// # Errors
    /// As [`Self::cluster_status`].
    pub async fn upgrade_status(&self) -> Result<v1::UpgradeStatus, AdminError> {
        self.read(v1::UpgradeStatusRequest {}, wire::get_upgrade_status)
            .await
    }

    /// Raises the cluster's feature level. Older binaries can no longer run afterward. Safe to repeat.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `UpgradeBlocked` while a server or agent is too old,
    /// disconnected or diverged; otherwise as [`Self::create_ring`].
    pub async fn finalize_upgrade(&self) -> Result<v1::FinalizeUpgradeResponse, AdminError> {
        self.mutate(v1::FinalizeUpgradeRequest {}, wire::finalize_upgrade)
            .await
    }

    /// Every server's state hash at one new log index. Costs a log entry and O(state) per server.
    ///
    /// # Errors
    /// As [`Self::cluster_status`].
    pub async fn verify_state(&self) -> Result<v1::VerifyStateResponse, AdminError> {
        // Each attempt makes every server hash its whole state again, so the first gets all of the time.
        let mut patient = self.clone();
        patient.config.try_timeout = self.config.deadline;
        patient.config.patience = self.config.patience.max(self.config.deadline / 4);
        patient
            .read(v1::VerifyStateRequest {}, wire::verify_state)
            .await
    }
}
