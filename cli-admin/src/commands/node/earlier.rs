//! Adds the earlier requests to a rejection that the CLI decided, as a server does for its own.

use crate::output::views::ChangeKind;
use crate::output::views::ChangeState;
use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};

use crate::{
    commands::plan::projection::Projection,
    exit::Failure,
    output::{
        render::Wide,
        tls::{date, time},
        views::ChangeView,
    },
};

/// The most changes that one message describes.
const MAX_LISTED: usize = 3;
/// How many of the newest audit records are searched: one full page.
const MAX_RECORDS: u32 = 1_000;

/// Names the changes through which some of `nodes` have already joined or left, if `failure` says so.
pub(super) async fn explain(
    admin: &AdminClient,
    name: &RingName,
    nodes: &[NodeId],
    failure: Failure,
) -> Failure {
    let joins = match failure.reason.as_deref() {
        _ if failure.earlier().is_some() => return failure,
        Some("AlreadyMember") => true,
        Some("AlreadyDraining" | "NotMember") => false,
        _ => return failure,
    };
    let Ok(ring) = Projection::read(admin, name).await else {
        return failure;
    };
    let request = v1::ListAuditRequest {
        ring: name.to_string(),
        mode: Read::Linearizable.into(),
        limit: MAX_RECORDS,
        ..Default::default()
    };
    // The caller may lack the role to read the audit trail.
    let records = admin.list_audit(request).await.unwrap_or_default().records;
    let mut earlier = Vec::new();
    for node in nodes.iter().map(NodeId::as_str) {
        let stays = ring.member(node).is_some();
        let is_member = stays || ring.node(node).is_some_and(|known| known.member);
        let is_rejected = if joins { is_member } else { !stays };
        let changes = ring
            .view
            .changes
            .iter()
            .filter(|change| moves(change, node));
        if is_rejected && let Some(change) = changes.max_by_key(|change| change.id.0) {
            let (id, what, state) = (change.id.0, change.sentence(), change.state);
            let origin = origin(&records, id).unwrap_or_default();
            earlier.push(format!("change {id} ({what}, {state}){origin}"));
        }
    }
    earlier.truncate(MAX_LISTED);
    failure.with_earlier(&earlier)
}

/// Whether `change` makes or made `node` join or leave.
fn moves(change: &ChangeView, node: &str) -> bool {
    matches!(
        change.kind,
        ChangeKind::Join | ChangeKind::Drain | ChangeKind::Remove | ChangeKind::Replace
    ) && (change.node == node || change.replacement.as_deref() == Some(node))
        && (change.is_open() || change.state == ChangeState::Done)
}

/// Who requested a change, when and why. The record of a plan names only its first change.
fn origin(records: &[v1::AuditRecord], change: u64) -> Option<String> {
    let mut newest_first = records.iter().rev();
    let record = newest_first.find(|record| (1..=change).contains(&record.change_id))?;
    if record.change_id != change && record.action != "commit_plan" {
        return None;
    }
    let at = date(time(Wide(record.time_ms)));
    let mut text = format!(", requested by {} at {at}", record.actor);
    if !record.reason.is_empty() {
        text += &format!(" with reason {:?}", record.reason);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_of_a_plan_is_attributed_to_the_operator_who_committed_it() {
        let record = |action: &str, change_id, actor: &str| v1::AuditRecord {
            action: action.to_owned(),
            actor: actor.to_owned(),
            change_id,
            ..Default::default()
        };
        let records = [
            record("commit_plan", 2, "alice"),
            record("drop_plan", 0, "alice"),
            record("join_node", 4, "bob"),
        ];
        for (change, actor) in [(2, "by alice"), (3, "by alice"), (4, "by bob")] {
            assert!(origin(&records, change).expect(actor).contains(actor));
        }
        assert_eq!((origin(&records, 1), origin(&records, 5)), (None, None));
    }
}
