//! The agent's status, as its host program sees it.

use annulus_ring::{Endpoint, Epoch, Incarnation};

/// How an agent stands, for people.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentStatus {
    /// The life of the data; 0 = not registered yet.
    pub incarnation: Incarnation,
    /// The epoch adopted and drained, durably.
    pub adopted: Epoch,
    /// Whether the view of that epoch names this incarnation as a member.
    pub member: bool,
    /// The leader that the link is open to.
    pub linked_to: Option<Endpoint>,
    /// Why the control plane refused this node at the last try, if it did.
    pub refused: Option<String>,
}
