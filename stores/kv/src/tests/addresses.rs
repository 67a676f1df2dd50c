//! Clients and nodes recover when DNS temporarily resolves a name to the wrong node.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_client::{Dial, DialSettings};
use parking_lot::Mutex;
use tonic::transport::Endpoint;

use super::cluster::{Cluster, until};
use crate::{KvClient, KvClientConfig, server::node::Settings};

/// A fake resolver with stale DNS records, which logs the addresses that were dialed.
#[derive(Clone, Default)]
struct Dns {
    stale: Arc<Mutex<BTreeMap<String, String>>>,
    dialed: Arc<Mutex<Vec<String>>>,
}

impl Dns {
    fn dial(&self) -> Dial {
        let dns = self.clone();
        Dial::new(DialSettings::default(), move |endpoint| {
            let name = endpoint.uri().authority().unwrap().to_string();
            let address = dns.stale.lock().get(&name).cloned().unwrap_or(name);
            let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
            dns.dialed.lock().push(address);
            endpoint.connect_lazy()
        })
    }

    fn misdirect(&self, name: String, to: String) {
        self.stale.lock().insert(name, to);
    }

    fn catch_up(&self) {
        self.stale.lock().clear();
    }

    fn dialed(&self) -> Vec<String> {
        self.dialed.lock().clone()
    }

    async fn client(&self, cluster: &Cluster) -> KvClient {
        let config = KvClientConfig {
            dial: self.dial(),
            deadline: Duration::from_secs(10),
            ..KvClientConfig::default()
        };
        KvClient::with_config(cluster.client().await.ring().clone(), config)
    }
}

fn address(cluster: &Cluster, node: usize) -> String {
    cluster.snapshot.members[node].endpoint.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_resumes_after_two_replicas_swap_addresses() {
    let dns = Dns::default();
    let settings = |_| Settings {
        dial: dns.dial(),
        ..Settings::default()
    };
    let cluster = Cluster::start_with(3, 3, settings).await;
    dns.misdirect(address(&cluster, 1), address(&cluster, 2));
    dns.misdirect(address(&cluster, 2), address(&cluster, 1));
    let (key, client) = (cluster.key_of(&[0, 1, 2], 0), cluster.client().await);
    let (written, ()) = tokio::join!(client.put(&key, "v"), async {
        until("both replicas were dialed", || dns.dialed().len() >= 2).await;
        dns.catch_up();
    });
    written.unwrap();
    until("both replicas have the write", || {
        cluster.has(1, &key, b"v") && cluster.has(2, &key, b"v")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_reconnects_after_reaching_the_wrong_node_even_if_that_node_forwards() {
    let (dns, cluster) = (Dns::default(), Cluster::start(3, 3).await);
    dns.misdirect(address(&cluster, 0), address(&cluster, 1));
    let (key, client) = (cluster.key_of(&[0, 1, 2], 0), dns.client(&cluster).await);
    client.put(&key, "v").await.unwrap();
    dns.catch_up();
    let redialed = async {
        while dns.dialed().len() < 2 {
            client.get(&key).await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(30), redialed)
        .await
        .unwrap();
    assert_eq!(dns.dialed(), [1, 0].map(|node| address(&cluster, node)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_client_never_writes_to_another_cluster_with_the_same_ring() {
    let (ours, mut theirs) = tokio::join!(Cluster::start(3, 3), Cluster::start(3, 3));
    theirs.snapshot.cluster_id.0 += 1;
    theirs.publish();
    let dns = Dns::default();
    dns.misdirect(address(&ours, 0), address(&theirs, 0));
    let (key, client) = (ours.key_of(&[0, 1, 2], 0), dns.client(&ours).await);
    let error = client.put(&key, "v").await.unwrap_err();
    assert!(error.to_string().contains("belongs to cluster"), "{error}");
    dns.catch_up();
    let written = async { while client.put(&key, "v").await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(30), written)
        .await
        .unwrap();
    assert!(ours.has(0, &key, b"v"));
    assert!(!theirs.has(0, &key, b"v"));
}
