//! A ring in one process, with a scripted leader and its nodes.

use std::{sync::Arc, time::Duration};

use annulus_agent::{Copy, RangeStore, Stamp};
use annulus_proto::v1;
use annulus_ring::{Endpoint, Generation, Step};

use crate::{
    SLOT,
    leader::{Leader, Reported, position},
    node::{Node, Nodes, epoch},
};

/// A leader and its nodes.
pub struct Ring {
    pub leader: Arc<Leader>,
    pub control: Endpoint,
    pub nodes: Nodes,
    pub task: tokio::task::JoinHandle<()>,
}

impl Ring {
    /// Starts these nodes, and bootstraps slot 0 on [a, b] and slot 1 on [b, a].
    pub async fn bootstrapped(names: &[&'static str]) -> Self {
        Self::bootstrapped_with(names, &["a", "b"], 2, None).await
    }

    /// Like `bootstrapped`, with many slots. All but the first are on [b, a]. Nodes copy one at a time.
    pub async fn with_many_slots(names: &[&'static str], ranges: u32) -> Self {
        Self::bootstrapped_with(names, &["a", "b"], ranges as usize, None).await
    }

    /// Bootstraps slot 0 on [a, b, c] and slot 1 on [b, c, a], with w = 2 and r = 2. Member g holds no
    /// slot.
    pub async fn of_three() -> Self {
        Self::of_three_with(None).await
    }

    pub async fn of_three_with(certificates: Option<tempfile::TempDir>) -> Self {
        let ring =
            Self::bootstrapped_with(&["a", "b", "c", "g"], &["a", "b", "c"], 2, certificates).await;
        let epoch = ring
            .leader
            .publish(|script| script.members = vec!["a", "b", "c", "g"]);
        ring.leader.adopted(&["a", "b", "c", "g"], epoch).await;
        ring
    }

    pub async fn bootstrapped_with(
        names: &[&'static str],
        initial_members: &[&'static str],
        ranges: usize,
        certificates: Option<tempfile::TempDir>,
    ) -> Self {
        let _told = tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_test_writer()
            .try_init();
        let leader = Leader::start_with(certificates).await;
        Self::bootstrapped_by(leader, names, initial_members, ranges).await
    }

    pub async fn bootstrapped_by(
        (leader, control, task): (Arc<Leader>, Endpoint, tokio::task::JoinHandle<()>),
        names: &[&'static str],
        initial_members: &[&'static str],
        ranges: usize,
    ) -> Self {
        leader.script().one_by_one = ranges > 2;
        let mut nodes = Vec::new();
        for name in names {
            nodes.push(Arc::new(Node::start(name, &leader, &control).await));
        }
        for name in names {
            let hello = leader
                .until(name, "hello", |one| !one.hellos.is_empty())
                .await;
            assert!(hello.hellos[0].empty, "a new directory is empty");
        }
        let epoch = leader.publish(|script| {
            script.members = initial_members.to_vec();
            script.replicas = u8::try_from(initial_members.len()).unwrap();
            let mut other = initial_members.to_vec();
            other.rotate_left(1);
            script.lists = vec![other; ranges];
            script.lists[0] = initial_members.to_vec();
            script.reigns = vec![script.epoch; ranges];
            script.last_changes = vec![script.epoch; ranges];
        });
        leader.adopted(initial_members, epoch).await;
        let nodes = Nodes(nodes);
        // A new replica catches up with its owner once. If it did so during a scenario, it would fetch
        // the writes that the scenario keeps from it.
        let has_caught_up = |name: &&str| {
            let node = nodes.get(name);
            let watermark = node.store.watermark(SLOT, Copy::Live);
            watermark.is_ok_and(|watermark| watermark.held.is_some()) && node.guard.is_trusted(SLOT)
        };
        eventually("the replicas' first catch-up", || {
            initial_members.iter().all(has_caught_up)
        })
        .await;
        Self {
            leader,
            control,
            nodes,
            task,
        }
    }

    pub fn node(&self, name: &str) -> &Node {
        self.nodes.get(name)
    }

    /// The new replica set of slot 0, in which `incoming` replaces the last replica.
    pub fn target(&self, incoming: &'static str) -> Vec<&'static str> {
        let mut list = self.leader.script().lists[0].clone();
        *list.last_mut().unwrap() = incoming;
        list
    }

    /// The replicas of slot 0 and the incoming replica, except for frozen nodes.
    fn everyone(&self, incoming: &'static str) -> Vec<&'static str> {
        let script = self.leader.script();
        let all = script.lists[0].iter().copied().chain([incoming]);
        all.filter(|node| !script.frozen.contains(node)).collect()
    }

    fn owner(&self) -> &'static str {
        self.leader.script().lists[0][0]
    }

    /// Runs transition `id` up to the step `last`. It moves slot 0 from its last replica to `incoming`.
    pub async fn advance_to(&self, id: u64, incoming: &'static str, last: Step) {
        let epoch = self.leader.step(id, Step::Prepared, &self.target(incoming));
        self.leader.adopted(&[incoming], epoch).await;
        self.leader
            .until(incoming, "staged", |one| {
                one.slots.get(&(id, 0)).is_some_and(|at| at.staged)
            })
            .await;
        for step in Step::ALL
            .into_iter()
            .skip(1)
            .take_while(|step| *step <= last)
        {
            self.enter(id, incoming, step).await;
        }
    }

    /// Enters one step, and waits for the copy or verification that the step requires.
    pub async fn enter(&self, id: u64, incoming: &'static str, step: Step) {
        let epoch = self.leader.step(id, step, &self.target(incoming));
        self.leader.adopted(&self.everyone(incoming), epoch).await;
        match step {
            Step::Copying => {
                let copied = |one: &Reported| one.slots[&(id, 0)].copied.is_some();
                self.leader.until(incoming, "copied", copied).await;
            }
            Step::CatchingUp => self.verified(id, incoming).await,
            Step::Prepared
            | Step::Writing
            | Step::Verified
            | Step::Joint
            | Step::Switched
            | Step::FlippingBack => {}
        }
    }

    /// Waits until the incoming replica and the owner report equal digests at one cut, no older than the
    /// copy.
    pub async fn verified(&self, id: u64, incoming: &'static str) {
        let owner = self.owner();
        eventually("equal digests at one cut", || {
            let here = self.leader.reported(incoming).slots.get(&(id, 0)).cloned();
            let there = self.leader.reported(owner).source;
            let there = there.get(&(id, 0, incoming.to_owned()));
            let (Some(here), Some(there)) = (here, there) else {
                return false;
            };
            here.digest.is_some_and(|digest| {
                digest.cut == there.cut
                    && digest.digest == there.digest
                    && position(there.cut) >= position(here.copied)
            })
        })
        .await;
    }

    /// Enters the joint step, and waits until the incoming replica has reached the owner's joint
    /// position.
    pub async fn join(&self, id: u64, incoming: &'static str) {
        self.enter(id, incoming, Step::Joint).await;
        let reign = self.leader.script().reigns[0];
        let of_reign = |one: &Reported| {
            let joint = one.slots.get(&(id, 0)).and_then(|at| at.joint);
            joint.is_some_and(|joint| joint.reign == reign)
        };
        let owner = self.leader.until(self.owner(), "J", of_reign).await;
        let j = owner.slots[&(id, 0)].joint;
        let joint = vec![v1::SlotPosition {
            slot: 0,
            position: j,
        }];
        self.leader.direct(
            incoming,
            v1::Directive {
                joint,
                ..Default::default()
            },
        );
        let merged = |one: &Reported| position(one.slots[&(id, 0)].watermark) >= position(j);
        self.leader.until(incoming, "caught up", merged).await;
    }

    /// Runs the joint step and the switch.
    pub async fn advance_to_switch(&self, id: u64, incoming: &'static str) {
        self.join(id, incoming).await;
        self.enter(id, incoming, Step::Switched).await;
    }

    /// Ends the transition: the new replica set takes effect, and the outgoing replica is retained.
    pub async fn settle(&self, incoming: &'static str) -> u64 {
        let (everyone, list) = (self.everyone(incoming), self.target(incoming));
        let settled = self.leader.publish(|script| {
            script.transition = None;
            script.lists[0] = list;
            script.last_changes[0] = script.epoch;
        });
        self.leader.adopted(&everyone, settled).await;
        settled
    }

    /// Waits for three heartbeats, which gives the node time to act.
    pub async fn await_heartbeats(&self, node: &str) {
        let before = self.leader.reported(node).renewals;
        let more = |one: &Reported| one.renewals > before + 2;
        self.leader.until(node, "renewals", more).await;
    }
}

pub fn stamp(node: &Node) -> Stamp {
    Stamp {
        generation: Generation(1),
        epoch: epoch(node),
    }
}

pub async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    while !holds() {
        assert!(tokio::time::Instant::now() < deadline, "waited for: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
