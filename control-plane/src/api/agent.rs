//! The `Link` gRPC service. Each agent keeps one control stream open to the leader.
//!
//! ```text
//!   agent sends                        leader sends
//!   Hello (the handshake)              Welcome, View and Directive, or a rejection
//!   Renew (a heartbeat each second)    RenewAck
//!   Report (durable progress)          View on each epoch, Directive when it changes
//!                                      LeaderAt, when it loses the leadership
//! ```
//!
//! The next message is built only when the transport has room, from the newest view and the complete
//! directive. A slow agent therefore skips epochs, and no queue grows.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use annulus_membership::{
    Boot, Hello as Greeted, Registration, Rejection, RingState, State, reports::Problem,
};
use annulus_proto::{
    convert::{self, EpochRef, Hello},
    grpc::cause,
    v1::{self, from_agent, to_agent},
};
use annulus_publish::Published;
use annulus_ring::{
    Endpoint, Epoch, FeatureLevel, Generation, Incarnation, NodeId, RingName, SessionId, Slot,
};
use annulus_security::Caller;
use bytes::Bytes;
use tokio::{
    sync::{mpsc, watch::Receiver},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{
    admin::upgrade::check_agent,
    check_not_recovering,
    lineage::{self, Claim, Screened},
    load,
    pass_on::{Call, explain},
    publish, repartition, reports, security,
    status::ApiError,
};
use crate::{
    config::ms,
    context::{
        Context,
        confirmer::Confirmed,
        streams::{Link as Entered, LinkError},
    },
    leader::{
        STALL,
        greeting::{self, GreetError},
    },
};

/// The `Link` service. A follower redirects agents to the leader.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) context: Arc<Context>,
}

/// How long an agent may take to send its `Hello`, and to read the stream's last message.
const HELLO: Duration = Duration::from_secs(5);
/// How long a handshake waits for a new leader's reconciler to start accepting streams.
const OPENING: Duration = Duration::from_secs(1);

type Out = mpsc::Sender<Result<v1::ToAgent, Status>>;

/// The reason that a control stream ends.
enum End {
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
    fn refused(error: impl Into<Status>, last: bool) -> Self {
        let status = error.into();
        let name = cause(&status)
            .map(|refused| refused.name)
            .unwrap_or_default();
        Self::Refused(v1::LinkRefused {
            name,
            message: status.message().to_owned(),
            r#final: last,
            recovery: None,
        })
    }

    fn recovering(ring: RingName, reason: String, ack: v1::RecoveryAck) -> Self {
        Self::Refused(v1::LinkRefused {
            name: "Recovering".to_owned(),
            message: ApiError::Recovering { ring, reason }.to_string(),
            r#final: false,
            recovery: Some(ack),
        })
    }

    fn handshake_failed(error: GreetError, ring: &str) -> Self {
        match error {
            GreetError::Refused(rejection) => {
                // The agent should retry if the ring may still be created or recovered.
                let last = !matches!(
                    rejection,
                    Rejection::UnknownRing { .. } | Rejection::Recovering { .. }
                );
                Self::refused(ApiError::from(rejection).for_ring(ring), last)
            }
            GreetError::Unavailable(error) => {
                tracing::warn!(%error, "cannot commit an agent's registration");
                Self::Leader
            }
        }
    }
}

async fn serve(
    context: Arc<Context>,
    caller: Caller,
    inbound: Streaming<v1::FromAgent>,
    out: Out,
    probes: bool,
) {
    let mut ring = None;
    let message = match talk(&context, &caller, inbound, &out, probes, &mut ring).await {
        End::Gone => return,
        End::Denied(status) => {
            // Nothing was sent before, so the channel has room.
            let _ = out.try_send(Err(status));
            return;
        }
        End::Leader => {
            let leader = context.node.standing().leader;
            let endpoint = leader.map(|leader| leader.endpoint).unwrap_or_default();
            to_agent::Message::Leader(v1::LeaderAt { endpoint })
        }
        End::Refused(refused) if refused.recovery.is_some() => to_agent::Message::Refused(refused),
        End::Refused(refused) => {
            tracing::warn!(
                name = refused.name,
                reason = refused.message,
                "rejected agent connection"
            );
            context.counters.links_refused.inc();
            to_agent::Message::Refused(refused)
        }
    };
    let last = v1::ToAgent {
        origin: Some(lineage::origin(&context, ring.as_ref())),
        message: Some(message),
    };
    // If the agent does not read the last message in time, close the stream without it.
    let _ = tokio::time::timeout(HELLO, out.send(Ok(last))).await;
}

/// Performs the handshake, then runs the session. Sets `ring` once the agent has named it.
async fn talk(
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
        first = tokio::time::timeout(HELLO, inbound.message()) => first,
    };
    let mut hello = match first {
        Ok(Ok(Some(v1::FromAgent {
            message: Some(from_agent::Message::Hello(hello)),
        }))) => hello,
        Ok(Ok(Some(_))) => {
            let error = ApiError::field(
                "message",
                "the first message on a control stream must be Hello",
            );
            return End::refused(error, true);
        }
        Ok(Ok(None) | Err(_)) | Err(_) => return End::Gone,
    };
    if let Err(status) = caller.require_node(&hello.ring, &hello.node_id) {
        return End::Denied(status);
    }
    // The session ends when the level changes, and the agent is checked again when it reconnects.
    let level = context.node.shared().level();
    let build = hello.build.clone().unwrap_or_else(v1::Build::unreported);
    if let Err(error) = check_agent(&build, level) {
        return End::refused(error, true);
    }
    let claimed = hello.lineage.take();
    let tls = hello.tls.take();
    let problem = hello.problem.take().map(reports::problem);
    let service = (!hello.service.is_empty()).then(|| convert::endpoint("service", &hello.service));
    let service = match service.transpose() {
        Ok(service) => service,
        Err(error) => return End::refused(ApiError::from(error), true),
    };
    let hello = match Hello::try_from(hello) {
        Ok(hello) => hello,
        Err(error) => return End::refused(ApiError::from(error), true),
    };
    *ring = Some(hello.ring.clone());
    let manifest = claimed.is_some().then(Bytes::new);
    let generation = match screen(context, &hello, build.clone(), claimed).await {
        Ok(generation) => generation,
        Err(end) => return end,
    };
    match open(context, &hello, probes, service, problem).await {
        Ok((entered, term, incarnation, discard)) => {
            if context.node.shared().level() != level {
                return End::Leader;
            }
            entered.set_build(build);
            if let Some(tls) = tls {
                entered.set_tls(security::sanitized(tls));
            }
            let origin = lineage::origin(context, Some(&hello.ring));
            security::apply_revocations(context);
            let revocations_version = context.publisher.hub.revocations_version();
            let welcome = welcome(
                with_revocations(context, &origin),
                level,
                incarnation,
                discard,
            );
            if out.send(Ok(welcome)).await.is_err() {
                return End::Gone;
            }
            if discard {
                return End::Gone;
            }
            let Some(snapshots) = publish::subscribe(context, &hello.ring) else {
                return End::Leader;
            };
            let session = Session {
                context: Arc::clone(context),
                heard: Instant::now(),
                entered,
                hello,
                generation,
                origin,
                revocations_version,
                manifest,
                view_due: true,
                viewed: Epoch(0),
                base: None,
                directive_due: true,
                directed: None,
                ack_due: None,
                acked: 0,
                term,
                level,
                unconfirmed: VecDeque::new(),
                confirmed_seq: 0,
            };
            session.run(inbound, out, snapshots).await
        }
        Err(end) => end,
    }
}

fn greeted(hello: &Hello) -> Greeted {
    let registration = Registration {
        node: hello.node_id.clone(),
        birth: annulus_membership::Birth(hello.birth),
        endpoint: hello.endpoint.clone(),
        zone: hello.zone.clone(),
        weight: hello.weight,
    };
    Greeted {
        registration,
        incarnation: hello.incarnation,
        empty: hello.empty,
    }
}

/// Confirms that this server is the leader, and checks the agent's cluster and history. Returns the
/// ring's generation.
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
    let claimed = claimed.unwrap_or_else(|| lineage::inferred(context, hello));
    let claim = Claim::decode(context, ring, greeted(hello), build, claimed)
        .map_err(|error| End::refused(error, true))?;
    match claim.screen(context, ring).await {
        Ok(Screened::Current(generation)) => Ok(generation),
        Ok(Screened::Recovering { reason, ack }) => Err(End::recovering(ring.clone(), reason, ack)),
        Err(error) => Err(End::handshake_failed(error, ring.as_str())),
    }
}

/// Opens the stream and checks the node's registration. Returns the stream, the Raft term, the node's
/// incarnation and whether the node must discard its data.
async fn open(
    context: &Arc<Context>,
    hello: &Hello,
    probes: bool,
    service: Option<Endpoint>,
    problem: Option<Problem>,
) -> Result<(Entered, u64, Incarnation, bool), End> {
    let (entered, term) = enter(context, hello).await?;
    let welcome = greeting::greet(context, &hello.ring, &greeted(hello), service)
        .await
        .map_err(|error| End::handshake_failed(error, hello.ring.as_str()))?;
    let probed_at = probes.then_some(&hello.endpoint);
    entered.look(|reports| reports.probes().connected(&hello.node_id, probed_at));
    let now_ms = context.clock.now_ms();
    entered.set_problem(problem, now_ms);
    if !welcome.discard
        && !entered.welcome(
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
    Ok((entered, term, welcome.incarnation, welcome.discard))
}

async fn enter(context: &Arc<Context>, hello: &Hello) -> Result<(Entered, u64), End> {
    let (ring, node) = (&hello.ring, &hello.node_id);
    let known = context
        .node
        .shared()
        .read(|state, _| state.rings.contains_key(ring));
    if !known {
        let rejection = Rejection::UnknownRing { ring: ring.clone() };
        let status = ApiError::from(rejection).for_ring(hello.ring.as_str());
        return Err(End::refused(status, false));
    }
    let patience = Instant::now() + OPENING;
    let mut looks = context.links.looks();
    loop {
        let standing = context.node.standing();
        if !standing.is_leader() {
            return Err(End::Leader);
        }
        let now_ms = context.clock.now_ms();
        let boot = Boot(hello.boot);
        match context
            .links
            .enter(standing.term, ring, node, boot, &hello.endpoint, now_ms)
        {
            Ok(entered) => return Ok((entered, standing.term)),
            Err(error @ LinkError::SecondProcess { .. }) => {
                return Err(End::Refused(v1::LinkRefused {
                    name: "SecondProcess".to_owned(),
                    message: error.to_string(),
                    // Retryable: the first process may be dead, with a stream that has not timed out yet.
                    r#final: false,
                    recovery: None,
                }));
            }
            // The reconciler has not seen the new term yet, so wait for its next pass.
            Err(LinkError::NotLeading) => {
                let woken = tokio::time::timeout_at(patience, looks.changed()).await;
                if !matches!(woken, Ok(Ok(()))) {
                    return Err(End::Leader);
                }
            }
        }
    }
}

fn begun_empty(ring: &RingState) -> Vec<v1::BegunEmpty> {
    let begun = ring.begun_empty.iter();
    let message = |(slot, epoch): (&Slot, &Epoch)| v1::BegunEmpty {
        slot: slot.0,
        epoch: epoch.0,
    };
    begun.map(message).collect()
}

fn retained(ring: &RingState, node: &NodeId) -> Vec<v1::SlotSet> {
    let message = |(session, slots): (SessionId, BTreeSet<Slot>)| {
        let slots: Vec<Slot> = slots.into_iter().collect();
        convert::slot_set_message(session, &slots)
    };
    ring.retained_by(node).into_iter().map(message).collect()
}

fn with_revocations(context: &Context, origin: &v1::Origin) -> v1::Origin {
    v1::Origin {
        revocations: context.publisher.hub.revocations(),
        ..origin.clone()
    }
}

fn welcome(
    origin: v1::Origin,
    level: FeatureLevel,
    incarnation: Incarnation,
    discard: bool,
) -> v1::ToAgent {
    let welcome = v1::Welcome {
        cluster_id: origin.cluster_id.clone().unwrap_or_default(),
        incarnation: incarnation.0,
        discard,
        feature_level: level.0,
    };
    v1::ToAgent {
        message: Some(to_agent::Message::Welcome(welcome)),
        origin: Some(origin),
    }
}

/// An agent's control stream after a successful handshake.
struct Session {
    context: Arc<Context>,
    entered: Entered,
    hello: Hello,
    heard: Instant,
    /// The ring's generation at the time of the handshake.
    generation: Generation,
    /// The last `Origin` (cluster ID, generation and servers) sent to the agent, without its revocations.
    origin: v1::Origin,
    revocations_version: (u64, u64),
    /// The last recovery manifest sent. `None` for an agent that does not save manifests.
    manifest: Option<Bytes>,
    view_due: bool,
    /// Epoch of the last view sent.
    viewed: Epoch,
    /// The last view sent, which is the base of the next delta. `None` if the agent does not accept
    /// deltas.
    base: Option<EpochRef>,
    directive_due: bool,
    /// The last directive sent.
    directed: Option<v1::Directive>,
    ack_due: Option<u64>,
    /// The sequence number of the last acknowledged heartbeat.
    acked: u64,
    /// The Raft term in which this stream was opened.
    term: u64,
    /// The feature level that was sent to the agent in the handshake.
    level: FeatureLevel,
    /// The sequence numbers and arrival times of heartbeats that await a leadership confirmation.
    unconfirmed: VecDeque<(u64, Instant)>,
    confirmed_seq: u64,
}

/// Most unconfirmed heartbeats to remember. The oldest is dropped first.
const UNCONFIRMED: usize = 64;

impl Session {
    async fn run(
        mut self,
        mut inbound: Streaming<v1::FromAgent>,
        out: &Out,
        mut snapshots: Receiver<Arc<Published>>,
    ) -> End {
        let silent = ms(self.context.config.link.silent_ms);
        let mut looks = self.context.links.looks();
        let mut rounds = self.context.confirmer.rounds();
        let stop = self.context.stop.clone();
        let cut = self.entered.cut.clone();
        loop {
            if self.context.node.shared().level() != self.level {
                return End::Leader;
            }
            let due = self.view_due || self.directive_due || self.ack_due.is_some();
            tokio::select! {
                biased;
                () = stop.cancelled() => return End::Leader,
                () = cut.cancelled() => return End::Leader,
                changed = snapshots.changed() => match changed {
                    Ok(()) => self.view_due = true,
                    Err(_) => return End::Leader,
                },
                room = out.reserve(), if due => match room {
                    Ok(room) => {
                        if let Some(message) = self.next_message().await {
                            let is_ack = matches!(message, to_agent::Message::RenewAck(_));
                            let origin = is_ack.then(|| self.changed_origin()).flatten();
                            room.send(Ok(v1::ToAgent { message: Some(message), origin }));
                        }
                    }
                    Err(_) => return End::Gone,
                },
                // The sender lives as long as the context.
                Ok(()) = rounds.changed() => {
                    let round = *rounds.borrow_and_update();
                    self.confirmed(round);
                }
                looked = looks.changed() => match looked {
                    Ok(()) => self.directive_due = true,
                    Err(_) => return End::Leader,
                },
                message = inbound.message() => match message {
                    Ok(Some(message)) => if let Some(end) = self.take(message) {
                        return end;
                    },
                    Ok(None) | Err(_) => return End::Gone,
                },
                () = tokio::time::sleep_until(self.heard + silent) => {
                    if self.heard.elapsed() > silent + STALL {
                        // This server was stalled, and heartbeats may be waiting in the socket.
                        self.heard = Instant::now();
                        continue;
                    }
                    tracing::warn!(
                        ring = %self.hello.ring, node = %self.hello.node_id,
                        endpoint = %self.hello.endpoint,
                        "closing control stream: agent is unresponsive"
                    );
                    return End::Gone;
                }
            }
        }
    }

    fn changed_origin(&mut self) -> Option<v1::Origin> {
        let origin = lineage::origin(&self.context, Some(&self.hello.ring));
        let version = self.context.publisher.hub.revocations_version();
        let changed = origin != self.origin || version != self.revocations_version;
        (self.origin, self.revocations_version) = (origin, version);
        changed.then(|| with_revocations(&self.context, &self.origin))
    }

    /// The ring's state, unless a deletion, a recovery or `node forget` has invalidated the handshake.
    fn ring<'a>(&self, state: &'a State) -> Option<&'a RingState> {
        state.rings.get(&self.hello.ring).filter(|ring| {
            ring.generation == self.generation
                && ring.recovery.is_none()
                && ring.roster.contains_key(&self.hello.node_id)
        })
    }

    /// The next message to send, if any. Heartbeat acks go first, then the view, then the directive.
    async fn next_message(&mut self) -> Option<to_agent::Message> {
        let node = &self.hello.node_id;
        let probes = self.entered.look(|reports| reports.probes().take(node));
        let probes = probes.unwrap_or_default();
        let repeated = (!probes.is_empty()).then_some(self.acked);
        if let Some(seq) = self.ack_due.take().or(repeated) {
            self.acked = seq;
            let confirmed_seq = self.confirmed_seq;
            return Some(to_agent::Message::RenewAck(v1::RenewAck {
                seq,
                confirmed_seq,
                probes: probes.into_iter().map(reports::probe).collect(),
            }));
        }
        if !self.view_due {
            // A directive must not be newer than the agent's view, so send any newer view first.
            let newest = self.context.epoch(&self.hello.ring);
            self.view_due = newest.is_some_and(|newest| newest > self.viewed);
        }
        if std::mem::take(&mut self.view_due) {
            let (at, mut view) = self.view().await?;
            if at.epoch > self.viewed {
                self.viewed = at.epoch;
                if std::mem::replace(&mut self.manifest, view.manifest.clone()) == view.manifest {
                    view.manifest = None;
                }
                self.base = self.hello.takes_deltas.then_some(at);
                self.directive_due = true;
                return Some(to_agent::Message::View(view));
            }
        }
        if std::mem::take(&mut self.directive_due) {
            let (epoch, directive) = self.directive()?;
            if epoch > self.viewed {
                // A new epoch was applied meanwhile. Its view must be sent before the directive.
                self.view_due = true;
                self.directive_due = true;
                return None;
            }
            if self.directed.as_ref() != Some(&directive) {
                self.directed = Some(directive.clone());
                return Some(to_agent::Message::Directive(directive));
            }
        }
        None
    }

    /// Builds the newest view: the snapshot plus each slot's ownership term and last change, all from one
    /// epoch. Uses a delta from the previous view if possible.
    async fn view(&self) -> Option<(EpochRef, v1::View)> {
        let ring = &self.hello.ring;
        let delta = match self.base {
            Some(base) => publish::delta(&self.context, ring, base).await,
            None => None,
        };
        self.context.node.shared().read(|state, shelf| {
            let known = self.ring(state)?;
            let mut view = v1::View {
                terms: Some(v1::RingTerms {
                    kind: known.config.kind.to_string(),
                    copies: !known.config.is_cache() || !known.config.warm_up.is_none(),
                    serves_when_isolated: known.config.serve_when_isolated,
                    safety_window_ms: known.config.safety_window_ms,
                }),
                converting: known.conversion.is_some(),
                converted_epoch: known.converted.0,
                repartition: known.repartition.as_ref().map(repartition::target),
                cutover: known.cutover.map(repartition::cutover),
                begun_empty: begun_empty(known),
                retained: retained(known, &self.hello.node_id),
                manifest: self
                    .manifest
                    .as_ref()
                    .and_then(|_| self.context.manifests.get(state, ring)),
                ..v1::View::default()
            };
            // If a newer epoch was applied after the delta was computed, send the full snapshot.
            let delta = delta.filter(|(to, _)| *to == known.epoch);
            let since = match (delta, self.base) {
                (Some((_, delta)), Some(base)) => {
                    view.delta = Some(delta);
                    Some(base.epoch)
                }
                _ => {
                    view.snapshot = Some(shelf.get(ring, known.epoch)?);
                    None
                }
            };
            for slot in known.slots.slots() {
                let (reign, change) =
                    (known.reigns[slot.index()], known.last_changes[slot.index()]);
                if since.is_some_and(|since| reign.max(change) <= since) {
                    continue;
                }
                if since.is_some() {
                    view.changed.push(slot.0);
                }
                view.reigns.push(reign.0);
                view.last_changes.push(change.0);
            }
            let at = EpochRef {
                generation: known.generation,
                epoch: known.epoch,
                checksum: known.checksum,
            };
            Some((at, view))
        })
    }

    fn directive(&self) -> Option<(Epoch, v1::Directive)> {
        self.context.node.shared().read(|state, _| {
            let known = self.ring(state)?;
            let node = &self.hello.node_id;
            let directive = self
                .entered
                .look(|reports| annulus_membership::directive(state, known, reports, node))?;
            Some((known.epoch, reports::directive(directive, known)))
        })
    }

    /// Handles one message from the agent. Returns `Some` if the stream must end.
    fn take(&mut self, message: v1::FromAgent) -> Option<End> {
        self.heard = Instant::now();
        if self
            .context
            .node
            .shared()
            .read(|state, _| self.ring(state).is_none())
        {
            return Some(End::Leader);
        }
        if self.is_taken_for_dead() {
            let node = self.hello.node_id.clone();
            let error = ApiError::from(Rejection::TakenForDead { node });
            return Some(End::refused(
                error.for_ring(self.hello.ring.as_str()),
                false,
            ));
        }
        let now_ms = self.context.clock.now_ms();
        let stands = match message.message {
            Some(from_agent::Message::Renew(renew)) => {
                self.ack_due = Some(renew.seq);
                self.await_round(renew.seq);
                if let Some(tls) = renew.tls {
                    self.entered.set_tls(security::sanitized(tls));
                }
                if let Some(reported) = renew.load {
                    self.entered.set_load(load::sanitized(reported));
                }
                self.entered.renew(now_ms)
            }
            Some(from_agent::Message::Report(mut report)) => {
                self.entered
                    .set_problem(report.problem.take().map(reports::problem), now_ms);
                match self.decode(report) {
                    Ok(report) => {
                        self.context.counters.reports.inc();
                        self.entered.report(report, now_ms)
                    }
                    Err(error) => return Some(End::refused(error, true)),
                }
            }
            Some(from_agent::Message::ProbeResult(result)) => {
                let (target, result) = match reports::probe_result(result) {
                    Ok(decoded) => decoded,
                    Err(error) => return Some(End::refused(error, true)),
                };
                let witness = &self.hello.node_id;
                let verified = self
                    .entered
                    .look(|reports| reports.probes().record(witness, &target, result, now_ms));
                if verified == Some(true) {
                    self.context.links.heard.notify_one();
                }
                verified.is_some()
            }
            Some(from_agent::Message::Hello(_)) | None => {
                let reason = "only the first message on a control stream may be Hello";
                return Some(End::refused(ApiError::field("message", reason), true));
            }
        };
        (!stands).then_some(End::Leader)
    }

    /// Requests a leadership confirmation for a heartbeat, if the ring has a safety window. A heartbeat
    /// extends the window only if a majority confirmed this leader after it arrived.
    fn await_round(&mut self, seq: u64) {
        let ring = &self.hello.ring;
        let has_window = self.context.node.shared().read(|state, _| {
            let known = state.rings.get(ring);
            known.is_some_and(|known| known.config.safety_window_ms.is_some())
        });
        if !has_window {
            return;
        }
        if self.unconfirmed.len() == UNCONFIRMED {
            self.unconfirmed.pop_front();
        }
        self.unconfirmed.push_back((seq, self.heard));
        self.context.confirmer.want();
    }

    /// Confirms the heartbeats that arrived before `round` began, if the round is from this stream's
    /// term.
    fn confirmed(&mut self, round: Option<Confirmed>) {
        let Some(round) = round.filter(|round| round.term == self.term) else {
            return;
        };
        let before = |(_, heard): &(u64, Instant)| *heard <= round.since;
        let count = self.unconfirmed.partition_point(before);
        if let Some((seq, _)) = self.unconfirmed.drain(..count).next_back() {
            self.confirmed_seq = seq;
            self.ack_due = self.ack_due.or(Some(seq));
        }
    }

    /// Whether the node is subject to a forced removal, which may have begun after the handshake.
    fn is_taken_for_dead(&self) -> bool {
        let (ring, node) = (&self.hello.ring, &self.hello.node_id);
        self.context.node.shared().read(|state, _| {
            let known = state.rings.get(ring);
            known.is_some_and(|known| known.buried(node))
        })
    }

    fn decode(&self, report: v1::Report) -> Result<annulus_membership::Report, ApiError> {
        let (ring, node) = (&self.hello.ring, &self.hello.node_id);
        self.context.node.shared().read(|state, _| {
            let known = state.rings.get(ring);
            let known = known.ok_or_else(|| Rejection::UnknownRing { ring: ring.clone() })?;
            reports::report(known, node, report)
        })
    }
}

#[tonic::async_trait]
impl v1::link_server::Link for Link {
    type OpenStream = ReceiverStream<Result<v1::ToAgent, Status>>;

    async fn open(
        &self,
        request: Request<Streaming<v1::FromAgent>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
        let (out, messages) = mpsc::channel(2);
        let probes = request.metadata().contains_key("annulus-probes");
        tokio::spawn(serve(
            Arc::clone(&self.context),
            Caller::of(&request),
            request.into_inner(),
            out,
            probes,
        ));
        Ok(Response::new(ReceiverStream::new(messages)))
    }

    async fn confirm_permit(
        &self,
        request: Request<v1::ConfirmPermitRequest>,
    ) -> Result<Response<v1::ConfirmPermitResponse>, Status> {
        let call = Call::of(&self.context, &request);
        let request = request.into_inner();
        call.caller.require_node(&request.ring, &request.node_id)?;
        let answer = self.confirm(call, request).await?;
        Ok(Response::new(answer))
    }
}

impl Link {
    /// Returns the requested slots for which the node has a deletion permit. The read is linearizable,
    /// because a stale permit could delete a slot's last replica.
    async fn confirm(
        &self,
        call: Call,
        request: v1::ConfirmPermitRequest,
    ) -> Result<v1::ConfirmPermitResponse, ApiError> {
        let ring: RingName = convert::ring_name("ring", &request.ring)?;
        let node: NodeId = convert::node_id("node_id", &request.node_id)?;
        let copies = convert::required("copies", request.copies)?;
        let (session, slots) = convert::slot_set(&copies)?;
        if let Err(error) = self.context.node.linearize(call.patience()).await {
            return Err(explain(&self.context, error.into()).await);
        }
        lineage::check_cluster(&self.context, request.cluster_id.as_deref())?;
        check_not_recovering(&self.context, &ring)?;
        self.context.node.shared().read(|state, _| {
            let known = state.rings.get(&ring);
            let known = known.ok_or_else(|| Rejection::UnknownRing { ring: ring.clone() })?;
            let kept = known.retained.iter().filter(|kept| {
                known.converted == Epoch(request.converted_epoch)
                    && request
                        .generation
                        .is_none_or(|asked| asked == known.generation.0)
                    && kept.node == node
                    && kept.incarnation == Incarnation(request.incarnation)
                    && kept.session == session
            });
            let mut stands: Vec<u32> = kept
                .flat_map(|kept| &kept.permitted)
                .filter(|slot: &&Slot| slots.binary_search(slot).is_ok())
                .map(|slot| slot.0)
                .collect();
            stands.sort_unstable();
            Ok(v1::ConfirmPermitResponse { slots: stands })
        })
    }
}
