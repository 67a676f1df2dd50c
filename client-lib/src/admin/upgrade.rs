//! Rolling upgrades and state verification.

use annulus_proto::v1;
use annulus_ring::FeatureLevel;

use super::{AdminClient, AdminError, Read, wire};

/// The level that introduced hash tags and layouts other than `slots`.
pub(super) const LAYOUTS: FeatureLevel = FeatureLevel(2);

impl AdminClient {
    /// Fails if the request sets a layout or token count while the cluster is below feature level 2. A 0.1.0
    /// server, which may still be running then, would silently ignore those fields.
    pub(super) async fn check_layout_support(
        &self,
        layout: &str,
        tokens: Option<u32>,
    ) -> Result<(), AdminError> {
        if matches!(layout, "" | "slots") && tokens.is_none() {
            return Ok(());
        }
        self.check_support("layouts other than slots", LAYOUTS)
            .await
    }

    /// Fails if the cluster is below `level`, where an old server might ignore the request's new
    /// fields. `settings` names those fields in the error, such as "hash tags".
    pub(super) async fn check_support(
        &self,
        settings: &str,
        level: FeatureLevel,
    ) -> Result<(), AdminError> {
        // The feature level never falls, so a local read can confirm support. Ask the leader only before
        // refusing.
        for read in [Read::Local, Read::Linearizable] {
            if self
                .cluster_status_with(read, v1::RingDetail::Omitted)
                .await?
                .feature_level
                >= level.0
            {
                return Ok(());
            }
        }
        Err(AdminError::refused(
            "FeatureLevelTooLow",
            format!(
                "{settings} need feature level {level}; upgrade every server and \
                 agent, then run `annulus cluster upgrade finalize`"
            ),
        ))
    }

    /// The feature level, and the version of every server and agent.
    ///
    /// # Errors
    /// As [`Self::cluster_status`]. At least one server must be newer than 0.1.0.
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
    /// [`AdminError::Refused`] with the name `FeatureLevelTooLow` at level 1; otherwise as
    /// [`Self::cluster_status`].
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
