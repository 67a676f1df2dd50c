//! Three servers with external rings, and movers that copy nothing.

use std::{path::Path, time::Duration};

use annulus_proto::v1::{self, finish_task_request::TaskResult, mover_client::MoverClient};
use annulus_test_doubles::servers::fresh_id;
use annulus_tests::{
    cluster::{Cluster, Setup},
    ports,
    wait::until,
};
use futures::{StreamExt as _, stream};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::{
    moving,
    stand_ins::{self, Admin},
    usage::Usage,
};

pub const TIMEOUT: Duration = Duration::from_secs(1_800);
/// Only the setup exceeds the default rate of mutations.
const CONFIG: &str = "[limits]\nmutations_per_second = 100000\nmutation_burst = 100000\n";

pub struct Rig {
    pub cluster: Cluster,
    /// The address of each server's metrics.
    pub metrics: Vec<String>,
    /// The leader's index in the cluster.
    pub leader: usize,
    pub admin: Admin,
    _link: TempDir,
}

impl Rig {
    pub async fn start(binary: &Path) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let link = dir.path().join(moving::ANNULUS);
        std::os::unix::fs::symlink(binary, &link).expect("a link to the binary");
        let setup = Setup {
            config: CONFIG.to_owned(),
            ..Setup::default()
        };
        let mut cluster = Cluster::set_up(link.to_str().expect("a UTF-8 path"), 3, setup);
        let mut metrics = Vec::new();
        for server in &mut cluster.servers {
            let address = ports::free_endpoint();
            server.set_option("--metrics", &address);
            metrics.push(address);
        }
        let cluster = Cluster::initialize(cluster).await;
        let leader = cluster.leader().await;
        Self {
            admin: stand_ins::admin(&cluster.endpoints[leader]),
            cluster,
            metrics,
            leader,
            _link: dir,
        }
    }

    /// Kills the leader, starts it again, and waits for the next one.
    pub async fn restart_leader(&mut self) {
        let server = &mut self.cluster.servers[self.leader];
        server.kill().await;
        server.start();
        self.leader = self.cluster.leader().await;
        self.admin = stand_ins::admin(&self.cluster.endpoints[self.leader]);
    }

    pub fn usage(&self) -> Vec<Usage> {
        self.cluster.servers.iter().map(Usage::of).collect()
    }

    /// The highest peak memory of any running server, in bytes.
    pub fn peak_memory(&self) -> f64 {
        let peaks = self.usage().into_iter().map(|usage| usage.peak_memory);
        peaks.fold(0.0, f64::max)
    }

    /// Creates and bootstraps a ring with the members `n0`, `n1` and so on.
    pub async fn create(&self, ring: &str, slot_bits: u32, members: u32) {
        let request = v1::CreateRingRequest {
            request_id: fresh_id(),
            ring: ring.to_owned(),
            slot_bits,
            rf: 3,
            external: true,
            ..Default::default()
        };
        self.admin
            .clone()
            .create_ring(request)
            .await
            .expect("a ring");
        stream::iter(0..members)
            .for_each_concurrent(32, |number| self.declare(ring, number))
            .await;
        let request = v1::FoundRingRequest {
            request_id: fresh_id(),
            ring: ring.to_owned(),
            ..Default::default()
        };
        self.admin
            .clone()
            .found_ring(request)
            .await
            .expect("a bootstrap");
    }

    async fn declare(&self, ring: &str, number: u32) {
        let request = v1::DeclareNodeRequest {
            request_id: fresh_id(),
            ring: ring.to_owned(),
            node: format!("n{number}"),
            address: format!("n{number}.{ring}.invalid:1"),
            zone: format!("z{}", number % 3),
            ..Default::default()
        };
        self.admin
            .clone()
            .declare_node(request)
            .await
            .expect("a node");
    }

    /// Declares a member and requests its join. Returns the change's ID.
    pub async fn join(&self, ring: &str, number: u32) -> u64 {
        self.declare(ring, number).await;
        let request = v1::JoinNodeRequest {
            request_id: fresh_id(),
            ring: ring.to_owned(),
            node: format!("n{number}"),
            ..Default::default()
        };
        let joined = self.admin.clone().join_node(request).await;
        joined.expect("a join").into_inner().change_id
    }

    pub async fn pause(&self, ring: &str, reason: Option<&str>) {
        let request = v1::BrakeRequest {
            request_id: fresh_id(),
            ring: ring.to_owned(),
            reason: reason.map(str::to_owned),
            ..Default::default()
        };
        self.admin
            .clone()
            .pause_ring(request)
            .await
            .expect("a commit");
    }

    pub async fn wait_for_change(&self, ring: &str, change_id: u64) {
        until(TIMEOUT, "the change to end", || async {
            let request = v1::WaitChangeRequest {
                ring: ring.to_owned(),
                change_id,
                timeout_ms: Some(5_000),
            };
            let change = self.admin.clone().wait_change(request).await;
            match change.map(|change| change.into_inner().state()) {
                Ok(v1::ChangeState::Done) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    fn mover_client(&self) -> MoverClient<Channel> {
        MoverClient::new(stand_ins::channel(&self.cluster.endpoints[self.leader]))
    }

    /// Performs the first activations of a ring that was just bootstrapped.
    pub async fn activate(&self, ring: &str) {
        let mut client = self.mover_client();
        while perform(&mut client, ring, 0).await.expect("an activation") {}
    }

    /// Performs a ring's tasks, four at a time, until the result is dropped.
    pub fn movers(&self, ring: &'static str) -> JoinSet<()> {
        let work = |mut client: MoverClient<Channel>| async move {
            loop {
                if perform(&mut client, ring, 4_000).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        };
        (0..4).map(|_| work(self.mover_client())).collect()
    }
}

/// Claims a task and reports it as done. Returns whether there was one.
async fn perform(
    client: &mut MoverClient<Channel>,
    ring: &str,
    wait_ms: u64,
) -> Result<bool, tonic::Status> {
    let claim = v1::ClaimTaskRequest {
        request_id: fresh_id(),
        ring: ring.to_owned(),
        mover: "bench".to_owned(),
        wait_ms,
        ..Default::default()
    };
    let mut next = client.claim_task(claim).await?.into_inner().task;
    let has_task = next.is_some();
    while let Some(task) = next {
        let finish = v1::FinishTaskRequest {
            ring: ring.to_owned(),
            token: task.token,
            result: TaskResult::Done.into(),
            ..Default::default()
        };
        next = client.finish_task(finish).await?.into_inner().next;
    }
    Ok(has_task)
}
