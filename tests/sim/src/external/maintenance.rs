//! Maintenance of a member: its handovers, and the tasks that need it.

use annulus_membership::{RingState, external::MoveId, external::Task as Step};
use annulus_mover::{Task, TaskKind};
use annulus_proto::v1;
use annulus_ring::NodeId;

use super::{
    driver::{Driver, Result, ring_is},
    faults::Injection,
    outages::Outage,
};

const AN_HOUR_MS: u64 = 3_600_000;

fn is_claimed(ring: &RingState, task: &Task) -> bool {
    let claimed = ring
        .external
        .claimed(|claim| claim.token.counter == task.token.counter);
    claimed.is_some()
}

impl Driver {
    /// A member hands over its slots through a fault, and is stopped while they all serve.
    pub fn maintain(&mut self, fault: Injection) -> Result {
        let (node, _) = self.members()?.remove(0);
        self.set_maintenance(&node, Some(AN_HOUR_MS))?;
        self.aim = [TaskKind::Fence, TaskKind::Activate][self.random.usize(..2)];
        self.inject(fault)?;
        self.outlast_overlaps()?;
        self.restart(&node)?;
        self.set_maintenance(&node, None)?;
        self.drew("maintenance");
        self.settle()
    }

    /// A member is restarted during an endless copy to it. The move must survive, and continue with that task.
    pub fn maintain_during_copy(&mut self) -> Result {
        let (task, node) = self.hang_in_drain(TaskKind::Copy)?;
        self.set_maintenance(&node, Some(AN_HOUR_MS))?;
        self.wait("maintenance to end the copy's claim", |world, _| {
            ring_is(world, |ring| !is_claimed(ring, &task))
        })?;
        self.restart(&node)?;
        let id = MoveId(task.move_id);
        let left = self.read(|ring| ring.external.moves.get(&id).cloned())?;
        if left.as_ref().is_none_or(|left| left.task != Step::Copy) {
            return Err(format!("maintenance of {node} left {left:?} of move {id}"));
        }
        self.set_maintenance(&node, None)?;
        self.shared.with(|state| state.hung = None);
        self.wait("the copy to be offered again", |_, state| {
            state.running.values().any(|(_, next)| {
                (next.move_id, next.kind) == (task.move_id, task.kind) && next.token > task.token
            })
        })
    }

    /// Maintenance of the incoming member must let a running fence finish.
    pub fn maintain_during_fence(&mut self) -> Result {
        let (task, node) = self.hang_in_drain(TaskKind::Fence)?;
        self.set_maintenance(&node, Some(AN_HOUR_MS))?;
        self.run_up_to(1_000)?;
        if !self.read(|ring| is_claimed(ring, &task))? {
            return Err(format!("maintenance of {node} interrupted a fence"));
        }
        self.shared.with(|state| state.hung = None);
        self.restart(&node)?;
        self.set_maintenance(&node, None)
    }

    /// Every handover to one follower fails. With five replicas, the slots keep their quorum without it and the
    /// member in maintenance, so other followers must take them.
    pub fn maintain_beside_failing_follower(&mut self) -> Result {
        let set = self.replica_sets()?.swap_remove(0);
        let (node, follower) = (&set[0], &set[self.random.usize(1..set.len())]);
        self.shared
            .with(|state| state.failing_follower = Some(follower.clone()));
        self.set_maintenance(node, Some(AN_HOUR_MS))?;
        self.restart(node)?;
        self.shared.with(|state| state.failing_follower = None);
        self.set_maintenance(node, None)
    }

    /// Starts a drain, and makes its first task of this kind hang. Returns the task and its incoming member.
    fn hang_in_drain(&mut self, kind: TaskKind) -> Result<(Task, String)> {
        self.drain()?;
        let (_, task) = self.reach(kind)?.ok_or("the drain moved nothing")?;
        self.shared.with(|state| state.hung = Some(task.token));
        let target = task.target.clone().ok_or("the move has no target")?;
        Ok((task, target.node))
    }

    /// Waits until a member in maintenance owns nothing and no task uses it. Every slot must then serve without it.
    fn restart(&mut self, node: &str) -> Result {
        let id: NodeId = node.parse().expect("a member's name");
        // An election could give the member a slot again.
        self.end_elections()?;
        self.wait("the handovers", |world, state| {
            let is_stoppable = |ring: &RingState| {
                let mut running = ring.external.running();
                ring.owned_count(&id) == 0
                    && running.all(|(_, running)| running.fenced_since_ms.is_none())
            };
            let is_quiet = state.elections.are_reported();
            is_quiet && ring_is(world, is_stoppable)
        })?;
        self.shared
            .with(|state| state.stop_store(node, Outage::Unnoticed));
        self.expect_full_service("every slot to serve during a restart")?;
        self.shared
            .with(|state| state.start_store(node, Outage::Unnoticed));
        Ok(())
    }

    fn set_maintenance(&mut self, node: &str, for_ms: Option<u64>) -> Result {
        let node = node.to_owned();
        self.call(
            &format!("maintain {node}: {for_ms:?}"),
            async move |admin, request_id| {
                let request = v1::MaintainRequest {
                    request_id,
                    ring: admin.ring.to_string(),
                    node: node.clone(),
                    for_ms,
                    accept: false,
                };
                admin.client.maintain_node(request).await.map(drop)
            },
        )
    }
}
