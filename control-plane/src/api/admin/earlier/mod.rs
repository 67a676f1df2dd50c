//! Tells an operator about the earlier requests that theirs conflicts with, replaces or follows.
//!
//! The state machine's notes and rejections are replicated, and it does not know what a caller may read.
//! This text is therefore added here, and is never stored.

mod accepted;
mod history;
mod rejected;

use std::time::Duration;

use annulus_membership::{RequestId, RingCommand};
use annulus_proto::{grpc, v1};
use annulus_ring::RingName;
use annulus_security::Role;
use tonic::Status;

use self::history::History;
use super::{audit, external};
use crate::{
    api::{forwarding::Call, status::ApiError},
    context::Context,
    hints,
};

/// The longest time that a follower waits to catch up before it reads the history.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs `reader` on the history of the call's ring, or of the cluster. A follower that cannot catch up
/// quickly uses the state that it has, so that the explanation never fails a call.
pub(super) async fn read<T>(
    context: &Context,
    call: &Call,
    reader: impl FnOnce(&History<'_>) -> Option<T>,
) -> Option<T> {
    let action = call.action.as_ref()?;
    if !context.node.standing().is_leader() {
        let timeout = CATCH_UP_TIMEOUT.min(call.leader_timeout() / 4);
        let _ = context.node.linearize(timeout).await;
    }
    // A node may change its own maintenance, but may not read the audit trail.
    let reads_audit = call
        .caller
        .identity()
        .is_none_or(|identity| matches!(identity.role(), Role::Operator | Role::Admin));
    context.read_state(|state| reader(&History::new(state, action, reads_audit)))
}

/// What a ring command replaces or follows if it is accepted.
#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The settings and changes that the command itself affects.
    affected: Vec<String>,
    /// The ring's other changes, which matter only if the command creates a change too.
    others: Vec<String>,
}

impl Notes {
    /// Reads the notes before `command` is proposed. A retry of an applied request gets none, because
    /// the state already includes its effect.
    pub(super) async fn before(
        context: &Context,
        call: &Call,
        request_id: RequestId,
        command: &RingCommand,
    ) -> Self {
        let notes = read(context, call, |history| {
            (!history.has_answered(request_id)).then(|| accepted::notes(history, command))
        });
        notes.await.unwrap_or_default()
    }

    /// Adds the notes to the response of the accepted command.
    pub(super) fn add_to(mut self, response: &mut v1::MutationResponse, ring: &RingName) {
        if response.change_id != 0 {
            self.affected.append(&mut self.others);
        }
        let notes = hints::fill_all(&self.affected, ring.as_str());
        response.notes.extend(notes);
    }
}

/// Records a failed mutation in the audit trail, and returns its status. The message names the earlier
/// requests that explain a rejection; the code and the reason name do not change.
pub(super) async fn failed(context: &Context, call: &Call, error: ApiError) -> Status {
    // An outdated history could hide a conflict, so the caller must try another server.
    if rejected::may_conflict(&error)
        && !context.node.standing().is_leader()
        && let Err(unavailable) = call.linearize(context).await
    {
        return audit::failed(context, call, unavailable).await;
    }
    let explanation = match &error {
        ApiError::Rejected(_) | ApiError::Servers(_) | ApiError::Init(_) => {
            read(context, call, |history| rejected::explain(history, &error)).await
        }
        _ => None,
    };
    let name = error.name();
    let error = external::reword(context, call, error);
    let status = audit::failed(context, call, error).await;
    let Some(explanation) = explanation else {
        return status;
    };
    let mut message = explanation
        .restated
        .unwrap_or_else(|| status.message().to_owned());
    message.push_str(hints::EARLIER);
    message.push_str(&explanation.earlier.join("; "));
    let mut metadata = grpc::error_metadata(&status);
    if explanation.conflicts {
        metadata.insert("conflict".to_owned(), "true".to_owned());
    }
    grpc::error(
        status.code(),
        &name,
        &message,
        metadata.into_iter().collect(),
    )
}
