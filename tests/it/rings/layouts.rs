//! Token and rendezvous rings on real processes: placement, join order and conversion.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use annulus_proto::v1::ChangeState;
use annulus_ring::{List, Slot, Snapshot, Step, Strategy};
use annulus_tests::{
    admin::AdminRequest,
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, json_u64},
    history::{SnapshotStore, servers_agree},
    layout::{TOKENS, sorted},
    load::{Load, Plan},
    timeline::Timeline,
    wait::until,
};
use serde_json::{Value, json};
use tokio::process::Command;

const RING: &str = "layouts";
const KEYS: usize = 100_000;
/// The timeout for a whole chain of transitions.
const CHAIN_TIMEOUT: Duration = Duration::from_secs(450);

struct Scenario {
    cluster: Cluster,
    timeline: Timeline,
}

impl Scenario {
    /// Registers `nodes` (name, zone, weight) and bootstraps the ring with the first `initial`.
    /// A transition stays at its last step until the test ends the soak period.
    async fn start(
        layout: Strategy,
        bits: u8,
        nodes: &[(&str, &str, u32)],
        initial: usize,
    ) -> Self {
        let mut cluster = Cluster::start_paced(crate::BINARY, Duration::from_millis(50)).await;
        let layout = layout.name();
        // Use MD5, because the reference script `walk.py` has only Python's standard library.
        let options = "--hash md5-64 --soak 1h --grace 1s";
        run(
            &cluster,
            &format!("ring create {RING} --layout {layout} --slot-bits {bits} {options}"),
        )
        .await;
        for &(name, zone, weight) in nodes {
            cluster.add_node(&NodePlan {
                ring: RING,
                name,
                zone,
                weight: Some(weight),
                ..NodePlan::default()
            });
        }
        let names: Vec<&str> = nodes.iter().map(|(name, ..)| *name).collect();
        cluster.registered(RING, &names).await;
        let initial = names[..initial].join(" ");
        run(
            &cluster,
            &format!("ring bootstrap {RING} {initial} --accept"),
        )
        .await;
        cluster.adopted(RING).await;
        let timeline = Timeline::watch(&cluster, RING, 1).await;
        Self { cluster, timeline }
    }

    /// Ends each soak period early until all changes are over, then waits until the slots are assigned as
    /// `layout` prescribes.
    async fn finish(&self, layout: Strategy) -> Arc<Snapshot> {
        use ChangeState::{Aborted, Done, Refused};
        let admin = self.cluster.admin(RING, self.timeline.seen());
        until(CHAIN_TIMEOUT, "every change to end", || async {
            let snapshot = self.timeline.snapshot();
            if snapshot
                .transition
                .as_ref()
                .is_some_and(|running| running.step == Step::Switched)
            {
                // Ignore the outcome: the request is rejected if the transition has just ended.
                admin
                    .ask(&AdminRequest::Settle, admin.client.request_id())
                    .await;
            }
            let status = admin.look().await.map_err(|error| error.to_string())?;
            for change in &status.changes {
                assert_ne!(change.state(), Refused, "{change:?}");
                if !matches!(change.state(), Done | Aborted) {
                    return Err(format!("{change:?}, {:?}", status.transition));
                }
            }
            Ok(())
        })
        .await;
        let snapshot = self.timeline.settled(&self.cluster, layout).await;
        assert_eq!(self.dump().await["strategy"], layout.name());
        snapshot
    }

    async fn dump(&self) -> Value {
        run(&self.cluster, &format!("ring dump {RING}")).await
    }

    async fn convert(&self, options: &str) -> u64 {
        let line = format!("ring convert {RING} {options} --detach");
        json_u64(&run(&self.cluster, &line).await["change_id"])
    }

    async fn history(&self) -> Vec<Arc<Snapshot>> {
        servers_agree(&self.cluster.endpoints, RING).await;
        SnapshotStore::at(&self.cluster.endpoints[0], RING)
            .all()
            .await
    }

    /// Returns the replicas to which a client routes each key, in the format of `walk.py`.
    fn routes(&self) -> Vec<String> {
        let route = |number| {
            let key = format!("key-{number}");
            let route = self
                .timeline
                .client()
                .lookup(key.as_bytes())
                .expect("a route");
            let mut nodes: Vec<_> = route
                .members()
                .map(|member| member.node_id.as_str())
                .collect();
            nodes[1..].sort_unstable();
            nodes.join(" ")
        };
        (0..KEYS).map(route).collect()
    }

    /// Compares the client's routes with those of `walk.py`, which gets only the tokens, zones and slot
    /// count.
    async fn assert_script_agrees(&self) {
        let routes = self.routes();
        let dump = self.dump().await;
        let members = array(&dump["members"]).iter().map(|member| {
            json!({ "node": member["node"], "zone": member["zone"], "tokens": array(&member["tokens"]) })
        });
        let ring =
            json!({ "slots": array(&dump["ranges"]).len(), "members": Vec::from_iter(members) });
        let file = self.cluster.dir().join("tokens.json");
        std::fs::write(&file, ring.to_string()).expect("a writable directory");
        let output = Command::new("python3")
            .args(["-c", include_str!("layouts/walk.py")])
            .arg(file)
            .arg(KEYS.to_string())
            .output()
            .await
            .expect("this test needs python3");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_same_routes(&routes, &Vec::from_iter(printed.lines().map(str::to_owned)));
    }

    /// The slots that a plan for `change` says will move.
    async fn planned_diff(&self, change: &str) -> BTreeSet<Slot> {
        let plan = run(&self.cluster, &format!("plan make {RING} {change}")).await;
        let plan = json_u64(&plan["plan"]);
        let export = run(&self.cluster, &format!("plan export {RING} {plan}")).await;
        let slot =
            |list: &Value| Slot(serde_json::from_value(list["slot"].clone()).expect("a slot"));
        array(&export["lists"]).iter().map(slot).collect()
    }
}

async fn run(cluster: &Cluster, line: &str) -> Value {
    let args: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
    cluster.annulus(&args).await.json()
}

fn array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn replica_sets(snapshot: &Snapshot) -> Vec<List> {
    let table = &snapshot.layout.slots;
    table.slots().map(|slot| sorted(table.list(slot))).collect()
}

fn assert_same_routes(one: &[String], other: &[String]) {
    assert_eq!((one.len(), other.len()), (KEYS, KEYS));
    for (number, (one, other)) in one.iter().zip(other).enumerate() {
        assert_eq!(one, other, "key-{number}");
    }
}

async fn join_and_drain(bits: u8) {
    let nodes = [
        ("n1", "z1", 100),
        ("n2", "z2", 100),
        ("n3", "z3", 100),
        ("n4", "z1", 50),
        ("n5", "z4", 150),
        ("n6", "z2", 100),
    ];
    let scenario = Scenario::start(TOKENS, bits, &nodes, 5).await;
    let mut before = scenario.finish(TOKENS).await;
    let dump = scenario.dump().await;
    let counts = array(&dump["members"])
        .iter()
        .map(|member| array(&member["tokens"]).len());
    assert_eq!(Vec::from_iter(counts), [256, 256, 256, 128, 384]);
    scenario.assert_script_agrees().await;

    for (kind, node) in [("join", "n6"), ("drain", "n1")] {
        let diff = scenario.planned_diff(&format!("{kind} {node}")).await;
        assert!((1..1 << bits).contains(&diff.len()), "{diff:?}");
        scenario.cluster.change(kind, RING, node).await;
        let after = scenario.finish(TOKENS).await;
        scenario.assert_script_agrees().await;

        let with_node = if kind == "join" { &after } else { &before };
        let member = with_node
            .member(&node.parse().expect("a name"))
            .expect("a member");
        let table = &with_node.layout.slots;
        let held = table
            .slots()
            .filter(|slot| table.list(*slot).contains(&member.handle));
        assert_eq!(diff, held.collect(), "only the slots of {node} move");

        let mut epochs = scenario.history().await;
        epochs.retain(|snapshot| snapshot.epoch > before.epoch);
        assert!(epochs.iter().any(|snapshot| snapshot.transition.is_some()));
        // Other members must not change, because a delta resends a changed member with all its tokens.
        for other in before
            .members
            .iter()
            .filter(|other| other.handle != member.handle)
        {
            for snapshot in &epochs {
                let state = snapshot.member(&other.node_id).map(|member| member.state);
                assert_eq!(state, Some(other.state), "{kind} changed {}", other.node_id);
            }
        }
        for slot in table.slots().filter(|slot| !diff.contains(slot)) {
            let original = before.layout.slots.list(slot);
            for snapshot in &epochs {
                let sets = snapshot.sets(slot);
                assert_eq!(
                    (sets.owner(), sorted(sets.old), sets.gainers().count()),
                    (Some(original[0]), sorted(original), 0),
                    "{kind} moved slot {slot} at epoch {}",
                    snapshot.epoch
                );
            }
        }
        before = after;
    }
    scenario.cluster.assert_no_panics();
}

async fn join_orders(bits: u8) {
    // Three replicas in two zones, so that the walk needs a second round.
    let mut nodes = [
        ("n1", "z1", 100),
        ("n2", "z2", 100),
        ("n3", "z1", 50),
        ("n4", "z2", 150),
        ("n5", "z1", 100),
    ];
    for layout in [TOKENS, Strategy::Rendezvous] {
        let grow = async |nodes: [(&str, &str, u32); 5]| {
            let scenario = Scenario::start(layout, bits, &nodes, 3).await;
            for (name, ..) in &nodes[3..] {
                scenario.cluster.change("join", RING, name).await;
                scenario.finish(layout).await;
            }
            scenario.cluster.assert_no_panics();
            scenario
        };
        let forward = grow(nodes);
        nodes.reverse();
        let (one, other) = tokio::join!(forward, grow(nodes));
        assert_same_routes(&one.routes(), &other.routes());
        if layout == TOKENS {
            one.assert_script_agrees().await;
        }
    }
}

/// Aborts a conversion in its second transition, then runs `conversions` to their end.
async fn convert_under_load(bits: u8, conversions: &[(&str, Strategy)]) {
    // With two nodes per zone, a conversion replaces all replicas of about one slot in eight.
    let nodes = [
        ("n1", "z1", 100),
        ("n2", "z2", 100),
        ("n3", "z3", 100),
        ("n4", "z1", 100),
        ("n5", "z2", 100),
        ("n6", "z3", 100),
    ];
    let scenario = Scenario::start(Strategy::Slots, bits, &nodes, 6).await;
    let Scenario { cluster, timeline } = &scenario;
    let original = replica_sets(&*timeline.newest(cluster).await);
    let plan = Plan {
        writers: 8,
        keys: 40,
        writes_per_s: 200,
        ..Plan::default()
    };
    let load = Load::start(cluster.client(RING).await, plan);
    let writes_at = async |snapshot: &Snapshot| {
        load.acknowledges(CHANGE_TIMEOUT, 100, "at the newest epoch", |ack| {
            ack.epoch >= snapshot.epoch
        })
        .await;
    };
    writes_at(&timeline.snapshot()).await;

    let change = scenario.convert("--layout tokens").await;
    let first = timeline.at_step(CHAIN_TIMEOUT, Step::Switched).await;
    for slot in first.layout.slots.slots() {
        assert!(first.sets(slot).gainers().count() <= 1, "slot {slot}");
    }
    let first = first.transition.as_ref().expect("it is running").id;
    run(cluster, &format!("change settle {RING}")).await;
    let second = timeline
        .until(
            CHAIN_TIMEOUT,
            "the second transition to switch",
            |snapshot| {
                let running = snapshot.transition.as_ref();
                running.is_some_and(|running| running.id != first && running.step == Step::Switched)
            },
        )
        .await;
    assert_ne!(replica_sets(&second), original);
    writes_at(&second).await;
    run(cluster, &format!("change abort {RING} {change} --detach")).await;
    let restored = scenario.finish(Strategy::Slots).await;
    cluster.change_is(RING, change, "aborted").await;
    assert_eq!(replica_sets(&restored), original);
    writes_at(&restored).await;

    for &(options, layout) in conversions {
        let change = scenario.convert(options).await;
        let converted = scenario.finish(layout).await;
        cluster.change_is(RING, change, "done").await;
        writes_at(&converted).await;
    }

    let outcome = load.stop().await;
    println!("load: {}", outcome.figures());
    assert_eq!(outcome.unknown, 0, "every write has a known outcome");
    outcome.read_back_and_check().await;
    for snapshot in scenario.history().await {
        for slot in snapshot.layout.slots.slots() {
            let (leaving, epoch) = (snapshot.sets(slot).losers().count(), snapshot.epoch);
            assert!(leaving < 3, "slot {slot} keeps no replica at epoch {epoch}");
        }
    }
    timeline.check_history();
    cluster.assert_no_panics();
}

const CONVERSIONS: [(&str, Strategy); 4] = [
    ("--layout tokens", TOKENS),
    ("--tokens 16", Strategy::Tokens { count: 16 }),
    ("--layout rendezvous", Strategy::Rendezvous),
    ("--layout slots", Strategy::Slots),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): 2^14 slots"]
async fn token_ring_routes_match_a_reference_script_and_only_planned_slots_move() {
    join_and_drain(14).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): 2^14 slots"]
async fn key_placement_does_not_depend_on_join_order() {
    join_orders(14).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn completed_and_aborted_layout_changes_lose_no_write() {
    convert_under_load(6, &CONVERSIONS[..2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): 2^14 slots"]
async fn completed_and_aborted_layout_changes_lose_no_write_at_the_default_slot_count() {
    convert_under_load(14, &CONVERSIONS).await;
}
