//! The admin client with servers of two clusters. Like released servers, the stubs ignore the cluster ID
//! in a call's metadata.

use std::time::Duration;

use annulus_client::{AdminError, admin::Read, v1::RingDetail};
use annulus_ring::ClusterId;
use tokio::task::JoinHandle;
use tonic::Status;

use super::{Admin, OURS, client, done, join};
use crate::stub::{CLOSED_ENDPOINT, black_hole};

const THEIRS: ClusterId = ClusterId(9);

async fn server_of(cluster: Option<ClusterId>) -> (Admin, String, JoinHandle<()>) {
    let (admin, address, server) = Admin::start(done).await;
    *admin.cluster.lock().unwrap() = cluster;
    (admin, address, server)
}

fn refusal(error: AdminError) -> (String, String) {
    match error {
        AdminError::Refused { name, message, .. } => (name, message),
        error => panic!("{error:?}"),
    }
}

#[tokio::test]
async fn no_mutation_is_sent_if_the_endpoints_belong_to_different_clusters() {
    let (ours, our_address, _one) = server_of(Some(OURS)).await;
    let (theirs, their_address, _two) = server_of(Some(THEIRS)).await;
    for seed in 0..6 {
        let client = client(&[&our_address, CLOSED_ENDPOINT, &their_address], seed);
        let (name, message) = refusal(client.join_node(join()).await.unwrap_err());
        assert_eq!(name, "ClustersDiffer");
        assert!(message.contains(&format!("{THEIRS} at {their_address}")));
        assert_eq!(refusal(client.sync_servers().await.unwrap_err()).0, name);
        let read = client.with_checked_reads().rings(Read::Local).await;
        assert_eq!(refusal(read.unwrap_err()).0, name);
    }
    assert_eq!((ours.calls(), theirs.calls()), (0, 0));
}

#[tokio::test]
async fn a_client_with_a_cluster_id_skips_other_clusters_for_reads_and_mutations() {
    let (ours, our_address, _one) = server_of(Some(OURS)).await;
    let (theirs, their_address, _two) = server_of(Some(THEIRS)).await;
    for seed in 0..6 {
        let client = client(&[&our_address, &their_address], seed).with_cluster_id(OURS);
        client.rings(Read::Local).await.unwrap();
        client.join_node(join()).await.unwrap();
    }
    let client = client(&[&their_address], 0).with_cluster_id(OURS);
    let error = client.rings(Read::Local).await.unwrap_err();
    assert_eq!(refusal(error).0, "WrongCluster");
    assert_eq!((ours.calls(), theirs.calls()), (12, 0));
}

#[tokio::test]
async fn a_server_that_missed_the_comparison_gets_no_retry_of_a_mutation() {
    let (late, late_address, _one) = server_of(None).await;
    let cluster = late.cluster.clone();
    let (_, address, _two) = Admin::start(move |call| {
        *cluster.lock().unwrap() = Some(THEIRS);
        match call {
            0..3 => Err(Status::unavailable("no leader yet")),
            _ => done(call),
        }
    })
    .await;
    let client = client(&[&address, &late_address], 0);
    client.join_node(join()).await.unwrap();
    assert_eq!(late.calls(), 0);
}

#[tokio::test]
async fn a_mutation_that_no_server_was_verified_for_is_unavailable_not_unknown() {
    let (_keep, hole) = black_hole().await;
    let client = client(&[&hole, CLOSED_ENDPOINT], 0);
    let error = client.join_node(join()).await.unwrap_err();
    assert!(matches!(error, AdminError::Unavailable { .. }), "{error:?}");
}

#[tokio::test]
async fn finding_the_cluster_and_its_servers_asks_for_no_ring() {
    let (admin, address, _server) = server_of(Some(OURS)).await;
    *admin.servers.lock().unwrap() = vec![address.clone()];
    let client = client(&[&address], 0).with_cluster_id(OURS);
    client.sync_servers().await.unwrap();
    client.join_node(join()).await.unwrap();
    let mut details = admin.details.lock().unwrap().clone();
    details.dedup();
    assert_eq!(details, [RingDetail::Omitted]);
}

#[tokio::test]
async fn a_learned_address_is_not_followed_into_another_cluster() {
    let (theirs, their_address, _one) = server_of(Some(THEIRS)).await;
    let (ours, address, _two) = Admin::start(|call| match call {
        0 | 2 => Err(Status::unavailable("no leader yet")),
        _ => done(call),
    })
    .await;
    *ours.servers.lock().unwrap() = vec![address.clone(), their_address];
    let client = client(&[&address], 0);
    client.sync_servers().await.unwrap();
    client.join_node(join()).await.unwrap();
    client.rings(Read::Local).await.unwrap();
    assert_eq!(theirs.calls(), 0);
}

#[tokio::test]
async fn a_silent_endpoint_that_the_cluster_does_not_list_stops_a_mutation_unless_outnumbered() {
    let (_keep, hole) = black_hole().await;
    let (theirs, address, _one) = server_of(Some(THEIRS)).await;
    let short = client(&[&hole, &address], 0).with_deadline(Duration::from_secs(1));
    let error = short.join_node(join()).await.unwrap_err();
    assert!(matches!(error, AdminError::Unavailable { .. }), "{error:?}");
    let unidentified = short.error_details(&error).unidentified;
    assert!(
        unidentified
            .iter()
            .map(|endpoint| endpoint.as_str())
            .eq([&*hole])
    );
    assert_eq!(theirs.calls(), 0);

    let (_, second, _two) = server_of(Some(THEIRS)).await;
    let client = client(&[&hole, &address, &second], 0);
    client.join_node(join()).await.unwrap();
}
