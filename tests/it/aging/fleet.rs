//! The daemons of the aging run, and the traffic through them.

use annulus_client::Client;
use annulus_kv::KvClient;
use annulus_tests::{
    cluster::{Cluster, STARTUP_TIMEOUT},
    ports,
    process::Process,
    wait::until,
};
use futures::future::join_all;

use crate::guides::{
    redis::{self, RedisNode},
    sidecar::fleet::{self as sidecar, daemon, run},
};

pub const KV_RING: &str = "kv";
pub const CACHE_RINGS: [&str; 2] = [redis::RING, sidecar::RING];
const KEYS: usize = 32;

pub struct Fleet {
    pub cluster: Cluster,
    redis: [RedisNode; 2],
    sidecars: [sidecar::Node; 2],
    haproxy: sidecar::Proxy,
    relay: Listener,
    gateway: Listener,
}

struct Listener {
    process: Process,
    address: String,
}

impl Listener {
    fn start(cluster: &Cluster, name: &str, line: &str) -> Self {
        let address = ports::free_endpoint();
        let mut process = daemon(cluster, name, &format!("{line} --listen {address}"));
        process.start();
        Self { process, address }
    }
}

impl Fleet {
    /// Each ring gets a member named after it, whose weight decides how many slots it holds.
    pub async fn start(mut cluster: Cluster) -> Self {
        let create = "ring create --slot-bits 4 --soak 0s";
        let _ = run(&cluster, &format!("{create} {KV_RING} --grace 1s"))
            .await
            .done();
        cluster.set_node_option("--memory", "16MiB");
        let nodes = [(KV_RING, "z1"), ("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
        cluster.bootstrap(KV_RING, &nodes).await;

        let members = [[redis::RING, "cache-2"], [sidecar::RING, "sessions-2"]];
        let redis = [
            redis::start(&cluster, members[0][0]).await,
            redis::start(&cluster, members[0][1]).await,
        ];
        let sidecars =
            members[1].map(|name| sidecar::Node::start(&cluster, name, "--hooks /annulus"));
        for [ring, other] in members {
            let line = format!("{create} {ring} --kind cache --rf 1 --warm-up 1m");
            let _ = run(&cluster, &line).await.done();
            cluster.registered(ring, &[ring, other]).await;
            let _ = run(&cluster, &format!("ring bootstrap {ring} {ring} {other}"))
                .await
                .done();
            cluster.adopted(ring).await;
        }
        let relay = format!(
            "relay --upstream {} --cache-dir {}",
            cluster.endpoints.join(","),
            cluster.dir().join("relay").display()
        );
        let gateway = format!("redis proxy --ring {}", redis::RING);
        Self {
            redis,
            sidecars,
            haproxy: sidecar::Proxy::start(&cluster).await,
            relay: Listener::start(&cluster, "relay", &relay),
            gateway: Listener::start(&cluster, "gateway", &gateway),
            cluster,
        }
    }

    /// A daemon that has a data directory has it under its name in the cluster's directory.
    pub fn daemons(&self) -> impl Iterator<Item = &Process> {
        (self.cluster.processes())
            .chain(self.redis.iter().map(|node| &node.agent))
            .chain(self.sidecars.iter().map(|node| &node.agent))
            .chain([
                &self.haproxy.sync,
                &self.relay.process,
                &self.gateway.process,
            ])
    }

    /// Overwrites a fixed set of keys over new connections.
    pub async fn visit(&self) {
        let relayed = Client::builder(KV_RING).endpoints([&self.relay.address]);
        let relayed = relayed.connect_lazy().expect("valid settings");
        relayed.ready(STARTUP_TIMEOUT).await.expect("a snapshot");
        let kv = &KvClient::new(self.cluster.client(KV_RING).await);
        join_all((0..KEYS).map(|key| {
            until(STARTUP_TIMEOUT, "a key to be served", move || async move {
                let bytes = key.to_be_bytes();
                kv.put(&bytes, "value")
                    .await
                    .map_err(|error| error.to_string())?;
                kv.get(&bytes).await.map_err(|error| error.to_string())?;
                match redis::ask(&self.gateway.address, &format!("SET {key} value")) {
                    Ok(reply) if reply == "+OK" => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
        }))
        .await;
    }
}
