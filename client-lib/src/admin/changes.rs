//! Lists and awaits ring changes, such as joins and drains, and previews a forced removal.

use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};

use super::{AdminClient, AdminError, Read, wire};

impl AdminClient {
    /// A ring's pending changes and the last 1,000 that ended, oldest first.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn changes(
        &self,
        ring: &RingName,
        read: Read,
    ) -> Result<v1::ListChangesResponse, AdminError> {
        let request = v1::ListChangesRequest {
            ring: ring.to_string(),
            mode: read.into(),
        };
        self.read(request, wire::list_changes).await
    }

    /// Waits until a change is done, aborted or refused; check the returned state. The client's
    /// deadline limits how long the control plane may be unavailable, not the whole wait.
    ///
    /// # Errors
    /// As [`Self::ring`]; [`AdminError::Refused`] with the name `UnknownChange`.
    pub async fn wait_change(
        &self,
        ring: &RingName,
        change_id: u64,
    ) -> Result<v1::ChangeStatus, AdminError> {
        // Keep each long poll short, so that the client does not mistake a waiting server for an unresponsive
        // one.
        let config = &self.config;
        let period = config.patience.min(config.try_timeout).min(config.deadline) / 2;
        let request = v1::WaitChangeRequest {
            ring: ring.to_string(),
            change_id,
            timeout_ms: u64::try_from(period.as_millis().max(10)).ok(),
        };
        loop {
            let status = self.read(request.clone(), wire::wait_change).await?;
            if !matches!(
                status.state(),
                v1::ChangeState::Queued | v1::ChangeState::Running
            ) {
                return Ok(status);
            }
        }
    }

    /// The slots that may lose data if `node` is forcibly removed. The removal request must list them to
    /// confirm the loss. O(slots x rf) on the server.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn slots_at_risk(
        &self,
        ring: &RingName,
        node: &NodeId,
    ) -> Result<v1::SlotsAtRisk, AdminError> {
        let request = v1::SlotsAtRiskRequest {
            ring: ring.to_string(),
            node: node.to_string(),
        };
        self.read(request, wire::get_slots_at_risk).await
    }
}
