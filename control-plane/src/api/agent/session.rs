//! An open control stream: receives heartbeats and reports, and sends acks, views and directives.

use std::{collections::VecDeque, sync::Arc};

use annulus_membership::{Rejection, RingState, State};
use annulus_proto::{
    convert::{EpochRef, Hello},
    v1::{self, from_agent, to_agent},
};
use annulus_publish::Published;
use annulus_ring::{Epoch, FeatureLevel, Generation};
use bytes::Bytes;
use tokio::{
    sync::{mpsc, watch::Receiver},
    time::Instant,
};
use tonic::{Status, Streaming};

use super::end::End;
use crate::{
    api::{balance, lineage, load, reports, security, status::ApiError},
    config::ms,
    context::{Context, confirmer::Confirmed, streams::ControlStream},
    leader::STALL_THRESHOLD,
};

pub(super) type Out = mpsc::Sender<Result<v1::ToAgent, Status>>;

/// An agent's control stream after a successful handshake.
pub(super) struct Session {
    pub(super) context: Arc<Context>,
    pub(super) stream: ControlStream,
    pub(super) hello: Hello,
    pub(super) last_heard: Instant,
    /// The ring's generation at the time of the handshake.
    pub(super) generation: Generation,
    /// The last `Origin` (cluster ID, generation and servers) sent to the agent, without its revocations.
    pub(super) origin: v1::Origin,
    pub(super) revocations_version: (u64, u64),
    /// The last recovery manifest sent. `None` for an agent that does not save manifests.
    pub(super) manifest: Option<Bytes>,
    pub(super) view_pending: bool,
    /// Epoch of the last view sent.
    pub(super) view_epoch: Epoch,
    /// The last view sent, which is the base of the next delta. `None` if the agent does not accept
    /// deltas.
    pub(super) base: Option<EpochRef>,
    pub(super) directive_pending: bool,
    /// The last directive sent.
    pub(super) last_directive: Option<v1::Directive>,
    pub(super) ack_pending: Option<u64>,
    /// Sent with the next ack.
    pub(super) unsent_tasks: Vec<v1::TaskOrder>,
    /// The sequence number of the last acknowledged heartbeat.
    pub(super) acked: u64,
    /// The Raft term in which this stream was opened.
    pub(super) term: u64,
    /// The feature level that was sent to the agent in the handshake.
    pub(super) level: FeatureLevel,
    /// The sequence numbers and arrival times of heartbeats that await a leadership confirmation.
    pub(super) unconfirmed: VecDeque<(u64, Instant)>,
    pub(super) confirmed_seq: u64,
    /// Whether the node's join had been aborted by its last heartbeat.
    pub(super) was_aborted: bool,
}

/// Most unconfirmed heartbeats to remember. The oldest is dropped first.
const MAX_UNCONFIRMED: usize = 64;

impl Session {
    pub(super) async fn run(
        mut self,
        mut inbound: Streaming<v1::FromAgent>,
        out: &Out,
        mut snapshots: Receiver<Arc<Published>>,
    ) -> End {
        let idle_timeout = ms(self.context.config.link.silent_ms);
        let mut passes = self.context.streams.passes.subscribe(&self.hello.ring);
        let mut rounds = self.context.confirmer.rounds();
        let stop = self.context.stop.clone();
        let closed = self.stream.closed.clone();
        // The servers may have changed between the handshake and the subscription.
        self.announce_servers();
        loop {
            if self.context.node.shared().level() != self.level {
                return End::Leader;
            }
            let has_pending =
                self.view_pending || self.directive_pending || self.ack_pending.is_some();
            tokio::select! {
                biased;
                () = stop.cancelled() => return End::Leader,
                () = closed.cancelled() => return End::Leader,
                changed = snapshots.changed() => match changed {
                    // A change of the servers also wakes this channel.
                    Ok(()) => {
                        self.view_pending = true;
                        self.announce_servers();
                    }
                    Err(_) => return End::Leader,
                },
                room = out.reserve(), if has_pending => match room {
                    Ok(room) => {
                        if let Some(message) = self.next_message().await {
                            let is_ack = matches!(message, to_agent::Message::RenewAck(_));
                            let origin = is_ack.then(|| self.changed_origin()).flatten();
                            room.send(Ok(v1::ToAgent { message: Some(message), origin }));
                        }
                    }
                    Err(_) => return End::Gone,
                },
                // This channel never closes, because the context owns its sender.
                Ok(()) = rounds.changed() => {
                    let round = *rounds.borrow_and_update();
                    self.confirmed(round);
                }
                passed = passes.changed() => match passed {
                    Ok(()) => self.directive_pending = true,
                    Err(_) => return End::Leader,
                },
                message = inbound.message() => match message {
                    Ok(Some(message)) => if let Some(end) = self.receive(message) {
                        return end;
                    },
                    Ok(None) | Err(_) => return End::Gone,
                },
                () = tokio::time::sleep_until(self.last_heard + idle_timeout) => {
                    if self.last_heard.elapsed() > idle_timeout + STALL_THRESHOLD {
                        // This server was stalled, and heartbeats may be waiting in the socket.
                        self.last_heard = Instant::now();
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

    /// Repeats the last ack if the servers have changed, because an ack carries their addresses. By its next
    /// heartbeat, the operator may have stopped every server that the agent knows.
    fn announce_servers(&mut self) {
        if lineage::servers(&self.context) != self.origin.servers {
            self.ack_pending.get_or_insert(self.acked);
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
    pub(super) fn ring<'a>(&self, state: &'a State) -> Option<&'a RingState> {
        state.rings.get(&self.hello.ring).filter(|ring| {
            ring.generation == self.generation
                && ring.recovery.is_none()
                && ring.roster.contains_key(&self.hello.node_id)
        })
    }

    /// The next message to send, if any. Heartbeat acks go first, then the view, then the directive.
    async fn next_message(&mut self) -> Option<to_agent::Message> {
        let node = &self.hello.node_id;
        let probes = self
            .stream
            .with_reports(|reports| reports.probes().take(node));
        let probes = probes.unwrap_or_default();
        let repeated = (!probes.is_empty()).then_some(self.acked);
        if let Some(seq) = self.ack_pending.take().or(repeated) {
            self.acked = seq;
            let confirmed_seq = self.confirmed_seq;
            return Some(to_agent::Message::RenewAck(v1::RenewAck {
                seq,
                confirmed_seq,
                probes: probes.into_iter().map(reports::probe).collect(),
                tasks: std::mem::take(&mut self.unsent_tasks),
            }));
        }
        if !self.view_pending {
            // A directive must not be newer than the agent's view, so send any newer view first.
            let newest = self.context.epoch(&self.hello.ring);
            self.view_pending = newest.is_some_and(|newest| newest > self.view_epoch);
        }
        if std::mem::take(&mut self.view_pending) {
            let (at, mut view) = self.view().await?;
            if at.epoch > self.view_epoch {
                self.view_epoch = at.epoch;
                if std::mem::replace(&mut self.manifest, view.manifest.clone()) == view.manifest {
                    view.manifest = None;
                }
                self.base = self.hello.takes_deltas.then_some(at);
                self.directive_pending = true;
                return Some(to_agent::Message::View(view));
            }
        }
        if std::mem::take(&mut self.directive_pending) {
            let (epoch, directive) = self.directive()?;
            if epoch > self.view_epoch {
                // A new epoch was applied meanwhile. Its view must be sent before the directive.
                self.view_pending = true;
                self.directive_pending = true;
                return None;
            }
            if self.last_directive.as_ref() != Some(&directive) {
                self.last_directive = Some(directive.clone());
                return Some(to_agent::Message::Directive(directive));
            }
        }
        None
    }

    fn directive(&self) -> Option<(Epoch, v1::Directive)> {
        self.context.read_state(|state| {
            let known = self.ring(state)?;
            let node = &self.hello.node_id;
            let directive = self.stream.with_reports(|reports| {
                annulus_membership::directive(state, known, reports, node)
            })?;
            Some((
                known.epoch,
                reports::directive(directive, known, state.feature_level),
            ))
        })
    }

    /// Handles one message from the agent. Returns `Some` if the stream must end.
    fn receive(&mut self, message: v1::FromAgent) -> Option<End> {
        self.last_heard = Instant::now();
        if self.context.read_state(|state| self.ring(state).is_none()) {
            return Some(End::Leader);
        }
        if self.is_force_removed() {
            let node = self.hello.node_id.clone();
            let error = ApiError::from(Rejection::TakenForDead { node });
            let status = error.for_ring(self.hello.ring.as_str());
            return Some(End::refused(status, false));
        }
        let now_ms = self.context.clock.now_ms();
        let is_current = match message.message {
            Some(from_agent::Message::Renew(renew)) => {
                // An agent that adopts the end of its join reconnects by itself, to register again. One that has
                // skipped every epoch of the join sees no change, and is still here a heartbeat later.
                let is_aborted: bool = self.is_aborted();
                if std::mem::replace(&mut self.was_aborted, is_aborted) && is_aborted {
                    return Some(End::Leader);
                }
                self.ack_pending = Some(renew.seq);
                if renew.mark > 0 {
                    let marks = &self.context.marks;
                    self.context
                        .read_state(|state| marks.record(state, &self.hello, renew.mark));
                }
                self.unsent_tasks
                    .extend(self.stream.exchange_tasks(renew.task_results));
                // Readiness can change with time alone, which wakes no stream.
                let restart = self.last_directive.as_ref().and_then(|last| last.restart);
                self.directive_pending |= restart.is_some_and(|restart| !restart.ready);
                self.await_round(renew.seq);
                if let Some(tls) = renew.tls {
                    self.stream.set_tls(security::sanitized(tls));
                }
                if let Some(reported) = renew.load {
                    self.stream.set_load(load::sanitized(reported));
                }
                if let Some(report) = renew.slot_load.map(balance::report) {
                    self.context.read_state(|state| {
                        let (ring, node) = (self.ring(state)?, &self.hello.node_id);
                        self.stream
                            .with_reports(|all| all.take_load(ring, node, &report, now_ms))
                    });
                }
                self.stream.renew(now_ms)
            }
            Some(from_agent::Message::Report(mut report)) => {
                self.stream
                    .set_problem(report.problem.take().map(reports::problem), now_ms);
                match self.decode(report) {
                    Ok(report) => {
                        self.context.counters.reports.inc();
                        self.stream.report(report, now_ms)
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
                let verified = self.stream.with_reports(|reports| {
                    reports.probes().record(witness, &target, result, now_ms)
                });
                if verified == Some(true) {
                    self.context.streams.wake_reconciler(&self.hello.ring);
                }
                verified.is_some()
            }
            Some(from_agent::Message::Hello(_)) | None => {
                let reason = "only the first message on a control stream may be Hello";
                return Some(End::refused(ApiError::field("message", reason), true));
            }
        };
        (!is_current || self.needs_full_report()).then_some(End::Leader)
    }

    /// Whether the agent must reconnect, which makes an agent of any release send a full report.
    fn needs_full_report(&self) -> bool {
        let (ring, node) = (&self.hello.ring, &self.hello.node_id);
        let is_needed = self
            .stream
            .with_reports(|reports| reports.needs_full_report(node));
        if is_needed == Some(true) {
            tracing::debug!(%ring, %node, "closing control stream to get a full report");
        }
        is_needed == Some(true)
    }

    /// Requests a leadership confirmation for a heartbeat, if the ring has a safety window. A heartbeat
    /// extends the window only if a majority confirmed this leader after it arrived.
    fn await_round(&mut self, seq: u64) {
        let hello = &self.hello;
        let has_window = self.context.read_state(|state| {
            // A stream may outlast its node's removal, and must not renew a lease on reassigned slots.
            let known = state.rings.get(&hello.ring).filter(|known| {
                let registered = known.registered(&hello.node_id);
                registered.is_some_and(|registration| {
                    registration.birth.0 == hello.birth
                        || registration.incarnation == hello.incarnation
                })
            });
            known.is_some_and(|known| known.config.safety_window_ms.is_some())
        });
        if !has_window {
            return;
        }
        if self.unconfirmed.len() == MAX_UNCONFIRMED {
            self.unconfirmed.pop_front();
        }
        self.unconfirmed.push_back((seq, self.last_heard));
        self.context.confirmer.request_round();
    }

    /// Handles a round in which a majority confirmed this server as leader. If it is from this stream's
    /// Raft term, the heartbeats that arrived before it began may extend the node's safety window.
    fn confirmed(&mut self, round: Option<Confirmed>) {
        let Some(round) = round.filter(|round| round.term == self.term) else {
            return;
        };
        let before = |(_, last_heard): &(u64, Instant)| *last_heard <= round.since;
        let count = self.unconfirmed.partition_point(before);
        if let Some((seq, _)) = self.unconfirmed.drain(..count).next_back() {
            self.confirmed_seq = seq;
            self.ack_pending = self.ack_pending.or(Some(seq));
        }
    }

    /// Whether the node is subject to a forced removal, which may have begun after the handshake.
    fn is_force_removed(&self) -> bool {
        let (ring, node) = (&self.hello.ring, &self.hello.node_id);
        self.context.read_state(|state| {
            let known = state.rings.get(ring);
            known.is_some_and(|known| known.is_force_removed(node))
        })
    }

    fn is_aborted(&self) -> bool {
        self.context.read_state(|state| {
            let entry = self
                .ring(state)
                .and_then(|ring| ring.roster.get(&self.hello.node_id));
            entry.is_some_and(|entry| {
                entry.registered.is_none() && entry.births.last().is_some_and(|birth| birth.aborted)
            })
        })
    }

    fn decode(&self, report: v1::Report) -> Result<annulus_membership::Report, ApiError> {
        let (ring, node) = (&self.hello.ring, &self.hello.node_id);
        self.context.read_state(|state| {
            let known = state.rings.get(ring);
            let known = known.ok_or_else(|| Rejection::UnknownRing { ring: ring.clone() })?;
            reports::report(known, node, report)
        })
    }
}

pub(super) fn with_revocations(context: &Context, origin: &v1::Origin) -> v1::Origin {
    v1::Origin {
        revocations: context.publisher.hub.revocations(),
        ..origin.clone()
    }
}
