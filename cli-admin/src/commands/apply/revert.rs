//! Takes back the open joins and replacements of nodes that the file no longer lists.

use super::compare::Action;
use crate::output::views::ChangeKind;
use annulus_client::AdminClient;
use annulus_proto::v1::AbortChangeRequest;
use annulus_ring::{NodeId, RingName};

use super::{ApplyArgs, RingFile, compare::Difference};
use crate::{
    commands::{external::follow_abort, plan::projection::Projection},
    exit::{Failure, Result},
    input::Global,
    output::views::ChangeView,
};

/// The newest open join of a node that `difference` drains, if it can be aborted without a rollback.
/// A drain would wait for that join, which never ends if the node is dead.
///
/// # Errors
/// Such a node is down and its slots have switched, so only its removal helps.
pub(super) fn abortable_join<'a>(
    ring: &'a Projection,
    difference: &Difference,
) -> Result<Option<&'a ChangeView>> {
    let is_drained = |node: &str| {
        let mut lines = difference.lines.iter();
        lines.any(|line| line.action == Action::Drain && line.name == node)
    };
    let mut newest = None;
    for join in (ring.open_changes())
        .filter(|change| change.kind == ChangeKind::Join && is_drained(&change.node))
    {
        match (ring.node(&join.node)).filter(|node| ring.view.has_switched_to(node)) {
            Some(node) if node.down => return Err(dead_joiner(ring, &node.node)),
            Some(_) => {}
            None => newest = Some(join),
        }
    }
    Ok(newest)
}

/// The open replacement of a live node that `file` lists by one that it omits and that is `allowed` to be drained,
/// if no slot has switched.
pub(super) fn abortable_replacement<'a>(
    ring: &'a Projection,
    file: &RingFile,
    allowed: &[NodeId],
) -> Option<&'a ChangeView> {
    let is_listed = |node: &str| {
        file.listed()
            .iter()
            .any(|listed| listed.node.as_str() == node)
    };
    ring.open_changes().find(|change| {
        change.replacement.as_deref().is_some_and(|new| {
            let has_switched = ring
                .node(new)
                .is_some_and(|joiner| ring.view.has_switched_to(joiner));
            is_listed(&change.node)
                && ring.node(&change.node).is_some_and(|old| !old.down)
                && !is_listed(new)
                && allowed.iter().any(|name| name.as_str() == new)
                && !has_switched
        })
    })
}

fn dead_joiner(ring: &Projection, node: &str) -> Failure {
    let name = &ring.view.ring;
    let next = match ring.view.is_external()
        || ring.view.rf == 1 && ring.view.mode().capabilities().protects_writes
    {
        // The former owners may still hold its slots, which a removal would abandon.
        true => format!("start it, or follow the advice of `annulus status {name}`"),
        false => {
            format!("start it, or run `annulus node remove {name} {node} --dead`; then apply again")
        }
    };
    Failure::refused(
        format!("{node} is down, and its join has already switched slots to it"),
        next,
    )
}

/// Aborts `join`, and returns a note that says so.
pub(super) async fn abort(
    global: &Global,
    admin: &AdminClient,
    name: &RingName,
    join: &ChangeView,
    args: &ApplyArgs,
) -> Result<String> {
    let request = AbortChangeRequest {
        request_id: admin.request_id(),
        ring: name.to_string(),
        change_id: join.id.0,
        accept: args.accept.consent().is_unnamed(),
    };
    let mut response = admin.abort_change(request).await?;
    // The next comparison needs the abort's result, so even `--detach` waits a little for a mover.
    let changes = [join.id.0];
    tokio::select! {
        ended = follow_abort(global, admin, name, &changes, false, &mut response) => ended?,
        () = tokio::time::sleep(global.timeout), if args.detach => {
            let message = format!("the abort of change {} has not ended yet", join.id);
            return Err(Failure::unknown(message, "run the command again to finish"));
        }
    };
    Ok(format!(
        "change {}, {}, is aborted",
        join.id,
        join.sentence()
    ))
}
