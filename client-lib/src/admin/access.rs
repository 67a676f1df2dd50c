//! Revocations and the audit trail.

use annulus_proto::v1;

use super::{AdminClient, AdminError, Read, wire};

impl AdminClient {
    /// Returns a client that records `reason` in the audit trail with each mutation. It shares this
    /// client's connections. Servers reject a reason with control characters or more than 256 bytes.
    #[must_use]
    pub fn with_reason(&self, reason: &str) -> Self {
        Self {
            reason: Some(reason.into()),
            ..self.clone()
        }
    }

    /// Makes servers, relays and nodes refuse `identity` (`ROLE/NAME`) and close its connections.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `LocksOut` for the caller's own identity,
    /// `IdentityInUse` for a running server's, or `TooManyRevoked`; otherwise as [`Self::create_ring`].
    pub async fn revoke_identity(
        &self,
        identity: &str,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.mutate(self.identity_request(identity), wire::revoke_identity)
            .await
    }

    /// Ends the revocation of `identity`.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `NotRevoked`; otherwise as [`Self::create_ring`].
    pub async fn restore_identity(
        &self,
        identity: &str,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.mutate(self.identity_request(identity), wire::restore_identity)
            .await
    }

    /// All revoked identities.
    ///
    /// # Errors
    /// As [`Self::cluster_status`].
    pub async fn list_revoked(&self, read: Read) -> Result<v1::ListRevokedResponse, AdminError> {
        let request = v1::ListRevokedRequest { mode: read.into() };
        self.read(request, wire::list_revoked).await
    }

    /// One page of the audit trail: the newest matching records, oldest first.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `FeatureLevelTooLow`; otherwise as [`Self::cluster_status`].
    pub async fn list_audit(
        &self,
        request: v1::ListAuditRequest,
    ) -> Result<v1::ListAuditResponse, AdminError> {
        self.read(request, wire::list_audit).await
    }

    fn identity_request(&self, identity: &str) -> v1::IdentityRequest {
        v1::IdentityRequest {
            request_id: self.request_id(),
            identity: identity.to_owned(),
        }
    }
}
