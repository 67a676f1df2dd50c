//! The load balancer of a ring.

use std::time::Duration;

use annulus_proto::v1;
use annulus_ring::RingName;

use super::{AdminClient, AdminError, wire};

impl AdminClient {
    /// Sets the mode of a ring's load balancer. `every` is the length of a round, from 2 s to 1 h, and
    /// `None` keeps it.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the name `CannotBalance` if the ring cannot move its slots safely;
    /// otherwise as [`Self::create_ring`].
    pub async fn set_balance(
        &self,
        ring: &RingName,
        mode: v1::BalanceMode,
        every: Option<Duration>,
    ) -> Result<v1::MutationResponse, AdminError> {
        self.set_balance_by(ring, mode, every, v1::BalanceMeasure::Unspecified)
            .await
    }

    /// As [`Self::set_balance`], and sets what the balancer evens out. `Unspecified` keeps that.
    ///
    /// # Errors
    /// As [`Self::set_balance`].
    pub async fn set_balance_by(
        &self,
        ring: &RingName,
        mode: v1::BalanceMode,
        every: Option<Duration>,
        by: v1::BalanceMeasure,
    ) -> Result<v1::MutationResponse, AdminError> {
        let request = v1::SetBalanceRequest {
            request_id: self.request_id(),
            ring: ring.to_string(),
            mode: mode.into(),
            by: by.into(),
            every_ms: every.map(|every| u64::try_from(every.as_millis()).unwrap_or(u64::MAX)),
        };
        self.mutate(request, wire::set_balance).await
    }

    /// Asks the leader for the load balancer's measurements, latest plan and recent rounds.
    ///
    /// # Errors
    /// [`AdminError::Refused`] if the ring is unknown, or [`AdminError::Unavailable`] without a leader.
    pub async fn balance(&self, ring: &RingName) -> Result<v1::BalanceStatus, AdminError> {
        let request = v1::GetBalanceRequest {
            ring: ring.to_string(),
        };
        self.read(request, wire::get_balance).await
    }
}
