//! Writes the audit trail.
//!
//! A command carries its record in its own log entry ([`submit`]). Rejections and actions outside
//! the state machine get a separate entry ([`record`]). Denied calls never reach this module.

mod describe;
mod list;

use annulus_membership::Feature;
use std::time::Duration;

use annulus_membership::{
    Command, MAX_REASON, Outcome, Rejection, RequestId,
    audit::{Action, Verdict},
};
use annulus_proto::convert;
use annulus_ring::RingName;
use tonic::{Code, Request, Status};

use super::request_ids;
use crate::{
    api::{
        forwarding::{Call, explain},
        status::ApiError,
    },
    context::Context,
};
use describe::{Describe, Effect, printable};
pub(super) use list::list;

/// The longest time that committing a separate audit record may delay a response.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Builds the [`Call`] of an audited RPC, including the action to record.
pub(super) fn call(
    context: &Context,
    name: &str,
    request: &Request<impl Describe + prost::Message>,
) -> Result<Call, ApiError> {
    let mut call: Call = with_action(Call::of(context, request), name, request.get_ref())?;
    if let Some(action) = &mut call.action {
        action.request_digest = action
            .request_id
            .map(|_| request_ids::digest(name, request.get_ref()));
    }
    Ok(call)
}

/// A copy of a mover's call that records what it does to `ring`, which its request does not show.
pub(super) fn with_effect(
    call: &Call,
    name: &str,
    ring: &RingName,
    details: String,
) -> Result<Call, ApiError> {
    let ring = ring.as_str();
    with_action(call.clone(), name, &Effect { ring, details })
}

fn with_action(mut call: Call, name: &str, request: &dyn Describe) -> Result<Call, ApiError> {
    let reason = match &call.reason {
        Some(value) => value
            .to_bytes()
            .ok()
            .and_then(|bytes| String::from_utf8(bytes.to_vec()).ok())
            .filter(|text| text.len() <= MAX_REASON && !text.contains(char::is_control))
            .ok_or(Rejection::BadReason { limit: MAX_REASON })?,
        None => printable(request.reason()),
    };
    let name = match name {
        "found_ring" => "bootstrap_ring",
        other => request.action().unwrap_or(other),
    };
    call.action = Some(Action {
        actor: call.caller.to_string(),
        name: name.to_owned(),
        ring: RingName::new(request.ring()).ok(),
        details: printable(&request.details()),
        reason,
        request_id: convert::id128("request_id", request.request_id())
            .ok()
            .map(RequestId),
        request_digest: None,
    });
    Ok(call)
}

/// `call`, with results that its request does not show added to its record.
pub(super) fn with_results(call: &Call, results: &[String]) -> Call {
    let mut call = call.clone();
    if let Some(action) = call.action.as_mut().filter(|_| !results.is_empty()) {
        action.details = printable(&format!(
            "{} result=({})",
            action.details,
            results.join("; ")
        ));
    }
    call
}

/// Proposes a command together with its audit record.
pub(super) async fn submit(
    context: &Context,
    call: &Call,
    kind: &'static str,
    request_id: RequestId,
    mut command: Command,
) -> Result<Outcome, ApiError> {
    // A record and its digest each need a feature level. A follower that has not yet applied the new level would
    // omit them, so it catches up first. So does any server of a cluster that is still initializing.
    let node = &context.node;
    let may_omit: bool = !is_enabled(context) || proposed_action(context, call) != call.action;
    if !node.has_cluster_id() || (may_omit && !node.standing().is_leader()) {
        match call.linearize(context).await {
            Ok(_) | Err(ApiError::Diverged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    if let Some(action) = proposed_action(context, call)
        && is_enabled(context)
    {
        command = command.audited(action);
    }
    let (id, timeout) = (Some(request_id), call.work_timeout());
    let outcome = context.propose(kind, id, command, timeout).await;
    if let (Some(action), Ok(Outcome::Applied(_))) = (&call.action, &outcome) {
        log(action, &Verdict::DONE);
    }
    match outcome {
        Ok(outcome) => Ok(outcome),
        Err(error) => Err(explain(context, error.into()).await),
    }
}

/// Records the start of a multi-step action, so that an interrupted one leaves a trace. Clients repeat
/// such a request until it is done, and only the first request is recorded.
pub(super) async fn start(context: &Context, call: &Call) -> Result<(), ApiError> {
    let Some(action) = proposed_action(context, call).filter(|_| is_enabled(context)) else {
        return Ok(());
    };
    let verdict = Verdict::Started;
    let recorded: Action = action.clone().recorded();
    let running = context.read_state(|state| {
        let mut records = state.audit.newest_first();
        let last = records.find(|record| record.action == recorded);
        last.is_some_and(|record| record.verdict == verdict)
    });
    if running {
        return Ok(());
    }
    log(&action, &verdict);
    // The record's answer binds the ID to this request. Without digests, another request's answer would replace
    // the record.
    let id = action.request_digest.and(action.request_id);
    let command = Command::Record { action, verdict };
    match context
        .propose("audit", id, command, call.work_timeout())
        .await
    {
        Ok(Outcome::Applied(_)) => Ok(()),
        Ok(Outcome::Rejected(rejection)) => Err(rejection.into()),
        Err(error) => Err(explain(context, error.into()).await),
    }
}

/// The recorded verdicts of the call's earlier attempts, newest first. Empty without a request ID.
pub(super) fn verdicts(context: &Context, call: &Call) -> Vec<Verdict> {
    let Some(own) = call.action.as_ref().filter(|own| own.request_id.is_some()) else {
        return Vec::new();
    };
    let is_same = |other: &Action| {
        other.request_id == own.request_id
            && (&other.name, &other.ring, &other.details) == (&own.name, &own.ring, &own.details)
    };
    context.read_state(|state| {
        let records = state
            .audit
            .newest_first()
            .filter(|record| is_same(&record.action));
        records.map(|record| record.verdict.clone()).collect()
    })
}

/// Records the final result of an action. Without a quorum, the record appears only in this server's log
/// output.
pub(super) async fn record(context: &Context, call: &Call, verdict: Verdict) {
    let Some(action) = call.action.clone().map(Action::recorded) else {
        return;
    };
    log(&action, &verdict);
    if !is_enabled(context) {
        return;
    }
    let command = Command::Record { action, verdict };
    let timeout = call.work_timeout().min(RECORD_TIMEOUT);
    if let Err(error) = context.propose("audit", None, command, timeout).await {
        tracing::warn!(%error, "cannot confirm that the audit record was replicated");
    }
}

/// Records `error` if this server rejected a well-formed request, and returns its status.
pub(super) async fn failed(context: &Context, call: &Call, error: ApiError) -> Status {
    let rejected = match &error {
        // The call was forwarded, and the leader has recorded the error.
        ApiError::Passed(_) => false,
        ApiError::Rejected(_) | ApiError::Reworded { .. } | ApiError::Recovering { .. } => true,
        other => other.code() == Code::FailedPrecondition,
    };
    let name = error.name();
    let status = match call.action.as_ref().and_then(|action| action.ring.as_ref()) {
        Some(ring) => error.for_ring(ring.as_str()),
        None => error.into(),
    };
    if rejected {
        let message = printable(status.message());
        record(context, call, Verdict::Rejected { name, message }).await;
    }
    status
}

/// The call's action, without a digest that the cluster's feature level does not allow.
fn proposed_action(context: &Context, call: &Call) -> Option<Action> {
    let action: Action = call.action.clone()?;
    match Feature::RequestDigests.is_in(context.node.shared().level()) {
        true => Some(action),
        false => Some(action.recorded()),
    }
}

fn is_enabled(context: &Context) -> bool {
    Feature::Audit.is_in(context.node.shared().level())
}

fn log(action: &Action, verdict: &Verdict) {
    tracing::info!(
        actor = action.actor,
        action = action.name,
        ring = action.ring.as_ref().map(RingName::as_str),
        details = action.details,
        reason = action.reason,
        outcome = verdict.as_str(),
        "audit"
    );
}
