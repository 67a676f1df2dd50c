//! An owner is killed or frozen. Another replica takes over with every acknowledged write, and the old
//! owner's divergent records never reappear.

use std::time::Duration;

use annulus_ring::{Handle, NodeId, Snapshot};
use annulus_tests::{
    cluster::{CHANGE, Cluster, RingPlan, SOON, wide},
    history::servers_agree,
    load::{Load, Outcome, Plan},
    probe::{self, Probe},
    process::Process,
    timeline::Timeline,
    wait::until,
};
use serde_json::Value;

const RING: &str = "failover";
/// Timeout for a failover. A node is marked down after 10 s; the rest is margin for a busy machine.
const FAILED_OVER: Duration = Duration::from_secs(90);

struct Scene {
    cluster: Cluster,
    timeline: Timeline,
    load: Load,
}

fn handle(snapshot: &Snapshot, node: &str) -> Handle {
    let node = NodeId::new(node).expect("a name");
    snapshot.member(&node).expect("a member").handle
}

fn owned(snapshot: &Snapshot, node: &str) -> Vec<annulus_ring::Slot> {
    let own = handle(snapshot, node);
    let slots = snapshot.layout.slots.slots();
    slots
        .into_iter()
        .filter(|slot| snapshot.sets(*slot).owner() == Some(own))
        .collect()
}

impl Scene {
    async fn start() -> Self {
        let mut cluster = Cluster::start(crate::BINARY).await;
        let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];
        cluster.founded_ring(RingPlan::small(RING), &nodes).await;
        let timeline = Timeline::watch(&cluster, RING, 2).await;
        let plan = Plan {
            writers: 16,
            keys: 60,
            writes_per_s: 400,
            ..Plan::default()
        };
        let load = Load::start(cluster.client(RING).await, plan);
        load.acknowledges(CHANGE, 300, "before anybody is silent", |_| true)
            .await;
        Self {
            cluster,
            timeline,
            load,
        }
    }

    /// Waits until `node` owns no slots and its former slots take writes again.
    async fn fails_over(&self, node: &str) {
        self.loses_slots(node, &self.timeline.snapshot()).await;
    }

    /// Like [`fails_over`], for slots that may already have moved since `before`.
    async fn loses_slots(&self, node: &str, before: &Snapshot) {
        let orphans = owned(before, node);
        assert!(!orphans.is_empty(), "{node} owns nothing to take over");
        self.timeline
            .until(FAILED_OVER, "another owner for everything", |snapshot| {
                owned(snapshot, node).is_empty()
            })
            .await;
        let epoch = self.timeline.snapshot().epoch;
        let moved = |ack: &annulus_tests::ledger::Ack| {
            ack.version.reign > before.epoch && orphans.contains(&ack.slot) && ack.epoch <= epoch
                || ack.epoch > epoch && orphans.contains(&ack.slot)
        };
        self.load
            .acknowledges(CHANGE, 100, "under the new owners", moved)
            .await;
        for slot in before.layout.slots.slots() {
            let now = self.timeline.snapshot();
            let set = |snapshot: &Snapshot| {
                let mut list = snapshot.layout.slots.list(slot).to_vec();
                list.sort_unstable();
                list
            };
            assert_eq!(set(before), set(&now), "slot {slot}: no data moves");
        }
    }

    /// Runs the final checks, and asserts that w replicas hold each key's newest acknowledged write.
    async fn end(mut self) -> Outcome {
        let outcome = self.load.stop().await;
        println!("load: {}", outcome.figures());
        outcome.read_everything_back().await;
        self.cluster.adopted(RING).await;
        let snapshot = self.timeline.newest(&self.cluster).await;
        let probe = Probe::of(&snapshot);
        let short = probe.short_of_quorum(&snapshot, outcome.newest()).await;
        assert!(short.is_empty(), "too few copies: {}", probe::show(&short));
        self.timeline.rose();
        servers_agree(&self.cluster.endpoints, RING).await;
        self.cluster.nobody_panicked();
        self.cluster.kill_servers().await;
        outcome
    }

    /// Waits until every replica holds a sample of the writes that followed the first `acks`.
    async fn everybody_caught_up(&self, acks: usize) {
        let snapshot = self.timeline.snapshot();
        let probe = Probe::of(&snapshot);
        let acks = annulus_tests::load::newest(&self.load.acks_from(acks));
        for ack in acks.iter().take(50) {
            until(
                CHANGE,
                format!("all copies of {:?}", ack.version),
                || async {
                    let holders = probe.holders(&snapshot, ack).await;
                    if holders.len() == snapshot.sets(ack.slot).read_set().len() {
                        Ok(())
                    } else {
                        Err(format!("held by {holders:?}"))
                    }
                },
            )
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_owner_is_followed_by_another_and_comes_back_as_a_member() {
    let mut scene = Scene::start().await;
    let node = scene.cluster.nodes.get_mut("n2").expect("it was added");
    node.process.kill().await;
    scene.fails_over("n2").await;
    let acks = scene.load.ack_count();
    let node = scene.cluster.nodes.get_mut("n2").expect("it was added");
    node.process.start();
    scene.cluster.adopted(RING).await;
    scene
        .load
        .acknowledges(CHANGE, 200, "with it back", |_| true)
        .await;
    scene.everybody_caught_up(acks).await;
    let outcome = scene.end().await;
    assert!(outcome.acks.len() > 600, "{}", outcome.figures());
}

/// The owner is frozen with writes in flight, and resumes unaware that its slots have failed over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_frozen_owner_wakes_up_deposed_and_is_believed_by_nobody() {
    let scene = Scene::start().await;
    scene.cluster.nodes["n3"].process.pause();
    scene.fails_over("n3").await;
    let acks = scene.load.ack_count();
    scene.cluster.nodes["n3"].process.resume();
    scene
        .load
        .acknowledges(CHANGE, 200, "with it awake", |_| true)
        .await;
    scene.cluster.adopted(RING).await;
    scene.everybody_caught_up(acks).await;
    let outcome = scene.end().await;
    assert!(outcome.acks.len() > 600, "{}", outcome.figures());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_successor_and_the_leader_die_during_concurrent_batches() {
    let mut scene = Scene::start().await;
    let cluster = &mut scene.cluster;
    let refused = cluster
        .annulus(&["ring", "liveness", RING, "--down-after", "1s"])
        .await;
    assert!(
        refused.code != 0 && refused.stderr.contains("2 s to 1 h"),
        "{refused:?}"
    );
    // The frozen successor must stay up, so that its batches keep starting.
    set_down_time(cluster, "1h").await;
    assert_eq!(cluster.show(RING).await["down_ms"], "3600000");
    let leader = cluster.leader().await;
    let before = owned(&scene.timeline.snapshot(), "n1").len();
    cluster.nodes["n2"].process.pause();
    let _ = cluster
        .annulus(&["node", "maintain", RING, "n1", "--for", "10m", "--accept"])
        .await
        .done();
    scene
        .timeline
        .until(CHANGE, "the healthy pair's handover", |snapshot| {
            owned(snapshot, "n1").len() < before
        })
        .await;
    assert!(
        !owned(&scene.timeline.snapshot(), "n1").is_empty(),
        "the slots for n2 cannot have moved"
    );

    cluster.servers[leader].kill().await;
    cluster
        .nodes
        .get_mut("n2")
        .expect("a node")
        .process
        .kill()
        .await;
    cluster.servers[leader].start();
    cluster.leader().await;
    let before = scene.timeline.snapshot();
    set_down_time(cluster, "8s").await;
    scene.loses_slots("n2", &before).await;
    scene
        .timeline
        .until(CHANGE, "the rest of the handover", |snapshot| {
            owned(snapshot, "n1").is_empty()
        })
        .await;
    scene.cluster.nodes.get_mut("n2").unwrap().process.start();
    scene.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_party_dies_during_concurrent_handovers() {
    let mut scene = Scene::start().await;
    let (cluster, before) = (&mut scene.cluster, scene.timeline.snapshot());
    set_down_time(cluster, "1h").await;
    // Frozen successors confirm nothing, which keeps the batches open.
    for successor in ["n2", "n3"] {
        cluster.nodes[successor].process.pause();
    }
    let maintain = ["node", "maintain", RING, "n1", "--for", "10m", "--accept"];
    let _ = cluster.annulus(&maintain).await.done();
    kill_during_batches(cluster, "handover", "n1", "n3").await;
    cluster.nodes["n2"].process.resume();
    for node in ["n1", "n3"] {
        cluster.nodes.get_mut(node).unwrap().process.start();
    }
    scene.loses_slots("n1", &before).await;
    scene.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_party_dies_during_concurrent_failovers() {
    let mut scene = Scene::start().await;
    let (cluster, before) = (&mut scene.cluster, scene.timeline.snapshot());
    set_down_time(cluster, "1h").await;
    cluster.nodes["n1"].process.pause();
    until(SOON, "n1 to miss heartbeats for 10 s", || async {
        let n1 = cluster.show(RING).await["nodes"][0].take();
        let heard = &n1["heard_ms_ago"];
        (heard.is_null() || wide(heard) >= 10_000)
            .then_some(())
            .ok_or_else(|| n1.to_string())
    })
    .await;
    // Now n1 goes down at once. n3 stays up but fences nothing, which keeps the batches open.
    cluster.nodes["n3"].process.pause();
    set_down_time(cluster, "10s").await;
    kill_during_batches(cluster, "failover", "n1", "n3").await;
    cluster.nodes.get_mut("n3").unwrap().process.start();
    scene.loses_slots("n1", &before).await;
    scene.cluster.nodes.get_mut("n1").unwrap().process.start();
    scene.end().await;
}

async fn set_down_time(cluster: &Cluster, time: &str) {
    let _ = cluster
        .annulus(&["ring", "liveness", RING, "--down-after", time])
        .await
        .done();
}

/// Kills the leader and both nodes while their batch and another of this kind are open, and
/// restarts the server. The followers are frozen from the check to the kills, so no batch can end.
async fn kill_during_batches(cluster: &mut Cluster, kind: &str, owner: &str, successor: &str) {
    let are_open = |status: Value| {
        let text = status.to_string();
        let prefix = format!("{kind} batch");
        let mut batches = text.split('"').filter(|line| line.starts_with(&prefix));
        let open = status["batches"].as_u64() > Some(1)
            && batches.any(|batch| batch.contains(owner) && batch.contains(successor));
        if open { Ok(()) } else { Err(text) }
    };
    let followers = |leader: usize| [1, 2].map(|offset| (leader + offset) % 3);
    let leader = until(SOON, format!("several {kind} batches"), || async {
        let leader = cluster.leader().await;
        are_open(cluster.show(RING).await)?;
        let followers = followers(leader).map(|at| &cluster.servers[at]);
        followers.into_iter().for_each(Process::pause);
        let show = ["ring", "show", RING, "--local", "-o", "json"];
        let local = cluster
            .annulus_at(&cluster.endpoints[leader..=leader], &show)
            .await;
        are_open(local.json()).inspect_err(|_| followers.into_iter().for_each(Process::resume))?;
        Ok(leader)
    })
    .await;
    cluster.servers[leader].kill().await;
    for node in [owner, successor] {
        cluster
            .nodes
            .get_mut(node)
            .expect("a node")
            .process
            .kill()
            .await;
    }
    for follower in followers(leader) {
        cluster.servers[follower].resume();
    }
    cluster.servers[leader].start();
}
