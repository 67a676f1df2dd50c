//! A join and a drain under load lose no acknowledged write, although the leader is killed during the
//! copy.
//!
//! The copy is throttled and the servers publish at most one epoch every two seconds, so that many writes
//! occur in each step.

mod prober;
mod rotation;
mod switch;

use std::{collections::BTreeMap, time::Duration};

use annulus_ring::{Slot, Step};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, RingPlan, STARTUP_TIMEOUT, Setup},
    history::{SnapshotStore, servers_agree},
    load::{Load, Plan, newest},
    probe::{self, Probe},
    timeline::{Stage, StoredEpochs, Timeline, moves},
    wait::until,
};
use prober::Prober;
use rotation::Rotation;

use crate::security::traffic::Lookups;

const RING: &str = "main";
/// The minimum number of acknowledged writes to moving slots in each step.
const WRITES_PER_STEP: usize = 200;
/// The lower minimum with TLS, where a CA change reconnects every process during a step.
const WRITES_PER_ROTATING_STEP: usize = 50;
/// The minimum time between two epochs.
const EPOCH_INTERVAL: Duration = Duration::from_secs(2);
/// An incoming replica's copy rate in bytes per second, low enough that the copy takes seconds.
const THROTTLE: u64 = 16_000;
/// How many acknowledged writes are checked in each replica right after a switch.
const PROBED_AT_SWITCH: usize = 400;
/// How many acknowledged writes are checked in each replica at the end of the test.
const PROBED_AT_END: usize = 1_500;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_join_and_a_drain_under_load_lose_nothing_though_the_leader_is_killed_while_copying() {
    join_and_drain(Setup::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): repeats the join and the drain over TLS"]
async fn a_join_and_a_drain_over_tls_lose_nothing_while_all_certificates_and_the_ca_rotate() {
    join_and_drain(Setup::secure()).await;
}

async fn join_and_drain(setup: Setup) {
    let mut rebalance = Rebalance::begin(setup).await;
    let lookups = Lookups::start(rebalance.timeline.client().clone());
    let join = rebalance.cluster.change("join", RING, "n7").await;
    rebalance.follow_transition("n7", Kill::Leader).await;
    rebalance.ends(join).await;
    let drain = rebalance.cluster.change("drain", RING, "n1").await;
    rebalance.follow_transition("n4", Kill::Nobody).await;
    rebalance.ends(drain).await;
    rebalance.is_gone("n1").await;
    assert!(rebalance.rotation.iter().all(Rotation::is_complete));
    rebalance.judge().await;
    lookups.check();
}

enum Kill {
    Leader,
    Nobody,
}

struct Rebalance {
    cluster: Cluster,
    timeline: Timeline,
    load: Load,
    probers: Vec<Prober>,
    rotation: Option<Rotation>,
}

impl Rebalance {
    /// Starts six members in three zones and one spare node, and waits for about one write per key.
    async fn begin(setup: Setup) -> Self {
        let rotation = setup.tls.map(|_| Rotation::default());
        let mut cluster = Cluster::start_with(crate::BINARY, setup.paced(EPOCH_INTERVAL)).await;
        cluster
            .create_ring(RingPlan {
                name: RING,
                slot_bits: 9,
                soak: "4s",
                grace: "2s",
            })
            .await;
        let nodes = [
            ("n1", "z1"),
            ("n2", "z2"),
            ("n3", "z3"),
            ("n4", "z1"),
            ("n5", "z2"),
            ("n6", "z3"),
            ("n7", "z1"),
        ];
        for (name, zone) in nodes {
            let throttle = Some(THROTTLE);
            cluster.add_node(&NodePlan {
                ring: RING,
                name,
                zone,
                throttle,
                ..NodePlan::default()
            });
        }
        let names: Vec<&str> = nodes.iter().map(|(name, _)| *name).collect();
        cluster.registered(RING, &names).await;
        let mut found = vec!["ring", "bootstrap", RING];
        found.extend(&names[..6]);
        let _ = cluster.annulus(&found).await.done();
        cluster.adopted(RING).await;

        let timeline = Timeline::watch(&cluster, RING, 4).await;
        let plan = Plan {
            keys: 40,
            ..Plan::default()
        };
        let load = Load::start(cluster.client(RING).await, plan);
        let keys = plan.writers * plan.keys;
        load.acknowledges(CHANGE_TIMEOUT, keys, "before anything moves", |_| true)
            .await;
        Self {
            cluster,
            timeline,
            load,
            probers: Vec::new(),
            rotation,
        }
    }

    /// Follows the running transition from the writing step to the switch. The node `incoming` must serve no
    /// reads before the switch.
    async fn follow_transition(&mut self, incoming: &str, kill: Kill) {
        self.timeline.at_step(CHANGE_TIMEOUT, Step::Writing).await;
        self.probers
            .push(Prober::start(incoming, &self.timeline, &self.load));
        let copying = self.timeline.at_step(CHANGE_TIMEOUT, Step::Copying).await;
        self.writes("while copying", &copying).await;
        if matches!(kill, Kill::Leader) {
            self.kills_the_leader_in_the_middle_of_copying().await;
        }
        self.rotate().await;

        let acks_before = self.load.ack_count();
        let switched = self.timeline.at_step(CHANGE_TIMEOUT, Step::Switched).await;
        // Probe the most recent acknowledged writes first, because a premature switch would lose those.
        let mut acks = self.load.acks_from(0);
        acks.retain(|ack| moves(&switched, ack.slot));
        let mut acks = newest(&acks);
        acks.reverse();
        acks.truncate(PROBED_AT_SWITCH);
        let probed = acks.len();
        let short = Probe::of(&switched).under_replicated(&switched, acks).await;
        assert!(
            short.is_empty(),
            "NO-LOST-WRITE right after the switch: {}",
            probe::show(&short)
        );
        println!("{probed} acknowledged writes held by w of N right after the switch");
        assert!(self.load.ack_count() > acks_before, "writes went on");
        self.rotate().await;
        self.writes("after the switch", &switched).await;
    }

    async fn rotate(&mut self) {
        if let Some(rotation) = &mut self.rotation {
            rotation.advance(&self.cluster).await;
        }
    }

    async fn writes(&self, what: &str, snapshot: &annulus_ring::Snapshot) {
        let counts = |slot: Slot| moves(snapshot, slot);
        let what = format!("on moving ranges at epoch {} ({what})", snapshot.epoch);
        self.load
            .acknowledges(CHANGE_TIMEOUT, WRITES_PER_STEP, &what, |ack| {
                ack.epoch >= snapshot.epoch && counts(ack.slot)
            })
            .await;
    }

    async fn kills_the_leader_in_the_middle_of_copying(&mut self) {
        until(STARTUP_TIMEOUT, "some ranges to be copied", || async {
            let transition = self.cluster.show(RING).await["transition"].clone();
            let (copied, copies) = (transition["copied"].as_u64(), transition["copies"].as_u64());
            assert_eq!(
                transition["step_name"], "copying",
                "copying was over too soon: {transition}"
            );
            if copied > Some(0) && copied < copies {
                Ok(())
            } else {
                Err(transition.to_string())
            }
        })
        .await;
        let leader = self.cluster.leader().await;
        self.cluster.servers[leader].kill().await;
        // Confirm from a surviving server that the leader died during the copy step.
        let survivor = (leader + 1) % self.cluster.endpoints.len();
        let mut store = SnapshotStore::at(&self.cluster.endpoints[survivor], RING);
        let (_, newest) = *store
            .epochs()
            .await
            .expect("it lives")
            .keys()
            .last()
            .expect("epochs");
        let snapshot = store.snapshot(newest).await.expect("it is kept");
        let step = snapshot.transition.as_ref().map(|running| running.step);
        assert_eq!(
            step,
            Some(Step::Copying),
            "the kill must fall inside copying"
        );
        println!(
            "leader s{} killed at epoch {newest}, while copying",
            leader + 1
        );
        self.writes("without the old leader", &self.timeline.snapshot())
            .await;
        self.cluster.servers[leader].start();
        until(STARTUP_TIMEOUT, "the old leader to restart", || async {
            SnapshotStore::at(&self.cluster.endpoints[leader], RING)
                .epochs()
                .await
        })
        .await;
        let next = self.cluster.leader().await;
        println!("leader s{} went on", next + 1);
    }

    async fn ends(&mut self, change: u64) {
        self.cluster.change_is(RING, change, "done").await;
        let ended = self
            .timeline
            .until(STARTUP_TIMEOUT, "the end of the transition", |s| {
                s.transition.is_none()
            })
            .await;
        let what = format!("after change {change}");
        self.load
            .acknowledges(CHANGE_TIMEOUT, 2 * WRITES_PER_STEP, &what, |ack| {
                ack.epoch >= ended.epoch
            })
            .await;
    }

    /// Waits until a drained node is removed, which happens after it has deleted its last retained
    /// replica.
    async fn is_gone(&self, node: &str) {
        until(
            Duration::from_secs(60),
            format!("{node} to be removed"),
            || async {
                let snapshot = self.timeline.snapshot();
                let member = snapshot
                    .members
                    .iter()
                    .find(|member| member.node_id.as_str() == node);
                match member {
                    None => Ok(()),
                    Some(member) => Err(format!(
                        "{}, {}",
                        member.state,
                        self.cluster.show(RING).await
                    )),
                }
            },
        )
        .await;
    }

    async fn judge(mut self) {
        let outcome = self.load.stop().await;
        println!("load: {}", outcome.figures());
        let read = outcome.read_back_and_check().await;
        println!("{read} keys read back exactly: 0 lost, 0 deleted keys back");

        let compared = servers_agree(&self.cluster.endpoints, RING).await;
        println!("{compared} kept epochs have equal checksums at all servers");
        self.timeline
            .compare_with(&self.cluster.endpoints, RING)
            .await;
        let seen = self.timeline.check_history();
        println!("4 watchers saw {seen} epochs in sum, only rising");

        let stored = StoredEpochs::read(&self.cluster.endpoints[0], RING).await;
        let mut stages: BTreeMap<Stage, usize> = BTreeMap::new();
        for ack in &outcome.acks {
            if let Some(stage) = stored.stage(ack.epoch, ack.slot) {
                *stages.entry(stage).or_default() += 1;
            }
        }
        let mut transitions: Vec<_> = stages.keys().map(|stage| stage.transition).collect();
        transitions.dedup();
        assert_eq!(transitions.len(), 2, "a join and a drain");
        let minimum = match self.rotation {
            Some(_) => WRITES_PER_ROTATING_STEP,
            None => WRITES_PER_STEP,
        };
        for transition in transitions {
            for step in 2..=8 {
                let count = stages
                    .get(&Stage { transition, step })
                    .copied()
                    .unwrap_or_default();
                println!(
                    "transition {transition} step {step}: {count} acknowledged writes on moving ranges"
                );
                assert!(
                    count >= minimum,
                    "transition {transition} step {step}: {count}"
                );
            }
        }
        for prober in self.probers.drain(..) {
            prober.judge(&stored).await;
        }

        let last = self.timeline.newest(&self.cluster).await;
        let mut acks = outcome.newest();
        acks.retain(|ack| stored.stage(last.epoch, ack.slot).is_some());
        acks.truncate(PROBED_AT_END);
        let probed = acks.len();
        let short = Probe::of(&last).under_replicated(&last, acks).await;
        assert!(
            short.is_empty(),
            "NO-LOST-WRITE at the end: {}",
            probe::show(&short)
        );
        println!("{probed} acknowledged writes held by w members at the end");
        self.cluster.assert_no_panics();
    }
}
