//! Three servers in this process, and a child process for each node.

use std::{collections::BTreeMap, env, fs::File, num::NonZeroU64, process::Stdio, time::Duration};

use annulus_control_plane::{Config, Server};
use annulus_node::client::{AdminClient, Client, admin::Read, v1};
use tempfile::TempDir;
use tokio::{
    net::TcpListener,
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::Result;

/// Makes the demo's program run a node.
pub const NODE_VARIABLE: &str = "LEDGER_DEMO_NODE";
const RING: &str = "ledger";
const PATIENCE: Duration = Duration::from_secs(180);

pub struct Cluster {
    nodes: BTreeMap<usize, Child>,
    addresses: BTreeMap<usize, String>,
    servers: Vec<Server>,
    endpoints: Vec<String>,
    admin: AdminClient,
    dir: TempDir,
}

impl Cluster {
    pub async fn start() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let (mut servers, mut endpoints, mut members) = (Vec::new(), Vec::new(), Vec::new());
        for id in (1..=3).filter_map(NonZeroU64::new) {
            let data = dir.path().join(format!("s{id}"));
            let server = Server::start(Config::new(id, "127.0.0.1:0".parse()?, data)).await?;
            endpoints.push(server.local_addr().to_string());
            members.push((id.get(), server.local_addr().to_string().parse()?));
            servers.push(server);
        }
        let admin = AdminClient::new(&endpoints)?;
        admin.init_cluster(members).await?;
        // The soak is 10 minutes by default.
        let create = v1::CreateRingRequest {
            ring: RING.to_owned(),
            hash_tags: Some(true),
            slot_bits: 6,
            soak_ms: Some(1_000),
            ..Default::default()
        };
        admin.create_ring(create).await?;
        let (nodes, addresses) = Default::default();
        let mut cluster = Self {
            nodes,
            addresses,
            servers,
            endpoints,
            admin,
            dir,
        };
        for number in 1..=3 {
            cluster.start_node(number).await?;
        }
        let bootstrap = v1::FoundRingRequest {
            ring: RING.to_owned(),
            nodes: (1..=3).map(|number| format!("n{number}")).collect(),
            ..Default::default()
        };
        cluster.admin.found_ring(bootstrap).await?;
        Ok(cluster)
    }

    pub fn watch(&self) -> Result<Client> {
        Ok(Client::builder(RING)
            .endpoints(&self.endpoints)
            .connect_lazy()?)
    }

    /// Starts a node, and returns the ID of its join.
    pub async fn begin_join(&mut self, number: usize) -> Result<u64> {
        self.start_node(number).await?;
        let join = v1::JoinNodeRequest {
            ring: RING.to_owned(),
            node: format!("n{number}"),
            ..Default::default()
        };
        Ok(self.admin.join_node(join).await?.change_id)
    }

    pub async fn wait(&self, change: u64) -> Result {
        let change = timeout(PATIENCE, self.admin.wait_change(&RING.parse()?, change)).await??;
        match change.state() {
            v1::ChangeState::Done => Ok(()),
            state => Err(format!("the join ended as {state:?}: {}", change.reason).into()),
        }
    }

    /// Sends SIGKILL, and returns the node's number.
    pub async fn kill_owner(&mut self, tenant: &str) -> Result<usize> {
        let client = self.watch()?;
        client.ready(PATIENCE).await?;
        let number = client.lookup(tenant.as_bytes())?.owner().node_id.as_str()[1..].parse()?;
        self.nodes
            .remove(&number)
            .ok_or("the owner is not running")?
            .kill()
            .await?;
        Ok(number)
    }

    /// Returns once the node has caught up, so that another may fail.
    pub async fn restart(&mut self, number: usize) -> Result {
        self.start_node(number).await?;
        self.until(number, |node| {
            node.ready() && node.availability() == v1::Availability::Up
        })
        .await
    }

    pub async fn stop(mut self) {
        self.nodes.clear();
        for server in self.servers {
            server.shutdown().await;
        }
    }

    async fn start_node(&mut self, number: usize) -> Result {
        let free = TcpListener::bind("127.0.0.1:0").await?.local_addr()?;
        let address = self.addresses.entry(number).or_insert(free.to_string());
        let (name, zone) = (format!("n{number}"), format!("z{}", (number - 1) % 3 + 1));
        let log = self.dir.path().join(format!("{name}.log"));
        let node = Command::new(env::current_exe()?)
            .env(NODE_VARIABLE, "1")
            .args(["--endpoints", &self.endpoints.join(","), "--ring", RING])
            .args(["--node", &name, "--zone", &zone, "--listen", address])
            .arg("--data-dir")
            .arg(self.dir.path().join(&name))
            .arg("--until-stdin-closes")
            .stdin(Stdio::piped())
            .stderr(File::options().create(true).append(true).open(&log)?)
            .kill_on_drop(true)
            .spawn()?;
        self.nodes.insert(number, node);
        self.until(number, v1::NodeStatus::linked).await
    }

    async fn until(&self, number: usize, holds: fn(&v1::NodeStatus) -> bool) -> Result {
        let (ring, name) = (RING.parse()?, format!("n{number}"));
        let polls = async {
            loop {
                let status = self.admin.ring(&ring, Read::Linearizable).await?;
                if status
                    .nodes
                    .iter()
                    .any(|node| node.node_id == name && holds(node))
                {
                    return Ok(());
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(PATIENCE, polls).await.unwrap_or_else(|_| {
            let log = std::fs::read_to_string(self.dir.path().join(format!("{name}.log")))?;
            Err(format!("{name} did not come up:\n{log}").into())
        })
    }
}
