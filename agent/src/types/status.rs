//! The agent's status, as its host program sees it.

use annulus_ring::{Endpoint, Epoch, Incarnation};

/// An agent's status, for display.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentStatus {
    /// The incarnation of this node's data, or 0 before the node has registered.
    pub incarnation: Incarnation,
    /// The latest epoch that the node has drained and durably acknowledged.
    pub adopted: Epoch,
    /// Whether the view of that epoch names this incarnation as a member.
    pub member: bool,
    /// The leader's address, while the control stream is open.
    pub linked_to: Option<Endpoint>,
    /// The reason, if the control plane rejected this node's last handshake.
    pub refused: Option<String>,
}
