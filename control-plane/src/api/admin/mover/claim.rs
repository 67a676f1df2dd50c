//! `ClaimTask`: waits until a task is ready, and commits a token for it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_membership::{
    Command, MAX_REASON, Outcome, Rejection, RequestId, RingCommand, State, Wait,
    external::{ClaimKey, DEFAULT_LEASE_MS, ExternalCommand, LEASE_MS, MoveId, Task},
};
use annulus_proto::{MAX_CLAIM_WAIT_MS, v1};
use annulus_ring::RingName;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::{
    sync::Mutex as AsyncMutex,
    time::{Instant, sleep},
};

use super::{Mover, check_history, hand_out, running_ring};
use crate::{
    api::{
        admin::{request_id_of, request_ids},
        forwarding::{Access, Call, Place, await_leader, explain},
        lineage,
        status::ApiError,
    },
    context::{Context, counters},
};

/// Makes a ring's claims run in turn. Otherwise every waiting mover would append an entry for the same task.
#[derive(Debug, Default)]
pub(super) struct Locks(Mutex<BTreeMap<RingName, Arc<AsyncMutex<()>>>>);

impl Locks {
    fn of(&self, ring: &RingName) -> Arc<AsyncMutex<()>> {
        let mut locks = self.0.lock();
        if !locks.contains_key(ring) {
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        }
        Arc::clone(locks.entry(ring.clone()).or_default())
    }
}

/// A validated request.
struct Claimant {
    request: RequestId,
    mover: String,
    lease_ms: u64,
    /// The only move that the caller wants.
    only: Option<MoveId>,
}

enum Offer {
    Ready(MoveId, Task),
    /// No task becomes ready for this long, unless an entry for the ring is applied.
    NoneFor(Duration),
}

pub(super) async fn claim(
    service: &Mover,
    call: &Call,
    name: &RingName,
    request: v1::ClaimTaskRequest,
) -> Result<v1::ClaimTaskResponse, ApiError> {
    let context = &service.context;
    let claimant = Claimant::of(call, &request)?;
    if let Place::Leader(leader) = call.place(context).await? {
        let mut client = service.client_of(&leader)?;
        let response = client.claim_task(call.forwarded_request(request));
        return await_leader(call, &leader, Access::Write, response).await;
    }
    check_history(context, call, name, "a mover", request.newest_token).await?;
    // The other half of the call's time is for the commit.
    let wait = Duration::from_millis(request.wait_ms.min(MAX_CLAIM_WAIT_MS));
    let deadline = Instant::now() + wait.min(call.work_timeout() / 2);
    let lock = service.claim_locks.of(name);
    let mut applied = context.node.shared().entries.subscribe(name);
    let (mut standings, mut servers) = (context.node.roles(), context.node.roles());
    let mut has_claimed = false;
    loop {
        let turn = lock.lock().await;
        applied.mark_unchanged();
        let delay = loop {
            context.read_state(|state| claimant.check_request_id(state, name, &request))?;
            let task = hand_out(context, name, ClaimKey::Request(claimant.request));
            if task.is_some() {
                return Ok(response(context, task));
            }
            if has_claimed {
                let reason = "the claim ended at once, or the leader changed";
                return Err(ApiError::Unknown(reason.to_owned()));
            }
            if call.time_left().is_zero() {
                break Duration::ZERO;
            }
            match context.read_state(|state| claimant.offer(context, state, name))? {
                Offer::Ready(id, task) => {
                    has_claimed = claimant.propose(context, call, name, id, task).await?
                }
                Offer::NoneFor(delay) => break delay,
            }
        };
        drop(turn);
        let left = deadline.saturating_duration_since(Instant::now());
        let idle = response(context, None);
        // The operator may stop the old servers as soon as a server change is complete.
        let known = &request.known_servers;
        if left.is_zero() || !(known.is_empty() || *known == idle.servers) {
            return Ok(idle);
        }
        tokio::select! {
            biased;
            () = context.stop.cancelled() => {
                return Err(ApiError::Stopping("no task was claimed".to_owned()));
            }
            () = standings.wait_for(|standing| !standing.is_leader()).map(drop) => {
                return Err(ApiError::LeaderMoved);
            }
            Ok(()) = applied.changed() => {}
            Ok(()) = servers.changed() => {}
            () = sleep(delay.min(left)) => {}
        }
    }
}

fn response(context: &Context, task: Option<v1::MoveTask>) -> v1::ClaimTaskResponse {
    let origin = lineage::origin(context, None);
    v1::ClaimTaskResponse {
        task,
        servers: origin.servers,
        cluster_id: origin.cluster_id.unwrap_or_default(),
    }
}

impl Claimant {
    /// Checks the request now, so that a mistake shows before there is work to do.
    fn of(call: &Call, request: &v1::ClaimTaskRequest) -> Result<Self, ApiError> {
        let mover = match request.mover.trim() {
            "" => call.caller.to_string(),
            name => name.to_owned(),
        };
        if mover.len() > MAX_REASON || mover.contains(char::is_control) {
            let reason = format!("expected at most {MAX_REASON} printable bytes");
            return Err(ApiError::field("mover", reason));
        }
        let lease_ms = match request.lease_ms {
            0 => DEFAULT_LEASE_MS,
            given => given,
        };
        if !LEASE_MS.contains(&lease_ms) {
            let reason = format!("found {lease_ms} ms, expected 10 seconds to 7 days");
            return Err(ApiError::field("lease_ms", reason));
        }
        Ok(Self {
            request: request_id_of(&request.request_id)?,
            mover,
            lease_ms,
            only: (request.r#move != 0).then_some(MoveId(request.r#move)),
        })
    }

    /// Refuses an ID that belongs to an operator's request, or to a claim with other fields. A retry may wait
    /// differently and know newer servers or tokens, so a claim is compared by what it stores and needs no digest.
    fn check_request_id(
        &self,
        state: &State,
        name: &RingName,
        request: &v1::ClaimTaskRequest,
    ) -> Result<(), Rejection> {
        state.check_request_id(self.request, request_ids::digest("claim_task", request))?;
        let key = ClaimKey::Request(self.request);
        let ring = state.rings.get(name);
        let Some((id, claimed)) =
            ring.and_then(|ring| ring.external.claimed(|claim| claim.key == key))
        else {
            return Ok(());
        };
        let is_retry: bool = self.only.is_none_or(|only| only == id)
            && claimed.claim.as_ref().is_some_and(|claim| {
                claim.lease_ms == self.lease_ms
                    && (request.mover.trim().is_empty() || claim.mover == self.mover)
            });
        is_retry.then_some(()).ok_or(Rejection::RequestIdReused)
    }

    fn offer(&self, context: &Context, state: &State, name: &RingName) -> Result<Offer, ApiError> {
        let (ring, now_ms) = (running_ring(state, name)?, context.clock.now_ms());
        context.streams.with_reports(name, |reports| {
            let movers = &mut reports.movers;
            movers.heard(&self.mover, now_ms);
            if let Some(id) = self.only {
                let slot_move = ring.external.moves.get(&id);
                return Ok(Offer::Ready(
                    id,
                    slot_move.ok_or(Rejection::UnknownMove { id })?.task,
                ));
            }
            if let Some((id, task)) = movers.offer(state, ring, now_ms) {
                return Ok(Offer::Ready(id, task));
            }
            let delays = movers
                .waits(state, ring, now_ms)
                .filter_map(|(.., wait)| match wait {
                    Some(Wait::Backoff(ms)) => Some(Duration::from_millis(ms)),
                    _ => None,
                });
            Ok(Offer::NoneFor(delays.min().unwrap_or(Duration::MAX)))
        })
    }

    /// Returns false if another entry withdrew the task first, and any other task will do.
    async fn propose(
        &self,
        context: &Context,
        call: &Call,
        name: &RingName,
        id: MoveId,
        task: Task,
    ) -> Result<bool, ApiError> {
        if !context.node.standing().is_leader() {
            return Err(ApiError::LeaderMoved);
        }
        let command = RingCommand::External(ExternalCommand::Claim {
            id,
            task,
            mover: self.mover.clone(),
            lease_ms: self.lease_ms,
            request: self.request,
        });
        let (kind, ring) = (counters::kind(&command), name.clone());
        // A retry finds its claim in the ring, so the entry needs no cached answer.
        let command = Command::Ring { ring, command };
        match context
            .propose(kind, None, command, call.work_timeout())
            .await
        {
            Ok(Outcome::Applied(_)) => Ok(true),
            Ok(Outcome::Rejected(
                Rejection::TaskUnavailable { .. } | Rejection::UnknownMove { .. },
            )) if self.only.is_none() => Ok(false),
            Ok(Outcome::Rejected(rejection)) => Err(rejection.into()),
            Err(error) => Err(explain(context, error.into()).await),
        }
    }
}
