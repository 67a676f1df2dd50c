//! Acknowledged changes survive when all three servers repeatedly get SIGKILL at a random moment. SIGKILL
//! spares the OS page cache, so the control plane's own tests simulate power failures.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_tests::{
    cluster::{Cluster, RingPlan, STARTUP_TIMEOUT, json_u64},
    command,
    history::servers_agree,
    wait::{scale_for_soak, until},
};
use serde_json::Value;

/// Stop creating rings at this count, because a long soak run would exceed the limit of 256.
const RINGS: usize = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; also in long(soak)"]
async fn no_acknowledged_change_is_lost_when_all_servers_are_killed_at_any_moment() {
    let rounds = scale_for_soak(10, 200);
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster
        .bootstrap_new_ring(RingPlan::small("base"), &nodes)
        .await;
    cluster.add_nodes("base", &[("n4", "z1")]).await;
    let acked = Arc::new(Acked::default());
    let mut leaders = BTreeMap::new();
    let mut epoch = cluster.epoch("base").await;
    for round in 0..rounds {
        let operator = Operator::start(&cluster, &acked, round);
        // Kill the servers after a random number of acknowledgements in this round.
        let target = acked.count() + fastrand::usize(1..6);
        until(STARTUP_TIMEOUT, "the operator to be answered", || async {
            let count = acked.count();
            if count >= target {
                Ok(())
            } else {
                Err(format!("{count} answers, want {target}"))
            }
        })
        .await;
        cluster.kill_servers().await;
        operator.stop().await;
        cluster.start_servers();
        let leader = cluster.leader().await;
        note_leaders(&cluster, &mut leaders).await;

        let show = cluster.show("base").await;
        assert!(
            json_u64(&show["epoch"]) >= epoch,
            "round {round}: epoch fell from {epoch}: {show}"
        );
        epoch = json_u64(&show["epoch"]);
        let list = cluster
            .annulus(&["ring", "list", "-o", "json"])
            .await
            .json();
        for ring in acked.rings() {
            let there = list["rings"]
                .as_array()
                .is_some_and(|all| all.iter().any(|it| it["ring"] == *ring));
            assert!(
                there,
                "round {round}: ring {ring} was acknowledged and is gone"
            );
        }
        for (id, kind) in acked.changes() {
            let known = show["changes"]
                .as_array()
                .and_then(|all| all.iter().find(|it| it["id"] == *id.to_string()));
            let Some(known) = known else {
                panic!("round {round}: {kind} {id} is gone: {show}")
            };
            if kind == "abort" {
                assert_eq!(known["state"], "aborted", "round {round}: {known}");
            }
        }
        println!(
            "round {round}: {} acknowledged, leader s{}, epoch {epoch}",
            acked.count(),
            leader + 1
        );
    }
    servers_agree(&cluster.endpoints, "base").await;
    cluster.assert_no_panics();
}

/// Records the leader and Raft term that each server reports, and asserts that no term has two leaders.
async fn note_leaders(cluster: &Cluster, leaders: &mut BTreeMap<u64, u64>) {
    for endpoint in &cluster.endpoints {
        let at = std::slice::from_ref(endpoint);
        let ran = cluster
            .annulus_at(at, &["cluster", "status", "--local", "-o", "json"])
            .await;
        let Ok(status) = serde_json::from_str::<Value>(&ran.stdout) else {
            continue;
        };
        if let (Some(leader), term) = (status["leader_id"].as_str(), json_u64(&status["term"])) {
            let leader = leader.parse().expect("a server's number");
            let known = *leaders.entry(term).or_insert(leader);
            assert_eq!(known, leader, "two leaders in term {term}");
        }
    }
}

/// The requests that the control plane has acknowledged.
#[derive(Default)]
struct Acked {
    rings: Mutex<Vec<String>>,
    /// Maps each change ID to "join" or "weight", or to "abort" once its abort was acknowledged.
    changes: Mutex<BTreeMap<u64, &'static str>>,
    count: std::sync::atomic::AtomicUsize,
}

impl Acked {
    fn ring(&self, name: String) {
        let mut rings = self.rings.lock().expect("nobody panics holding it");
        rings.push(name);
        self.count.fetch_add(1, Ordering::AcqRel);
    }
    fn change(&self, id: u64, kind: &'static str) {
        let mut changes = self.changes.lock().expect("nobody panics holding it");
        changes.insert(id, kind);
        self.count.fetch_add(1, Ordering::AcqRel);
    }
    fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }
    fn rings(&self) -> Vec<String> {
        self.rings
            .lock()
            .expect("nobody panics while holding it")
            .clone()
    }
    fn changes(&self) -> BTreeMap<u64, &'static str> {
        self.changes
            .lock()
            .expect("nobody panics while holding it")
            .clone()
    }
}

/// A task that submits changes until it is stopped, and records only those that succeed.
struct Operator {
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<()>,
}

impl Operator {
    fn start(cluster: &Cluster, acked: &Arc<Acked>, round: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, acked) = (Arc::clone(&stop), Arc::clone(acked));
        let (binary, endpoints) = (cluster.binary().to_owned(), cluster.endpoints.clone());
        let task = tokio::spawn(async move {
            let mut open: Option<u64> = None;
            for number in 0.. {
                if stopped.load(Ordering::Acquire) {
                    return;
                }
                let run = async |args: &[&str]| {
                    let mut all = args.to_vec();
                    all.extend(["--timeout", "2s", "-o", "json"]);
                    command::run(&binary, &endpoints, &all).await
                };
                let rings = acked.rings().len();
                if number % 3 == 0 && rings >= RINGS {
                    // Use a new weight each time, because the current weight would create no change.
                    let weight = (100 + acked.count() % 900).to_string();
                    let args = ["node", "weight", "base", "n1", &weight, "--detach"];
                    let ran = run(&args).await;
                    if ran.code == 0 {
                        let change = json_u64(&ran.json()["change_id"]);
                        acked.change(change, "weight");
                    }
                } else if number % 3 == 0 {
                    let ring = format!("r{round}-{number}");
                    if run(&["ring", "create", &ring, "--slot-bits", "2"])
                        .await
                        .code
                        == 0
                    {
                        acked.ring(ring);
                    }
                } else if let Some(change) = open.take() {
                    let ran = run(&["change", "abort", "base", &change.to_string()]).await;
                    if ran.code == 0 {
                        acked.change(change, "abort");
                    }
                } else {
                    let ran = run(&["node", "join", "base", "n4", "--detach"]).await;
                    if ran.code == 0 {
                        let change = json_u64(&ran.json()["change_id"]);
                        acked.change(change, "join");
                        open = Some(change);
                    }
                }
            }
        });
        Self { stop, task }
    }

    async fn stop(self) {
        self.stop.store(true, Ordering::Release);
        let ended = tokio::time::timeout(Duration::from_secs(60), self.task).await;
        ended
            .expect("a command ends")
            .expect("the operator does not panic");
    }
}
