//! Kills or freezes each participant of a change at each transition step, under load. No acknowledged
//! write may be lost, no deleted key may return, and a stalled change must name the node that it waits
//! for.

use std::time::Duration;

use annulus_client::Dial;
use annulus_ring::{Handle, Snapshot, Step, Strategy};
use annulus_tests::{
    admin::{Admin, Wish},
    cluster::{CHANGE, Cluster, NodePlan, wide},
    history::servers_agree,
    layout::TOKENS,
    load::{Load, Plan},
    prober::Prober,
    timeline::Timeline,
    wait::{by_night, is_night, until},
};
use tokio::task::JoinHandle;

const RING: &str = "killed";
const GUEST: &str = "n5";
/// With all six nodes, a layout conversion takes a chain of transitions.
const NODES: [(&str, &str); 6] = [
    ("n1", "z1"),
    ("n2", "z2"),
    ("n3", "z3"),
    ("n4", "z1"),
    ("n6", "z2"),
    ("n7", "z3"),
];
const EPOCH_INTERVAL: Duration = Duration::from_millis(400);
/// How long a process stays frozen: longer than the suspect time, the down time and every request
/// deadline.
const FROZEN: Duration = Duration::from_secs(30);
/// Timeout for a change in which a frozen node fails over, reconnects and waits out its hold-down.
const RECOVERED: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Party {
    Gainer,
    Owner,
    Loser,
    Leader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    Kill,
    /// Kill the process and restart it at once.
    Restart,
    Freeze,
}

struct Scene {
    cluster: Cluster,
    timeline: Timeline,
    load: Load,
    admin: Admin,
    prober: JoinHandle<()>,
    is_member: bool,
    layout: Strategy,
    is_cache: bool,
}

impl Scene {
    async fn start() -> Self {
        Self::with_layout(Strategy::Slots, &NODES[..4]).await
    }

    /// Starts a ring with this layout. A jump ring is a cache with one replica, and the others are
    /// durable.
    async fn with_layout(layout: Strategy, nodes: &[(&str, &str)]) -> Self {
        let mut cluster = Cluster::start_paced(crate::BINARY, EPOCH_INTERVAL).await;
        let is_cache = layout == Strategy::Jump;
        let mut create = vec!["ring", "create", RING, "--layout", layout.name()];
        create.extend(["--slot-bits", "5", "--soak", "200ms", "--grace", "1s"]);
        if is_cache {
            create.extend(["--kind", "cache", "--rf", "1", "--warm-up", "1m"]);
        }
        let _ = cluster.annulus(&create).await.done();
        cluster.bootstrap(RING, nodes).await;
        cluster.add_node(&NodePlan {
            ring: RING,
            name: GUEST,
            zone: "z1",
            ..NodePlan::default()
        });
        cluster.registered(RING, &[GUEST]).await;
        let timeline = Timeline::watch(&cluster, RING, 2).await;
        let plan = Plan {
            writers: 8,
            keys: 40,
            writes_per_s: 200,
            ..Plan::default()
        };
        let load = Load::start(cluster.client(RING).await, plan);
        load.acknowledges(CHANGE, 100, "before anything moves", |_| true)
            .await;
        let prober = Prober {
            client: timeline.client().clone(),
            dial: Dial::default(),
            keys: load.acks_from(0).into_iter().map(|ack| ack.key).collect(),
            pause: Duration::from_millis(50),
            seed: 1,
            seen: timeline.seen().clone(),
        };
        let prober = tokio::spawn(async move { prober.run().await.expect("addresses") });
        Self {
            admin: cluster.admin(RING, timeline.seen()),
            cluster,
            timeline,
            load,
            prober,
            is_member: false,
            layout,
            is_cache,
        }
    }

    /// Joins the spare node, or drains it if it is a member, and injects the fault into `party` at
    /// `step`.
    async fn round(&mut self, step: Step, party: Party, harm: Harm) {
        let guest = GUEST.to_owned();
        let wish = if self.is_member {
            Wish::Drain(guest)
        } else {
            Wish::Join(guest)
        };
        self.disrupt(wish, step, party, harm).await;
        self.is_member = !self.is_member;
        if !self.is_member {
            // The drained node is removed, so it needs an empty directory to join in the next round.
            self.guest_anew().await;
        }
    }

    async fn convert(&mut self, to: Strategy, step: Step, party: Party, harm: Harm) {
        self.layout = to;
        self.disrupt(Wish::Layout(to), step, party, harm).await;
        let dump = self
            .cluster
            .annulus(&["ring", "dump", RING, "-o", "json"])
            .await;
        assert_eq!(dump.json()["strategy"], to.name());
    }

    /// Runs a change to completion, and injects the fault into `party` at `step` of its first transition.
    async fn disrupt(&mut self, wish: Wish, step: Step, party: Party, harm: Harm) {
        println!("{wish}, step {step}: {harm:?} {party:?}");
        self.guest_is_up().await;
        // The first steps may be over before the request and its repeat return.
        let (change, snapshot) = tokio::join!(
            self.admin.change(&wish),
            self.timeline.at_step(CHANGE, step)
        );
        let name = match party {
            Party::Leader => None,
            Party::Gainer | Party::Owner | Party::Loser => Some(party_of(&snapshot, party)),
        };
        match name {
            Some(name) => self.harm_node(&name, harm).await,
            None => self.harm_leader(harm).await,
        }
        self.ends(change).await;
        let _ = self.admin.look().await.expect("nothing is wrong any more");
        self.timeline.settled(&self.cluster, self.layout).await;
    }

    async fn harm_node(&mut self, name: &str, harm: Harm) {
        let process = &mut self
            .cluster
            .nodes
            .get_mut(name)
            .expect("it was added")
            .process;
        match harm {
            Harm::Kill => {
                process.kill().await;
                self.load
                    .acknowledges(CHANGE, 20, "in other ranges", |_| true)
                    .await;
                let process = &mut self
                    .cluster
                    .nodes
                    .get_mut(name)
                    .expect("it was added")
                    .process;
                process.start();
            }
            Harm::Restart => {
                process.kill().await;
                process.start();
            }
            Harm::Freeze => {
                process.pause();
                self.goes_on_or_names(name).await;
                self.cluster.nodes[name].process.resume();
            }
        }
    }

    async fn harm_leader(&mut self, harm: Harm) {
        let leader = self.cluster.leader().await;
        match harm {
            Harm::Kill => {
                self.cluster.servers[leader].kill().await;
                self.load
                    .acknowledges(CHANGE, 20, "without that leader", |_| true)
                    .await;
                self.cluster.servers[leader].start();
            }
            Harm::Restart => {
                self.cluster.servers[leader].kill().await;
                self.cluster.servers[leader].start();
            }
            Harm::Freeze => {
                self.cluster.servers[leader].pause();
                let until = tokio::time::Instant::now() + FROZEN;
                self.load
                    .acknowledges(CHANGE, 100, "while it is frozen", |_| true)
                    .await;
                tokio::time::sleep_until(until).await;
                self.cluster.servers[leader].resume();
            }
        }
    }

    /// Keeps the node frozen, and asserts that the transition either advances or reports that it waits
    /// for the node.
    async fn goes_on_or_names(&self, name: &str) {
        let until = tokio::time::Instant::now() + FROZEN;
        let mut last = (self.timeline.snapshot().epoch, tokio::time::Instant::now());
        while tokio::time::Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let snapshot = self.timeline.snapshot();
            if snapshot.epoch != last.0 {
                last = (snapshot.epoch, tokio::time::Instant::now());
            }
            // No new epoch for this long means that the transition has stalled.
            let stands_still = last.1.elapsed() > Duration::from_secs(8);
            if snapshot.transition.is_some() && stands_still {
                let show = self.cluster.show(RING).await;
                let waits = show["transition"]["waiting_for"].to_string();
                // The failover may commit while the status is fetched.
                let advanced = wide(&show["epoch"]) > snapshot.epoch.0;
                assert!(
                    advanced || waits.contains(name),
                    "stuck without naming {name}: {show}"
                );
            }
        }
    }

    async fn ends(&self, change: u64) {
        let id = change.to_string();
        until(RECOVERED, format!("change {change} to be done"), || async {
            let show = self.cluster.show(RING).await;
            let changes = show["changes"].as_array().cloned().unwrap_or_default();
            let found = changes.iter().find(|known| known["id"] == *id);
            match found.and_then(|found| found["state"].as_str()) {
                Some("done") => Ok(()),
                other => Err(format!(
                    "{other:?}; waits for {}",
                    show["transition"]["waiting_for"]
                )),
            }
        })
        .await;
        let epoch = self.timeline.snapshot().epoch;
        self.load
            .acknowledges(CHANGE, 50, "after it", |ack| ack.epoch >= epoch)
            .await;
    }

    /// Waits for the spare node's hold-down to end, because a change cannot name a node that is down.
    async fn guest_is_up(&self) {
        until(CHANGE, format!("{GUEST} to be up"), || async {
            let show = self.cluster.show(RING).await;
            let nodes = show["nodes"].as_array().cloned().unwrap_or_default();
            let down = |node: &serde_json::Value| node["node"] == GUEST && node["down"] == true;
            match nodes.iter().find(|node| down(node)) {
                None => Ok(()),
                Some(guest) => Err(guest.to_string()),
            }
        })
        .await;
    }

    async fn guest_anew(&mut self) {
        self.timeline
            .until(CHANGE, "the guest to be gone", |snapshot| {
                let guest = |member: &annulus_ring::Member| member.node_id.as_str() == GUEST;
                !snapshot.members.iter().any(guest)
            })
            .await;
        let node = self.cluster.nodes.get_mut(GUEST).expect("it was added");
        node.process.kill().await;
        std::fs::remove_dir_all(&node.data_dir).expect("its directory");
        node.process.start();
        self.cluster.registered(RING, &[GUEST]).await;
    }

    async fn end(mut self) {
        if self.is_cache {
            // A cache may lose entries, but every slot must take writes again.
            for slot in self.timeline.snapshot().layout.slots.slots() {
                self.load
                    .acknowledges(CHANGE, 1, &format!("in slot {slot}"), |ack| {
                        ack.slot == slot
                    })
                    .await;
            }
        }
        let outcome = self.load.stop().await;
        println!("load: {}", outcome.figures());
        if !self.is_cache {
            outcome.read_everything_back().await;
        }
        self.prober.abort();
        let (endpoints, timeline) = (&self.cluster.endpoints, &self.timeline);
        timeline.compare_with(endpoints, RING).await;
        timeline.rose();
        servers_agree(&self.cluster.endpoints, RING).await;
        self.cluster.nobody_panicked();
        self.cluster.kill_servers().await;
    }
}

/// Returns a node that has this role for some moving slot.
fn party_of(snapshot: &Snapshot, party: Party) -> String {
    let running = snapshot.transition.as_ref().expect("a step is seen");
    let plays = |slot| -> Option<Handle> {
        let sets = snapshot.sets(slot);
        match party {
            Party::Gainer => sets.gainers().next(),
            Party::Loser => sets.losers().next(),
            Party::Owner | Party::Leader => sets.owner(),
        }
    };
    let handle = running.target.iter().find_map(|change| plays(change.slot));
    let handle = handle.expect("every change has one");
    let member = snapshot.member_by_handle(handle).expect("a member");
    member.node_id.to_string()
}

const PARTIES: [Party; 4] = [Party::Gainer, Party::Owner, Party::Loser, Party::Leader];

fn steps() -> impl Iterator<Item = Step> {
    Step::ALL
        .into_iter()
        .take_while(|step| *step <= Step::Switched)
}

/// A normal run kills one participant per step, in rotation. A full nightly run kills each one at every
/// step.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn whoever_is_killed_at_whichever_step_nothing_is_lost() {
    let mut scene = Scene::start().await;
    let parties = by_night(1, PARTIES.len());
    for (at, step) in steps().enumerate() {
        for more in 0..parties {
            let party = PARTIES[(at + more) % PARTIES.len()];
            scene.round(step, party, Harm::Kill).await;
        }
    }
    scene.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn whoever_is_frozen_at_whichever_step_nothing_is_lost() {
    let mut scene = Scene::start().await;
    if is_night() {
        for step in steps() {
            for party in PARTIES {
                scene.round(step, party, Harm::Freeze).await;
            }
        }
    } else {
        scene.round(Step::Joint, Party::Owner, Harm::Freeze).await;
    }
    scene.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn token_and_rendezvous_rings_lose_nothing_to_kills() {
    let mut scene = Scene::with_layout(TOKENS, &NODES).await;
    let harm = Harm::Restart;
    scene.round(Step::Copying, Party::Gainer, harm).await;
    scene
        .convert(Strategy::Rendezvous, Step::Switched, Party::Leader, harm)
        .await;
    scene.round(Step::Joint, Party::Owner, harm).await;
    scene
        .convert(Strategy::Slots, Step::CatchingUp, Party::Loser, harm)
        .await;
    scene.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_jump_ring_recovers_from_kills() {
    let mut scene = Scene::with_layout(Strategy::Jump, &NODES[..3]).await;
    let harm = Harm::Restart;
    scene.round(Step::Writing, Party::Gainer, harm).await;
    scene
        .convert(TOKENS, Step::Prepared, Party::Owner, harm)
        .await;
    scene
        .convert(Strategy::Jump, Step::Verified, Party::Leader, harm)
        .await;
    scene.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "nightly: 43 changes"]
async fn nightly_durable_layouts_lose_nothing_to_a_kill_at_each_step() {
    let mut scene = Scene::with_layout(TOKENS, &NODES).await;
    let mut tour = [Strategy::Rendezvous, Strategy::Slots, TOKENS];
    for (at, step) in steps().enumerate() {
        for (leg, to) in tour.into_iter().enumerate() {
            let party = PARTIES[(at + leg) % PARTIES.len()];
            // Each failover would lengthen the hold-down that the next change waits for.
            scene.round(step, party, Harm::Restart).await;
            scene.convert(to, step, party, Harm::Restart).await;
        }
        // The two directions together cover every ordered pair of layouts.
        tour.swap(0, 1);
    }
    // An owner that was failed over gets its slots back.
    scene.round(Step::Joint, Party::Owner, Harm::Freeze).await;
    scene.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "nightly: 28 changes"]
async fn nightly_a_jump_ring_recovers_from_a_kill_at_each_step() {
    let mut scene = Scene::with_layout(Strategy::Jump, &NODES[..3]).await;
    let others = [TOKENS, Strategy::Rendezvous, Strategy::Slots];
    // With one replica there is no failover to wait for.
    let harm = Harm::Restart;
    for (at, step) in steps().enumerate() {
        let party = |round: usize| PARTIES[(at + round) % PARTIES.len()];
        scene.round(step, party(0), harm).await;
        scene
            .convert(others[at % others.len()], step, party(1), harm)
            .await;
        scene.convert(Strategy::Jump, step, party(2), harm).await;
        scene.round(step, party(3), harm).await;
    }
    scene.end().await;
}
