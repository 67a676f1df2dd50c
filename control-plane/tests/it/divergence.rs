//! A server whose state is wrong or falls behind notices it and stops serving.

use std::time::Duration;

use annulus_control_plane::raft::{Divergence, Node, testing};
use annulus_control_plane::{Config, Server};
use annulus_proto::v1::{self, raft_client::RaftClient, watch_event::Event};
use annulus_ring::FeatureLevel;
use annulus_test_doubles::raft_nodes::{self, write_ticks};
use annulus_test_doubles::servers::{Cluster, cause, channel, next, next_full, until, within};
use tonic::{Code, Request};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

/// Gives one server three epochs that its log does not produce.
async fn add_phantom_epochs(node: &Node) {
    node.linearize(annulus_test_doubles::servers::DEADLINE)
        .await
        .unwrap();
    testing::alter_state(node, |state| {
        state.rings.values_mut().for_each(|ring| ring.epoch.0 += 3)
    });
    write_ticks(node, 1).await;
}

pub(crate) async fn restart(cluster: &mut Cluster, id: usize) {
    let address = cluster.server(id).local_addr();
    cluster.stop(id).await;
    let dir = cluster.dirs.path().join(id.to_string());
    let config = Config::new((id as u64).try_into().unwrap(), address, dir);
    cluster.servers[id - 1] = Some(Server::start(config).await.unwrap());
}

async fn assert_out_of_service(cluster: &Cluster, id: usize) -> Divergence {
    let server = cluster.server(id);
    let divergence = until("divergence", || async {
        server.node().shared().divergence()
    })
    .await;
    let status = cluster.watch(id, None).await.unwrap_err();
    assert_eq!(cause(&status), ("Diverged".to_owned(), Code::Unavailable));
    assert!(server.metrics().contains("\nannulus_diverged 1\n"));
    until("readiness to fail", || async {
        let mut health = HealthClient::new(channel(&cluster.endpoint(id)));
        let answer = health.check(HealthCheckRequest::default()).await.ok()?;
        (answer.get_ref().status() == ServingStatus::NotServing).then_some(())
    })
    .await;
    divergence
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_different_state_steps_down_and_recovers_by_replay() {
    let mut cluster = Cluster::three().await;
    cluster.create(1).await;
    let id = cluster.leader().await;
    let mut stream = cluster.watch(id, None).await.unwrap();
    let (_, checksum) = next_full(&mut stream).await;
    add_phantom_epochs(cluster.server(id).node()).await;

    assert!(matches!(
        assert_out_of_service(&cluster, id).await,
        Divergence::Hash { .. }
    ));
    within("the open watch to end", async {
        while !matches!(next(&mut stream).await.unwrap(), Event::Bye(_)) {}
    })
    .await;
    let status = until("status from another leader", || async {
        let request = v1::ClusterStatusRequest {
            mode: v1::ReadMode::Linearizable.into(),
            ..Default::default()
        };
        let status = cluster
            .admin(id)
            .get_cluster_status(request)
            .await
            .ok()?
            .into_inner();
        status.servers[id - 1].diverged.then_some(status)
    })
    .await;
    assert_ne!(status.leader_id, id as u64);
    assert_eq!(
        status
            .servers
            .iter()
            .filter(|server| server.diverged)
            .count(),
        1
    );

    restart(&mut cluster, id).await;
    let mut stream = until("watches to resume", || async {
        cluster.watch(id, None).await.ok()
    })
    .await;
    assert_eq!(next_full(&mut stream).await.1, checksum);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_diverged_server_stays_out_of_service_after_a_restart_while_its_peers_are_down() {
    let mut cluster = Cluster::three().await;
    cluster.create(1).await;
    add_phantom_epochs(cluster.server(3).node()).await;
    assert_out_of_service(&cluster, 3).await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    restart(&mut cluster, 3).await;
    assert!(matches!(
        assert_out_of_service(&cluster, 3).await,
        Divergence::Hash { .. }
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_replays_to_a_lower_epoch_never_serves_it() {
    let mut cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    cluster.create(1).await;
    add_phantom_epochs(cluster.server(1).node()).await;
    // A server stores the summary of its state after it responds to an entry. One more entry ensures that
    // the summary is stored.
    write_ticks(cluster.server(1).node(), 1).await;
    for _ in 0..2 {
        restart(&mut cluster, 1).await;
        cluster.watch(1, None).await.unwrap_err();
        let divergence = assert_out_of_service(&cluster, 1).await;
        assert!(
            matches!(
                divergence,
                Divergence::Replay {
                    published: 4,
                    replayed: 1,
                    ..
                }
            ),
            "{divergence}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_receives_an_unknown_field_or_variant_refuses_it_and_stops_serving() {
    for command in [r#"{"Pause":{"why":"x"}}"#, r#""EndSoak""#] {
        let cluster = Cluster::start(1, |_| {}).await;
        cluster.init_at(7).await;
        cluster.create(1).await;
        let before = cluster.server(1).node().log_range();
        let (term, index) = (cluster.server(1).node().standing().term, before.1.unwrap());
        let json =
            format!(r#"{{"wall_ms":0,"command":{{"Ring":{{"ring":"r","command":{command}}}}}}}"#);
        let log_id = |term, index| {
            Some(v1::LogId {
                term,
                node_id: 0,
                index,
            })
        };
        let mut request = Request::new(v1::AppendRequest {
            vote: Some(v1::RaftVote {
                term: term + 1,
                node_id: 2,
                committed: true,
            }),
            prev: log_id(term, index),
            entries: vec![v1::RaftEntry {
                log_id: log_id(term + 1, index + 1),
                payload: Some(v1::raft_entry::Payload::Normal(json.into())),
            }],
            leader_commit: None,
        });
        request.metadata_mut().insert("annulus-to", 1.into());
        request
            .metadata_mut()
            .insert("annulus-max-level", FeatureLevel::NEWEST.0.into());
        let status = RaftClient::new(channel(&cluster.endpoint(1)))
            .append(request)
            .await
            .unwrap_err();
        assert!(status.message().contains("newer version"), "{status}");
        assert_eq!(cluster.server(1).node().log_range(), before);
        assert!(matches!(
            assert_out_of_service(&cluster, 1).await,
            Divergence::Newer { .. }
        ));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn verification_waits_for_a_slow_server_as_long_as_its_caller_does() {
    let cluster = Cluster::three().await;
    cluster.create(1).await;
    let blocked = testing::block_hashing(cluster.server(2).node()).await;
    let mut request = Request::new(v1::VerifyStateRequest {});
    request.set_timeout(Duration::from_secs(120));
    let mut admin = v1::admin_client::AdminClient::new(channel(&cluster.endpoint(1)));
    let (response, ()) = tokio::join!(admin.verify_state(request), async {
        // Longer than `limits.call_ms`.
        tokio::time::sleep(Duration::from_secs(11)).await;
        drop(blocked);
    });
    let servers = response.unwrap().into_inner().servers;
    let lengths = servers.iter().map(|server| server.state_hash.len());
    assert_eq!(lengths.collect::<Vec<_>>(), [32; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn verification_waits_for_an_unreachable_server_to_return() {
    let mut cluster = Cluster::three().await;
    cluster.create(1).await;
    let leader = cluster.leader().await;
    let id = leader % 3 + 1;
    let address = cluster.server(id).local_addr();
    cluster.stop(id).await;
    // Resets the connections that the other servers open meanwhile.
    let listener = tokio::net::TcpListener::bind(address).await.unwrap();
    let mut request = Request::new(v1::VerifyStateRequest {});
    request.set_timeout(Duration::from_secs(120));
    let mut admin = v1::admin_client::AdminClient::new(channel(&cluster.endpoint(leader)));
    let (response, ()) = tokio::join!(admin.verify_state(request), async {
        for _ in 0..20 {
            drop(within("another attempt", listener.accept()).await);
        }
        drop(listener);
        let dir = cluster.dirs.path().join(id.to_string());
        let config = Config::new((id as u64).try_into().unwrap(), address, dir);
        cluster.servers[id - 1] = Some(Server::start(config).await.unwrap());
    });
    let servers = response.unwrap().into_inner().servers;
    let lengths = servers.iter().map(|server| server.state_hash.len());
    assert_eq!(lengths.collect::<Vec<_>>(), [32; 3]);
}

const SMALL_LOG_BYTES: usize = 4_000;

/// Offers the server a malformed entry, which it never stores, to see why it refuses.
async fn is_log_full(cluster: &raft_nodes::Cluster, id: u64) -> bool {
    let mut request = Request::new(v1::AppendRequest {
        entries: vec![v1::RaftEntry::default()],
        ..Default::default()
    });
    request.metadata_mut().insert("annulus-to", id.into());
    request
        .metadata_mut()
        .insert("annulus-max-level", FeatureLevel::NEWEST.0.into());
    let mut client = RaftClient::new(channel(&cluster.servers()[&id]));
    client
        .append(request)
        .await
        .unwrap_err()
        .message()
        .contains("log is full")
}

/// A cluster whose server 3 has a wrong state and a full log. The others have purged nothing.
async fn with_full_diverged_log() -> raft_nodes::Cluster {
    let mut cluster = raft_nodes::Cluster::new(3).await;
    cluster.start(1).await;
    cluster.start(2).await;
    cluster.max_log_bytes = SMALL_LOG_BYTES;
    cluster.start(3).await;
    let healthy = cluster.node(1);
    let level = Some(FeatureLevel::FLOOR);
    healthy
        .init_at(cluster.servers(), level, raft_nodes::TIMEOUT)
        .await
        .unwrap();
    cluster.all_equal().await;
    // Another server must lead.
    cluster.stop(3).await;
    cluster.leader().await;
    cluster.start(3).await;
    cluster.all_equal().await;
    let diverged = cluster.node(3);
    testing::diverge(&diverged).await;
    testing::alter_state(&diverged, |state| state.ring_time_ms += 1);
    while !is_log_full(&cluster, 3).await {
        assert!(
            diverged.log_range().1 < Some(1_000),
            "the log keeps growing"
        );
        write_ticks(&healthy, 10).await;
        until("the entries to be stored or refused", || async {
            let has_all = diverged.log_range().1 >= healthy.log_range().1;
            (has_all || is_log_full(&cluster, 3).await).then_some(())
        })
        .await;
    }
    write_ticks(&healthy, 10).await;
    assert!(diverged.log_range().1 < cluster.node(cluster.leader().await).log_range().1);
    assert_eq!(diverged.standing().snapshot_index, None);
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_server_bounds_its_log_and_still_recovers_by_replay() {
    let mut cluster = with_full_diverged_log().await;
    cluster.stop(3).await;
    cluster.start(3).await;
    assert!(cluster.node(3).shared().divergence().is_some());
    cluster.all_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_server_with_a_full_log_recovers_from_the_leaders_log_snapshot() {
    let mut cluster = with_full_diverged_log().await;
    // The others restart with the small limit, so they purge what server 3 lacks.
    for id in [1, 2] {
        cluster.stop(id).await;
        cluster.start(id).await;
    }
    write_ticks(&cluster.node(1), 200).await;
    let reason = within("the server to stop", cluster.node(3).fatal()).await;
    assert!(reason.contains("restart the server"), "{reason}");
    cluster.stop(3).await;
    cluster.start(3).await;
    cluster.all_equal().await;
    assert!(cluster.node(3).log_range().2.is_some());
    cluster.stop_all().await;
}
