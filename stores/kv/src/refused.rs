//! The reasons for which a node rejects a request, and their protobuf conversions.

use std::collections::HashMap;

use annulus_agent::{grpc::MISDIRECTED, guard::Refusal, store::StoreError};
use annulus_client::explain;
use annulus_daemon::budget::EXHAUSTED;
use annulus_proto::{grpc, v1};
use annulus_ring::{Epoch, NodeId};
use tonic::{Code, Status};

use crate::{limits::LimitError, pb};

/// Error names for a request that was meant for another cluster, ring or node.
pub(crate) const WRONG_CLUSTER: &str = "WrongCluster";
pub(crate) const WRONG_RING: &str = "WrongRing";
pub(crate) const WRONG_NODE: &str = "WrongNode";
/// The error name for an export whose slot numbers are no longer valid.
pub(crate) const RENUMBERED: &str = "Renumbered";
/// The error name for a key or tag that an import leaves alone, because it has changed since the import began.
pub(crate) const CHANGED: &str = "Changed";
/// The name of the refusal of an import that has lasted until its slot collected newer tombstones.
pub(crate) const DELETIONS_FORGOTTEN: &str = "DeletionsForgotten";

/// Why a request was not served. Every cause but [`Cause::Unknown`] means that it had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at epoch {epoch}: {cause}")]
pub struct Refused {
    /// The node's epoch.
    pub epoch: Epoch,
    /// The reason.
    pub cause: Cause,
}

impl Refused {
    /// For the failure of a write that changes nothing visible, whose outcome does not matter to the caller.
    pub(crate) fn without_effect(self) -> Self {
        match self.cause {
            Cause::Unknown(text) => Cause::Unavailable(text).at(self.epoch),
            _ => self,
        }
    }
}

/// The reason for a refusal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// The slot changed after the sender's epoch.
    #[error(
        "the slot changed after the sender's epoch and is now on {nodes:?}; refresh the ring and retry"
    )]
    Stale {
        /// The slot's current replicas, owner first. May be empty.
        nodes: Vec<NodeId>,
    },
    /// The node has not received the sender's epoch yet.
    #[error("the sender's epoch is newer than this node's; retry shortly")]
    Behind,
    /// The slot is being handed over to a new owner.
    #[error("the slot is sealed for a handover; retry shortly")]
    Sealed,
    /// Another node owns the slot.
    #[error("this node is not the owner; send the request to {}", owner.as_ref().map_or("the slot's current owner", NodeId::as_str))]
    NotOwner {
        /// The slot's owner, if the node knows it.
        owner: Option<NodeId>,
    },
    /// The node is not a replica of the slot, or the request's transition has ended.
    #[error("this node is not a replica of the slot; refresh the ring and retry")]
    NotMember,
    /// The request is valid, but the node cannot serve it now.
    #[error("{0}")]
    Unavailable(String),
    /// The write started but was not acknowledged in time. It may or may not take effect.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The request breaks a limit or an access rule.
    #[error("{name}: {message}")]
    Invalid {
        /// The error's name, such as a [`LimitError::name`].
        name: String,
        /// What was found and what is allowed.
        message: String,
    },
}

impl Cause {
    /// The cause's metric label.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Stale { .. } => "stale",
            Self::Behind => "behind",
            Self::Sealed => "sealed",
            Self::NotOwner { .. } => "not_owner",
            Self::NotMember => "not_member",
            Self::Unavailable(_) => "unavailable",
            Self::Unknown(_) => "unknown",
            Self::Invalid { .. } => "invalid",
        }
    }

    /// The slot's owner, if the rejection names one.
    #[must_use]
    pub fn owner(&self) -> Option<&NodeId> {
        match self {
            Self::Stale { nodes } => nodes.first(),
            Self::NotOwner { owner } => owner.as_ref(),
            Self::Behind
            | Self::Sealed
            | Self::NotMember
            | Self::Unavailable(_)
            | Self::Unknown(_)
            | Self::Invalid { .. } => None,
        }
    }

    /// Whether the request was meant for another cluster, ring or node than the one that rejected it.
    pub(crate) fn is_misdirected(&self) -> bool {
        matches!(self, Self::Invalid { name, .. }
            if [WRONG_CLUSTER, WRONG_RING, WRONG_NODE].contains(&name.as_str()))
    }

    pub(crate) fn invalid(name: &str, message: impl Into<String>) -> Self {
        let (name, message) = (name.to_owned(), message.into());
        Self::Invalid { name, message }
    }

    pub(crate) fn at(self, epoch: Epoch) -> Refused {
        Refused { epoch, cause: self }
    }
}

/// The refusal of a call for which the node has no memory. Clients of every release know that it had no effect.
pub(crate) fn exhausted() -> Status {
    grpc::error(
        Code::ResourceExhausted,
        "Overloaded",
        EXHAUSTED,
        HashMap::new(),
    )
}

/// The reason, if the server rejected a call before running it: access was denied, a rate or size limit
/// was exceeded, or the call was meant for another node.
pub(crate) fn refused_at_gate(status: &Status) -> Option<Cause> {
    let v1::Refused { name, message } = grpc::cause(status)?;
    if explain::is_denied(status) {
        return Some(Cause::Invalid { name, message });
    }
    (status.code() == Code::ResourceExhausted || name == MISDIRECTED)
        .then_some(Cause::Unavailable(message))
}

impl From<LimitError> for Cause {
    fn from(error: LimitError) -> Self {
        Self::invalid(error.name(), error.to_string())
    }
}

impl From<StoreError> for Cause {
    fn from(error: StoreError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<Refusal> for Refused {
    fn from(refusal: Refusal) -> Self {
        let text = refusal.to_string();
        let nodes = |list: Vec<annulus_agent::guard::Peer>| {
            list.into_iter()
                .map(|peer| peer.node_id)
                .collect::<Vec<_>>()
        };
        match refusal {
            Refusal::Stale { epoch, list, .. } => Cause::Stale { nodes: nodes(list) }.at(epoch),
            Refusal::Behind { epoch, .. } => Cause::Behind.at(epoch),
            Refusal::Sealed { epoch, .. } | Refusal::Converting { epoch, .. } => {
                Cause::Sealed.at(epoch)
            }
            Refusal::NotOwner { epoch, list, .. } => Cause::NotOwner {
                owner: nodes(list).into_iter().next(),
            }
            .at(epoch),
            Refusal::NotMember { epoch, .. } | Refusal::SessionClosed { epoch, .. } => {
                Cause::NotMember.at(epoch)
            }
            // The sender's ownership term has ended or the slots were renumbered, so it must refresh.
            Refusal::Deposed { epoch, .. } | Refusal::Converted { epoch, .. } => {
                Cause::Stale { nodes: Vec::new() }.at(epoch)
            }
            Refusal::UnderReplicated { epoch, .. }
            | Refusal::NoCopy { epoch, .. }
            | Refusal::Isolated { epoch, .. }
            | Refusal::WindowOver { epoch, .. } => Cause::Unavailable(text).at(epoch),
            Refusal::Removed { .. } => Cause::NotMember.at(Epoch(0)),
            // `Refusal` is non-exhaustive. The guard rejects before any work, so a retry is safe.
            _ => Cause::Unavailable(text).at(Epoch(0)),
        }
    }
}

impl From<Refused> for pb::Refused {
    fn from(refused: Refused) -> Self {
        use pb::refused::Cause as Wire;
        let cause = match refused.cause {
            Cause::Stale { nodes } => {
                let nodes = nodes.into_iter().map(String::from).collect();
                Wire::Stale(pb::Stale { nodes })
            }
            Cause::Behind => Wire::Behind(pb::Behind {}),
            Cause::Sealed => Wire::Sealed(pb::Sealed {}),
            Cause::NotOwner { owner } => {
                let owner = owner.map(String::from).unwrap_or_default();
                Wire::NotOwner(pb::NotOwner { owner })
            }
            Cause::NotMember => Wire::NotMember(pb::NotMember {}),
            Cause::Unavailable(message) => Wire::Unavailable(pb::Unavailable { message }),
            Cause::Unknown(message) => Wire::Unknown(pb::Unknown { message }),
            Cause::Invalid { name, message } => Wire::Invalid(pb::Invalid { name, message }),
        };
        Self {
            epoch: refused.epoch.0,
            cause: Some(cause),
        }
    }
}

impl From<pb::Refused> for Refused {
    fn from(message: pb::Refused) -> Self {
        use pb::refused::Cause as Wire;
        let cause = match message.cause {
            Some(Wire::Stale(stale)) => {
                // Skip malformed node IDs. The list is only a routing hint.
                let nodes = stale.nodes.iter().filter_map(|node| NodeId::new(node).ok());
                Cause::Stale {
                    nodes: nodes.collect(),
                }
            }
            Some(Wire::Behind(_)) => Cause::Behind,
            Some(Wire::Sealed(_)) => Cause::Sealed,
            Some(Wire::NotOwner(not)) => Cause::NotOwner {
                owner: NodeId::new(not.owner).ok(),
            },
            Some(Wire::NotMember(_)) => Cause::NotMember,
            Some(Wire::Unavailable(unavailable)) => Cause::Unavailable(unavailable.message),
            Some(Wire::Unknown(unknown)) => Cause::Unknown(unknown.message),
            Some(Wire::Invalid(invalid)) => Cause::invalid(&invalid.name, invalid.message),
            // A cause added by a newer version might mean that the write was applied.
            None => Cause::Unknown(
                "rejected for a reason unknown to this version; upgrade the client".to_owned(),
            ),
        };
        cause.at(Epoch(message.epoch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rejection_cause_round_trips_through_protobuf() {
        let node = NodeId::new("n1").unwrap();
        let causes = [
            Cause::Stale {
                nodes: vec![node.clone()],
            },
            Cause::Behind,
            Cause::Sealed,
            Cause::NotOwner { owner: Some(node) },
            Cause::NotOwner { owner: None },
            Cause::NotMember,
            Cause::Unavailable("queue".to_owned()),
            Cause::Unknown("late".to_owned()),
            LimitError::KeyEmpty.into(),
        ];
        for cause in causes {
            let refused = cause.at(Epoch(7));
            assert_eq!(Refused::from(pb::Refused::from(refused.clone())), refused);
        }
        let future = Refused::from(pb::Refused {
            epoch: 7,
            cause: None,
        });
        assert_eq!(future.cause.kind(), "unknown");
    }
}
