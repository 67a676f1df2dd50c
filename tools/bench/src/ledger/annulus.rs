//! Three servers, and three nodes of the ledger.

use std::{
    os::unix::fs::symlink,
    path::Path,
    time::{Duration, Instant},
};

use annulus_kv::{KvClient, TxnRequest};
use annulus_ledger::{api::TransferRequest, client::Ledger};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster},
    process::Process,
};
use futures::future::join_all;

use super::{NODE, System, VALUE, transfer};
use crate::moving;

const RING: &str = "ledger";

pub struct Annulus {
    pub cluster: Cluster,
    ledger: Ledger,
    kv: KvClient,
}

impl Annulus {
    pub async fn start(dir: &Path) -> Self {
        let (binary, node) = (dir.join(moving::ANNULUS), dir.join(NODE));
        symlink(moving::measured_binary(), &binary).expect("a link to the binary");
        symlink(std::env::current_exe().expect("this program's path"), &node)
            .expect("a link to this program");
        let mut cluster = Cluster::start(binary.to_str().expect("a UTF-8 path")).await;
        cluster.set_node_program(&node);
        let _ = cluster
            .annulus(&["ring", "create", RING, "--hash-tags"])
            .await
            .done();
        cluster
            .bootstrap(RING, &[("n1", "z1"), ("n2", "z2"), ("n3", "z3")])
            .await;
        let client = cluster.client(RING).await;
        let (ledger, kv) = (Ledger::new(client.clone()), KvClient::new(client));
        Self {
            cluster,
            ledger,
            kv,
        }
    }

    pub async fn fill_tag(&self, tag: &str, keys: usize) {
        const AT_ONCE: usize = 5_000;
        for first in (0..keys).step_by(AT_ONCE) {
            // The keys lie between those of later transfers.
            let put = |request: TxnRequest, key: usize| request.put(format!("id/{key}-"), "1");
            let request = (first..first + AT_ONCE).fold(TxnRequest::new(tag), put);
            self.kv.txn(request).await.expect("a commit");
        }
    }

    /// Kills a node, and returns the time until a transfer has succeeded in each of its tags among 256.
    pub async fn fail_over(&mut self) -> Duration {
        let is_owned = |tenant: &String| {
            let route = self.kv.ring().lookup(tenant.as_bytes()).expect("an owner");
            route.owner().node_id.as_str() == "n1"
        };
        let tenants: Vec<String> = (0..256)
            .map(|number| format!("tenant-{number}"))
            .filter(is_owned)
            .collect();
        let start = Instant::now();
        self.cluster
            .nodes
            .get_mut("n1")
            .expect("a member")
            .process
            .kill()
            .await;
        let ledger = &self.ledger;
        let served = tenants.into_iter().map(|tenant| async move {
            let request = transfer(tenant);
            while ledger.transfer(request.clone()).await.is_err() {
                assert!(start.elapsed() < CHANGE_TIMEOUT, "no failover");
            }
        });
        join_all(served).await;
        start.elapsed()
    }
}

impl System for Annulus {
    async fn transfer(&self, transfer: TransferRequest) {
        self.ledger.transfer(transfer).await.expect("a commit");
    }

    async fn put(&self, key: String) {
        self.kv
            .put(key.as_bytes(), &VALUE[..])
            .await
            .expect("a commit");
    }

    async fn get(&self, key: String) {
        assert!(
            self.kv
                .get(key.as_bytes())
                .await
                .expect("a read")
                .value
                .is_some()
        );
    }

    fn cpu(&self) -> Duration {
        self.cluster.processes().map(Process::cpu_time).sum()
    }
}
