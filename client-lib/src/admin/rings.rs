//! Creating, reading and configuring rings.

use annulus_proto::v1;
use annulus_ring::RingName;

use super::{AdminClient, AdminError, Read, wire};

impl AdminClient {
    /// Lists all rings.
    ///
    /// # Errors
    /// As [`Self::cluster_status`].
    pub async fn rings(&self, read: Read) -> Result<v1::ListRingsResponse, AdminError> {
        self.read(v1::ListRingsRequest { mode: read.into() }, wire::list_rings)
            .await
    }

    /// Returns one ring's status, with its nodes and changes.
    ///
    /// # Errors
    /// As [`Self::cluster_status`]; [`AdminError::Refused`] for an unknown ring.
    pub async fn ring(&self, ring: &RingName, read: Read) -> Result<v1::RingStatus, AdminError> {
        let request = v1::GetRingRequest {
            mode: read.into(),
            ring: ring.to_string(),
        };
        self.read(request, wire::get_ring).await
    }

    /// Creates a ring.
    ///
    /// # Errors
    /// [`AdminError`], as for every mutation. After [`AdminError::Refused`], [`AdminError::Invalid`] or
    /// [`AdminError::Unavailable`] nothing has changed. After [`AdminError::Unknown`] the mutation may
    /// have been applied.
    pub async fn create_ring(
        &self,
        mut request: v1::CreateRingRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::create_ring).await
    }

    /// Bootstraps a ring. The nodes whose joins are queued become its initial members.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn found_ring(
        &self,
        mut request: v1::FoundRingRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::found_ring).await
    }

    /// Changes a ring's replication factor or quorums.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_replication(
        &self,
        mut request: v1::SetReplicationRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_replication).await
    }

    /// Changes a ring's layout, hash or slot count. Only a layout change is queued as a change, with a
    /// `change_id` to wait for.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn convert_ring(
        &self,
        mut request: v1::ConvertRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::convert_ring).await
    }

    /// Aborts a change, such as a join or a drain. If some of its transitions have already completed, the
    /// response's `change_id` is a new change that reverses them.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn abort_change(
        &self,
        mut request: v1::AbortChangeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::abort_change).await
    }

    /// Ends a transition's soak period early.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn settle(
        &self,
        mut request: v1::SettleRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::settle_transition).await
    }

    /// Pauses or resumes all data movement on a ring.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn pause_ring(
        &self,
        mut request: v1::BrakeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::pause_ring).await
    }

    /// Sets or releases a ring's deletion hold.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn hold_ring(
        &self,
        mut request: v1::BrakeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::hold_ring).await
    }

    /// Discards retained replicas before their grace period ends.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn discard_retained(
        &self,
        mut request: v1::DiscardRetainedRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::discard_retained).await
    }

    /// Sets whether a node's own certificate may join and drain that node.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_self_service(
        &self,
        mut request: v1::SetSelfServiceRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_self_service).await
    }

    /// Enables or disables the automatic removal of members that stay down.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_auto_remove(
        &self,
        mut request: v1::AutoRemoveRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_auto_remove).await
    }

    /// Changes a ring's suspect and down times.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_liveness(
        &self,
        mut request: v1::SetLivenessRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_liveness).await
    }
}
