//! What a layout strategy cannot do. Stored inside rejections.

use annulus_ring::{NodeId, strategy::StrategyError};
use serde::{Deserialize, Serialize};

/// Why a ring's layout strategy does not allow a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LayoutFault {
    /// A pin was requested on a ring whose layout computes every replica set.
    #[error(
        "pins need the slots layout, because other layouts compute every replica set; run \
         `annulus ring convert RING --layout slots` and wait for it to finish"
    )]
    Pins,
    /// A layout change was requested on a ring with pins.
    #[error("the ring has pins, which only the slots layout supports; unpin its slots first")]
    Pinned,
    /// A layout change was requested before the bootstrap.
    #[error(
        "the layout cannot change before the ring is bootstrapped; run `annulus ring bootstrap RING`"
    )]
    NotBootstrapped,
    /// The token count is out of range.
    #[error("{}", StrategyError::TokenCount(*.0))]
    TokenCount(u32),
    /// The product of slots and nodes is too large for the rendezvous layout.
    #[error("{}; use the tokens or slots layout", StrategyError::TooManyPairs(*.0))]
    RendezvousSize(u64),
    /// The jump layout was requested for a durable or replicated ring.
    #[error("the jump layout picks one node per slot, so it needs a cache ring with one replica")]
    JumpReplicas,
    /// The jump layout needs equal, nonzero weights.
    #[error(
        "the jump layout gives every node an equal share, so all nodes must keep the same nonzero weight"
    )]
    JumpWeights,
    /// A jump bucket other than the last would leave.
    #[error(
        "the jump layout can remove only its last node, {last}, because removing another would \
         renumber the rest; replace the node instead"
    )]
    JumpMiddle {
        /// The node with the highest bucket.
        last: NodeId,
    },
}

pub(super) fn unknown(layout: &str) -> StrategyError {
    StrategyError::Unknown(layout.to_owned())
}

/// `what` is stored text: "layout slots to X" or "hash X to Y".
pub(super) fn not_convertible(what: &str) -> String {
    match what.strip_prefix("layout slots to ") {
        Some(layout) => unknown(layout).to_string(),
        None => format!(
            "cannot convert a durable ring from {what} at feature level 1; run \
             `annulus cluster upgrade finalize` first"
        ),
    }
}
