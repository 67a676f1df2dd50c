//! Changes to the control plane's servers.

use annulus_proto::v1;
use annulus_ring::Endpoint;

use super::{AdminClient, AdminError, wire};

/// Each of these calls is idempotent. Repeat it until the response has `done` set.
impl AdminClient {
    /// Adds a running, empty server as a learner, and promotes it once it has caught up.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `ServerIdUsed`, `ServerAddressUsed`, `ServerNotReady`,
    /// `QuorumAtRisk` or `FeatureLevelTooLow`; otherwise as [`Self::create_ring`].
    pub async fn add_server(
        &self,
        id: u64,
        endpoint: &Endpoint,
    ) -> Result<v1::ServerChangeResponse, AdminError> {
        let endpoint = endpoint.to_string();
        self.mutate(v1::AddServerRequest { id, endpoint }, wire::add_server)
            .await
    }

    /// Removes a voter or learner. Its ID cannot be used again.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `UnknownServer`, `QuorumAtRisk` or
    /// `FeatureLevelTooLow`; otherwise as [`Self::create_ring`].
    pub async fn remove_server(&self, id: u64) -> Result<v1::ServerChangeResponse, AdminError> {
        self.mutate(v1::RemoveServerRequest { id }, wire::remove_server)
            .await
    }

    /// Adds server `id` and removes `old_id`. The new server may use the old one's address.
    ///
    /// # Errors
    /// As [`Self::add_server`] and [`Self::remove_server`].
    pub async fn replace_server(
        &self,
        old_id: u64,
        id: u64,
        endpoint: &Endpoint,
    ) -> Result<v1::ServerChangeResponse, AdminError> {
        let request = v1::ReplaceServerRequest {
            old_id,
            id,
            endpoint: endpoint.to_string(),
        };
        self.mutate(request, wire::replace_server).await
    }

    /// Records the new address of a server that already runs there.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `UnknownServer`, `ServerAddressUsed` or
    /// `ServerNotReady`; otherwise as [`Self::create_ring`].
    pub async fn set_server_address(
        &self,
        id: u64,
        endpoint: &Endpoint,
    ) -> Result<v1::ServerChangeResponse, AdminError> {
        let request = v1::SetServerAddressRequest {
            id,
            endpoint: endpoint.to_string(),
        };
        self.mutate(request, wire::set_server_address).await
    }

    /// Makes a voter the leader.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `UnknownServer` or `ServerNotReady`; otherwise as
    /// [`Self::create_ring`].
    pub async fn transfer_leadership(
        &self,
        id: u64,
    ) -> Result<v1::ServerChangeResponse, AdminError> {
        self.mutate(
            v1::TransferLeadershipRequest { id },
            wire::transfer_leadership,
        )
        .await
    }
}
