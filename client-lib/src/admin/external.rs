//! External rings: their members, and the tasks that move their slots.

use std::time::Duration;

use annulus_proto::{MAX_CLAIM_WAIT_MS, v1};

use super::{AdminClient, AdminError, wire};

impl AdminClient {
    /// Declares a node of an external ring, or changes its address.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn declare_node(
        &self,
        mut request: v1::DeclareNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::declare_node).await
    }

    /// Records that a member of an external ring is down, or up again.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_availability(
        &self,
        mut request: v1::SetAvailabilityRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_availability).await
    }

    /// Records an election in the store of an external ring. The caller must have fenced the old owners.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `StaleTerm` if another owner may have been reported since
    /// `expected_term`. Read the epoch again then, and after that the store. Otherwise as [`Self::create_ring`].
    pub async fn set_owner(
        &self,
        mut request: v1::SetOwnerRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_owner).await
    }

    /// Sets how many moves of an external ring advance at a time.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_move_limit(
        &self,
        mut request: v1::SetMoveLimitRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_move_limit).await
    }

    /// Begins to even out the owners of an external ring.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn even_owners(
        &self,
        mut request: v1::EvenOwnersRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::even_owners).await
    }

    /// Freezes an external ring until [`Self::adopt_ring`] brings the surveys of its members.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn begin_recovery(
        &self,
        mut request: v1::BeginRecoveryRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::begin_recovery).await
    }

    /// Lists the moves that have a task left, and the connected movers.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn list_moves(
        &self,
        request: v1::ListMovesRequest,
    ) -> Result<v1::ListMovesResponse, AdminError> {
        self.read(request, wire::list_moves).await
    }

    /// Claims a task, if one becomes ready within `wait_ms`. That wait is added to the client's timeouts.
    /// Also learns the current servers, as [`Self::sync_servers`] does.
    ///
    /// # Errors
    /// As [`Self::create_ring`]. After [`AdminError::Unknown`], retry with the same request ID. Otherwise a task
    /// may stay claimed until its lease ends.
    pub async fn claim_task(
        &self,
        mut request: v1::ClaimTaskRequest,
    ) -> Result<v1::ClaimTaskResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        let wait = Duration::from_millis(request.wait_ms.min(MAX_CLAIM_WAIT_MS));
        let mut patient = self.clone();
        let config = &mut patient.config;
        for limit in [
            &mut config.deadline,
            &mut config.try_timeout,
            &mut config.patience,
        ] {
            *limit = limit.saturating_add(wait);
        }
        let response = patient.mutate(request, wire::claim_task).await?;
        if !response.servers.is_empty() {
            let servers = response.servers.iter().map(String::as_str);
            self.learn_servers(&response.cluster_id, servers);
        }
        Ok(response)
    }

    /// Starts a claim's lease again.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `StaleToken` once the claim has ended; otherwise as
    /// [`Self::create_ring`].
    pub async fn renew_task(
        &self,
        request: v1::RenewTaskRequest,
    ) -> Result<v1::RenewTaskResponse, AdminError> {
        self.mutate(request, wire::renew_task).await
    }

    /// Ends a claim. Safe to repeat. If the response has a `next` task, run it at once: its slots are unavailable.
    ///
    /// # Errors
    /// As [`Self::renew_task`].
    pub async fn finish_task(
        &self,
        request: v1::FinishTaskRequest,
    ) -> Result<v1::FinishTaskResponse, AdminError> {
        self.mutate(request, wire::finish_task).await
    }

    /// Fetches what the stores should record, or reports where they differ.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn audit_stores(
        &self,
        request: v1::AuditStoresRequest,
    ) -> Result<v1::AuditStoresResponse, AdminError> {
        self.mutate(request, wire::audit_stores).await
    }
}
