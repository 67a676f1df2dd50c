//! Three servers, a mover and the example's nodes.

use std::{collections::BTreeMap, path::Path};

use annulus_client::{AdminClient, admin::Read, v1};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, STARTUP_TIMEOUT},
    ports,
    process::Process,
    wait::until,
};
use tokio::net::TcpStream;

use crate::BINARY;

pub const RING: &str = "counters";
/// This node never reaches a server, so it serves and routes by its records alone.
pub const CUT_OFF: &str = "n2";

pub struct Node {
    pub process: Process,
    pub address: String,
}

pub struct Rig {
    pub mover: Process,
    pub nodes: BTreeMap<String, Node>,
    pub admin: AdminClient,
    pub cluster: Cluster,
}

pub async fn node_process(
    dir: &Path,
    servers: &[String],
    ring: &str,
    name: &str,
    address: &str,
    release: &str,
) -> Process {
    let file = dir.join(name).display().to_string();
    let mut args = Vec::from([&servers.join(","), ring, name, address, &file].map(str::to_owned));
    args.push(if name == CUT_OFF { "cut-off" } else { release }.to_owned());
    let binary = Path::new(env!("CARGO_BIN_EXE_counter_under_test"));
    let mut process = Process::new(name, binary, dir, args);
    process.start();
    listens(address).await;
    process
}

async fn listens(address: &str) {
    let connect = || async {
        TcpStream::connect(address)
            .await
            .map_err(|error| error.to_string())
    };
    until(STARTUP_TIMEOUT, format!("a node at {address}"), connect).await;
}

impl Rig {
    /// Bootstraps a ring of n1, n2 and n3 with these further flags.
    pub async fn start(flags: &str) -> Self {
        let rig = Self::with_nodes(flags, &["n1", CUT_OFF, "n3"]).await;
        rig.bootstrap().await;
        rig
    }

    /// Creates the ring, and starts and declares these nodes.
    pub async fn with_nodes(flags: &str, names: &[&str]) -> Self {
        let cluster = Cluster::start(BINARY).await;
        let endpoints = cluster.endpoints.join(",");
        let args = [
            "mover",
            "--ring",
            RING,
            "--sizes",
            "1m",
            "--endpoints",
            &endpoints,
        ]
        .map(str::to_owned);
        let mut rig = Self {
            mover: Process::new("mover", cluster.binary(), cluster.dir(), args.into()),
            nodes: BTreeMap::new(),
            admin: AdminClient::new(&cluster.endpoints).expect("valid endpoints"),
            cluster,
        };
        let _ = rig
            .run(&format!(
                "ring create {RING} --external --hash-tags {flags}"
            ))
            .await;
        rig.mover.start();
        for name in names {
            rig.add_node(name).await;
        }
        rig
    }

    pub async fn bootstrap(&self) {
        let _ = self.run(&format!("ring bootstrap {RING}")).await;
        self.settle().await;
    }

    /// Runs a command that must succeed, and returns its output.
    pub async fn run(&self, line: &str) -> String {
        let words: Vec<_> = line.split_whitespace().collect();
        let ran = self.cluster.annulus(&words).await;
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran.stdout
    }

    pub async fn add_node(&mut self, name: &str) {
        let servers = match name {
            CUT_OFF => vec![ports::free_endpoint()],
            _ => self.cluster.endpoints.clone(),
        };
        let address = ports::free_endpoint();
        let process = node_process(self.cluster.dir(), &servers, RING, name, &address, "").await;
        let _ = self
            .run(&format!(
                "node add {RING} {name} --address {address} --zone z1"
            ))
            .await;
        self.nodes
            .insert(name.to_owned(), Node { process, address });
    }

    /// Kills a node, and starts it again after `meanwhile`.
    pub async fn restart(&mut self, name: &str, meanwhile: impl FnOnce()) {
        let node = self.nodes.get_mut(name).expect("a node");
        node.process.kill().await;
        meanwhile();
        node.process.start();
        listens(&node.address).await;
    }

    /// The moves, or none while there is no leader.
    pub async fn moves(&self) -> Vec<v1::MoveStatus> {
        let ring = RING.to_owned();
        let listed = self.admin.list_moves(v1::ListMovesRequest { ring }).await;
        listed.map(|listed| listed.moves).unwrap_or_default()
    }

    /// Whether no change runs, and only deletions wait for their grace period.
    pub async fn is_settled(&self) -> bool {
        let status = self
            .admin
            .ring(&RING.parse().expect("a name"), Read::Linearizable)
            .await;
        status.is_ok_and(|status| {
            let is_open = |change: &v1::ChangeStatus| {
                matches!(
                    change.state(),
                    v1::ChangeState::Queued | v1::ChangeState::Running
                )
            };
            let moves = status.external.unwrap_or_default().moves;
            status.transition.is_none()
                && !status.changes.iter().any(is_open)
                && moves.iter().all(|waiting| waiting.state == "grace")
        })
    }

    pub async fn settle(&self) {
        until(CHANGE_TIMEOUT, "the moves to end", || async {
            match self.is_settled().await {
                true => Ok(()),
                false => Err(format!("{:?}", self.moves().await)),
            }
        })
        .await;
    }
}
