//! Requests two membership changes at once in each of four rings, and kills the leader while each ring is
//! in a transition.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use annulus_ring::{Handle, MemberState, Snapshot, Zone};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, RingPlan},
    command::CommandOutput,
    history::servers_agree,
    load::{Load, Plan},
    timeline::{StoredEpochs, Timeline},
    wait::until,
};
use serde_json::Value;

/// A change request must be answered within this time, without waiting for the other change.
const RESPONSE_LIMIT: Duration = Duration::from_secs(10);
/// A copy rate, in bytes per second, that makes copies last long enough for the kill to interrupt them.
const THROTTLE: u64 = 30_000;
const VALUE_BYTES: usize = 1_000;
/// How often the test may kill the leader to interrupt a transition in every ring. One kill is enough unless
/// a ring finishes its transition before the last ring starts its own.
const MAX_KILLS: usize = 3;

const THREE: &[(&str, &str)] = &[("a", "z1"), ("b", "z2"), ("c", "z3")];
const FOUR: &[(&str, &str)] = &[("a", "z1"), ("b", "z2"), ("c", "z3"), ("d", "z1")];
const SIX: &[(&str, &str)] = &[
    ("a", "z1"),
    ("b", "z2"),
    ("c", "z3"),
    ("d", "z1"),
    ("e", "z2"),
    ("f", "z3"),
];

/// A ring and the two changes that are requested of it at once.
struct Case {
    ring: &'static str,
    initial: &'static [(&'static str, &'static str)],
    joiners: &'static [(&'static str, &'static str)],
    changes: [(&'static str, &'static str); 2],
    /// How many of the two changes must be accepted.
    accepted: usize,
}

const CASES: [Case; 4] = [
    Case {
        ring: "join-join",
        initial: THREE,
        joiners: &[("e", "z1"), ("f", "z2")],
        changes: [("join", "e"), ("join", "f")],
        accepted: 2,
    },
    Case {
        ring: "drain-drain",
        initial: SIX,
        joiners: &[],
        changes: [("drain", "a"), ("drain", "b")],
        accepted: 2,
    },
    Case {
        ring: "join-drain",
        initial: FOUR,
        joiners: &[("e", "z1")],
        changes: [("join", "e"), ("drain", "a")],
        accepted: 2,
    },
    // Each drain is legal alone; both together would leave two nodes for three replicas.
    Case {
        ring: "one-of-two",
        initial: FOUR,
        joiners: &[],
        changes: [("drain", "a"), ("drain", "d")],
        accepted: 1,
    },
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn concurrent_changes_are_answered_promptly_and_accepted_ones_survive_a_leader_crash() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let mut running = Vec::new();
    for case in &CASES {
        cluster.create_ring(RingPlan::small(case.ring)).await;
        for (name, zone) in case.initial.iter().chain(case.joiners) {
            let throttle = Some(THROTTLE);
            add(
                &mut cluster,
                &NodePlan {
                    ring: case.ring,
                    name,
                    zone,
                    throttle,
                    ..NodePlan::default()
                },
            );
        }
        let names: Vec<&str> = case
            .initial
            .iter()
            .chain(case.joiners)
            .map(|(name, _)| *name)
            .collect();
        cluster.registered(case.ring, &names).await;
        let mut found = vec!["ring", "bootstrap", case.ring];
        found.extend(&names[..case.initial.len()]);
        let _ = cluster.annulus(&found).await.done();
        let timeline = Timeline::watch(&cluster, case.ring, 1).await;
        let plan = Plan {
            writers: 4,
            keys: 100,
            writes_per_s: 150,
            value_bytes: VALUE_BYTES,
        };
        let load = Load::start(cluster.client(case.ring).await, plan);
        running.push((timeline, load));
    }
    for (_, load) in &running {
        load.acknowledges(CHANGE_TIMEOUT, 200, "before anything moves", |_| true)
            .await;
    }

    let mut accepted = Vec::new();
    for case in &CASES {
        accepted.push(request_both(&cluster, case).await);
    }
    let rings = CASES.iter().map(|case| case.ring);
    let timelines = running.iter().map(|(timeline, _)| timeline);
    let mut spared: Vec<(&str, &Timeline)> = rings.zip(timelines).collect();
    for _ in 0..MAX_KILLS {
        spared = kill_leader_during_transitions(&mut cluster, spared).await;
        if spared.is_empty() {
            break;
        }
    }
    let spared: Vec<&str> = spared.iter().map(|(ring, _)| *ring).collect();
    assert!(spared.is_empty(), "no leader died while {spared:?} moved");

    for ((case, changes), (timeline, load)) in CASES.iter().zip(accepted).zip(running) {
        for change in changes {
            cluster.change_is(case.ring, change, "done").await;
        }
        let outcome = load.stop().await;
        outcome.read_back_and_check().await;
        timeline.check_history();
        servers_agree(&cluster.endpoints, case.ring).await;
        let stored = StoredEpochs::read(&cluster.endpoints[0], case.ring).await;
        stored
            .snapshots()
            .for_each(|snapshot| assert_valid_placement(snapshot));
        println!("{}: {}", case.ring, outcome.figures());
    }
    cluster.assert_no_panics();
}

/// Kills the leader while these rings are in a transition. Returns the rings whose transition ended
/// before the kill.
async fn kill_leader_during_transitions<'a>(
    cluster: &mut Cluster,
    rings: Vec<(&'a str, &'a Timeline)>,
) -> Vec<(&'a str, &'a Timeline)> {
    for (ring, timeline) in &rings {
        let what = format!("a transition of {ring}");
        timeline
            .until(CHANGE_TIMEOUT, &what, |one| one.transition.is_some())
            .await;
    }
    let leader = cluster.leader().await;
    cluster.servers[leader].kill().await;
    let killed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let killed_ms = killed.expect("after 1970").as_millis();
    cluster.servers[leader].start();
    let survivor = &cluster.endpoints[(leader + 1) % cluster.endpoints.len()];
    let mut spared = Vec::new();
    for (ring, timeline) in rings {
        let moved = until(
            CHANGE_TIMEOUT,
            format!("{ring} under another leader"),
            || async {
                let stored = StoredEpochs::read(survivor, ring).await;
                let before_kill = |one: &&Arc<Snapshot>| u128::from(one.created_at_ms) <= killed_ms;
                let last = stored.snapshots().take_while(before_kill).last();
                let moved = last.is_some_and(|one| one.transition.is_some());
                // The survivor may not have applied the dead leader's last epochs yet. Trust that the kill
                // interrupted a transition only once it has an epoch from the new leader.
                match !moved || !stored.snapshots().all(|one| before_kill(&one)) {
                    true => Ok(moved),
                    false => Err("no epoch of another leader".to_owned()),
                }
            },
        )
        .await;
        println!("{ring}: its leader was killed in the middle of a transition: {moved}");
        if !moved {
            spared.push((ring, timeline));
        }
    }
    spared
}

/// Starts a node under the key `RING/NAME`, because the rings reuse node names.
fn add(cluster: &mut Cluster, plan: &NodePlan<'_>) {
    let mut node = cluster.plan(plan);
    node.process.start();
    cluster
        .nodes
        .insert(format!("{}/{}", plan.ring, plan.name), node);
}

/// Requests both changes concurrently and returns the IDs of the accepted ones.
async fn request_both(cluster: &Cluster, case: &Case) -> Vec<u64> {
    let ask = async |(kind, node): (&str, &str)| {
        cluster
            .annulus(&["node", kind, case.ring, node, "--detach", "-o", "json"])
            .await
            .within(RESPONSE_LIMIT)
    };
    let [first, second] = case.changes;
    let (first, second) = tokio::join!(ask(first), ask(second));
    let answers = [first, second];
    let number = |ran: &CommandOutput| {
        (ran.code == 0).then(|| annulus_tests::cluster::json_u64(&ran.json()["change_id"]))
    };
    let accepted: Vec<u64> = answers.iter().filter_map(number).collect();
    assert_eq!(accepted.len(), case.accepted, "{}: {answers:#?}", case.ring);
    for ran in answers.iter().filter(|ran| ran.code != 0) {
        assert_eq!(ran.code, 3, "neither accepted nor refused: {ran:#?}");
    }
    // Every accepted change is listed, even if it is still queued.
    let show = cluster.show(case.ring).await;
    let listed = |change: &u64| {
        let id = Value::from(change.to_string());
        show["changes"]
            .as_array()
            .is_some_and(|all| all.iter().any(|known| known["id"] == id))
    };
    assert!(accepted.iter().all(listed), "{show}");
    accepted
}

/// Asserts that every replica set has rf members in distinct zones, and that no draining node gains a
/// replica.
fn assert_valid_placement(snapshot: &Snapshot) {
    let zone = |handle: &Handle| -> Zone {
        snapshot
            .member_by_handle(*handle)
            .expect("a checked snapshot")
            .zone
            .clone()
    };
    let draining = |handle: &Handle| {
        let member = snapshot
            .member_by_handle(*handle)
            .expect("a checked snapshot");
        member.state == MemberState::Draining
    };
    let rf = usize::from(snapshot.layout.replication.rf);
    let founded = !snapshot.members.is_empty();
    for slot in snapshot.layout.slots.slots().filter(|_| founded) {
        let sets = snapshot.sets(slot);
        for list in [sets.old, sets.new] {
            let zones: BTreeSet<Zone> = list.iter().map(zone).collect();
            assert_eq!(
                list.len(),
                rf,
                "epoch {} slot {slot}: {list:?}",
                snapshot.epoch
            );
            assert_eq!(
                zones.len(),
                rf,
                "epoch {} slot {slot}: {list:?}",
                snapshot.epoch
            );
        }
        let planned = sets.gainers().find(|incoming| draining(incoming));
        assert_eq!(
            planned, None,
            "epoch {} slot {slot} gains a draining node",
            snapshot.epoch
        );
    }
}
