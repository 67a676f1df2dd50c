//! A new cluster before every server has its voters and its ID.

use std::{collections::BTreeMap, num::NonZeroU32, pin::pin, time::Duration};

use annulus_control_plane::{Config, raft::testing};
use annulus_proto::{convert, v1};
use annulus_ring::ClusterId;
use annulus_test_doubles::raft_nodes::{TIMEOUT, tick};
use annulus_test_doubles::servers::{Cluster, cause, channel, create, within};
use tokio::time::timeout;
use tonic::Code;
use tonic_health::{
    ServingStatus,
    pb::{HealthCheckRequest, health_client::HealthClient},
};

const ID: ClusterId = ClusterId(7);
/// How long the tests watch for an answer that must not come. A slow machine cannot fail them through it.
const SILENCE: Duration = Duration::from_millis(700);

async fn elected_without_id(count: u64, configure: impl Fn(&mut Config)) -> Cluster {
    let cluster = Cluster::start(count, configure).await;
    let mut servers = BTreeMap::new();
    for server in cluster.named() {
        let node = cluster.server(server.id as usize).node();
        testing::enlist(node, ID).await.unwrap();
        servers.insert(server.id, server.endpoint);
    }
    let first = cluster.server(1).node();
    testing::initialize_voters(first, &servers).await.unwrap();
    cluster.leader().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_to_the_leader_and_to_a_follower_wait_for_the_cluster_id() {
    let cluster = elected_without_id(3, |config| {
        config.raft.election_timeout_ms = NonZeroU32::new(2_000).unwrap();
        config.limits.call_ms = NonZeroU32::new(30_000).unwrap();
    })
    .await;
    let calls = async |server: usize| {
        let [mut one, mut two, mut three] = [(); 3].map(|()| cluster.admin(server));
        let (status, backup, created) = tokio::join!(
            one.get_cluster_status(v1::ClusterStatusRequest::default()),
            two.save_backup(v1::SaveBackupRequest::default()),
            three.create_ring(create(&format!("r{server}"))),
        );
        let id = status.unwrap().into_inner().cluster_id;
        let failures = [backup.err(), created.err()].map(|error| error.as_ref().map(cause));
        assert_eq!((id, failures), (convert::id128_bytes(ID.0), [None, None]));
    };
    let mut answers = pin!(async { tokio::join!(calls(1), calls(2)) });
    let early = timeout(SILENCE, &mut answers).await;
    assert!(early.is_err(), "the calls ended before the ID existed");
    tokio::join!(within("the answers", answers), cluster.init());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_to_a_server_that_has_the_cluster_id_wait_for_the_voters() {
    let cluster = Cluster::start(3, |config| {
        config.raft.election_timeout_ms = NonZeroU32::new(2_000).unwrap();
        config.limits.call_ms = NonZeroU32::new(30_000).unwrap();
    })
    .await;
    for id in 1..=3 {
        testing::enlist(cluster.server(id).node(), ID)
            .await
            .unwrap();
    }
    let (node, mut admin) = (cluster.server(3).node(), cluster.admin(3));
    let mut answers = pin!(async {
        tokio::join!(
            node.propose(tick(1, 1), TIMEOUT),
            node.linearize(TIMEOUT),
            admin.create_ring(create("r")),
        )
    });
    assert!(timeout(SILENCE, &mut answers).await.is_err());
    let ((proposed, read, created), _) =
        tokio::join!(within("the answers", answers), cluster.init());
    proposed.unwrap();
    read.unwrap();
    created.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_voters_never_arrive_reports_that_it_is_not_initialized() {
    let cluster = Cluster::start(1, |_| {}).await;
    testing::enlist(cluster.server(1).node(), ID).await.unwrap();
    let refused = cluster.admin(1).create_ring(create("r")).await.unwrap_err();
    let expected = ("NotInitialised".to_owned(), Code::Unavailable);
    assert_eq!(cause(&refused), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_server_is_not_ready_until_an_interrupted_initialization_is_repeated() {
    let cluster = elected_without_id(1, |_| {}).await;
    let mut health = HealthClient::new(channel(&cluster.endpoint(1)));
    let statuses = health.watch(HealthCheckRequest::default()).await;
    let mut statuses = statuses.unwrap().into_inner();
    let mut ready = async || {
        while statuses.message().await.unwrap().unwrap().status() != ServingStatus::Serving.into() {
        }
    };
    let refused = cluster.admin(1).create_ring(create("r")).await.unwrap_err();
    let expected = ("NotInitialised".to_owned(), Code::FailedPrecondition);
    assert_eq!(cause(&refused), expected);
    assert!(timeout(SILENCE, ready()).await.is_err());

    assert_eq!(cluster.init().await, convert::id128_bytes(ID.0));
    within("readiness", ready()).await;
    cluster.create(1).await;
}
