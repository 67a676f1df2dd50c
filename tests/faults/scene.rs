//! What every fault happens to: three servers, four data nodes, a load, and eyes on every epoch.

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
/// Of three zones; one more joins where something shall move.
pub const NODES: [(&str, &str); 4] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];
pub const GUEST: &str = "n5";
/// Room on each machine's disk; nothing here needs a quarter of it.
const DISK_BYTES: u64 = 96 << 20;
/// Between two epochs of hand-overs that follow each other less time passes.
const STILL: Duration = Duration::from_secs(2);
/// A rebuilt member, and the hand-overs after it, on a busy machine.
const WELL: Duration = Duration::from_secs(240);

/// A running cluster and all that looks at it.
pub struct Scene {
    pub cluster: Cluster,
    pub timeline: Timeline,
    pub load: Load,
    began: Instant,
}

impl Scene {
    /// A cluster under load, with each process in its own namespaces.
    pub async fn start() -> Self {
        Self::set_up("", RingPlan::small(RING)).await
    }

    /// [`Self::start`] with this configuration of the servers, and this ring.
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

    /// Its directory.
    pub fn folder(&self, name: &str) -> PathBuf {
        self.cluster.network().disk(name).join("data")
    }

    /// The machine of a server, by its index.
    pub fn server(at: usize) -> String {
        format!("s{}", at + 1)
    }

    /// `count` more writes are acknowledged.
    pub async fn goes_on(&self, count: usize, what: &str) {
        self.load.acknowledges(CHANGE, count, what, |_| true).await;
        self.note(&format!("{count} more writes acknowledged {what}"));
    }

    /// A node that may join is there.
    pub async fn guest(&mut self) {
        self.guest_that_copies(None).await;
    }

    /// [`Self::guest`], which copies no more than so many bytes a second from each source.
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

    /// Asks for another weight of a member; the change's number.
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

    /// Everybody is back: a leader, every member up and complete, and the newest epoch everywhere.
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
        // Who was down is watched for a while more, and serves meanwhile.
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

    /// The control plane as one server knows it.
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

    /// One small change after the other for so long, at least one; how many were made, and how many
    /// were not within 2 s.
    pub async fn changes_for(&self, time: Duration) -> (u32, u32) {
        let began = Instant::now();
        let (mut made, mut failed) = (0, 0);
        while made + failed == 0 || began.elapsed() < time {
            // A setting that never comes to matter here.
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

    /// What is committed from now on arrives at this server.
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

    /// [`Self::catches_up`], with a supervisor that starts it again whenever it ends.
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

    /// A data node is linked again, with a supervisor that starts it whenever it ends.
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

    /// The end of every scene: all promises hold, as seen by clients.
    pub async fn judge(self) {
        self.judge_with(&[]).await;
    }

    /// [`Self::judge`] where these servers, by index, are gone for good.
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

/// How many ranges a node owns.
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

/// Time that a fault lasts, with the load under way; it is what is measured, not waited for.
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
