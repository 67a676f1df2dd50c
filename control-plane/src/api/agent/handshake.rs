//! The start of a control stream: validates the agent's `Hello`, registers the node and replies.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use annulus_membership::{
    Boot, Hello as MembershipHello, Registration, Rejection, reports::Problem,
};
use annulus_proto::{
    control_stream::RejectionKind,
    convert::{self, Hello},
    v1::{self, from_agent, to_agent},
};
use annulus_ring::{Endpoint, Epoch, FeatureLevel, Generation, NodeId, RingName};
use annulus_security::Caller;
use bytes::Bytes;
use tokio::time::Instant;
use tonic::Streaming;

use super::{
    end::End,
    session::{Out, Session, with_revocations},
};
use crate::{
    api::{
        admin::{external::require_agents, upgrade::check_agent},
        lineage::{self, Claim, Screened},
        publish, reports, security,
        status::ApiError,
    },
    context::{
        Context,
        streams::{ControlStream, OpenStreamError},
    },
    leader::registration::{self, HandshakeError, Welcome},
};

/// How long an agent may take to send its `Hello`, and to read the stream's last message.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a handshake waits for a new leader's reconciler to start accepting streams.
const NEW_TERM_TIMEOUT: Duration = Duration::from_secs(1);

/// Performs the handshake, then serves the control stream until it ends. Sets `ring` once the agent has
/// named it.
pub(super) async fn run_stream(
    context: &Arc<Context>,
    caller: &Caller,
    mut inbound: Streaming<v1::FromAgent>,
    out: &Out,
    probes: bool,
    ring: &mut Option<RingName>,
) -> End {
    let first = tokio::select! {
        biased;
        () = context.stop.cancelled() => return End::Leader,
        first = tokio::time::timeout(HELLO_TIMEOUT, inbound.message()) => first,
    };
    let mut hello = match first {
        Ok(Ok(Some(v1::FromAgent {
            message: Some(from_agent::Message::Hello(hello)),
        }))) => hello,
        Ok(Ok(Some(_))) => {
            let reason = "the first message on a control stream must be Hello";
            return End::refused(ApiError::field("message", reason), true);
        }
        Ok(Ok(None) | Err(_)) | Err(_) => return End::Gone,
    };
    if let Err(status) = caller.require_node(&hello.ring, &hello.node_id) {
        return End::Denied(status);
    }
    // The control stream ends when the cluster's feature level changes, so the agent is checked against the
    // new level when it reconnects.
    let level = context.node.shared().level();
    let build = hello.build.clone().unwrap_or_default();
    if let Err(error) = check_agent(&build, level) {
        let end = End::refused(error, true);
        return remember(context, &hello.ring, &hello.node_id, end);
    }
    let claimed = hello.lineage.take();
    let (tls, keeps_on_restart) = (hello.tls.take(), hello.keeps_on_restart);
    let load = hello.load.take().map(crate::api::load::sanitized);
    let problem = hello.problem.take().map(reports::problem);
    let service = (!hello.service.is_empty()).then(|| convert::endpoint("service", &hello.service));
    let service = match service.transpose() {
        Ok(service) => service,
        Err(error) => return End::refused(ApiError::from(error), true),
    };
    let supports_exclusive = hello.supports_exclusive && service.is_some();
    let hello = match Hello::try_from(hello) {
        Ok(hello) => hello,
        Err(error) => return End::refused(ApiError::from(error), true),
    };
    *ring = Some(hello.ring.clone());
    let manifest = claimed.is_some().then(Bytes::new);
    let generation = match screen(context, &hello, build.clone(), claimed).await {
        Ok(generation) => generation,
        Err(end) => return remember(context, hello.ring.as_str(), hello.node_id.as_str(), end),
    };
    let is_exclusive = context.read_state(|state| {
        let known = state.rings.get(&hello.ring);
        known.is_some_and(|known| known.capabilities().has_leases)
    });
    if is_exclusive && !supports_exclusive {
        let node = hello.node_id.clone();
        let error = HandshakeError::Refused(Rejection::ExclusiveUnsupported { node });
        let end = End::handshake_failed(error, hello.ring.as_str());
        return remember(context, hello.ring.as_str(), hello.node_id.as_str(), end);
    }
    match open(context, &hello, probes, service, keeps_on_restart, problem).await {
        Ok((stream, term, admitted)) => {
            if context.node.shared().level() != level {
                return End::Leader;
            }
            stream.set_build(build);
            if let Some(load) = load {
                stream.set_load(load);
            }
            if let Some(tls) = tls {
                stream.set_tls(security::sanitized(tls));
            }
            let origin = lineage::origin(context, Some(&hello.ring));
            security::apply_revocations(context);
            let revocations_version = context.publisher.hub.revocations_version();
            let announced = with_revocations(context, &origin);
            let welcome = welcome(announced, level, admitted, context.marks.highest(&hello));
            if out.send(Ok(welcome)).await.is_err() || admitted.discard {
                return End::Gone;
            }
            let Some(snapshots) = publish::subscribe(context, &hello.ring) else {
                return End::Leader;
            };
            let session = Session {
                context: Arc::clone(context),
                last_heard: Instant::now(),
                stream,
                hello,
                generation,
                origin,
                revocations_version,
                manifest,
                view_pending: true,
                view_epoch: Epoch(0),
                base: None,
                directive_pending: true,
                last_directive: None,
                ack_pending: None,
                unsent_tasks: Vec::new(),
                acked: 0,
                term,
                level,
                unconfirmed: VecDeque::new(),
                confirmed_seq: 0,
                was_aborted: false,
            };
            session.run(inbound, out, snapshots).await
        }
        Err(end) => remember(context, hello.ring.as_str(), hello.node_id.as_str(), end),
    }
}

/// Keeps a refusal that needs an operator for the ring's conditions, and returns `end`.
fn remember(context: &Context, ring: &str, node: &str, end: End) -> End {
    if let End::Refused(refused) = &end
        && refused.r#final
        && let (Ok(ring), Ok(node)) = (ring.parse::<RingName>(), node.parse::<NodeId>())
    {
        let now_ms = context.clock.now_ms();
        context.read_state(|state| {
            if let Some(known) = state.rings.get(&ring) {
                context.streams.with_reports(&ring, |reports| {
                    reports.refused(known, &node, &refused.message, now_ms);
                });
            }
        });
    }
    end
}

/// The response to a handshake that the ring's registrations do not admit.
fn not_admitted(context: &Context, hello: &Hello, error: HandshakeError) -> End {
    let (ring, node) = (&hello.ring, &hello.node_id);
    let is_member = context.read_state(|state| {
        let known = state.rings.get(ring);
        known.is_some_and(|known| known.members.contains_key(node))
    });
    match error {
        HandshakeError::Refused(rejection @ Rejection::RemovedIncarnation { .. }) if is_member => {
            End::replaced(node, &rejection)
        }
        error => End::handshake_failed(error, ring.as_str()),
    }
}

fn membership_hello(hello: &Hello) -> MembershipHello {
    let registration = Registration {
        node: hello.node_id.clone(),
        birth: annulus_membership::Birth(hello.birth),
        endpoint: hello.endpoint.clone(),
        zone: hello.zone.clone(),
        weight: hello.weight,
    };
    MembershipHello {
        registration,
        incarnation: hello.incarnation,
        empty: hello.empty,
    }
}

/// Confirms that this server is the leader, and checks that the agent belongs to this cluster and has seen
/// no epoch that the servers lack. Returns the ring's generation.
async fn screen(
    context: &Context,
    hello: &Hello,
    build: v1::Build,
    claimed: Option<v1::Lineage>,
) -> Result<Generation, End> {
    if !context.node.standing().is_leader() {
        return Err(End::Leader);
    }
    // Apply all committed entries first, or a new leader could register a node twice.
    context
        .node
        .linearize(context.node.timing().leader_wait())
        .await
        .map_err(|_| End::Leader)?;
    let ring = &hello.ring;
    let claimed = claimed.unwrap_or_default();
    let claim =
        Claim::decode(context, ring, membership_hello(hello), build, claimed).map_err(|error| {
            match error {
                ApiError::NotInitialised => End::Leader,
                error => End::refused(error, true),
            }
        })?;
    // This comes first, because an agent that claims a newer history would freeze the ring.
    let what =
        "agents; declare its members (see `annulus node add --help`), or choose another ring";
    let refusal = context.read_state(|state| require_agents(state.rings.get(ring)?, what).err());
    if let Some(rejection) = refusal {
        return Err(End::refused(ApiError::from(rejection), true));
    }
    let unknown = context.read_state(|state| claim.unknown_revocations(state));
    match claim.screen(context, ring).await {
        Ok(Screened::Current(generation)) => match unknown {
            Some(error) => Err(End::refused(error, true)),
            None => Ok(generation),
        },
        Ok(Screened::Recovering { reason, ack }) => Err(End::recovering(ring.clone(), reason, ack)),
        Err(error) => Err(End::handshake_failed(error, ring.as_str())),
    }
}

/// Opens the stream and checks the node's registration. Returns the stream, the Raft term and the
/// response.
async fn open(
    context: &Arc<Context>,
    hello: &Hello,
    probes: bool,
    service: Option<Endpoint>,
    keeps_on_restart: bool,
    problem: Option<Problem>,
) -> Result<(ControlStream, u64, Welcome), End> {
    let (stream, term) = open_stream(context, hello).await?;
    let is_healthy = problem
        .as_ref()
        .is_none_or(|problem| !problem.severity.is_down());
    let claimed = membership_hello(hello);
    let may_be_spared = registration::spare(context, &hello.ring, &claimed, is_healthy).await;
    let welcome = registration::admit(context, &hello.ring, &claimed, service, keeps_on_restart)
        .await
        .map_err(|error| match not_admitted(context, hello, error) {
            // The agent then retries soon, since its service may recover before the safety window ends.
            End::Refused(refused) if may_be_spared => End::Refused(v1::LinkRefused {
                r#final: false,
                ..refused
            }),
            end => end,
        })?;
    let probed_at = probes.then_some(&hello.endpoint);
    stream.with_reports(|reports| reports.probes().connected(&hello.node_id, probed_at));
    let now_ms = context.clock.now_ms();
    stream.set_problem(problem, now_ms);
    if !welcome.discard
        && !stream.welcome(
            welcome.incarnation,
            hello.empty,
            hello.adopted_epoch,
            now_ms,
        )
    {
        return Err(End::Leader);
    }
    tracing::info!(
        ring = %hello.ring, node = %hello.node_id, incarnation = %welcome.incarnation,
        endpoint = %hello.endpoint, empty = hello.empty, adopted = %hello.adopted_epoch,
        discard = welcome.discard, "agent connected"
    );
    Ok((stream, term, welcome))
}

async fn open_stream(context: &Arc<Context>, hello: &Hello) -> Result<(ControlStream, u64), End> {
    let (ring, node) = (&hello.ring, &hello.node_id);
    let known = context.read_state(|state| state.rings.contains_key(ring));
    if !known {
        let rejection = Rejection::UnknownRing { ring: ring.clone() };
        let status = ApiError::from(rejection).for_ring(hello.ring.as_str());
        return Err(End::refused(status, false));
    }
    let deadline = Instant::now() + NEW_TERM_TIMEOUT;
    let mut passes = context.streams.passes.subscribe(ring);
    loop {
        let standing = context.node.standing();
        if !standing.is_leader() {
            return Err(End::Leader);
        }
        let now_ms = context.clock.now_ms();
        let boot = Boot(hello.boot);
        match context
            .streams
            .open(standing.term, ring, node, boot, &hello.endpoint, now_ms)
        {
            Ok(stream) => return Ok((stream, standing.term)),
            Err(error @ OpenStreamError::SecondProcess { .. }) => {
                return Err(End::Refused(v1::LinkRefused {
                    name: RejectionKind::SecondProcess.name().to_owned(),
                    message: error.to_string(),
                    // Retryable: the first process may be dead, with a stream that has not timed out yet.
                    r#final: false,
                    recovery: None,
                    replaced: false,
                }));
            }
            // The reconciler has not seen the new term yet, so wait for its next pass.
            Err(OpenStreamError::NotLeading) => {
                let woken = tokio::time::timeout_at(deadline, passes.changed()).await;
                if !matches!(woken, Ok(Ok(()))) {
                    return Err(End::Leader);
                }
            }
        }
    }
}

fn welcome(origin: v1::Origin, level: FeatureLevel, admitted: Welcome, mark: u64) -> v1::ToAgent {
    let welcome = v1::Welcome {
        cluster_id: origin.cluster_id.clone().unwrap_or_default(),
        incarnation: admitted.incarnation.0,
        discard: admitted.discard,
        rebuild: admitted.rebuild,
        feature_level: level.0,
        mark,
    };
    v1::ToAgent {
        message: Some(to_agent::Message::Welcome(welcome)),
        origin: Some(origin),
    }
}
