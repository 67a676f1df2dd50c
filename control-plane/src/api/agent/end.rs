//! The ways in which a control stream ends, and the rejections sent to agents.

use annulus_membership::Rejection;
use annulus_proto::{grpc::cause, v1};
use annulus_ring::{NodeId, RingName};
use tonic::Status;

use crate::{api::status::ApiError, leader::registration::HandshakeError};

/// The reason that a control stream ends.
pub(super) enum End {
    /// The agent disconnected or became unresponsive.
    Gone,
    /// The agent must reconnect to the current leader.
    Leader,
    /// The server rejected the agent's handshake or one of its messages.
    Refused(v1::LinkRefused),
    /// The agent's certificate is for another node or ring.
    Denied(Status),
}

impl End {
    pub(super) fn refused(error: impl Into<Status>, is_final: bool) -> Self {
        let status = error.into();
        let name = cause(&status)
            .map(|refused| refused.name)
            .unwrap_or_default();
        Self::Refused(v1::LinkRefused {
            name,
            message: status.message().to_owned(),
            r#final: is_final,
            recovery: None,
            replaced: false,
        })
    }

    pub(super) fn recovering(ring: RingName, reason: String, ack: v1::RecoveryAck) -> Self {
        let error = ApiError::Recovering { ring, reason };
        Self::Refused(v1::LinkRefused {
            name: error.name(),
            message: error.to_string(),
            r#final: false,
            recovery: Some(ack),
            replaced: false,
        })
    }

    /// Refuses a former directory of a node that is still a member.
    pub(super) fn replaced(node: &NodeId, rejection: &Rejection) -> Self {
        Self::Refused(v1::LinkRefused {
            name: rejection.name(),
            message: format!(
                "node {node} is still a member, but this directory was replaced by a rebuild or a \
                 later join; stop this process, and start the node on its new directory"
            ),
            r#final: true,
            recovery: None,
            replaced: true,
        })
    }

    pub(super) fn handshake_failed(error: HandshakeError, ring: &str) -> Self {
        match error {
            HandshakeError::Refused(rejection) => {
                // The agent should retry if the ring may still be created or recovered.
                let is_final = !matches!(
                    rejection,
                    Rejection::UnknownRing { .. } | Rejection::Recovering { .. }
                );
                Self::refused(ApiError::from(rejection).for_ring(ring), is_final)
            }
            HandshakeError::Unavailable(error) => {
                tracing::warn!(%error, "cannot commit an agent's registration");
                Self::Leader
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_proto::control_stream::RejectionKind;
    use annulus_ring::{Epoch, Generation, Incarnation};

    use super::*;

    fn parsed(end: End) -> Option<RejectionKind> {
        let End::Refused(refused) = end else {
            panic!("the stream did not end with a rejection");
        };
        RejectionKind::from_name(&refused.name)
    }

    // The state machine's names come from its variants, so a rename would change them on the wire.
    #[test]
    fn agents_recognize_the_rejections_that_they_act_on() {
        let (ring, node) = (RingName::new("r").unwrap(), NodeId::new("n1").unwrap());
        let sent = |rejection| {
            parsed(End::handshake_failed(
                HandshakeError::Refused(rejection),
                "r",
            ))
        };
        let removed = Rejection::RemovedIncarnation {
            node: node.clone(),
            incarnation: Incarnation(1),
        };
        let replaced = End::replaced(&node, &removed);
        let abandoned = Rejection::AbandonedHistory {
            node,
            generation: Generation(1),
            epoch: Epoch(1),
        };
        let deleted = Rejection::RingDeleted { ring: ring.clone() };
        let no_cluster = End::refused(ApiError::NotInitialised, false);

        assert_eq!(sent(removed), Some(RejectionKind::RemovedIncarnation));
        assert_eq!(parsed(replaced), Some(RejectionKind::RemovedIncarnation));
        assert_eq!(sent(abandoned), Some(RejectionKind::AbandonedHistory));
        assert_eq!(sent(deleted), Some(RejectionKind::RingDeleted));
        assert_eq!(
            sent(Rejection::NotInitialised),
            Some(RejectionKind::NotInitialised)
        );
        assert_eq!(parsed(no_cluster), Some(RejectionKind::NotInitialised));
        assert_eq!(sent(Rejection::UnknownRing { ring }), None);
    }
}
