//! `FinishTask`: records how a task ended. After a fence, the slots are unavailable for as long as this takes.

use annulus_membership::{
    Command, RequestId, RingCommand, Spans,
    audit::{DELETE_COPY, SWITCH_SLOTS},
    external::{ClaimKey, ExternalCommand, MAX_TASK_TEXT, Move, MoveId, Task, TaskResult, Token},
};
use annulus_proto::{
    convert,
    v1::{self, finish_task_request::TaskResult as Reported},
};
use annulus_ring::RingName;
use sha2::{Digest as _, Sha256};

use super::{Mover, check_history, hand_out};
use crate::{
    api::{
        admin::{audit, respond},
        forwarding::{Access, Call, Place, await_leader},
        move_task,
        status::ApiError,
    },
    context::{Context, counters},
};

pub(super) async fn finish(
    service: &Mover,
    call: &Call,
    name: &RingName,
    request: v1::FinishTaskRequest,
) -> Result<v1::FinishTaskResponse, ApiError> {
    let context = &service.context;
    let token = move_task::token_of(convert::required("token", request.token)?);
    let result = result_of(&request)?;
    let mut claimed = claimed_move(context, name, token);
    // The commit itself confirms a leader that knows the claim, which saves a round trip.
    if claimed.is_none() || request.stored_token.is_some() || !context.node.standing().is_leader() {
        if let Place::Leader(leader) = call.place(context).await? {
            let mut client = service.client_of(&leader)?;
            let response = client.finish_task(call.forwarded_request(request));
            return await_leader(call, &leader, Access::Write, response).await;
        }
        check_history(context, call, name, "a member", request.stored_token).await?;
        claimed = claimed_move(context, name, token);
    }
    let done = claimed.filter(|_| request.result() == Reported::Done);
    let call = match done.and_then(|(id, slot_move)| audited_effect(id, &slot_move)) {
        Some((action, details)) => audit::with_effect(call, action, name, details)?,
        None => call.clone(),
    };
    let request_id = request_id(name, token, request.result());
    let command = RingCommand::External(ExternalCommand::Finish { token, result });
    let (kind, ring) = (counters::kind(&command), name.clone());
    let command = Command::Ring { ring, command };
    let outcome = audit::submit(context, &call, kind, request_id, command).await?;
    let epoch = respond(outcome, name)?.epoch;
    // A new leader may have committed the entry. Without it, this server would omit the activation.
    if context.read_state(|state| state.answer(request_id).is_none())
        && call.linearize(context).await.is_err()
    {
        return Err(ApiError::Unknown("the leader changed".to_owned()));
    }
    let next = hand_out(context, name, ClaimKey::Fence(token));
    Ok(v1::FinishTaskResponse { epoch, next })
}

fn claimed_move(context: &Context, name: &RingName, token: Token) -> Option<(MoveId, Move)> {
    context.read_state(|state| {
        let external = &state.rings.get(name)?.external;
        let (id, slot_move) = external.claimed(|claim| claim.token == token)?;
        Some((id, slot_move.clone()))
    })
}

fn result_of(request: &v1::FinishTaskRequest) -> Result<TaskResult, ApiError> {
    match request.result() {
        Reported::Unspecified => {
            let found = request.result;
            let reason = format!("found {found}, expected 1 (done), 2 (failed) or 3 (copy again)");
            Err(ApiError::field("result", reason))
        }
        Reported::Done if request.cursor().len() > MAX_TASK_TEXT => {
            let found = format!("{} bytes", request.cursor().len());
            Err(ApiError::over_limit("cursor", found, MAX_TASK_TEXT))
        }
        Reported::Done => Ok(TaskResult::Done {
            cursor: request.cursor.clone(),
        }),
        Reported::Failed | Reported::CopyAgain => Ok(TaskResult::Failed {
            error: printable_tail(&request.error),
            copy_again: request.result() == Reported::CopyAgain,
        }),
    }
}

/// The end of `text` as one line of at most [`MAX_TASK_TEXT`] bytes. A program prints its cause last.
fn printable_tail(text: &str) -> String {
    let text = text.trim();
    let mut starts = text.len().saturating_sub(MAX_TASK_TEXT)..text.len();
    let tail = starts.find_map(|start| text.get(start..));
    tail.unwrap_or("the mover gave no reason")
        .replace(char::is_control, " ")
}

/// Every repeat of a call has the same ID, so it gets the first answer from any leader. A call with another
/// result is not a repeat, and is refused.
fn request_id(name: &RingName, token: Token, result: Reported) -> RequestId {
    let digest = Sha256::digest(format!("{name} {token} {}", result.as_str_name()));
    RequestId(u128::from_be_bytes(std::array::from_fn(|at| digest[at])))
}

/// The action and details to audit when the move's task succeeds, if that is irreversible.
fn audited_effect(id: MoveId, slot_move: &Move) -> Option<(&'static str, String)> {
    let action = match slot_move.task {
        Task::Fence => SWITCH_SLOTS,
        Task::Delete => DELETE_COPY,
        _ => return None,
    };
    let claim = slot_move.claim.as_ref()?;
    let mut details = vec![format!("move={id} token={}", claim.token)];
    details.extend(slot_move.source.iter().map(|node| format!("source={node}")));
    details.extend(slot_move.target.iter().map(|node| format!("target={node}")));
    let slots = Spans::of(slot_move.slots.iter().copied()).quote();
    details.push(format!("mover={:?} slots={slots}", claim.mover));
    Some((action, details.join(" ")))
}
