//! Deleting rings, forgetting nodes and changing retention.

use annulus_proto::v1;

use super::{AdminClient, AdminError, wire};

impl AdminClient {
    /// Deletes a ring and its stored epochs. Its nodes keep their data. Running clients keep their last
    /// snapshot, so they can still reach Redis servers, plain sidecars' services and external stores.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `RingHasMembers`, unless `force` is set; otherwise as
    /// [`Self::create_ring`].
    pub async fn delete_ring(
        &self,
        mut request: v1::DeleteRingRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::delete_ring).await
    }

    /// Drops the record of a node that is not a member.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `StillMember` or `UnknownNode`; otherwise as
    /// [`Self::create_ring`].
    pub async fn forget_node(
        &self,
        mut request: v1::ForgetNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::forget_node).await
    }

    /// Has a connected member run a task, such as a scrub. Takes up to a heartbeat interval.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn run_node_task(
        &self,
        mut request: v1::NodeTaskRequest,
    ) -> Result<v1::NodeTaskResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::run_node_task).await
    }

    /// Changes a ring's soak or grace period.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_retention(
        &self,
        mut request: v1::SetRetentionRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_retention).await
    }

    /// Changes, adds or removes a cache ring's warm-up.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_warm_up(
        &self,
        mut request: v1::SetWarmUpRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_warm_up).await
    }
}
