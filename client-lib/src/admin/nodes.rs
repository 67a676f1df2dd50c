//! Changing a ring's members.

use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};

use super::{AdminClient, AdminError, wire};

impl AdminClient {
    /// Adds a registered node to a ring.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn join_node(
        &self,
        mut request: v1::JoinNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::join_node).await
    }

    /// Moves a member's data to other nodes and then removes the member.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn drain_node(
        &self,
        mut request: v1::DrainNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::drain_node).await
    }

    /// Replaces a member with a registered node.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn replace_node(
        &self,
        mut request: v1::ReplaceNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::replace_node).await
    }

    /// Forces the removal of a dead member.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn remove_node(
        &self,
        mut request: v1::RemoveNodeRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::remove_node).await
    }

    /// Changes a member's weight.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_weight(
        &self,
        mut request: v1::SetWeightRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_weight).await
    }

    /// Moves a member to another zone.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn set_zone(
        &self,
        mut request: v1::SetZoneRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::set_zone).await
    }

    /// Drains every member of a zone.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn drain_zone(
        &self,
        mut request: v1::DrainZoneRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::drain_zone).await
    }

    /// Pins slots to a member.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn pin_ranges(
        &self,
        mut request: v1::PinRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::pin_ranges).await
    }

    /// Unpins slots from a member.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn unpin_ranges(
        &self,
        mut request: v1::UnpinRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::unpin_ranges).await
    }

    /// Starts or ends a member's maintenance window.
    ///
    /// # Errors
    /// As [`Self::create_ring`].
    pub async fn maintain_node(
        &self,
        mut request: v1::MaintainRequest,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.ensure_request_id(&mut request.request_id);
        self.mutate(request, wire::maintain_node).await
    }

    /// Checks whether `nodes` can be stopped together. An empty list asks about all members.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn ok_to_restart(
        &self,
        ring: &RingName,
        nodes: &[NodeId],
    ) -> Result<v1::OkToRestartResponse, AdminError> {
        let request = v1::OkToRestartRequest {
            ring: ring.to_string(),
            nodes: nodes.iter().map(ToString::to_string).collect(),
        };
        self.read(request, wire::ok_to_restart).await
    }
}
