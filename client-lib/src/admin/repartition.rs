//! Changing a durable ring's hash or seed. [`AdminClient::convert_ring`] starts the change.

use annulus_proto::v1;

use super::{AdminClient, AdminError, wire};

impl AdminClient {
    /// Estimates the bytes, time and disk space that a repartition would take. Changes nothing.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `SameCoordinates` or `NotDurable`; otherwise as
    /// [`Self::ring`].
    pub async fn plan_repartition(
        &self,
        request: v1::PlanRepartitionRequest,
    ) -> Result<v1::RepartitionPlan, AdminError> {
        self.read(request, wire::plan_repartition).await
    }

    /// Cancels the running repartition. The ring keeps its hash, and nodes delete what they staged.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `NotRepartitioning`, also after the cutover; otherwise
    /// as [`Self::create_ring`].
    pub async fn abort_repartition(
        &self,
        mut request: v1::AbortRepartitionRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::abort_repartition).await
    }
}
