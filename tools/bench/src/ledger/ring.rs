//! A ring whose nodes run in this process, so that a benchmark can slow their disks down.

use annulus_kv::{KvClient, KvConfig, Server};
use annulus_tests::cluster::Cluster;

pub struct Ring {
    pub nodes: Vec<Server>,
    pub kv: KvClient,
}

impl Ring {
    /// Every node holds every slot.
    pub async fn start(cluster: &Cluster, name: &str, count: usize) -> Self {
        let replicas = count.to_string();
        let create = [
            "ring",
            "create",
            name,
            "--hash-tags",
            "--slot-bits",
            "6",
            "--rf",
            &replicas,
        ];
        let _ = cluster.annulus(&create).await.done();
        let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
        let mut nodes = Vec::new();
        for node in &names {
            let servers = cluster
                .endpoints
                .iter()
                .map(|server| server.parse().expect("an endpoint"));
            let config = KvConfig::new(
                cluster.dir().join(format!("{name}-{node}")),
                ([127, 0, 0, 1], 0).into(),
                name.parse().expect("a ring's name"),
                node.parse().expect("a node's name"),
                node.parse().expect("a zone's name"),
                servers.collect(),
            );
            nodes.push(Server::start(config).await.expect("a node"));
        }
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        cluster.registered(name, &names).await;
        let bootstrap = [&["ring", "bootstrap", name, "--accept"], &names[..]].concat();
        let _ = cluster.annulus(&bootstrap).await.done();
        cluster.adopted(name).await;
        let kv = KvClient::new(cluster.client(name).await);
        Self { nodes, kv }
    }

    pub async fn stop(self) {
        for node in self.nodes {
            node.shutdown().await;
        }
    }
}
