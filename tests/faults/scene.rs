//! The cluster that the fault tests share: three servers and four data nodes under load, each in its own
//! namespaces.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use annulus_ring::Snapshot;
use annulus_tests::{
    cluster::{CHANGE, Cluster, NodePlan, RingPlan, SOON, Setup, wide},
    command,
    history::servers_agree,
    load::{Load, Plan},
    network::Network,
    process::Process,
    timeline::Timeline,
    wait::until,
};
use serde_json::Value;

pub const RING: &str = "faults";
/// The initial members and their zones. Tests that need a transition join the spare node as well.
pub const NODES: [(&str, &str); 4] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];
pub const GUEST: &str = "n5";
/// The size of each host's disk. No test needs a quarter of it.
const DISK_BYTES: u64 = 96 << 20;
/// Longer than the gap between the epochs of consecutive handovers.
const STILL: Duration = Duration::from_secs(2);
/// Timeout for rebuilding a member and for the handovers that follow, on a busy machine.
const WELL: Duration = Duration::from_secs(240);

/// A running cluster and all that looks at it.
pub struct Scene {
    pub cluster: Cluster,
    pub timeline: Timeline,
    pub load: Load,
    began: Instant,
}

impl Scene {
    /// Starts a cluster under load, with each process in its own namespaces.
    pub async fn start() -> Self {
        Self::set_up("", RingPlan::small(RING)).await
    }

    /// Like [`start`], with this server configuration and ring.
    pub async fn set_up(config: &str, ring: RingPlan<'_>) -> Self {
        let began = Instant::now();
        let setup = Setup {
            config: config.to_owned(),
            network: Some(Network::new(DISK_BYTES)),
            ..Setup::default()
        };
        let mut cluster = Cluster::start_with(crate::BINARY, setup).await;
        cluster.founded_ring(ring, &NODES).await;
        let timeline = Timeline::watch(&cluster, RING, 2).await;
        let plan = Plan {
            writers: 12,
            keys: 40,
            writes_per_s: 200,
            ..Plan::default()
        };
        let load = Load::start(cluster.client(RING).await, plan);
        load.acknowledges(CHANGE, 300, "before any fault", |_| true)
            .await;
        let scene = Self {
            cluster,
            timeline,
            load,
            began,
        };
        scene.note("under load");
        scene
    }

    /// The process of a data node.
    pub fn node(&mut self, name: &str) -> &mut Process {
        let node = self.cluster.nodes.get_mut(name);
        &mut node.expect("it was added").process
    }

    /// The process of a server (`s1`, ..) or of a data node.
    pub fn process(&mut self, name: &str) -> &mut Process {
        match name
            .strip_prefix('s')
            .and_then(|id| id.parse::<usize>().ok())
        {
            Some(id) => &mut self.cluster.servers[id - 1],
            None => self.node(name),
        }
    }

    /// Returns the data directory of a server or node.
    pub fn folder(&self, name: &str) -> PathBuf {
        self.cluster.network().disk(name).join("data")
    }

    /// Returns the host name of the server at index `at`.
    pub fn server(at: usize) -> String {
        format!("s{}", at + 1)
    }

    /// Waits until `count` more writes are acknowledged.
    pub async fn goes_on(&self, count: usize, what: &str) {
        self.load.acknowledges(CHANGE, count, what, |_| true).await;
        self.note(&format!("{count} more writes acknowledged {what}"));
    }

    /// Starts the spare node and waits until it has registered.
    pub async fn guest(&mut self) {
        self.guest_that_copies(None).await;
    }

    /// Like [`Self::guest`], with a limit on the node's copy rate in bytes per second from each source.
    pub async fn guest_that_copies(&mut self, throttle: Option<u64>) {
        self.cluster.add_node(&NodePlan {
            ring: RING,
            name: GUEST,
            zone: "z2",
            throttle,
            ..NodePlan::default()
        });
        self.cluster.registered(RING, &[GUEST]).await;
    }

    /// Requests a new weight for a member and returns the change ID.
    pub async fn weighs(&self, node: &str, weight: &str) -> u64 {
        let args = [
            "node", "weight", RING, node, weight, "--detach", "-o", "json",
        ];
        until(SOON, format!("{node} to be given a weight"), || async {
            let ran = self.cluster.annulus(&args).await;
            match ran.code {
                0 => Ok(wide(&ran.json()["change_id"])),
                _ => Err(format!("{ran:?}")),
            }
        })
        .await
    }

    /// Waits until there is a leader, every member is back with complete replicas, and all have adopted
    /// the newest epoch.
    pub async fn is_well(&self) {
        self.cluster.leader().await;
        self.note("everybody is there again");
        let mut still_since = (0, Instant::now());
        until(WELL, "every member to be back, and nothing to move", || {
            let epoch = self.timeline.snapshot().epoch.0;
            if epoch != still_since.0 {
                still_since = (epoch, Instant::now());
            }
            let is_still = still_since.1.elapsed() > STILL;
            self.is_back(is_still)
        })
        .await;
        self.cluster.adopted(RING).await;
        self.note("all is well");
    }

    async fn is_back(&self, is_still: bool) -> Result<(), String> {
        let show = self.cluster.show(RING).await;
        let nodes = show["nodes"].as_array().cloned().unwrap_or_default();
        let members = nodes.iter().filter(|node| node["member"] == true);
        // A member that was down serves again while it is still in its hold-down (`recovering`).
        let ill = |node: &&Value| node["word"] != "up" && node["word"] != "recovering";
        let ill: Vec<&Value> = members.filter(ill).collect();
        let ended = show["transition"].is_null() && show["wave"].is_null();
        if ill.is_empty() && ended && is_still && show["short_ranges"] == 0 {
            Ok(())
        } else {
            Err(format!(
                "{ill:?}, transition {}, wave {}",
                show["transition"], show["wave"]
            ))
        }
    }

    /// One line of the story, with its time.
    pub fn note(&self, line: &str) {
        println!("{:5.1} s  {line}", self.began.elapsed().as_secs_f64());
    }

    /// Returns the cluster status from one server's local state.
    pub async fn local(&self, at: usize) -> Value {
        let endpoint = [self.cluster.endpoints[at].clone()];
        let args = ["cluster", "status", "--local", "-o", "json"];
        until(
            SOON,
            format!("s{} to answer for itself", at + 1),
            || async {
                let ran = self.cluster.annulus_at(&endpoint, &args).await;
                if ran.code == 0 {
                    Ok(ran.json())
                } else {
                    Err(format!("{ran:?}"))
                }
            },
        )
        .await
    }

    /// Commits small changes one after another for `time`, and at least one. Returns how many succeeded
    /// and how many failed within their 2 s timeout.
    pub async fn changes_for(&self, time: Duration) -> (u32, u32) {
        let began = Instant::now();
        let (mut made, mut failed) = (0, 0);
        while made + failed == 0 || began.elapsed() < time {
            // This setting has no effect on the test.
            let after = format!("{}h", 1_000 + made % 2);
            let args = [
                "ring",
                "auto-remove",
                RING,
                "--after",
                &after,
                "--timeout",
                "2s",
            ];
            let ran = self.cluster.annulus(&args).await;
            match ran.code {
                0 => made += 1,
                4 | 5 => failed += 1,
                _ => panic!("{ran:#?}"),
            }
        }
        (made, failed)
    }

    /// Commits a change and waits until server `at` has applied it.
    pub async fn catches_up(&self, at: usize) {
        let wanted = self.newest_entry().await;
        until(
            SOON,
            format!("s{} to have entry {wanted}", at + 1),
            || async { has_entry(&self.local(at).await, wanted) },
        )
        .await;
    }

    async fn newest_entry(&self) -> u64 {
        self.changes_for(Duration::ZERO).await;
        let leader = self.cluster.leader().await;
        wide(&self.local(leader).await["last_log_index"])
    }

    /// Like [`Self::catches_up`], but restarts the server whenever it exits, as a supervisor would.
    pub async fn server_recovers(&mut self, at: usize) {
        let wanted = self.newest_entry().await;
        let (binary, endpoint) = (
            self.cluster.binary().to_owned(),
            self.cluster.endpoints[at].clone(),
        );
        let server = &mut self.cluster.servers[at];
        until(
            CHANGE,
            format!("s{} to have entry {wanted}", at + 1),
            || {
                server.start_if_ended();
                async {
                    let args = ["cluster", "status", "--local", "-o", "json"];
                    let ran = command::run(&binary, std::slice::from_ref(&endpoint), &args).await;
                    if ran.code != 0 {
                        return Err(format!("{ran:?}"));
                    }
                    has_entry(&ran.json(), wanted)
                }
            },
        )
        .await;
    }

    /// Waits until a data node has a control stream again, restarting the node whenever it exits.
    pub async fn node_recovers(&mut self, name: &str) {
        let (binary, endpoints) = (
            self.cluster.binary().to_owned(),
            self.cluster.endpoints.clone(),
        );
        let process = self.node(name);
        until(CHANGE, format!("{name} to be linked"), || {
            process.start_if_ended();
            async {
                let args = ["node", "list", RING, "-o", "json"];
                let ran = command::run(&binary, &endpoints, &args).await;
                let list: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
                let nodes = list["nodes"].as_array().cloned().unwrap_or_default();
                let linked = |node: &Value| node["node"] == name && node["linked"] == true;
                if nodes.iter().any(linked) {
                    Ok(())
                } else {
                    Err(format!("{ran:?}"))
                }
            }
        })
        .await;
    }

    /// Stops the load and checks every invariant that clients can observe.
    pub async fn judge(self) {
        self.judge_with(&[]).await;
    }

    /// Like [`Self::judge`], but skips the permanently failed servers at the indexes in `gone`.
    pub async fn judge_with(mut self, gone: &[usize]) {
        self.goes_on(50, "in the end").await;
        let outcome = self.load.stop().await;
        println!("load: {}", outcome.figures());
        let read = outcome.read_everything_back().await;
        println!(
            "{read} keys read back exactly: 0 lost, 0 deleted keys back, 0 ranges with two owners"
        );
        self.timeline.rose();
        let endpoints = self.cluster.endpoints.iter().enumerate();
        let there = endpoints.filter(|(at, _)| !gone.contains(at));
        let there: Vec<String> = there.map(|(_, endpoint)| endpoint.clone()).collect();
        let compared = servers_agree(&there, RING).await;
        println!("{compared} epochs equal at {} servers", there.len());
        self.cluster.nobody_panicked();
        self.cluster.kill_servers().await;
    }
}

fn has_entry(status: &Value, wanted: u64) -> Result<(), String> {
    let has = wide(&status["freshness"]["applied_index"]);
    if has >= wanted {
        Ok(())
    } else {
        Err(format!("it has {has}"))
    }
}

/// Returns the number of slots that a node owns.
pub fn owned(snapshot: &Snapshot, node: &str) -> usize {
    let handle = snapshot
        .members
        .iter()
        .find(|it| it.node_id.as_str() == node);
    let handle = handle.expect("a member").handle;
    let slots = snapshot.layout.slots.slots();
    slots
        .filter(|slot| snapshot.sets(*slot).owner() == Some(handle))
        .count()
}

/// Lets a fault persist for `time` while the load runs. The duration itself is what the test exercises.
pub async fn lasts(time: Duration) {
    let end = tokio::time::Instant::now() + time;
    until(time + SOON, "the fault to last", || async {
        let left = end.saturating_duration_since(tokio::time::Instant::now());
        if left.is_zero() {
            Ok(())
        } else {
            Err(format!("{left:?} left"))
        }
    })
    .await;
}
