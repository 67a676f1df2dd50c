//! Owners whose directory is older than what they acknowledged: a copy that was started, or a disk
//! that was put back.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tonic::Request;

use super::{
    cluster::{Cluster, until},
    paths::replicated,
};
use crate::{node::Settings, pb::replica_server::Replica, replica::ReplicaService};

/// Starts n0, and answers whether it stepped back.
async fn restarted(cluster: &mut Cluster) -> Arc<AtomicBool> {
    let stepped_back = Arc::new(AtomicBool::new(false));
    let told = stepped_back.clone();
    let settings = Settings {
        step_back: Some(Box::new(move || told.store(true, Ordering::SeqCst))),
        ..Settings::default()
    };
    cluster.restart_with(0, settings).await;
    cluster.adopt(0);
    stepped_back
}

/// n0 was copied when its range held "old"; since then "new" was acknowledged. The copy is started.
async fn started_from_a_copy(lacks: &str) -> (Cluster, Vec<u8>, Vec<u8>) {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    let other = (1..)
        .map(|number| cluster.key_of(&[0, 1, 2], number))
        .find(|other| cluster.slot(other) == slot)
        .unwrap();
    client.put(&key, "old").await.unwrap();
    cluster.kill(0).await;
    let copy = cluster.copy_directory(0);
    cluster.restart(0).await;
    cluster.adopt(0);
    client.put(&key, lacks.to_owned()).await.unwrap();
    until("all hold it", || {
        (0..3).all(|node| cluster.has(node, &key, lacks.as_bytes()))
    })
    .await;
    cluster.kill(0).await;
    cluster.put_directory(0, copy);
    (cluster, key, other)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_on_an_older_directory_answers_no_old_read_and_gives_no_position_twice() {
    let (mut cluster, key, other) = started_from_a_copy("new").await;
    let stepped_back = restarted(&mut cluster).await;
    let client = cluster.client_with(Duration::from_secs(2)).await;
    let read = client.get(&key).await;
    assert!(read.is_err(), "{read:?}: \"new\" was acknowledged");
    // Its position would be that of "new", and members that hold "new" would say that they hold it.
    let written = client.put(&other, Bytes::from("lost")).await;
    assert!(written.is_err(), "{written:?}");
    assert!(!cluster.has(0, &other, b"lost"), "it was given a position");
    assert!(
        stepped_back.load(Ordering::SeqCst),
        "others are to own its ranges"
    );
}

/// Who holds "new" may have been away while the owner asked.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_does_not_vouch_for_a_record_whose_position_another_one_has() {
    let cluster = Cluster::start(3, 3).await;
    let service = ReplicaService(cluster.node(1).node.clone());
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    let other = (1..)
        .map(|number| cluster.key_of(&[0, 1, 2], number))
        .find(|other| cluster.slot(other) == slot)
        .unwrap();
    let first = replicated(&cluster, &key, "n1");
    let mut same_key = first.clone();
    same_key.items[0].value = Some(Bytes::from("another"));
    let requests = [
        (first, ""),
        (replicated(&cluster, &other, "n1"), "PositionTaken"),
        (same_key, "PositionTaken"),
    ];
    for (request, expected) in requests {
        let taken = service.replicate(Request::new(request)).await.unwrap();
        let refused = taken.into_inner().results.remove(0).refused;
        let said = refused.map_or(String::new(), |refused| format!("{refused:?}"));
        assert_eq!(said.is_empty(), expected.is_empty(), "{said}");
        assert!(said.contains(expected), "{said}");
    }
    assert!(cluster.has(1, &key, b"v") && !cluster.has(1, &other, b"v"));
}
