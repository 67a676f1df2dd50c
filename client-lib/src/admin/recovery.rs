//! Disaster recovery of a ring whose nodes may hold a newer layout than the servers, as after a restore.

use annulus_proto::v1;
use annulus_ring::RingName;

use super::{AdminClient, AdminError, wire};

impl AdminClient {
    /// Which nodes have reported, and how their newest layout differs from the servers'.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn recovery(&self, ring: &RingName) -> Result<v1::RecoveryStatus, AdminError> {
        let ring = ring.to_string();
        self.read(v1::GetRecoveryRequest { ring }, wire::get_recovery)
            .await
    }

    /// Ends recovery by adopting the newest layout in a new generation. The ring is then paused
    /// and has a deletion hold.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `NodesAbsent` if a member has not reported and is not
    /// listed in `absent`; otherwise as [`Self::create_ring`].
    pub async fn adopt_ring(
        &self,
        mut request: v1::AdoptRingRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::adopt_ring).await
    }
}
