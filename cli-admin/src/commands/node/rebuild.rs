//! `annulus node rebuild`: refill a member that lost its disk, under its own name.

use crate::output::views::Liveness;
use std::{collections::BTreeSet, time::Duration};

use annulus_client::AdminClient;
use annulus_membership::condition::Code;
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use clap::Args;

use super::ReplaceArgs;
use crate::{
    admin::ring_view,
    commands::follow::Done,
    exit::{Failure, Kind, Result},
    input::Global,
    output::{
        hints, progress, render,
        tls::{date, time},
        views::{NodeView, RingView},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// `annulus node rebuild`.
#[derive(Debug, Args)]
pub struct RebuildArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
    /// Confirm that the old process is stopped; the text records who checked and how
    #[arg(long, value_name = "REASON")]
    pub stopped: Option<String>,
    /// Return as soon as the rebuild is accepted
    #[arg(long)]
    pub detach: bool,
}

impl TryFrom<ReplaceArgs> for RebuildArgs {
    type Error = Failure;

    fn try_from(args: ReplaceArgs) -> Result<Self> {
        let ReplaceArgs {
            ring,
            node,
            removal,
            change,
            ..
        } = args;
        if removal.lost.is_some() || removal.begin_empty.is_some() || change.expect_layout.is_some()
        {
            return Err(Failure::usage(
                "a rebuild under the same name takes no --lost, --begin-empty or --expect-layout",
                format!("run `annulus node rebuild {ring} {node}`, or name another replacement"),
            ));
        }
        Ok(Self {
            ring,
            node,
            stopped: removal.stopped,
            detach: change.detach,
        })
    }
}

pub async fn run(global: &Global, admin: &AdminClient, args: RebuildArgs) -> Result {
    let RebuildArgs { ring, node, .. } = &args;
    let view = until_judged(admin, ring, node).await?;
    let mut answer = v1::MutationResponse {
        epoch: view.epoch.0,
        ..v1::MutationResponse::default()
    };
    let known = view.node(node).filter(|known| known.member);
    let is_running = has(&view, Code::NodeRebuilding, node);
    let lost = known
        .filter(|_| !is_running)
        .map(|known| known.incarnation.0);
    let what = if known.is_none_or(|known| known.linked != Some(true)) {
        let request = v1::ReplaceNodeRequest {
            request_id: admin.request_id(),
            ring: ring.to_string(),
            node: node.to_string(),
            by: node.to_string(),
            burial: Some(v1::Burial {
                stopped: args.stopped.clone(),
                ..v1::Burial::default()
            }),
            ..Default::default()
        };
        answer = admin.replace_node(request).await?;
        if is_running || has(&view, Code::RebuildPending, node) {
            format!("the rebuild of {node} was already requested")
        } else {
            format!("the rebuild of {node} is accepted")
        }
    } else if is_running {
        answer
            .notes
            .extend(earlier_request(admin, ring, node).await);
        format!("{node} is already being rebuilt")
    } else {
        return Err(Failure::refused(
            format!("{node} is connected and has its data, so there is nothing to rebuild"),
            "to rebuild it anyway, stop it and start it with an empty directory first",
        ));
    };
    if args.detach {
        return render::print(global.output, &Done::new(ring, what, &answer));
    }
    progress::print_accepted(global, &what, &hints::notes(&answer, ring));
    answer.epoch = until_rebuilt(admin, ring, node, lost).await?;
    answer.notes.clear();
    let done = Done::new(ring, format!("{node} is rebuilt"), &answer);
    render::print(global.output, &done)
}

/// Who requested the running rebuild and when, if the audit trail has that and the caller may read it.
async fn earlier_request(admin: &AdminClient, ring: &RingName, node: &NodeId) -> Option<String> {
    let request = v1::ListAuditRequest {
        ring: ring.to_string(),
        limit: u32::MAX,
        ..v1::ListAuditRequest::default()
    };
    let records = admin.list_audit(request).await.ok()?.records;
    let by = format!("by={node}");
    let record = records.into_iter().rfind(|record| {
        let mut arguments = record.details.split(' ');
        record.action == "replace_node"
            && record.outcome == "applied"
            && arguments.any(|argument| argument == by)
    })?;
    let (actor, at) = (&record.actor, date(time(record.time_ms.into())));
    let mut note =
        format!("repeats the unfinished rebuild of {node}, requested by {actor} at {at}");
    if !record.reason.is_empty() {
        note += &format!(" with reason {:?}", record.reason);
    }
    Some(note)
}

/// Refuses to rebuild a node that no other agent can refill.
fn check_replicas(view: &RingView, node: &NodeId) -> Result {
    if view.is_external() {
        return Err(Failure::rejected(
            "NotForExternal",
            &format!("cannot rebuild {node}: the members of an external ring run no agent"),
            "see `annulus node address --help` for a standby, or `annulus node replace --help`",
        ));
    }
    if view.can_rebuild()
        || view
            .node(node)
            .is_none_or(|known| known.replica_ranges == 0)
    {
        return Ok(());
    }
    let ring = &view.ring;
    let next = if view.exclusive {
        format!(
            "restart {node} and its service, or run `annulus node remove {ring} {node} --dead` to \
             restart its slots empty on other nodes"
        )
    } else {
        format!(
            "start {node} on its old directory or on a backup of it; to abandon the data, see \
             `annulus node at-risk {ring} {node}` and run `annulus node remove {ring} {node} --dead`"
        )
    };
    Err(Failure::rejected(
        "CannotRebuild",
        &format!(
            "cannot rebuild {node}: ring {ring} has one replica, so no other node has its data"
        ),
        &next,
    ))
}

/// The ring, once a node that has just stopped is marked down or has returned.
async fn until_judged(admin: &AdminClient, ring: &RingName, node: &NodeId) -> Result<RingView> {
    let is_undecided = |known: &NodeView| {
        let is_silent = known.linked == Some(false) || known.word == Some(Liveness::Suspect);
        known.member && is_silent && !known.down && known.maintenance_left_ms.is_none()
    };
    let mut announced = false;
    loop {
        let view = ring_view(admin, ring).await?;
        check_replicas(&view, node)?;
        if !view.node(node).is_some_and(is_undecided) {
            return Ok(view);
        }
        if !std::mem::replace(&mut announced, true) {
            eprintln!("waiting until {node} is marked down");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the node is ready with all its replicas, in another incarnation than the `lost` one. Returns
/// the ring's epoch then.
async fn until_rebuilt(
    admin: &AdminClient,
    ring: &RingName,
    node: &NodeId,
    lost: Option<u64>,
) -> Result<u64> {
    let mut refusals = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let view = match ring_view(admin, ring).await.map_err(Failure::from) {
            Err(failure) if failure.kind() == Kind::Unavailable => continue,
            view => view?,
        };
        let next = format!("see `annulus status {ring}`");
        let Some(known) = view.node(node).filter(|known| known.member) else {
            return Err(Failure::failed(
                format!("{node} was removed meanwhile"),
                next,
            ));
        };
        if let Some(refused) = view.condition(Code::NodeRefused, node.as_str())
            && refusals.insert(refused.message.clone())
        {
            eprintln!("{}", refused.message);
        }
        if known.ready != Some(true) {
            continue;
        }
        if Some(known.incarnation.0) == lost {
            let message = format!("{node} returned with its old directory, so it was not rebuilt");
            return Err(Failure::failed(message, next));
        }
        if !has(&view, Code::NodeRebuilding, node) {
            return Ok(view.epoch.0);
        }
    }
}

fn has(view: &RingView, code: Code, node: &NodeId) -> bool {
    view.condition(code, node.as_str()).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuild_needs_another_replica_unless_the_ring_is_a_plain_cache() {
        let node = "n1".parse::<NodeId>().unwrap();
        for (rf, kind, exclusive, is_allowed) in [
            (3, "durable", false, true),
            (1, "durable", false, false),
            (1, "cache", false, true),
            (1, "cache", true, false),
        ] {
            let view = RingView {
                rf,
                kind: kind.to_owned(),
                exclusive,
                nodes: vec![NodeView {
                    node: node.to_string(),
                    replica_ranges: 8,
                    ..NodeView::default()
                }],
                ..RingView::default()
            };
            assert_eq!(check_replicas(&view, &node).is_ok(), is_allowed);
        }
    }
}
