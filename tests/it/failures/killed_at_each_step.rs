//! Kills or freezes each participant of a change at each transition step, under load. No acknowledged
//! write may be lost, no deleted key may return, and a stalled change must name the node that it waits
//! for.

use std::time::Duration;

use annulus_client::Dial;
use annulus_ring::{Handle, Snapshot, Step, Strategy};
use annulus_tests::{
    admin::{Admin, AdminRequest},
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, json_u64},
    layout::TOKENS,
    load::Plan,
    loaded_cluster::LoadedCluster,
    prober::Prober,
    wait::{is_soak_run, scale_for_soak, until},
};
use tokio::task::JoinHandle;

const RING: &str = "killed";
const SPARE: &str = "n5";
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
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Party {
    Incoming,
    Owner,
    Outgoing,
    Leader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    /// Kill the process and restart it at once.
    Restart,
    Freeze,
}

/// Runs changes on a loaded cluster, and injects one fault into each.
struct FaultInjector {
    fixture: LoadedCluster,
    admin: Admin,
    prober: JoinHandle<()>,
    is_member: bool,
    layout: Strategy,
    is_cache: bool,
}

impl FaultInjector {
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
            name: SPARE,
            zone: "z1",
            ..NodePlan::default()
        });
        cluster.registered(RING, &[SPARE]).await;
        let plan = Plan {
            writers: 8,
            keys: 40,
            writes_per_s: 200,
            ..Plan::default()
        };
        let fixture = LoadedCluster::start(cluster, RING, 2, plan, 100).await;
        let (timeline, load) = (&fixture.timeline, &fixture.load);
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
            admin: fixture.cluster.admin(RING, timeline.seen()),
            fixture,
            prober,
            is_member: false,
            layout,
            is_cache,
        }
    }

    /// Joins the spare node, or drains it if it is a member, and injects the fault into `party` at
    /// `step`.
    async fn round(&mut self, step: Step, party: Party, fault: Fault) {
        let guest = SPARE.to_owned();
        let request = if self.is_member {
            AdminRequest::Drain(guest)
        } else {
            AdminRequest::Join(guest)
        };
        self.disrupt(request, step, party, fault).await;
        self.is_member = !self.is_member;
        if !self.is_member {
            // The drained node is removed, so it needs an empty directory to join in the next round.
            self.reset_spare().await;
        }
    }

    async fn convert(&mut self, to: Strategy, step: Step, party: Party, fault: Fault) {
        self.layout = to;
        self.disrupt(AdminRequest::Layout(to), step, party, fault)
            .await;
        let dump = self
            .fixture
            .cluster
            .annulus(&["ring", "dump", RING, "-o", "json"])
            .await;
        assert_eq!(dump.json()["strategy"], to.name());
    }

    /// Runs a change to completion, and injects the fault into `party` at `step` of its first transition.
    async fn disrupt(&mut self, request: AdminRequest, step: Step, party: Party, fault: Fault) {
        println!("{request}, step {step}: {fault:?} {party:?}");
        self.wait_until_spare_is_up().await;
        // Watch for the step concurrently, because it may end before `change` returns.
        let (change, snapshot) = tokio::join!(
            self.admin.change(&request),
            self.fixture.timeline.at_step(CHANGE_TIMEOUT, step)
        );
        let name = match party {
            Party::Leader => None,
            Party::Incoming | Party::Owner | Party::Outgoing => Some(party_of(&snapshot, party)),
        };
        match name {
            Some(name) => self.disrupt_node(&name, fault).await,
            None => self.disrupt_leader(fault).await,
        }
        self.ends(change).await;
        let _ = self.admin.look().await.expect("nothing is wrong any more");
        self.fixture
            .timeline
            .settled(&self.fixture.cluster, self.layout)
            .await;
    }

    async fn disrupt_node(&mut self, name: &str, fault: Fault) {
        let process = self.fixture.node(name);
        match fault {
            Fault::Kill => {
                process.kill().await;
                self.fixture
                    .load
                    .acknowledges(CHANGE_TIMEOUT, 20, "in other ranges", |_| true)
                    .await;
                let process = self.fixture.node(name);
                process.start();
            }
            Fault::Restart => {
                process.kill().await;
                process.start();
            }
            Fault::Freeze => {
                process.pause();
                self.assert_advances_or_names(name).await;
                self.fixture.cluster.nodes[name].process.resume();
            }
        }
    }

    async fn disrupt_leader(&mut self, fault: Fault) {
        let leader = self.fixture.cluster.leader().await;
        match fault {
            Fault::Kill => {
                self.fixture.cluster.servers[leader].kill().await;
                self.fixture
                    .load
                    .acknowledges(CHANGE_TIMEOUT, 20, "without that leader", |_| true)
                    .await;
                self.fixture.cluster.servers[leader].start();
            }
            Fault::Restart => {
                self.fixture.cluster.servers[leader].kill().await;
                self.fixture.cluster.servers[leader].start();
            }
            Fault::Freeze => {
                self.fixture.cluster.servers[leader].pause();
                let until = tokio::time::Instant::now() + FROZEN;
                self.fixture
                    .load
                    .acknowledges(CHANGE_TIMEOUT, 100, "while it is frozen", |_| true)
                    .await;
                tokio::time::sleep_until(until).await;
                self.fixture.cluster.servers[leader].resume();
            }
        }
    }

    /// Keeps the node frozen, and asserts that the transition either advances or reports that it waits
    /// for the node.
    async fn assert_advances_or_names(&self, name: &str) {
        let until = tokio::time::Instant::now() + FROZEN;
        let mut last = (
            self.fixture.timeline.snapshot().epoch,
            tokio::time::Instant::now(),
        );
        while tokio::time::Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let snapshot = self.fixture.timeline.snapshot();
            if snapshot.epoch != last.0 {
                last = (snapshot.epoch, tokio::time::Instant::now());
            }
            // No new epoch for this long means that the transition has stalled.
            let stands_still = last.1.elapsed() > Duration::from_secs(8);
            if snapshot.transition.is_some() && stands_still {
                let show = self.fixture.cluster.show(RING).await;
                let waits = show["transition"]["waiting_for"].to_string();
                // The failover may commit while the status is fetched.
                let advanced = json_u64(&show["epoch"]) > snapshot.epoch.0;
                assert!(
                    advanced || waits.contains(name),
                    "stuck without naming {name}: {show}"
                );
            }
        }
    }

    async fn ends(&self, change: u64) {
        let id = change.to_string();
        until(
            RECOVERY_TIMEOUT,
            format!("change {change} to be done"),
            || async {
                let show = self.fixture.cluster.show(RING).await;
                let changes = show["changes"].as_array().cloned().unwrap_or_default();
                let found = changes.iter().find(|known| known["id"] == *id);
                match found.and_then(|found| found["state"].as_str()) {
                    Some("done") => Ok(()),
                    other => Err(format!(
                        "{other:?}; waits for {}",
                        show["transition"]["waiting_for"]
                    )),
                }
            },
        )
        .await;
        let epoch = self.fixture.timeline.snapshot().epoch;
        self.fixture
            .load
            .acknowledges(CHANGE_TIMEOUT, 50, "after it", |ack| ack.epoch >= epoch)
            .await;
    }

    /// Waits for the spare node's hold-down to end, because a change cannot name a node that is down.
    async fn wait_until_spare_is_up(&self) {
        until(CHANGE_TIMEOUT, format!("{SPARE} to be up"), || async {
            let show = self.fixture.cluster.show(RING).await;
            let nodes = show["nodes"].as_array().cloned().unwrap_or_default();
            let down = |node: &serde_json::Value| node["node"] == SPARE && node["down"] == true;
            match nodes.iter().find(|node| down(node)) {
                None => Ok(()),
                Some(guest) => Err(guest.to_string()),
            }
        })
        .await;
    }

    async fn reset_spare(&mut self) {
        self.fixture
            .timeline
            .until(CHANGE_TIMEOUT, "the guest to be gone", |snapshot| {
                let guest = |member: &annulus_ring::Member| member.node_id.as_str() == SPARE;
                !snapshot.members.iter().any(guest)
            })
            .await;
        let node = self
            .fixture
            .cluster
            .nodes
            .get_mut(SPARE)
            .expect("it was added");
        node.process.kill().await;
        std::fs::remove_dir_all(&node.data_dir).expect("its directory");
        node.process.start();
        self.fixture.cluster.registered(RING, &[SPARE]).await;
    }

    async fn end(mut self) {
        if self.is_cache {
            // A cache may lose entries, but every slot must take writes again.
            for slot in self.fixture.timeline.snapshot().layout.slots.slots() {
                self.fixture
                    .load
                    .acknowledges(CHANGE_TIMEOUT, 1, &format!("in slot {slot}"), |ack| {
                        ack.slot == slot
                    })
                    .await;
            }
        }
        let outcome = self.fixture.stop_load().await;
        if !self.is_cache {
            outcome.read_back_and_check().await;
        }
        self.prober.abort();
        let (endpoints, timeline) = (&self.fixture.cluster.endpoints, &self.fixture.timeline);
        timeline.compare_with(endpoints, RING).await;
        self.fixture.check_and_stop().await;
    }
}

/// Returns a node that has this role for some moving slot.
fn party_of(snapshot: &Snapshot, party: Party) -> String {
    let running = snapshot.transition.as_ref().expect("a step is seen");
    let plays = |slot| -> Option<Handle> {
        let sets = snapshot.sets(slot);
        match party {
            Party::Incoming => sets.gainers().next(),
            Party::Outgoing => sets.losers().next(),
            Party::Owner | Party::Leader => sets.owner(),
        }
    };
    let handle = running.target.iter().find_map(|change| plays(change.slot));
    let handle = handle.expect("every change has one");
    let member = snapshot.member_by_handle(handle).expect("a member");
    member.node_id.to_string()
}

const PARTIES: [Party; 4] = [
    Party::Incoming,
    Party::Owner,
    Party::Outgoing,
    Party::Leader,
];

fn steps() -> impl Iterator<Item = Step> {
    Step::ALL
        .into_iter()
        .take_while(|step| *step <= Step::Switched)
}

/// A normal run kills one participant per step, in rotation. A full soak run kills each one at every
/// step.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; also in long(soak)"]
async fn killing_any_participant_at_any_transition_step_loses_no_write() {
    let mut injector = FaultInjector::start().await;
    let parties = scale_for_soak(1, PARTIES.len());
    for (at, step) in steps().enumerate() {
        for more in 0..parties {
            let party = PARTIES[(at + more) % PARTIES.len()];
            injector.round(step, party, Fault::Kill).await;
        }
    }
    injector.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(soak)"]
async fn freezing_any_participant_at_any_transition_step_loses_no_write() {
    let mut injector = FaultInjector::start().await;
    if is_soak_run() {
        for step in steps() {
            for party in PARTIES {
                injector.round(step, party, Fault::Freeze).await;
            }
        }
    } else {
        injector
            .round(Step::Joint, Party::Owner, Fault::Freeze)
            .await;
    }
    injector.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): 43 changes"]
async fn durable_layouts_lose_nothing_to_a_kill_at_each_step() {
    let mut injector = FaultInjector::with_layout(TOKENS, &NODES).await;
    let mut tour = [Strategy::Rendezvous, Strategy::Slots, TOKENS];
    for (at, step) in steps().enumerate() {
        for (leg, to) in tour.into_iter().enumerate() {
            let party = PARTIES[(at + leg) % PARTIES.len()];
            // Restart at once to avoid a failover, which would lengthen the hold-down before the next change.
            injector.round(step, party, Fault::Restart).await;
            injector.convert(to, step, party, Fault::Restart).await;
        }
        // Reverse the cycle of conversions, so that the test covers every ordered pair of layouts.
        tour.swap(0, 1);
    }
    // Freeze an owner until its slots fail over. The layout must return them to it afterwards.
    injector
        .round(Step::Joint, Party::Owner, Fault::Freeze)
        .await;
    injector.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): 28 changes"]
async fn a_jump_ring_recovers_from_a_kill_at_each_step() {
    let mut injector = FaultInjector::with_layout(Strategy::Jump, &NODES[..3]).await;
    let others = [TOKENS, Strategy::Rendezvous, Strategy::Slots];
    // A slot with one replica cannot fail over, so restart each killed process at once.
    let fault = Fault::Restart;
    for (at, step) in steps().enumerate() {
        let party = |round: usize| PARTIES[(at + round) % PARTIES.len()];
        injector.round(step, party(0), fault).await;
        injector
            .convert(others[at % others.len()], step, party(1), fault)
            .await;
        injector
            .convert(Strategy::Jump, step, party(2), fault)
            .await;
        injector.round(step, party(3), fault).await;
    }
    injector.end().await;
}
