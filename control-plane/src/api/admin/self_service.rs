//! Lets a node's own certificate join and drain that node, on a ring that allows it.

use annulus_membership::{Change, ChangeId, Requester, RingCommand, RingState};
use annulus_proto::v1;
use annulus_ring::RingName;
use annulus_security::Role;

use super::{Admin, Decoded};
use crate::api::{forwarding::Call, status::ApiError};

pub(super) fn set(request: &v1::SetSelfServiceRequest) -> Decoded {
    let allowed = request.allowed();
    Ok(RingCommand::SetSelfService { allowed })
}

/// Denies a caller with a node's certificate, unless the ring allows self-service and `is_own` holds for the
/// node's name.
async fn check(
    admin: &Admin,
    call: &Call,
    ring: &str,
    is_own: impl Fn(&RingState, &str) -> bool,
) -> Result<(), ApiError> {
    let identity = call.caller.identity();
    let Some(identity) = identity.filter(|identity| identity.role() == Role::Node) else {
        return Ok(());
    };
    call.linearize(&admin.context).await?;
    let verdict = admin.context.read_state(|state| {
        let known = state.rings.get(&RingName::new(ring).ok()?)?;
        known
            .sidecars
            .self_service
            .then(|| is_own(known, identity.name()))
    });
    let caller = &call.caller;
    let message = match verdict {
        Some(true) => return Ok(()),
        Some(false) => {
            format!("{caller} may join and drain only itself, and abort only its own join")
        }
        None => format!(
            "{caller} needs the operator role, or a ring that allows it with `annulus ring self-service RING on`"
        ),
    };
    Err(ApiError::Passed(Box::new(caller.deny(&message))))
}

/// A node may read its ring's status, from which it learns how its changes went.
pub(super) async fn check_read(admin: &Admin, call: &Call, ring: &str) -> Result<(), ApiError> {
    check(admin, call, ring, |_, _| true).await
}

pub(super) async fn check_abort(
    admin: &Admin,
    call: &Call,
    request: &v1::AbortChangeRequest,
) -> Result<(), ApiError> {
    let is_own_join = |ring: &RingState, own: &str| {
        let change = ring.changes.get(&ChangeId(request.change_id));
        !request.accept
            && change
                .is_some_and(|record| is_plain_join(&record.change) && names(&record.change, own))
    };
    check(admin, call, &request.ring, is_own_join).await
}

fn is_plain_join(change: &Change) -> bool {
    matches!(change, Change::Join { accept: false, .. })
}

fn names(change: &Change, node: &str) -> bool {
    change.node().is_some_and(|named| named.as_str() == node)
}

/// A node may not accept a risk, or drain in steps.
pub(super) async fn check_change(
    admin: &Admin,
    call: &Call,
    ring: &str,
    command: &RingCommand,
    accept: bool,
) -> Result<(), ApiError> {
    let is_own = |_: &RingState, own: &str| match command {
        RingCommand::Change { change, .. } if !accept => {
            (is_plain_join(change) || matches!(change, Change::Drain { .. })) && names(change, own)
        }
        _ => false,
    };
    check(admin, call, ring, is_own).await
}

/// `command` as the request of a node that is stopping.
pub(super) fn on_exit(command: RingCommand) -> RingCommand {
    match command {
        RingCommand::Change {
            change,
            expected_layout_epoch,
        } => RingCommand::Requested {
            by: Requester::Node,
            change,
            expected_layout_epoch,
        },
        other => other,
    }
}
