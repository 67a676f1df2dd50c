//! Brings a cache's reports up to date. Its stores restart without their agents, which notice only at their
//! next check.

use std::{collections::BTreeSet, time::Duration};

use annulus_membership::RingState;
use annulus_proto::v1::NodeTask;
use annulus_ring::{Availability, NodeId, RingName};
use annulus_security::{Caller, Identity, Role};
use tokio::time::{Instant, timeout_at};

use crate::{api::forwarding::Call, context::Context};

/// A task waits up to a second for its agent's next heartbeat.
const TIMEOUT: Duration = Duration::from_secs(4);

/// A refill changes the ring, so a viewer's question must not start one.
fn task_for(caller: &Caller) -> NodeTask {
    match caller.identity().map(Identity::role) {
        None | Some(Role::Operator | Role::Admin | Role::Server) => NodeTask::RequestRefill,
        Some(_) => NodeTask::CheckStore,
    }
}

/// Has the members of a ring that refills its replicas check their stores and report. Returns those that did not.
pub(super) async fn run(context: &Context, call: &Call, ring: &RingName) -> BTreeSet<NodeId> {
    let applies = |ring: &RingState, _: &NodeId| ring.refills_replicas();
    ask(context, call, ring, task_for(&call.caller), applies).await
}

/// The same for every member of a cache whose store is another process. It starts no refill.
pub(super) async fn refresh(context: &Context, call: &Call, ring: &RingName) -> BTreeSet<NodeId> {
    let applies = |ring: &RingState, node: &NodeId| {
        let registration = ring.registered(node);
        ring.capabilities().recovers_lost_servers
            && registration.is_some_and(|registration| registration.service.is_some())
    };
    ask(context, call, ring, NodeTask::CheckStore, applies).await
}

async fn ask(
    context: &Context,
    call: &Call,
    ring: &RingName,
    task: NodeTask,
    applies: impl Fn(&RingState, &NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let mut unchecked: BTreeSet<NodeId> = context.read_state(|state| {
        let Some(ring) = state.rings.get(ring) else {
            return BTreeSet::new();
        };
        let members = ring.members.values();
        let asked = members.filter(|member| {
            member.availability == Availability::Up && applies(ring, &member.node_id)
        });
        asked.map(|member| member.node_id.clone()).collect()
    });
    let results: Vec<_> = unchecked
        .iter()
        .filter_map(|node| {
            let result = context
                .streams
                .with_tasks(ring, node, |tasks| tasks.add(task));
            Some((node.clone(), result?))
        })
        .collect();
    let deadline = Instant::now() + TIMEOUT.min(call.work_timeout() * 3 / 4);
    for (node, result) in results {
        if let Ok(Ok(result)) = timeout_at(deadline, result).await
            && result.done.is_some()
        {
            unchecked.remove(&node);
        }
    }
    unchecked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_viewer_starts_no_refill() {
        let task = |name: &str| task_for(&Caller::from(name.parse::<Identity>().unwrap()));
        assert_eq!(task("viewer/v"), NodeTask::CheckStore);
        assert_eq!(task("operator/o"), NodeTask::RequestRefill);
        assert_eq!(task_for(&Caller::default()), NodeTask::RequestRefill);
    }
}
