//! A ring of each kind, and an operator who does only what `annulus check` and its commands print.

use std::{
    collections::BTreeMap,
    net::TcpStream,
    path::{Path, PathBuf},
    process::Stdio,
};

use annulus_kv::KvClient;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, Setup},
    command::CommandOutput,
    ports,
    process::{HOOK_SECRET, Process},
    records::{self, Record},
    wait::{until, until_true},
};
use serde_json::Value;
use tokio::process::{Child, Command};

const SIDECAR_EXAMPLE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../stores/sidecar/examples/counter.py"
);

const SMALL_DISK_BYTES: u64 = 200_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Durable,
    /// A durable ring with one replica.
    Single,
    /// A durable ring with three replicas and a write quorum of 1.
    QuorumOfOne,
    /// `kv` nodes on a cache ring with one replica.
    Cache,
    Redis,
    /// A service with sidecars on a plain cache ring.
    Sidecar,
    Exclusive,
}

pub struct Ring {
    pub cluster: Cluster,
    kind: Kind,
    /// The Redis server or service beside each node.
    services: BTreeMap<String, Child>,
    /// The node whose disk [`Self::fill_disk`] can fill.
    small_disk: Option<&'static str>,
    /// Acknowledged writes, on durable rings.
    pub written: Vec<Record>,
}

impl Ring {
    /// Bootstraps n1 to n`members`.
    pub async fn start(kind: Kind, members: usize) -> Self {
        Self::start_with(kind, members, None).await
    }

    pub async fn start_with(kind: Kind, members: usize, small_disk: Option<&'static str>) -> Self {
        let cluster =
            Cluster::initialize(Cluster::set_up(crate::BINARY, 1, Setup::default())).await;
        let (services, written) = (BTreeMap::new(), Vec::new());
        let mut ring = Self {
            cluster,
            kind,
            services,
            small_disk,
            written,
        };
        let flags = match kind {
            Kind::Durable => "",
            Kind::Single => "--rf 1",
            Kind::QuorumOfOne => "--w 1 --r 3 --safety-window 10s --accept",
            Kind::Cache | Kind::Redis | Kind::Sidecar => "--kind cache --rf 1 --warm-up 2s",
            Kind::Exclusive => "--exclusive --safety-window 5s",
        };
        ring.must(&format!(
            "ring create r --slot-bits 5 --soak 200ms --grace 1s {flags}"
        ))
        .await;
        let names = Vec::from_iter((1..=members).map(|at| format!("n{at}")));
        for name in &names {
            ring.add(name).await;
        }
        ring.cluster
            .registered("r", &Vec::from_iter(names.iter().map(String::as_str)))
            .await;
        ring.must(&format!("ring bootstrap r {}", names.join(" ")))
            .await;
        ring.must("ring liveness r --down-after 4s").await;
        ring.becomes_healthy().await;
        if matches!(kind, Kind::Durable | Kind::Single | Kind::QuorumOfOne) {
            ring.written = records::fill(&ring.kv().await, 0..100, 16).await;
        }
        ring
    }

    pub async fn kv(&self) -> KvClient {
        KvClient::new(self.cluster.client("r").await)
    }

    /// Starts a node with an empty directory. n1 and n4 share a zone, as do n2 and n5.
    pub async fn add(&mut self, name: &str) {
        let zone = format!("z{}", name[1..].parse::<u8>().expect("a numbered name") % 3);
        let plan = NodePlan {
            ring: "r",
            name,
            zone: &zone,
            ..NodePlan::default()
        };
        let mut node = self.cluster.plan(&plan);
        let port = ports::free().to_string();
        let sidecar = format!("agent --service 127.0.0.1:{port} --hooks /annulus");
        let counter = Path::new(crate::BINARY).with_file_name("examples/counter");
        let beside = match self.kind {
            Kind::Durable | Kind::Single | Kind::QuorumOfOne | Kind::Cache => None,
            Kind::Redis => Some((
                format!("redis serve --server 127.0.0.1:{port}"),
                vec![
                    "redis-server",
                    "--bind",
                    "127.0.0.1",
                    "--save",
                    "",
                    "--port",
                ],
            )),
            Kind::Sidecar => Some((sidecar, vec!["python3", SIDECAR_EXAMPLE])),
            Kind::Exclusive => Some((sidecar, vec![counter.to_str().expect("a plain path")])),
        };
        if let Some((agent, service)) = beside {
            let service = Command::new(service[0])
                .args(&service[1..])
                .arg(&port)
                .env("ANNULUS_HOOK_SECRET", HOOK_SECRET)
                .current_dir(self.cluster.dir())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .kill_on_drop(true)
                .spawn();
            self.services
                .insert(name.to_owned(), service.expect("the service starts"));
            // A Redis agent exits if its server does not listen yet.
            let listens = || TcpStream::connect(format!("127.0.0.1:{port}")).is_ok();
            until_true(CHANGE_TIMEOUT, "the service to listen", listens).await;
            let line = format!(
                "{agent} --ring r --node {name} --zone {zone} --listen {}",
                node.endpoint
            );
            let args = line.split(' ').map(str::to_owned).collect();
            node.process = Process::new(name, self.cluster.binary(), self.cluster.dir(), args);
            node.process
                .set_option("--endpoints", &self.cluster.endpoints.join(","));
            node.process
                .set_option("--data-dir", &node.data_dir.to_string_lossy());
        }
        if self.small_disk == Some(name) {
            node.process
                .set_small_disk(&node.data_dir, SMALL_DISK_BYTES);
        }
        node.process.start();
        self.cluster.nodes.insert(name.to_owned(), node);
    }

    pub fn process(&mut self, name: &str) -> &mut Process {
        &mut self
            .cluster
            .nodes
            .get_mut(name)
            .expect("a node of the test")
            .process
    }

    /// Takes the small disk below its reserve, and returns the file that does so.
    pub async fn fill_disk(&mut self) -> PathBuf {
        let name = self.small_disk.expect("a node with a small disk");
        let pid = self.process(name).pid();
        let dir = self.cluster.nodes[name].data_dir.display();
        let filler = PathBuf::from(format!("/proc/{pid}/root{dir}/filler"));
        let bytes = (SMALL_DISK_BYTES / 100 * 92).to_string();
        let filled = Command::new("fallocate")
            .args(["-l", &bytes])
            .arg(&filler)
            .status()
            .await;
        assert!(filled.expect("fallocate runs").success());
        // The node measures its space every second.
        let is_low = || {
            self.cluster.nodes[name]
                .process
                .log()
                .contains("disk space is low")
        };
        until_true(CHANGE_TIMEOUT, "the node to notice", is_low).await;
        filler
    }

    /// Ends a node and its service.
    pub async fn kill(&mut self, name: &str) {
        self.process(name).kill().await;
        self.services.remove(name);
    }

    pub async fn run(&self, line: &str) -> CommandOutput {
        self.cluster
            .annulus(&Vec::from_iter(line.split_whitespace()))
            .await
    }

    pub async fn must(&self, line: &str) {
        let _ = self.run(line).await.done();
    }

    /// Waits for a finding whose text has all of `words`, and returns its message and remedy.
    pub async fn finding(&self, code: &str, words: &[&str]) -> String {
        until(
            CHANGE_TIMEOUT,
            format!("the finding {code} with {words:?}"),
            || async {
                let ran = self.run("check -o json --stuck-after 1s").await;
                let report: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
                let findings = report["findings"].as_array().into_iter().flatten();
                let mut texts = (findings.filter(|one| one["code"] == code))
                    .map(|one| format!("{}; {}", one["message"], one["remedy"]));
                texts
                    .find(|text| words.iter().all(|word| text.contains(word)))
                    .ok_or(ran.stdout)
            },
        )
        .await
    }

    /// Runs the command in `advice` that begins with `start`. If it is refused, adds the flags that the refusal
    /// asks for. Returns those flags.
    pub async fn follow(&self, advice: &str, start: &str) -> String {
        let quoted = |text: &str, start: &str| {
            let mut parts = text.split('`').skip(1).step_by(2);
            parts.find_map(|part| Some(part.strip_prefix(start)?.to_owned()))
        };
        let rest = quoted(advice, &format!("annulus {start}"));
        let line = format!(
            "{start}{}",
            rest.unwrap_or_else(|| panic!("no {start} in {advice}"))
        );
        let mut flags = String::new();
        for _ in 0..4 {
            let ran = self.run(&format!("{line}{flags}")).await;
            if ran.code == 0 {
                return flags;
            }
            let asked = ran
                .stderr
                .split_once("retry with ")
                .and_then(|(_, next)| quoted(next, "--"));
            let asked = asked.unwrap_or_else(|| panic!("the remedy does not work: {ran:#?}"));
            flags += &format!(
                " --{}",
                asked
                    .replace("who checked, and how", "test")
                    .replace(['"', '\''], "")
            );
        }
        panic!("`{line}{flags}` is still refused");
    }

    /// Waits until `check` has no warning, and reads every acknowledged write.
    pub async fn becomes_healthy(&self) {
        self.clears_all_but(None).await;
    }

    /// As [`Self::becomes_healthy`], but an exclusive ring must go on reporting the state that `node` has lost.
    pub async fn recovers_without(&self, node: &str) {
        let remains = (self.kind == Kind::Exclusive).then_some("state_lost");
        self.clears_all_but(remains).await;
        if let Some(code) = remains {
            self.finding(code, &[node]).await;
        }
    }

    async fn clears_all_but(&self, remains: Option<&str>) {
        until(CHANGE_TIMEOUT, "check to pass", || async {
            let ran = self.run("check -o json").await;
            let report: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
            let findings = report["findings"].as_array().ok_or(ran.stderr)?;
            // One server is a finding by itself.
            let is_harmless = |one: &Value| {
                one["check"] == "quorum"
                    || one["severity"] == "notice"
                    || remains.is_some_and(|code| one["code"] == code)
            };
            let show = self.cluster.show("r").await;
            (findings.iter().all(is_harmless) && show["transition"].is_null())
                .then_some(())
                .ok_or(ran.stdout)
        })
        .await;
        if !self.written.is_empty() {
            records::assert_served(&self.kv().await, &self.written).await;
        }
        self.cluster.assert_no_panics();
    }
}
