//! Plans, and calls that explain a ring's state.

use annulus_proto::v1;

use super::{AdminClient, AdminError, wire};

impl AdminClient {
    /// Computes and stores a plan for a set of changes. The response contains the plan's ID.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn make_plan(
        &self,
        mut request: v1::MakePlanRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::make_plan).await
    }

    /// Commits a plan atomically: all of its changes, with exactly the planned placement.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn commit_plan(
        &self,
        mut request: v1::PlanRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::commit_plan).await
    }

    /// Deletes a stored plan.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn drop_plan(
        &self,
        mut request: v1::PlanRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::drop_plan).await
    }

    /// Lists a ring's stored plans.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn plans(
        &self,
        request: v1::ListPlansRequest,
    ) -> Result<v1::ListPlansResponse, AdminError> {
        self.read(request, wire::list_plans).await
    }

    /// Returns one plan and its effects.
    ///
    /// # Errors
    /// As [`Self::ring`]; [`AdminError::Refused`] for an unknown plan.
    pub async fn plan(
        &self,
        request: v1::GetPlanRequest,
    ) -> Result<v1::GetPlanResponse, AdminError> {
        self.read(request, wire::get_plan).await
    }

    /// Explains where a key or slot is placed, since when, and which change moved it there.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn explain_range(
        &self,
        request: v1::ExplainRangeRequest,
    ) -> Result<v1::ExplainRangeResponse, AdminError> {
        self.read(request, wire::explain_range).await
    }

    /// Explains what a change moves, its current step and what it is waiting for.
    ///
    /// # Errors
    /// As [`Self::ring`]; [`AdminError::Refused`] for an unknown change.
    pub async fn explain_change(
        &self,
        request: v1::ExplainChangeRequest,
    ) -> Result<v1::ExplainChangeResponse, AdminError> {
        self.read(request, wire::explain_change).await
    }

    /// Explains why retained replicas have not been deleted yet.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn why_kept(
        &self,
        request: v1::WhyKeptRequest,
    ) -> Result<v1::WhyKeptResponse, AdminError> {
        self.read(request, wire::why_kept).await
    }
}
