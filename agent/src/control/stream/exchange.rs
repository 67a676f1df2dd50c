//! Runs an established control stream: heartbeats, reports, probes, tasks, views and directives.

use std::collections::VecDeque;

use annulus_proto::v1::{self, from_agent, to_agent};
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, sleep_until},
};
use tonic::Streaming;
use tracing::{error, warn};

use super::{
    ControlStream, WARN_EVERY,
    end::{End, StreamError},
    send,
};
use crate::{
    control::{orders, problem, slot_load, tls},
    guard::window::Moment,
    peer::probe::{self, STALL},
    types::{directive::Directive, sync::wait_until},
};

/// The maximum number of concurrent probes. The leader asks again for any that are dropped.
const MAX_PROBES: usize = 64;

/// The sequence numbers and send times of this stream's unconfirmed heartbeats.
#[derive(Default)]
struct PendingHeartbeats(VecDeque<(u64, Moment)>);

/// Older heartbeats are forgotten, because their confirmation would come too late to be useful.
const MAX_PENDING_HEARTBEATS: usize = 64;

impl PendingHeartbeats {
    fn sent(&mut self, seq: u64, at: Moment) {
        if self.0.len() == MAX_PENDING_HEARTBEATS {
            self.0.pop_front();
        }
        self.0.push_back((seq, at));
    }

    /// Drops the heartbeats up to `seq`, and returns when `seq` was sent. `None` if it is unknown.
    fn confirmed(&mut self, seq: u64) -> Option<Moment> {
        let at = self.0.iter().position(|(sent, _)| *sent == seq)?;
        self.0.drain(..=at).next_back().map(|(_, at)| at)
    }
}

impl ControlStream {
    pub(super) async fn exchange(
        &mut self,
        out: &mpsc::Sender<v1::FromAgent>,
        incoming: &mut Streaming<v1::ToAgent>,
    ) -> Result<End, StreamError> {
        let shared = self.shared.clone();
        let silence = shared.config.silence;
        let mut renew = tokio::time::interval(shared.config.renew);
        renew.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut seq = 0;
        let mut sent_tls = None;
        let mut sent_load = None;
        let mut probes = FuturesUnordered::new();
        let inbox = self.inbox.clone();
        let (mut tasks, mut results) = (FuturesUnordered::new(), Vec::new());
        let mut renewals = PendingHeartbeats::default();
        let mut last_message = Instant::now();
        let mut report_at: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                message = incoming.message() => {
                    last_message = Instant::now();
                    let message = message?.ok_or(StreamError::Ended)?;
                    shared.telemetry.leader_contact.send_replace(Some(last_message));
                    if message.origin.is_some() {
                        self.check_origin(message.origin.as_ref()).await?;
                    }
                    if let Some(to_agent::Message::RenewAck(ack)) = &message.message {
                        if let Some(sent) = renewals.confirmed(ack.confirmed_seq) {
                            shared.guard.renewed(sent);
                        }
                        let asked = ack.probes.iter().take(MAX_PROBES - probes.len());
                        probes.extend(asked.map(|asked| probe::run(&shared, asked.clone())));
                        tasks.extend(ack.tasks.iter().map(|task| orders::run(&shared, &inbox, *task)));
                    }
                    if let Some(end) = self.handle_message(message)? {
                        return Ok(end);
                    }
                }
                () = shared.rejected.notified() => return Ok(End::Again),
                _ = renew.tick() => {
                    seq += 1;
                    renewals.sent(seq, Moment::now());
                    let tls = tls::status(&shared.config.dial, &self.gate)
                        .filter(|now| sent_tls.replace(now.clone()).as_ref() != Some(now));
                    let load = Some(shared.telemetry.sample.borrow().load.clone())
                        .filter(|now| sent_load.replace(now.clone()).as_ref() != Some(now));
                    let slot_load = slot_load::take_unsent(&shared.telemetry, &shared.guard.view());
                    let task_results = std::mem::take(&mut results);
                    let mark: u64 = shared.restart.get().mark_for_leader;
                    let heartbeat = v1::Renew { seq, tls, load, slot_load, task_results, mark };
                    send(out, from_agent::Message::Renew(heartbeat)).await?;
                    if problem::current(&shared, &self.revocations) != self.problem
                        || shared.faults.failing() != self.failing
                    {
                        self.report(out, false).await?;
                    }
                }
                Some(result) = tasks.next() => {
                    // The caller's next look at the status must show the effect.
                    self.report(out, false).await?;
                    results.push(result);
                    renew.reset_immediately();
                }
                Some(result) = probes.next() => {
                    if let Some(result) = result {
                        send(out, from_agent::Message::ProbeResult(result)).await?;
                    }
                }
                () = wait_until(report_at) => {
                    report_at = None;
                    self.report(out, false).await?;
                }
                may_wait = shared.board.changed(report_at.is_some()) => {
                    if may_wait {
                        report_at = Some(Instant::now() + shared.config.debounce);
                    } else {
                        // Writes are blocked until the leader gets this report, so send it without a
                        // timer.
                        report_at = None;
                        self.report(out, false).await?;
                    }
                }
                () = sleep_until(last_message + silence) => {
                    if last_message.elapsed() <= silence + STALL {
                        return Err(StreamError::Silence(silence));
                    }
                    warn!(stall = ?last_message.elapsed(), "this node was stalled; check its CPU, memory and disk");
                    return Ok(End::Again);
                }
            }
        }
    }

    /// Sends an incremental report, or a full one if `everything` is set.
    pub(super) async fn report(
        &mut self,
        out: &mpsc::Sender<v1::FromAgent>,
        everything: bool,
    ) -> Result<(), StreamError> {
        let mut progress = self.shared.board.take(everything);
        self.shared.review_damage();
        // Read the problem after the progress, so that the leader never sees progress without a problem
        // that occurred before it.
        self.problem = problem::current(&self.shared, &self.revocations);
        self.failing = self.shared.faults.failing();
        let stalled = self.shared.stalled_for();
        let should_warn = self
            .stall_warned
            .is_none_or(|at| at.elapsed() >= WARN_EVERY);
        if let Some(age) = stalled.filter(|_| should_warn) {
            self.stall_warned = Some(Instant::now());
            warn!(dir = %self.shared.config.dir.display(), ?age, "a disk write is stalled; check the disk");
        }
        let restart = *self.shared.restart.get();
        let untrusted = self.shared.untrusted();
        // A damaged replica that an operator accepted lags, so that a failover prefers an intact one.
        let (view, damaged) = (self.shared.guard.view(), self.shared.damaged_slots());
        let accepted = damaged
            .difference(&untrusted)
            .filter(|slot| !view.owns(**slot));
        progress.summary.behind += u32::try_from(accepted.count()).unwrap_or(0);
        let report = v1::Report {
            service: progress.summary.service.take(),
            stopping_ms: restart.away_ms,
            store_outlives_agent: self.shared.store.inner().outlives_agent(),
            needs_copies: !self.shared.store.inner().guards_own_copies(),
            catching_up: restart.catching_up,
            untrusted_slots: untrusted.iter().map(|slot| slot.0).collect(),
            failing_peers: self.failing.iter().map(ToString::to_string).collect(),
            stalled_ms: stalled.map(|age| age.as_millis() as u64),
            problem: self.problem.clone(),
            warm_up_loss: self.shared.guard.warm_up_loss(),
            store_reset: self.shared.guard.recent_reset(),
            lost_slots: self.shared.guard.lost_slots().borrow().clone(),
            can_repartition: self.shared.store.inner().can_repartition(),
            ..progress.into()
        };
        send(out, from_agent::Message::Report(report)).await
    }

    fn handle_message(&mut self, message: v1::ToAgent) -> Result<Option<End>, StreamError> {
        match message.message {
            Some(to_agent::Message::View(view)) => self.view(&view)?,
            Some(to_agent::Message::Directive(directive)) => {
                self.inbox
                    .receive_directive(Directive::try_from(directive)?);
            }
            Some(to_agent::Message::Leader(leader)) => return Ok(Some(End::leader_at(&leader))),
            Some(to_agent::Message::Refused(refused)) => return Ok(Some(End::refused(refused))),
            // The caller has already processed heartbeat acks.
            Some(to_agent::Message::RenewAck(_) | to_agent::Message::Welcome(_)) | None => {}
        }
        Ok(None)
    }

    fn view(&self, message: &v1::View) -> Result<(), StreamError> {
        self.inbox.receive_view(message).map_err(|error| {
            error!(%error, epoch = %self.shared.guard.view().epoch(), "rejected an invalid view, keeping the last valid one");
            error.into()
        })
    }
}
