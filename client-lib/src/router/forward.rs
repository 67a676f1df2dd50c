//! Refusals that name a moved slot's destination, with its address.

use annulus_ring::{Endpoint, Epoch, NodeId, Snapshot};

use super::{CallError, Stamp, Target};

/// Why an attempt of [`Router::call_forwarding`](super::Router::call_forwarding) failed: a
/// [`CallError`], converted with `into` or `?`, or [`AttemptError::moved`].
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub struct AttemptError {
    pub(super) error: CallError,
    node: Option<NodeId>,
    address: Option<Endpoint>,
}

impl AttemptError {
    /// The store did nothing, because the slot moved to `node` at `address` (`host:port`). `epoch` is the
    /// move's epoch, or 0 if the store does not know it.
    ///
    /// If the router cannot use the destination, for example because it is malformed, this is the same as
    /// [`CallError::NotOwner`] without an owner.
    #[must_use]
    pub fn moved(epoch: Epoch, node: &str, address: &str) -> Self {
        Self {
            error: CallError::NotOwner { epoch, owner: None },
            node: NodeId::new(node).ok(),
            address: Endpoint::new(address).ok(),
        }
    }

    /// Returns where to forward a request that `refused` failed with this error, if anywhere.
    pub(super) fn forward(&self, refused: &Target, snapshot: &Snapshot) -> Option<Forward> {
        let (CallError::NotOwner { epoch, .. }, Some(node)) = (&self.error, &self.node) else {
            return None;
        };
        // A snapshot that already includes the move knows better: the destination may have left since.
        let is_outdated = *epoch != Epoch(0) && *epoch <= refused.stamp.epoch;
        if refused.stamp.hops > 1 || is_outdated || *node == refused.node_id {
            return None;
        }
        let listed = snapshot.member(node).map(|member| &member.endpoint);
        Some(Forward {
            node_id: node.clone(),
            endpoint: listed.or(self.address.as_ref())?.clone(),
            refused: refused.stamp.clone(),
        })
    }
}

impl From<CallError> for AttemptError {
    fn from(error: CallError) -> Self {
        Self {
            error,
            node: None,
            address: None,
        }
    }
}

/// The destination of a request's next attempt.
pub(super) struct Forward {
    pub(super) node_id: NodeId,
    pub(super) endpoint: Endpoint,
    refused: Stamp,
}

impl Forward {
    /// Whether the refused attempt was routed by `snapshot`. A newer one takes precedence over the hint.
    pub(super) fn applies_to(&self, snapshot: &Snapshot) -> bool {
        (self.refused.generation, self.refused.epoch) == (snapshot.generation, snapshot.epoch)
    }
}
