//! A ring of one node, where no other replica can make up for a record that the store loses.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
};

use annulus_kv::{KvClient, store::Store};
use annulus_tests::{
    cluster::{Cluster, NodePlan, STARTUP_TIMEOUT, Setup},
    process::Process,
    records::{self, Record},
    wait::until_true,
};

const RING: &str = "lone";
const NODE: NodePlan<'static> = NodePlan {
    ring: RING,
    name: "n1",
    zone: "z1",
    weight: None,
    throttle: None,
    replicate_delay_ms: None,
};
pub const VALUE_BYTES: usize = 20_000;
/// 6 MB: more than two memtables, and more than one commit of a conversion.
pub const RECORDS: usize = 300;

pub struct LoneNode {
    pub process: Process,
    pub dir: PathBuf,
    pub cluster: Cluster,
    is_bootstrapped: bool,
}

impl LoneNode {
    /// Starts a server and creates the ring. The node has a 2 MiB memtable, and is not started.
    pub async fn new() -> Self {
        Self::with(Setup::default()).await
    }

    pub async fn with(setup: Setup) -> Self {
        let cluster = Cluster::set_up(crate::BINARY, 1, setup);
        let mut cluster = Cluster::initialize(cluster).await;
        cluster.set_node_option("--memory", "16MiB");
        let create = format!("ring create {RING} --slot-bits 3 --rf 1 --w 1 --r 1");
        let create = Vec::from_iter(create.split(' '));
        let _ = cluster.annulus(&create).await.done();
        let node = cluster.plan(&NODE);
        Self {
            process: node.process,
            dir: node.data_dir,
            cluster,
            is_bootstrapped: false,
        }
    }

    /// Returns a stopped node that holds [`RECORDS`] records.
    pub async fn filled() -> (Self, Vec<Record>) {
        let mut node = Self::new().await;
        let kv = node.start(&[]).await;
        let records = records::fill(&kv, 0..RECORDS, VALUE_BYTES).await;
        assert!(node.process.stop().await.success());
        (node, records)
    }

    /// Starts the node behind the command prefix `wrapper`.
    pub async fn start(&mut self, wrapper: &[String]) -> KvClient {
        let wrapper = Vec::from_iter(wrapper.iter().map(String::as_str));
        self.process.set_wrapper(&wrapper);
        start_listening(&mut self.process).await;
        if !self.is_bootstrapped {
            self.cluster.registered(RING, &[NODE.name]).await;
            let bootstrap = ["ring", "bootstrap", RING, NODE.name];
            let _ = self.cluster.annulus(&bootstrap).await.done();
            self.cluster.adopted(RING).await;
            self.is_bootstrapped = true;
        }
        KvClient::new(self.cluster.client(RING).await)
    }

    /// Asserts that the node starts on `dir`, a copy of its directory, and that the store then holds
    /// `records`. The copy gets no control plane, which would detect that it is old.
    pub async fn assert_starts_on(&self, dir: &Path, records: &[Record]) {
        let unresponsive = TcpListener::bind("127.0.0.1:0").expect("bind a loopback port");
        let endpoint = unresponsive.local_addr().expect("a bound address");
        let mut process = self.cluster.plan(&NODE).process;
        process.set_option("--endpoints", &endpoint.to_string());
        process.set_option("--data-dir", &dir.display().to_string());
        start_listening(&mut process).await;
        process.kill().await;
        assert_holds(dir, records);
    }
}

async fn start_listening(process: &mut Process) {
    process.clear_log();
    process.start();
    until_true(STARTUP_TIMEOUT, "the node to listen", || {
        assert!(process.is_running(), "{}", process.tail());
        process.log().contains("listening on")
    })
    .await;
}

/// Opens the store in `dir`, which converts a released directory, and asserts that it holds `records`.
pub fn assert_holds(dir: &Path, records: &[Record]) {
    let store = Store::open(dir).expect("open the store");
    for record in records {
        let found = store.get(record.slot, &record.key).expect("read a record");
        let found = found.unwrap_or_else(|| panic!("{:?} is lost", record.key));
        assert_eq!(found.version, record.version, "{:?}", record.key);
        let is_equal = found.value.as_ref() == Some(&record.value);
        assert!(is_equal, "{:?} has a wrong value", record.key);
    }
}

/// Whether `kv.redb` is too large to be the stub, in a directory that has [`RECORDS`] records.
pub fn has_released_format(dir: &Path) -> bool {
    let file = dir.join("kv.redb").metadata().expect("kv.redb exists");
    file.len() >= (RECORDS * VALUE_BYTES) as u64
}
