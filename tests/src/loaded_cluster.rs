//! The fixture for tests that disturb a ring: a cluster, watchers of its epochs, and a checked load.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, STARTUP_TIMEOUT, json_u64},
    command,
    history::servers_agree,
    load::{Load, Outcome, Plan},
    process::Process,
    timeline::Timeline,
    wait::until,
};

/// Longer than the gap between the epochs of consecutive handovers.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// Timeout for rebuilding a member and for the handovers that follow, on a busy machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);

/// A running cluster with watchers and a load on one of its rings.
///
/// A test ends with [`Self::stop_load`], its own checks of the data, and [`Self::check_and_stop`].
#[derive(Debug)]
pub struct LoadedCluster {
    /// The servers and data nodes.
    pub cluster: Cluster,
    /// The watchers of the ring.
    pub timeline: Timeline,
    /// The writers.
    pub load: Load,
    ring: &'static str,
    began: Instant,
}

impl LoadedCluster {
    /// Starts watchers and a load on a bootstrapped ring, and waits for `warm_up` acknowledged writes.
    pub async fn start(
        cluster: Cluster,
        ring: &'static str,
        watchers: usize,
        plan: Plan,
        warm_up: usize,
    ) -> Self {
        let began = Instant::now();
        let timeline = Timeline::watch(&cluster, ring, watchers).await;
        let load = Load::start(cluster.client(ring).await, plan);
        load.acknowledges(CHANGE_TIMEOUT, warm_up, "during the warm-up", |_| true)
            .await;
        let fixture = Self {
            cluster,
            timeline,
            load,
            ring,
            began,
        };
        fixture.note("under load");
        fixture
    }

    /// Returns the process of a data node.
    pub fn node(&mut self, name: &str) -> &mut Process {
        let node = self.cluster.nodes.get_mut(name);
        &mut node.expect("it was added").process
    }

    /// Returns the process of a server (`s1`, ..) or of a data node.
    pub fn process(&mut self, name: &str) -> &mut Process {
        match name
            .strip_prefix('s')
            .and_then(|id| id.parse::<usize>().ok())
        {
            Some(id) => &mut self.cluster.servers[id - 1],
            None => self.node(name),
        }
    }

    /// Returns the data directory of a server or node that runs in its own namespaces.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.cluster.network().disk(name).join("data")
    }

    /// Waits until `count` more writes are acknowledged.
    pub async fn wait_for_writes(&self, count: usize, what: &str) {
        self.load
            .acknowledges(CHANGE_TIMEOUT, count, what, |_| true)
            .await;
        self.note(&format!("{count} more writes acknowledged {what}"));
    }

    /// Starts a node that can join later, and waits until it has registered. `throttle` limits its copy
    /// rate in bytes per second from each source.
    pub async fn add_spare(&mut self, name: &str, zone: &str, throttle: Option<u64>) {
        self.cluster.add_node(&NodePlan {
            ring: self.ring,
            name,
            zone,
            throttle,
            ..NodePlan::default()
        });
        self.cluster.registered(self.ring, &[name]).await;
    }

    /// Requests a new weight for a member and returns the change ID.
    pub async fn set_weight(&self, node: &str, weight: &str) -> u64 {
        let args = [
            "node", "weight", self.ring, node, weight, "--detach", "-o", "json",
        ];
        until(
            STARTUP_TIMEOUT,
            format!("{node} to be given a weight"),
            || async {
                let ran = self.cluster.annulus(&args).await;
                match ran.code {
                    0 => Ok(json_u64(&ran.json()["change_id"])),
                    _ => Err(format!("{ran:?}")),
                }
            },
        )
        .await
    }

    /// Waits until there is a leader, every member is back with complete replicas, and all have adopted
    /// the newest epoch.
    pub async fn wait_until_healthy(&self) {
        self.cluster.leader().await;
        self.note("everybody is there again");
        let mut still_since = (0, Instant::now());
        until(
            RECOVERY_TIMEOUT,
            "every member to be back, and nothing to move",
            || {
                let epoch = self.timeline.snapshot().epoch.0;
                if epoch != still_since.0 {
                    still_since = (epoch, Instant::now());
                }
                let is_still = still_since.1.elapsed() > QUIET_PERIOD;
                self.check_healthy(is_still)
            },
        )
        .await;
        self.cluster.adopted(self.ring).await;
        self.note("all is well");
    }

    async fn check_healthy(&self, is_still: bool) -> Result<(), String> {
        let show = self.cluster.show(self.ring).await;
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

    /// Prints a progress line with the time since the fixture started.
    pub fn note(&self, line: &str) {
        println!("{:5.1} s  {line}", self.began.elapsed().as_secs_f64());
    }

    /// Returns the cluster status from one server's local state.
    pub async fn local_status(&self, at: usize) -> Value {
        let endpoint = [self.cluster.endpoints[at].clone()];
        let args = ["cluster", "status", "--local", "-o", "json"];
        until(
            STARTUP_TIMEOUT,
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
    pub async fn commit_changes_for(&self, time: Duration) -> (u32, u32) {
        let began = Instant::now();
        let (mut made, mut failed) = (0, 0);
        while made + failed == 0 || began.elapsed() < time {
            // This setting has no effect on the test.
            let after = format!("{}h", 1_000 + made % 2);
            let args = [
                "ring",
                "auto-remove",
                self.ring,
                "--after",
                &after,
                "--accept",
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
    pub async fn wait_for_catch_up(&self, at: usize) {
        let log_index = self.commit_and_get_log_index().await;
        until(
            STARTUP_TIMEOUT,
            format!("s{} to have entry {log_index}", at + 1),
            || async { has_entry(&self.local_status(at).await, log_index) },
        )
        .await;
    }

    async fn commit_and_get_log_index(&self) -> u64 {
        self.commit_changes_for(Duration::ZERO).await;
        let leader = self.cluster.leader().await;
        json_u64(&self.local_status(leader).await["last_log_index"])
    }

    /// Like [`Self::wait_for_catch_up`], but restarts the server whenever it exits, as a supervisor would.
    pub async fn wait_for_server_recovery(&mut self, at: usize) {
        let log_index = self.commit_and_get_log_index().await;
        let (binary, endpoint) = (
            self.cluster.binary().to_owned(),
            self.cluster.endpoints[at].clone(),
        );
        let server = &mut self.cluster.servers[at];
        until(
            CHANGE_TIMEOUT,
            format!("s{} to have entry {log_index}", at + 1),
            || {
                server.start_if_ended();
                async {
                    let args = ["cluster", "status", "--local", "-o", "json"];
                    let ran = command::run(&binary, std::slice::from_ref(&endpoint), &args).await;
                    if ran.code != 0 {
                        return Err(format!("{ran:?}"));
                    }
                    has_entry(&ran.json(), log_index)
                }
            },
        )
        .await;
    }

    /// Waits until a data node has a control stream again, restarting the node whenever it exits.
    pub async fn wait_for_node_recovery(&mut self, name: &str) {
        let (binary, endpoints) = (
            self.cluster.binary().to_owned(),
            self.cluster.endpoints.clone(),
        );
        let ring = self.ring;
        let process = self.node(name);
        until(CHANGE_TIMEOUT, format!("{name} to be linked"), || {
            process.start_if_ended();
            async {
                let args = ["node", "list", ring, "-o", "json"];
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

    /// Stops the load, prints its statistics and returns its results.
    pub async fn stop_load(&mut self) -> Outcome {
        let outcome = self.load.stop_in_place().await;
        println!("load: {}", outcome.figures());
        outcome
    }

    /// Checks the watchers' history, that the servers store the same epochs and that no process
    /// panicked, then kills the servers.
    pub async fn check_and_stop(self) {
        self.check_and_stop_without(&[]).await;
    }

    /// Like [`Self::check_and_stop`], but does not query the failed servers at the indexes in `gone`.
    pub async fn check_and_stop_without(mut self, gone: &[usize]) {
        self.timeline.check_history();
        let endpoints = self.cluster.endpoints.iter().enumerate();
        let there = endpoints.filter(|(at, _)| !gone.contains(at));
        let there: Vec<String> = there.map(|(_, endpoint)| endpoint.clone()).collect();
        let compared = servers_agree(&there, self.ring).await;
        println!("{compared} epochs equal at {} servers", there.len());
        self.cluster.assert_no_panics();
        self.cluster.kill_servers().await;
    }
}

/// Returns the host name of the server at index `at`.
#[must_use]
pub fn server_name(at: usize) -> String {
    format!("s{}", at + 1)
}

fn has_entry(status: &Value, log_index: u64) -> Result<(), String> {
    let has = json_u64(&status["freshness"]["applied_index"]);
    if has >= log_index {
        Ok(())
    } else {
        Err(format!("it has {has}"))
    }
}
