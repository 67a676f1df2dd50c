//! The time that a server needs to hash its state after one commit, with one ring and with 100.
//!
//! Each ring has 2^14 slots and no members. The time includes a call over loopback.

use std::time::Instant;

use annulus_proto::v1::{self, raft_client::RaftClient};
use annulus_ring::FeatureLevel;
use annulus_tests::cluster::Cluster;
use tonic::Request;

use crate::{
    moving,
    report::{Goal, Report},
    stand_ins,
    timing::median,
};

const RINGS: usize = 100;

pub fn measure(report: &mut Report, quick: bool) {
    let commits = if quick { 31 } else { 201 };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let [one, many] = [1, RINGS].map(|rings| runtime.block_on(hash_ms(rings, commits)));
    report.row("hash: after one commit, 1 ring", one, "ms", Goal::None, "");
    let name = format!("hash: after one commit, {RINGS} rings");
    report.row(name.as_str(), many, "ms", Goal::None, "");
    let goal = Goal::AtMost(2.0);
    report.row(format!("{name} / 1 ring"), many / one, "x", goal, "");
}

/// The median time of the leader's `Inspect` call after a commit that changes one ring.
async fn hash_ms(rings: usize, commits: usize) -> f64 {
    let dir = tempfile::tempdir().expect("a directory");
    let link = dir.path().join(moving::ANNULUS);
    std::os::unix::fs::symlink(moving::measured_binary(), &link).expect("a link to the binary");
    let cluster = Cluster::start(link.to_str().expect("a UTF-8 path")).await;
    let leader = cluster.leader().await;
    let mut admin = stand_ins::admin(&cluster.endpoints[leader]);
    let mut raft = RaftClient::new(stand_ins::channel(&cluster.endpoints[leader]));
    for ring in 0..rings {
        let request = v1::CreateRingRequest {
            slot_bits: 14,
            ..stand_ins::create(&format!("r{ring}"))
        };
        admin.create_ring(request).await.expect("a ring");
    }
    let mut times = Vec::new();
    for commit in 0..commits {
        let hold = v1::BrakeRequest {
            ring: "r0".to_owned(),
            reason: Some(format!("commit {commit}")),
            ..v1::BrakeRequest::default()
        };
        admin.hold_ring(hold).await.expect("a commit");
        let mut request = Request::new(v1::InspectRequest {});
        let metadata = request.metadata_mut();
        metadata.insert("annulus-to", (leader as u64 + 1).into());
        metadata.insert("annulus-max-level", FeatureLevel::NEWEST.0.into());
        let start = Instant::now();
        raft.inspect(request).await.expect("the hashes");
        times.push(start.elapsed().as_secs_f64() * 1e3);
    }
    median(times)
}
