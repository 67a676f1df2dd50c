//! The demo's processes: three servers, six initial nodes and one that joins later.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use annulus_cli_admin::commands::{cluster::initialize, ring::create::bootstrap_request};
use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use tokio::net::TcpStream;

use super::{
    certs::{self, Certs},
    children::{Process, free_ports, stop_all},
    plan::{self, Plan},
};
use crate::{
    exit::{Failure, Kind, Result},
    input::{Global, values::millis},
};

/// The ports of the default endpoints.
pub const DEFAULT_PORTS: [u16; 3] = [7001, 7002, 7003];
/// How long servers and nodes may take to come up.
pub const START_LIMIT: Duration = Duration::from_secs(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The demo cluster's processes and an admin client for them.
pub struct Cluster {
    servers: Vec<Process>,
    nodes: Vec<Process>,
    /// Each server's `host:port`, in order of ID.
    pub endpoints: Vec<String>,
    /// An admin client for all the servers.
    pub admin: AdminClient,
    /// The endpoints and credentials of `admin`.
    pub options: Global,
    /// Every participant's credentials.
    pub certs: Certs,
    dir: PathBuf,
}

impl Cluster {
    /// Chooses ports and prepares directories, without starting any process.
    pub fn prepare(
        global: &Global,
        dir: &Path,
        plan: &Plan,
        certs: Certs,
        well_known_ports: bool,
    ) -> Result<Self> {
        let preferred: &[u16] = if well_known_ports {
            &DEFAULT_PORTS
        } else {
            &[]
        };
        let mut ports = free_ports(plan::SERVERS as usize + plan::JOINER, preferred)?;
        let node_ports = ports.split_off(plan::SERVERS as usize);
        let mut cluster = Self::without_nodes(global, dir, &ports, certs)?;
        cluster.nodes = (1..)
            .zip(node_ports)
            .map(|(number, port)| cluster.node(number, port, plan))
            .collect();
        Ok(cluster)
    }

    /// Prepares one server for each of `ports`, without starting it.
    pub fn without_nodes(global: &Global, dir: &Path, ports: &[u16], certs: Certs) -> Result<Self> {
        let logs = dir.join("logs");
        annulus_util::create_private_dir(&logs).map_err(|error| {
            Failure::usage(
                format!("{}: {error}", logs.display()),
                "choose a writable directory",
            )
        })?;
        let endpoints: Vec<String> = ports
            .iter()
            .map(|port| format!("127.0.0.1:{port}"))
            .collect();
        let servers = (1..)
            .zip(&endpoints)
            .map(|(id, endpoint)| server(id, endpoint, dir, &logs, &certs))
            .collect();
        let options = Global {
            tls: certs.args(certs::ADMIN),
            cluster_id: None,
            ..global.at(endpoints.clone(), CALL_TIMEOUT)
        };
        let admin = options.admin()?;
        Ok(Self {
            servers,
            nodes: Vec::new(),
            endpoints,
            admin,
            options,
            certs,
            dir: dir.to_owned(),
        })
    }

    fn node(&self, number: usize, port: u16, plan: &Plan) -> Process {
        let name = node_name(number);
        let args = [
            "kv".to_owned(),
            "serve".to_owned(),
            format!("--ring={}", plan::RING),
            format!("--node={name}"),
            format!("--zone={}", plan::zone(number)),
            format!("--listen=127.0.0.1:{port}"),
            format!("--data-dir={}", self.dir.join(&name).display()),
            format!("--throttle={}", plan.throttle_bytes_per_s),
            format!("--endpoints={}", self.endpoints.join(",")),
        ];
        let args = [args.to_vec(), self.certs.flags(&name)].concat();
        Process::new(&name, &self.dir.join("logs"), args)
    }

    /// Starts the servers and initializes the cluster at the newest feature level. Returns its ID.
    pub async fn start_servers(&mut self) -> Result<String> {
        let deadline = Instant::now() + START_LIMIT;
        self.servers.iter_mut().try_for_each(Process::start)?;
        let servers: Vec<(u64, String)> = (1..).zip(self.endpoints.iter().cloned()).collect();
        for endpoint in self.endpoints.clone() {
            while TcpStream::connect(&endpoint).await.is_err() {
                let failure =
                    Failure::failed(format!("{endpoint} is not listening"), "read the logs");
                self.wait_to_retry(failure, deadline).await?;
            }
        }
        loop {
            let initialized = initialize(&self.options, &servers, None).await;
            match initialized {
                Ok(cluster_id) => return Ok(cluster_id),
                Err(failure) => self.wait_to_retry(failure, deadline).await?,
            }
        }
    }

    /// Starts the servers and the initial nodes, and bootstraps the ring.
    pub async fn bootstrap(&mut self, plan: &Plan) -> Result {
        let deadline = Instant::now() + START_LIMIT;
        self.start_servers().await?;
        let ring: RingName = plan::RING.parse().expect("a plain word is a name");
        let create = v1::CreateRingRequest {
            ring: ring.to_string(),
            slot_bits: plan.scale.slot_bits.into(),
            layout: plan.layout.name().to_owned(),
            rf: 3,
            w: 2,
            r: 2,
            hash: "xxh3-64".to_owned(),
            soak_ms: Some(millis(plan::SOAK)),
            grace_ms: Some(millis(plan::GRACE)),
            kind: "durable".to_owned(),
            ..Default::default()
        };
        while let Err(error) = self.admin.create_ring(create.clone()).await {
            self.wait_to_retry(error, deadline).await?;
        }
        // Start the nodes only now. A node whose ring does not exist yet is rejected and backs off.
        self.nodes[..plan::NODES]
            .iter_mut()
            .try_for_each(Process::start)?;
        let initial_members: Vec<NodeId> = (1..=plan::NODES)
            .map(|number| node_name(number).parse().expect("a plain word is a name"))
            .collect();
        // The bootstrap is rejected until every node has registered.
        let request = bootstrap_request(&ring, &initial_members, &Default::default());
        while let Err(error) = self.admin.found_ring(request.clone()).await {
            self.wait_to_retry(error, deadline).await?;
        }
        Ok(())
    }

    /// Sleeps before a retry. Fails instead at the deadline, on a usage error or if a child has exited.
    pub async fn wait_to_retry(
        &mut self,
        failure: impl Into<Failure>,
        deadline: Instant,
    ) -> Result {
        let failure: Failure = failure.into();
        self.check()?;
        if Instant::now() >= deadline || failure.kind() == Kind::Usage {
            return Err(failure);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Returns the leader's ID, or `None` if no leader responds.
    pub async fn leader(&self) -> Option<u64> {
        let status = self
            .admin
            .cluster_status_with(Read::Linearizable, v1::RingDetail::Omitted)
            .await
            .ok()?;
        (status.leader_id != 0).then_some(status.leader_id)
    }

    /// Fails if a process has exited unexpectedly.
    pub fn check(&mut self) -> Result {
        self.servers
            .iter_mut()
            .chain(&mut self.nodes)
            .try_for_each(Process::check)
    }

    /// Starts a further process, which stops with the nodes.
    pub fn add(&mut self, mut process: Process) -> Result {
        process.start()?;
        self.nodes.push(process);
        Ok(())
    }

    /// Starts node `number`.
    pub fn start_node(&mut self, number: usize) -> Result {
        self.nodes[number - 1].start()
    }

    /// Restarts server `id`.
    pub fn start_server(&mut self, id: u64) -> Result {
        self.servers[id as usize - 1].start()
    }

    /// SIGKILLs server `id`.
    pub async fn kill_server(&mut self, id: u64) -> Result {
        self.servers[id as usize - 1].kill().await
    }

    /// Stops node `number` gracefully.
    pub async fn stop_node(&mut self, number: usize) {
        stop_all(&mut self.nodes[number - 1..number]).await;
    }

    /// Stops all processes.
    pub async fn stop(&mut self) {
        stop_all(&mut self.nodes).await;
        stop_all(&mut self.servers).await;
    }
}

fn server(id: u64, endpoint: &str, dir: &Path, logs: &Path, certs: &Certs) -> Process {
    let name = format!("s{id}");
    let args = [
        "serve".to_owned(),
        format!("--id={id}"),
        format!("--listen={endpoint}"),
        format!("--data-dir={}", dir.join(&name).display()),
    ];
    Process::new(&name, logs, [args.to_vec(), certs.flags(&name)].concat())
}

/// The name of node `number`.
pub fn node_name(number: usize) -> String {
    format!("n{number}")
}
