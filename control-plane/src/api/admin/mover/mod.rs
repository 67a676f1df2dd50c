//! The `Mover` gRPC service, which hands out the tasks of external rings. The leader answers, because it keeps
//! the leases.

mod claim;
mod finish;
mod stores;

use std::sync::Arc;

use annulus_membership::{Command, Rejection, RingState, State, external::ClaimKey};
use annulus_proto::{
    MAX_MESSAGE_BYTES, convert,
    v1::{self, mover_client::MoverClient},
};
use annulus_ring::RingName;
use parking_lot::Mutex;
use tonic::{Request, Response, Status, transport::Channel};

use super::{audit, external, request_id_of, respond, unknown_ring};
use crate::{
    api::{
        forwarding::{Access, Call, Place, await_leader, channel_to},
        move_task, moves,
        status::ApiError,
    },
    context::{Context, view::RingView},
    raft::Leader,
};

/// The `Mover` service. Every server accepts its calls.
#[derive(Debug)]
pub(crate) struct Mover {
    context: Arc<Context>,
    claim_locks: claim::Locks,
    /// The last leader's endpoint and channel. A new connection for each call would prolong every fence.
    leader: Mutex<Option<(String, Channel)>>,
}

impl Mover {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            claim_locks: claim::Locks::default(),
            leader: Mutex::default(),
        }
    }

    fn client_of(&self, leader: &Leader) -> Result<MoverClient<Channel>, ApiError> {
        let mut kept = self.leader.lock();
        let channel = match kept.take() {
            Some((endpoint, channel)) if endpoint == leader.endpoint => channel,
            _ => channel_to(&self.context, &leader.endpoint)?,
        };
        *kept = Some((leader.endpoint.clone(), channel.clone()));
        Ok(MoverClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }
}

macro_rules! service {
    ($($rpc:ident($in:ident) -> $out:ident = $handler:path;)*) => {
        #[tonic::async_trait]
        impl v1::mover_server::Mover for Mover {
            $(async fn $rpc(&self, request: Request<v1::$in>) -> Result<Response<v1::$out>, Status> {
                let call = &Call::of(&self.context, &request);
                let request = request.into_inner();
                let name = convert::ring_name("ring", &request.ring).map_err(ApiError::from)?;
                match $handler(self, call, &name, request).await {
                    Ok(response) => Ok(Response::new(response)),
                    Err(error) => Err(error.for_ring(name.as_str())),
                }
            })*
        }
    };
}

service! {
    list_moves(ListMovesRequest) -> ListMovesResponse = list;
    claim_task(ClaimTaskRequest) -> ClaimTaskResponse = claim::claim;
    renew_task(RenewTaskRequest) -> RenewTaskResponse = renew;
    finish_task(FinishTaskRequest) -> FinishTaskResponse = finish::finish;
    audit_stores(AuditStoresRequest) -> AuditStoresResponse = stores::audit;
}

async fn list(
    service: &Mover,
    call: &Call,
    name: &RingName,
    request: v1::ListMovesRequest,
) -> Result<v1::ListMovesResponse, ApiError> {
    let context = &service.context;
    if let Place::Leader(leader) = call.place(context).await? {
        let mut client = service.client_of(&leader)?;
        let response = client.list_moves(call.forwarded_request(request));
        return await_leader(call, &leader, Access::Read, response).await;
    }
    let (now_ms, wall_ms) = (context.clock.now_ms(), context.node.wall_ms());
    Ok(moves::list(&running_view(context, name)?, now_ms, wall_ms))
}

async fn renew(
    service: &Mover,
    call: &Call,
    name: &RingName,
    request: v1::RenewTaskRequest,
) -> Result<v1::RenewTaskResponse, ApiError> {
    let context = &service.context;
    let token = move_task::token_of(convert::required("token", request.token)?);
    if let Place::Leader(leader) = call.place(context).await? {
        let mut client = service.client_of(&leader)?;
        let response = client.renew_task(call.forwarded_request(request));
        return await_leader(call, &leader, Access::Read, response).await;
    }
    stores::check_text("progress", &request.progress)?;
    context.read_state(|state| {
        let (ring, now_ms) = (running_ring(state, name)?, context.clock.now_ms());
        let is_current = context.streams.with_reports(name, |reports| {
            if !request.progress.is_empty() {
                reports
                    .movers
                    .note_progress(ring, token, &request.progress, now_ms);
            }
            reports.movers.renew(ring, token, now_ms)
        });
        if !is_current {
            return Err(Rejection::StaleToken { token }.into());
        }
        Ok(v1::RenewTaskResponse {})
    })
}

/// The external ring with this name, unless it is in recovery, where its moves may be outdated.
fn running_ring<'a>(state: &'a State, name: &RingName) -> Result<&'a RingState, ApiError> {
    let ring = external::ring(state, name)?;
    match &ring.recovery {
        Some(recovery) => Err(ApiError::Recovering {
            ring: name.clone(),
            reason: recovery.reason.clone(),
        }),
        None => Ok(ring),
    }
}

/// The view of a ring that [`running_ring`] accepts.
fn running_view(context: &Context, name: &RingName) -> Result<RingView, ApiError> {
    let view = context.view(name).ok_or_else(|| unknown_ring(name))?;
    running_ring(&view.state, name)?;
    Ok(view)
}

/// The task that the call with `key` has claimed. Its lease starts again, because the call may be a late retry.
fn hand_out(context: &Context, name: &RingName, key: ClaimKey) -> Option<v1::MoveTask> {
    let state = context.read_state(|state| {
        let ring = running_ring(state, name).ok()?;
        let (_, claimed) = ring.external.claimed(|claim| claim.key == key)?;
        let (token, now_ms) = (claimed.claim.as_ref()?.token, context.clock.now_ms());
        context
            .streams
            .with_reports(name, |reports| reports.movers.renew(ring, token, now_ms));
        Some(state.with_only(name))
    })?;
    // A first activation lists all of a member's slots.
    move_task::claimed(&state, name, &state.rings[name], key)
}

/// Begins a recovery and fails if `holder` has a token that these servers never gave out. The caller must have
/// applied every committed entry, or a token from a newer leader would look like lost history.
async fn check_history(
    context: &Context,
    call: &Call,
    name: &RingName,
    holder: &str,
    seen: Option<v1::MoveToken>,
) -> Result<(), ApiError> {
    let Some(token) = seen.map(move_task::token_of) else {
        return Ok(());
    };
    let is_news = context.read_state(|state| {
        external::ring(state, name).map(|ring| match ring.survey_token() {
            Some(survey) => token.generation > survey.generation,
            None => ring.is_behind(token),
        })
    })?;
    if !is_news {
        return Ok(());
    }
    let reason = format!("{holder} has token {token}, which is not in the servers' history");
    let command = Command::Ring {
        ring: name.clone(),
        command: external::recover(reason.clone(), token.generation.0)?,
    };
    let kind = "begin_recovery";
    let call = audit::with_effect(call, kind, name, format!("token={token}"))?;
    let request_id = request_id_of(&[])?;
    respond(
        audit::submit(context, &call, kind, request_id, command).await?,
        name,
    )?;
    tracing::error!(ring = %name, reason, "stopped changing the ring; run `annulus ring recover {name}`");
    Err(ApiError::Recovering {
        ring: name.clone(),
        reason,
    })
}
