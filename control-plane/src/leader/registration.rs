//! Checks an agent's `Hello` against the registered nodes: registers the node, records its new address,
//! or rejects it.

use std::time::Duration;

use annulus_membership::{
    Command, HandshakeAction, Hello, Outcome, Registration, Rejection, RingCommand,
    check_rebuild_sources, handshake,
};
use annulus_ring::{Endpoint, Incarnation, NodeId, RingName};

use crate::{
    context::{Context, counters},
    raft::ProposeError,
};

/// How long a handshake waits for each of its log entries to commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A handshake needs at most three rounds: register or cancel a rebuild, update the address, accept.
const MAX_ROUNDS: usize = 3;

/// The result of a successful handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Welcome {
    /// The incarnation under which the agent runs.
    pub(crate) incarnation: Incarnation,
    /// Whether the node must stop using its old data and register again with a new data-directory ID.
    pub(crate) discard: bool,
    /// Whether the node's directory replaces a lost one, and has yet to record that.
    pub(crate) rebuild: bool,
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The state machine rejected the node.
    #[error(transparent)]
    Refused(Rejection),
    /// The log entry was not committed, or its outcome is unknown.
    #[error(transparent)]
    Unavailable(ProposeError),
}

/// Admits an agent to `ring`. This server must be the leader and have applied every committed entry.
pub(crate) async fn admit(
    context: &Context,
    ring: &RingName,
    hello: &Hello,
    service: Option<Endpoint>,
    keeps_on_restart: bool,
) -> Result<Welcome, HandshakeError> {
    for _ in 0..MAX_ROUNDS {
        let action = context.read_state(|state| Some(handshake(state.rings.get(ring)?, hello)));
        let unknown = || HandshakeError::Refused(Rejection::UnknownRing { ring: ring.clone() });
        match action.ok_or_else(unknown)? {
            HandshakeAction::Welcome {
                incarnation,
                discard,
            } => {
                let node = &hello.registration.node;
                if !discard {
                    publish_service(context, ring, node, incarnation, service).await?;
                    record_keep_on_restart(context, ring, node, incarnation, keeps_on_restart)
                        .await?;
                }
                let rebuilt = context.read_state(|state| {
                    let known = state
                        .rings
                        .get(ring)
                        .filter(|ring| ring.capabilities().protects_writes)?;
                    Some(known.registered(node)?.rebuilding)
                });
                return Ok(Welcome {
                    incarnation,
                    discard,
                    rebuild: rebuilt == Some(true) && hello.incarnation.is_zero(),
                });
            }
            HandshakeAction::Refuse(rejection) => return Err(HandshakeError::Refused(rejection)),
            HandshakeAction::Propose(command) => {
                if let RingCommand::Register(Registration { node, .. }) = &command {
                    check_sources(context, ring, node).map_err(HandshakeError::Refused)?;
                }
                record(context, ring, command).await?;
            }
        }
    }
    // The registration changed concurrently in every round. The agent will retry.
    Err(HandshakeError::Unavailable(ProposeError::Unknown {
        reason: "the node's registration kept changing".to_owned(),
    }))
}

/// Aborts the automatic removal of a node that is back and healthy, if it has one. Returns whether it had.
pub(crate) async fn spare(
    context: &Context,
    ring: &RingName,
    hello: &Hello,
    is_healthy: bool,
) -> bool {
    let node = &hello.registration.node;
    let removal = context.read_state(|state| {
        let known = state.rings.get(ring)?;
        let own = known.registered(node)?;
        let is_same = own.birth == hello.registration.birth && own.incarnation == hello.incarnation;
        known.automatic_removal(node).filter(|_| is_same)
    });
    if let Some(change) = removal.filter(|_| is_healthy) {
        let abort = super::audit::spare(ring, node, change);
        // If this fails, the handshake is refused and repeated.
        drop(context.propose("abort", None, abort, COMMIT_TIMEOUT).await);
    }
    removal.is_some()
}

/// A member's new directory replaces its old one for good. Other replicas may have stopped or turned
/// out to be old since the operator asked for that.
fn check_sources(context: &Context, ring: &RingName, node: &NodeId) -> Result<(), Rejection> {
    let now_ms = context.clock.now_ms();
    context.read_state(|state| match state.rings.get(ring) {
        Some(known) => context.streams.with_reports(ring, |reports| {
            check_rebuild_sources(known, reports, node, now_ms)
        }),
        None => Ok(()),
    })
}

/// Commits the node's service address if it changed.
async fn publish_service(
    context: &Context,
    ring: &RingName,
    node: &NodeId,
    incarnation: Incarnation,
    service: Option<Endpoint>,
) -> Result<(), HandshakeError> {
    let shared = context.node.shared();
    let known = shared.read(|state, _| state.rings.get(ring)?.registered(node)?.service.clone());
    if known == service {
        return Ok(());
    }
    let command = RingCommand::SetService {
        node: node.clone(),
        incarnation,
        service,
    };
    record(context, ring, command).await
}

/// Commits whether the node keeps its entries across a restart, because the leader may reboot with it.
async fn record_keep_on_restart(
    context: &Context,
    ring: &RingName,
    node: &NodeId,
    incarnation: Incarnation,
    keeps: bool,
) -> Result<(), HandshakeError> {
    let known = context.read_state(|state| Some(state.rings.get(ring)?.keeps_on_restart(node)));
    if known == Some(keeps) {
        return Ok(());
    }
    let command = RingCommand::SetKeepOnRestart {
        node: node.clone(),
        incarnation,
        keeps,
    };
    record(context, ring, command).await
}

/// Commits a command that is safe to repeat.
pub(crate) async fn record(
    context: &Context,
    ring: &RingName,
    command: RingCommand,
) -> Result<(), HandshakeError> {
    let kind = counters::kind(&command);
    let command = Command::Ring {
        ring: ring.clone(),
        command,
    };
    // No request ID is needed: the data-directory ID makes a repeated registration harmless.
    let outcome = context.propose(kind, None, command, COMMIT_TIMEOUT).await;
    match outcome.map_err(HandshakeError::Unavailable)? {
        Outcome::Applied(_) => Ok(()),
        Outcome::Rejected(rejection) => Err(HandshakeError::Refused(rejection)),
    }
}
