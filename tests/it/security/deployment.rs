//! The deployment for the security and monitoring tests: three servers, three nodes and a relay.

use annulus_client::{Client, Dial};
use annulus_proto::v1::{self, admin_client::AdminClient};
use annulus_security::Mode;
use annulus_tests::{
    cluster::{Cluster, NodePlan, RingPlan, STARTUP_TIMEOUT, Setup},
    dial, ports,
    process::Process,
    wait::until,
};
use tonic::transport::Channel;

use super::RING;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const RELAY: &str = "relay/edge";

#[derive(Clone)]
pub struct Daemon {
    pub identity: String,
    pub endpoint: String,
    pub metrics: String,
}

impl Daemon {
    fn new(identity: String, endpoint: &str, process: &mut Process) -> Self {
        let metrics = ports::free_endpoint();
        process.set_option("--metrics", &metrics);
        Self {
            identity,
            endpoint: endpoint.to_owned(),
            metrics,
        }
    }

    /// The sum of the series that start with `annulus_{prefix}`.
    pub fn metric(&self, prefix: &str) -> u64 {
        let page = crate::cli::daemons::get(&self.metrics, "/metrics").expect("a metrics page");
        page.lines()
            .filter_map(|line| {
                line.strip_prefix("annulus_")?
                    .strip_prefix(prefix)?
                    .rsplit_once(' ')
            })
            .map(|(_, value)| value.parse::<u64>().expect(prefix))
            .sum()
    }

    pub async fn reports(&self, prefix: &str, expected: u64) {
        until(
            STARTUP_TIMEOUT,
            format!("{prefix} = {expected} on {}", self.identity),
            || async {
                let found = self.metric(prefix);
                (found == expected).then_some(()).ok_or(found.to_string())
            },
        )
        .await;
    }

    pub async fn ready(&self) {
        until(
            STARTUP_TIMEOUT,
            format!("{} to be ready", self.identity),
            || async {
                match crate::cli::daemons::get(&self.metrics, "/readyz") {
                    Ok(page) if page.split(' ').nth(1) == Some("200") => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            },
        )
        .await;
    }
}

pub struct Deployment {
    /// The servers, then the nodes, then the relay.
    pub daemons: Vec<Daemon>,
    relay: Process,
    pub cluster: Cluster,
}

impl Deployment {
    pub async fn secure() -> Self {
        Self::start(Setup::secure()).await
    }

    pub async fn start(setup: Setup) -> Self {
        let mut cluster = Cluster::set_up(crate::BINARY, 3, setup);
        let mut daemons = Vec::new();
        for (server, endpoint) in cluster.servers.iter_mut().zip(&cluster.endpoints) {
            daemons.push(Daemon::new(
                format!("server/{}", server.name),
                endpoint,
                server,
            ));
        }
        let mut cluster = Cluster::initialize(cluster).await;
        cluster.create_ring(RingPlan::small(RING)).await;
        for name in NODES {
            let mut node = cluster.plan(&NodePlan {
                ring: RING,
                name,
                zone: name,
                ..NodePlan::default()
            });
            let identity = format!("node/{name}?ring={RING}");
            daemons.push(Daemon::new(identity, &node.endpoint, &mut node.process));
            node.process.start();
            cluster.nodes.insert(name.to_owned(), node);
        }
        cluster.registered(RING, &NODES).await;
        let _ = cluster
            .annulus(&[["ring", "bootstrap", RING], NODES].concat())
            .await
            .done();
        cluster.adopted(RING).await;

        let (listen, upstream) = (ports::free_endpoint(), cluster.endpoints.join(","));
        let args = [
            "relay",
            "--ring",
            RING,
            "--upstream",
            &upstream,
            "--listen",
            &listen,
        ];
        let mut relay = Process::new(
            "relay",
            cluster.binary(),
            cluster.dir(),
            args.map(str::to_owned).to_vec(),
        );
        cluster.secure(&mut relay, RELAY, &listen);
        daemons.push(Daemon::new(RELAY.to_owned(), &listen, &mut relay));
        relay.start();
        for daemon in &daemons {
            daemon.ready().await;
        }
        Self {
            daemons,
            relay,
            cluster,
        }
    }

    pub fn servers(&self) -> &[Daemon] {
        &self.daemons[..3]
    }

    pub fn node(&self) -> &Daemon {
        &self.daemons[3]
    }

    pub fn relay(&self) -> &Daemon {
        &self.daemons[6]
    }

    /// Iterates over the processes in the order of `daemons`.
    pub fn processes(&self) -> impl Iterator<Item = &Process> {
        self.cluster.processes().chain([&self.relay])
    }

    /// Restarts `daemons[index]` in `mode`, and waits until it is ready.
    pub async fn restart(&mut self, index: usize, mode: Mode) {
        let (pki, daemon) = (self.cluster.pki().clone(), self.daemons[index].clone());
        let process = self.process(index);
        assert!(process.stop().await.success(), "{}", process.tail());
        pki.configure(process, &daemon.identity, mode);
        process.start();
        daemon.ready().await;
    }

    /// The process of `daemons[index]`.
    pub fn process(&mut self, index: usize) -> &mut Process {
        let nodes = self
            .cluster
            .nodes
            .values_mut()
            .map(|node| &mut node.process);
        let mut processes = self
            .cluster
            .servers
            .iter_mut()
            .chain(nodes)
            .chain([&mut self.relay]);
        processes.nth(index).expect("a daemon")
    }

    /// A new connection to `daemon` as `identity`.
    pub fn channel(&self, identity: &str, daemon: &Daemon) -> Channel {
        dial::channel_as(Some(&self.cluster.pki().tls(identity)), &daemon.endpoint)
    }

    /// A client that watches through the relay.
    pub async fn client(&self) -> Client {
        let endpoint = &self.relay().endpoint;
        let dial = Dial::from(dial::credentials(endpoint));
        let client = Client::builder(RING)
            .endpoints([endpoint])
            .dial(dial)
            .connect_lazy();
        let client = client.expect("valid settings");
        client
            .ready(STARTUP_TIMEOUT)
            .await
            .expect("the relay has the ring");
        client
    }

    pub async fn status(&self) -> v1::ClusterStatus {
        until(STARTUP_TIMEOUT, "the cluster status", || async {
            let mut admin = AdminClient::new(dial::channel(&self.cluster.endpoints[0]));
            let status = admin
                .get_cluster_status(v1::ClusterStatusRequest::default())
                .await;
            status
                .map(tonic::Response::into_inner)
                .map_err(|error| error.to_string())
        })
        .await
    }

    /// Checks that no daemon panicked or logged key material.
    pub fn check_logs(&self) {
        self.cluster.assert_no_panics();
        for (daemon, process) in self.daemons.iter().zip(self.processes()) {
            let tls = self.cluster.pki().tls(&daemon.identity);
            let key = std::fs::read_to_string(&tls.files().key).expect("a key");
            let log = process.log();
            let mut forbidden = key.lines().chain(["panicked at"]);
            assert!(
                !forbidden.any(|text| log.contains(text)),
                "{}",
                process.tail()
            );
        }
    }
}

/// Waits for a log line that has all of `words`.
pub async fn logs(process: &Process, words: &[&str]) {
    until(
        STARTUP_TIMEOUT,
        format!("a log line with {words:?}"),
        || async {
            let log = process.log();
            let found = log
                .lines()
                .any(|line| words.iter().all(|word| line.contains(word)));
            found.then_some(()).ok_or_else(|| process.tail())
        },
    )
    .await;
}
