//! The read and write paths, with all replicas up and with some down.

use std::{sync::Arc, time::Duration};

use annulus_agent::{
    guard::{Intent, Stamp},
    store::{Copy, Holding, RangeStore, Record},
};
use annulus_ring::{Epoch, Position, SessionId, Step};
use bytes::Bytes;
use tonic::Request;

use super::cluster::{Cluster, until};
use crate::{
    BatchItem, Error, WriteOptions,
    limits::{LimitError, MAX_KEY_BYTES},
    load::{Load, LoadConfig},
    pb::{self, replica_server::Replica},
    server::{node::Settings, replica::ReplicaService, write::Write},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_written_value_is_readable_until_it_is_deleted() {
    let cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    assert_eq!(client.get(b"k").await.unwrap().version, None);
    let first = client.put(b"k", "one").await.unwrap();
    let found = client.get(b"k").await.unwrap();
    assert_eq!(found.value, Some(Bytes::from("one")));
    assert_eq!(found.version, Some(first.version));
    let second = client.put(b"k", "").await.unwrap();
    assert!(second.version > first.version);
    assert_eq!(
        client.get(b"k").await.unwrap().value,
        Some(Bytes::new()),
        "empty is a value"
    );
    let third = client.delete(b"k").await.unwrap();
    let found = client.get(b"k").await.unwrap();
    assert_eq!((found.value, found.version), (None, Some(third.version)));
    // Every replica eventually has the delete, including the one outside the quorum.
    let slot = cluster.slot(b"k");
    until("all members hold the tombstone", || {
        (0..3).all(|handle| {
            let record = cluster.node(handle).node.store.get(slot, b"k").unwrap();
            record.is_some_and(|record| record.version == third.version)
        })
    })
    .await;
    let any = client.get_any(b"k").await.unwrap();
    assert_eq!(
        (any.version, any.watermark),
        (Some(third.version), Some(third.version))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_returns_a_separate_result_for_each_write() {
    let cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let mut items: Vec<_> = (0..2_500)
        .map(|index| BatchItem {
            key: Bytes::from(format!("key-{index}")),
            value: Some(Bytes::from(format!("value-{index}"))),
        })
        .collect();
    items[7].key = Bytes::from(vec![b'x'; MAX_KEY_BYTES + 1]);
    items[8].value = None;
    let results = client.batch(&items, WriteOptions::default()).await;
    for (index, result) in results.iter().enumerate() {
        match result {
            Err(Error::Limit(LimitError::KeyTooLong { .. })) => assert_eq!(index, 7),
            result => assert!(result.is_ok(), "{index}: {result:?}"),
        }
    }
    for index in [0, 1_000, 2_499] {
        let found = client.get(format!("key-{index}").as_bytes()).await.unwrap();
        assert_eq!(found.value, Some(Bytes::from(format!("value-{index}"))));
    }
    assert_eq!(client.get(b"key-8").await.unwrap().value, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_gets_a_named_error_and_changes_nothing() {
    use crate::pb::{self, kv_client::KvClient as Stub, refused::Cause};
    let cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    assert!(matches!(
        client.put(b"", "v").await,
        Err(Error::Limit(LimitError::KeyEmpty))
    ));
    let long = client.put(b"k", vec![0; (1 << 20) + 1]).await;
    assert!(matches!(
        long,
        Err(Error::Limit(LimitError::ValueTooLong { .. }))
    ));
    // Use a raw gRPC stub to bypass the client's own validation.
    let endpoint = &cluster.snapshot.members[0].endpoint;
    let mut stub = Stub::connect(format!("http://{endpoint}")).await.unwrap();
    let stamp = |ring: &str, hops| {
        Some(pb::Stamp {
            ring: ring.to_owned(),
            generation: 1,
            epoch: 1,
            hops,
        })
    };
    let cases = [
        (None, "k", "NoStamp"),
        (stamp("other", 1), "k", "WrongRing"),
        (stamp("test", 3), "k", "TooManyHops"),
        (stamp("test", 1), "", "KeyEmpty"),
    ];
    for (stamp, key, expected) in cases {
        let request = pb::PutRequest {
            stamp,
            key: key.into(),
            value: "v".into(),
            timeout_ms: 0,
        };
        let response = stub.put(request).await.unwrap().into_inner();
        let result = response.result.unwrap().result.unwrap();
        let pb::write_result::Result::Refused(refused) = result else {
            panic!("{expected}")
        };
        let Some(Cause::Invalid(invalid)) = refused.cause else {
            panic!("{expected}")
        };
        assert_eq!(invalid.name, expected);
    }
    assert_eq!(client.get(b"k").await.unwrap().version, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_with_one_replica_down_and_it_catches_up_on_restart() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    client.put(&key, "before").await.unwrap();
    cluster.kill(2).await;
    for round in 0..20 {
        client.put(&key, format!("during {round}")).await.unwrap();
    }
    assert_eq!(
        client.get(&key).await.unwrap().value,
        Some(Bytes::from("during 19"))
    );
    cluster.restart(2).await;
    cluster.adopt(2);
    until("the member got what it missed", || {
        cluster.has(2, &key, b"during 19")
    })
    .await;
    let slot = cluster.slot(&key);
    let watermark = cluster
        .node(2)
        .node
        .store
        .watermark(slot, Copy::Live)
        .unwrap();
    assert!(!watermark.pending, "{watermark:?}: nothing was left out");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_nothing_is_acknowledged_and_the_outcome_is_unknown() {
    let mut cluster = Cluster::start(3, 3).await;
    let patient = cluster.client().await;
    let hasty = cluster.client_with(Duration::from_millis(300)).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    patient.put(&key, "old").await.unwrap();
    cluster.until_all_have(&key, b"old").await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    let new = Some(Bytes::from("new"));
    cluster.write_unacknowledged(&hasty, &key, new).await;
    // Without a quorum, the owner can neither confirm its ownership nor return an unacknowledged write.
    let refused = hasty.get(&key).await.unwrap_err();
    assert!(!refused.is_unknown(), "{refused}");
    assert_eq!(
        patient.get_any(&key).await.unwrap().value,
        Some(Bytes::from("new"))
    );
    // One returning replica restores the quorum, so the pending write is acknowledged and readable.
    cluster.restart(1).await;
    cluster.adopt(1);
    assert_eq!(
        patient.get(&key).await.unwrap().value,
        Some(Bytes::from("new"))
    );
    until("the member got it", || cluster.has(1, &key, b"new")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_owner_replicates_unacknowledged_writes_before_reads_return_them() {
    let mut cluster = Cluster::start(3, 3).await;
    let patient = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    patient.put(&key, "old").await.unwrap();
    cluster.kill(1).await;
    cluster.kill(2).await;
    let writing = tokio::spawn({
        let (client, key) = (patient.clone(), key.clone());
        async move { client.put(&key, "new").await }
    });
    until("the owner has it", || cluster.has(0, &key, b"new")).await;
    cluster.kill(0).await;
    let last = writing.await.unwrap().unwrap_err();
    assert!(last.is_unknown(), "{last}");
    cluster.restart(0).await;
    cluster.restart(1).await;
    cluster.adopt(0);
    cluster.adopt(1);
    // The first read after the restart returns the write only once another replica has it.
    assert_eq!(
        patient.get(&key).await.unwrap().value,
        Some(Bytes::from("new"))
    );
    assert!(cluster.has(1, &key, b"new"), "shown before it was safe");
    // Positions continue after the restart, so none is reused within an ownership term.
    let written = patient.put(&key, "next").await.unwrap();
    assert_eq!(written.version, Position::new(Epoch(1), 3));
}

/// The old owner learns of the new owner before its clients do.
#[tokio::test(flavor = "multi_thread")]
async fn the_old_owner_forwards_a_request_that_arrives_during_a_handover() {
    let mut cluster = Cluster::start_with(3, 3, |_| Settings {
        handover_wait: Some(Duration::from_secs(60)),
        ..Settings::default()
    })
    .await;
    let client = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    cluster.adopt_sealed(0, slot);
    let mut write = tokio::spawn({
        let (client, key) = (client.clone(), key.clone());
        async move { client.put(&key, "v").await }
    });
    // Long enough for a rejected client to retry.
    let early = tokio::time::timeout(Duration::from_millis(100), &mut write).await;
    assert!(early.is_err(), "a sealed range took a write");
    // An epoch that commits another batch does not end the wait.
    cluster.next_epoch(&[], false);
    cluster.adopt_sealed(0, slot);
    let early = tokio::time::timeout(Duration::from_millis(100), &mut write).await;
    assert!(early.is_err(), "a sealed range took a write");
    cluster.hand_over(slot, &[1, 0, 2]);
    let reign = [(slot, cluster.snapshot.epoch)];
    for node in [2, 1, 0] {
        cluster.node(node).node.store.begin_reign(&reign).unwrap();
        // Only the nodes get the new epoch, not the client. n0 is last, because it forwards at once.
        cluster.adopt(node);
    }
    let written = write.await.unwrap().unwrap();
    assert_eq!(written.version, Position::new(cluster.snapshot.epoch, 1));
    assert_eq!(client.stats().retried, 0);
}

/// A read admitted under an older epoch blocks the new one, so it must not wait for a hung replica.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_retries_under_a_new_epoch_without_waiting_for_a_hung_replica() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client_with(Duration::from_secs(4)).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    client.put(&key, "v").await.unwrap();
    let hung = cluster.snapshot.members[2].endpoint.to_string();
    cluster.kill(2).await;
    // This listener accepts connections but never responds.
    let _hung = std::net::TcpListener::bind(hung).unwrap();
    // The responsive replica already has the next epoch, and rejects confirmations for the older one.
    cluster.next_epoch(&[slot], false);
    cluster.adopt(1);
    let read = tokio::spawn(async move { client.get(&key).await });
    let rounds = || cluster.node(0).node.metrics.confirm_rounds.get();
    until("both members to be asked", || rounds() >= 2).await;
    cluster.adopt(0);
    assert_eq!(read.await.unwrap().unwrap().value, Some(Bytes::from("v")));
}

/// The replicas adopt an epoch before the owner does, and reject the owner's older epoch.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_that_replicas_reject_as_stale_succeeds_once_the_owner_has_the_new_epoch() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    client.put(&key, "v").await.unwrap();
    cluster.next_epoch(&[slot], false);
    cluster.adopt(1);
    cluster.adopt(2);
    let read = tokio::spawn({
        let (client, key) = (client.clone(), key.clone());
        async move { client.get(&key).await }
    });
    let rounds = || cluster.node(0).node.metrics.confirm_rounds.get();
    until("both members to refuse", || rounds() >= 4).await;
    cluster.adopt(0);
    assert_eq!(read.await.unwrap().unwrap().value, Some(Bytes::from("v")));
    assert_eq!(client.stats().retried, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_updates_of_a_pending_writes_epoch_keep_the_newer_epoch() {
    let mut cluster = Cluster::start(3, 3).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    let guard = cluster.node(0).guard.clone();
    let admit = async || {
        let view = guard.view();
        let stamp = Stamp {
            generation: view.generation(),
            epoch: view.epoch(),
        };
        guard.admit(view.place(slot), stamp, Intent::Write).await
    };
    let admission = admit().await.unwrap();
    let record = Record {
        key: key.into(),
        version: Position::new(Epoch(1), 1),
        value: None,
    };
    let lane = cluster.node(0).node.lanes.of(slot);
    let write = Write::new(
        lane,
        record,
        crate::server::full_peers::Kind::Put,
        Arc::new(admission),
    );
    cluster.next_epoch(&[slot], false);
    cluster.adopt(0);
    let late = write.outdated().unwrap().restamp().unwrap();
    cluster.next_epoch(&[slot], false);
    cluster.adopt(0);
    write.renew(write.outdated().unwrap().restamp().unwrap());
    write.renew(late);
    assert!(write.outdated().is_none(), "the older stamp came last");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_replica_does_not_delay_writes() {
    let delay = Duration::from_secs(3_600);
    let cluster = Cluster::start_with(3, 3, |handle| {
        let replicate_delay = if handle == 2 { delay } else { Duration::ZERO };
        Settings {
            replicate_delay,
            ..Settings::default()
        }
    })
    .await;
    let client = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    client.put(&key, "v").await.unwrap();
    assert!(cluster.has(1, &key, b"v") && !cluster.has(2, &key, b"v"));
}

/// The request by which n0 replicates the slot's first write to `receiver`.
pub(super) fn replicated(cluster: &Cluster, key: &[u8], receiver: &str) -> pb::ReplicateRequest {
    let item = pb::ReplicateItem {
        slot: cluster.slot(key).0,
        epoch: 1,
        reign: 1,
        version: Some(pb::Version { reign: 1, seq: 1 }),
        key: key.to_vec().into(),
        value: Some("v".into()),
        ..pb::ReplicateItem::default()
    };
    pb::ReplicateRequest {
        ring: cluster.snapshot.ring.to_string(),
        generation: 1,
        sender: "n0".to_owned(),
        items: vec![item],
        receiver: receiver.to_owned(),
        sender_endpoint: cluster.owner_endpoint(),
        acknowledged: Vec::new(),
    }
}

/// A restarted owner resends records that may be unacknowledged, and its first write queues behind them.
#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_replicated_write_causes_no_disk_sync() {
    let cluster = Cluster::start(3, 3).await;
    let service = ReplicaService(cluster.node(1).node.clone());
    let key = cluster.key_of(&[0, 1, 2], 0);
    let stats = cluster.node(1).node.store.stats();
    let mut commits = Vec::new();
    for _ in 0..2 {
        let taken = service.replicate(Request::new(replicated(&cluster, &key, "n1")));
        assert_eq!(taken.await.unwrap().into_inner().results[0].refused, None);
        assert!(cluster.has(1, &key, b"v"));
        commits.push(stats.commits.get());
    }
    assert_eq!(commits[0], commits[1]);
}

/// An owner of 0.7.0 sends records of older terms, which a replica may lack below its watermark.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_in_a_newer_ownership_term_still_stores_a_missing_older_record() {
    let mut cluster = Cluster::start(3, 3).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    cluster.next_epoch(&[cluster.slot(&key)], true);
    cluster.adopt(1);
    let member = &cluster.node(1).node;
    let newer = [(cluster.slot(&key), Epoch(2))];
    member.store.begin_reign(&newer).unwrap();
    let mut request = replicated(&cluster, &key, "n1");
    (request.items[0].epoch, request.items[0].reign) = (2, 2);
    let service = ReplicaService(member.clone());
    let taken = service.replicate(Request::new(request)).await;
    assert_eq!(taken.unwrap().into_inner().results[0].refused, None);
    assert!(cluster.has(1, &key, b"v"), "acknowledged, and not held");
}

/// If two nodes advertise one address, neither may answer for the other, or one replica would count twice
/// toward a quorum.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_rejects_requests_for_another_node_or_from_the_wrong_sender() {
    let cluster = Cluster::start(3, 3).await;
    let service = ReplicaService(cluster.node(1).node.clone());
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    let owner = cluster.owner_endpoint();
    let replicate = |receiver: &str| replicated(&cluster, &key, receiver);
    let astray = service.replicate(Request::new(replicate("n2"))).await;
    let refused = astray.unwrap().into_inner().results.remove(0).refused;
    let error_text = format!("{refused:?}");
    assert!(
        error_text.contains("WrongNode") && error_text.contains("n1"),
        "{error_text}"
    );
    assert!(!cluster.has(1, &key, b"v"), "it was stored all the same");

    let confirm = |receiver: &str| pb::ConfirmReignRequest {
        ring: cluster.snapshot.ring.to_string(),
        generation: 1,
        sender: "n0".to_owned(),
        items: vec![pb::ConfirmItem {
            slot: slot.0,
            reign: 1,
            epoch: 1,
        }],
        receiver: receiver.to_owned(),
        sender_endpoint: owner.to_string(),
    };
    let astray = service.confirm_reign(Request::new(confirm("n2"))).await;
    assert!(astray.unwrap().into_inner().results[0].refused.is_some());

    // Replicas also reject a sender that is not the owner, or is another process with the owner's ID.
    for (sender, sender_endpoint) in [("n2", owner.as_str()), ("n0", "127.0.0.1:1")] {
        let stray = pb::ReplicateRequest {
            sender: sender.to_owned(),
            sender_endpoint: sender_endpoint.to_owned(),
            ..replicate("n1")
        };
        let answer = service.replicate(Request::new(stray)).await.unwrap();
        let error_text = format!("{:?}", answer.into_inner().results[0].refused);
        assert!(error_text.contains("WrongSender"), "{sender}: {error_text}");
        let stray = pb::ConfirmReignRequest {
            sender: sender.to_owned(),
            sender_endpoint: sender_endpoint.to_owned(),
            ..confirm("n1")
        };
        let answer = service.confirm_reign(Request::new(stray)).await.unwrap();
        let error_text = format!("{:?}", answer.into_inner().results[0].refused);
        assert!(error_text.contains("WrongSender"), "{sender}: {error_text}");
    }
    assert!(!cluster.has(1, &key, b"v"), "it was stored all the same");

    let taken = service.replicate(Request::new(replicate("n1"))).await;
    assert_eq!(taken.unwrap().into_inner().results[0].refused, None);
    let confirmed = service.confirm_reign(Request::new(confirm("n1"))).await;
    assert_eq!(confirmed.unwrap().into_inner().results[0].refused, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_client_is_served_by_the_owner_and_forwarded_by_others() {
    let mut cluster = Cluster::start(3, 3).await;
    let stale = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    stale.put(&key, "one").await.unwrap();
    cluster.until_all_have(&key, b"one").await;
    // The next epoch does not change this slot, so the owner still serves the stale client.
    cluster.next_epoch(&[], false);
    (0..3).for_each(|node| cluster.adopt(node));
    let written = stale.put(&key, "two").await.unwrap();
    assert_eq!(written.epoch, Epoch(2), "the answer says the node's epoch");
    cluster.until_all_have(&key, b"two").await;
    // The following epoch hands the slot to n1. The client does not get it, so n0 forwards the write.
    cluster.hand_over(slot, &[1, 0, 2]);
    let reign = [(slot, cluster.snapshot.epoch)];
    for node in 0..3 {
        cluster.node(node).node.store.begin_reign(&reign).unwrap();
        cluster.adopt(node);
    }
    let written = stale.put(&key, "three").await.unwrap();
    assert_eq!(written.version.reign, Epoch(3));
    assert_eq!(
        stale.get(&key).await.unwrap().value,
        Some(Bytes::from("three"))
    );
    assert_eq!(
        stale.ring().held().unwrap().epoch,
        Epoch(1),
        "it has not heard of it yet"
    );
    let text = {
        let metrics = &cluster.node(0).node.metrics.requests;
        let forwarded = crate::metrics::Request {
            op: "put",
            result: "forwarded",
        };
        metrics.get_or_create(&forwarded).get()
    };
    assert_eq!(text, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_from_a_stale_client_follows_the_nodes_redirects() {
    let mut cluster = Cluster::start(3, 3).await;
    let stale = cluster.client_with(Duration::from_secs(5)).await;
    let (moved, stays) = (cluster.key_of(&[0, 1, 2], 0), cluster.key_of(&[2, 0, 1], 0));
    let slot = cluster.slot(&moved);
    cluster.hand_over(slot, &[1, 0, 2]);
    let reign = [(slot, cluster.snapshot.epoch)];
    for node in 0..3 {
        cluster.node(node).node.store.begin_reign(&reign).unwrap();
        cluster.adopt(node);
    }
    let item = |key: &Vec<u8>| BatchItem {
        key: key.clone().into(),
        value: Some(Bytes::from("v")),
    };
    let items = [item(&moved), item(&stays)];
    let results = stale.batch(&items, WriteOptions::default()).await;
    let reigns = results
        .into_iter()
        .map(|result| result.unwrap().version.reign);
    assert_eq!(reigns.collect::<Vec<_>>(), [Epoch(2), Epoch(1)]);
    assert_eq!(stale.ring().held().unwrap().epoch, Epoch(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_serves_a_client_that_is_ahead_and_the_next_owner_waits_for_its_epoch() {
    let mut cluster = Cluster::start(3, 3).await;
    let (moved, stays) = (cluster.key_of(&[0, 1, 2], 0), cluster.key_of(&[2, 0, 1], 0));
    let slot = cluster.slot(&moved);
    cluster.hand_over(slot, &[1, 0, 2]);
    cluster.publish_to_clients();
    let client = cluster.client().await;
    assert_eq!(client.ring().held().unwrap().epoch, Epoch(2));
    assert_eq!(client.put(&stays, "v").await.unwrap().epoch, Epoch(1));

    // The write waits on n1 or is retried.
    let mut writing = Box::pin(client.put(&moved, "v"));
    let early = tokio::time::timeout(Duration::from_millis(100), &mut writing).await;
    assert!(early.is_err(), "{early:?}");
    let reign = [(slot, cluster.snapshot.epoch)];
    for node in [0, 2, 1] {
        cluster.node(node).node.store.begin_reign(&reign).unwrap();
        cluster.adopt(node);
    }
    let written = writing.await.unwrap();
    assert_eq!(written.version, Position::new(Epoch(2), 1));
    assert_eq!(written.epoch, Epoch(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incoming_replica_gets_writes_but_is_not_in_the_quorum_before_the_joint_step() {
    let mut cluster = Cluster::start(4, 3).await;
    let client = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    let session = SessionId(1);
    cluster
        .node(3)
        .node
        .store
        .open_staging(session, 1, &[slot])
        .unwrap();
    cluster.transit(slot, &[0, 1, 3], Some(Step::Writing));
    cluster.publish();
    client.put(&key, "dual").await.unwrap();
    let staged = || {
        let digest = cluster
            .node(3)
            .node
            .store
            .watermark(slot, Copy::Staging(session));
        digest.is_ok_and(|watermark| watermark.pending)
    };
    until("the gainer got the write into staging", staged).await;
    let live = cluster.node(3).node.store.get(slot, &key);
    assert!(live.is_err(), "staging is not live: {live:?}");
    // With n1 and n2 down, the incoming replica does not count toward a quorum.
    cluster.kill(1).await;
    cluster.kill(2).await;
    let hasty = cluster.client_with(Duration::from_millis(400)).await;
    let unknown = hasty.put(&key, "not yet").await.unwrap_err();
    assert!(unknown.is_unknown(), "{unknown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_in_flight_at_the_joint_step_needs_quorums_of_both_replica_sets() {
    let mut cluster = Cluster::start(4, 3).await;
    let client = cluster.client_with(Duration::from_secs(20)).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    cluster
        .node(3)
        .node
        .store
        .open_staging(SessionId(1), 1, &[slot])
        .unwrap();
    cluster.transit(slot, &[0, 3, 2], Some(Step::Writing));
    cluster.publish();
    client.put(&key, "first").await.unwrap();
    until("n1 has it", || cluster.has(1, &key, b"first")).await;
    // The old replica set has no quorum, so the write hangs.
    cluster.kill(1).await;
    cluster.kill(2).await;
    let writing = tokio::spawn({
        let (client, key) = (client.clone(), key.clone());
        async move { client.put(&key, "second").await }
    });
    until("the owner has committed it", || {
        cluster.has(0, &key, b"second")
    })
    .await;
    let seq = {
        cluster.transit(slot, &[0, 3, 2], Some(Step::Joint));
        cluster.publish();
        cluster.node(0).guard.view().seq
    };
    // The old set is {0, 1, 2} and the new one {0, 3, 2}. Only the new set has a quorum, so the write is
    // not acknowledged.
    until("the gainer has it", || {
        let store = &cluster.node(3).node.store;
        let staged = store.find(slot, Copy::Staging(SessionId(1)), &key).unwrap();
        staged.is_some_and(|record| record.value == Some(Bytes::from("second")))
    })
    .await;
    assert!(!writing.is_finished());
    // The pending write has moved to the new epoch, so the node can acknowledge that epoch.
    let drained = cluster.node(0).guard.drained(vec![slot], seq);
    tokio::time::timeout(Duration::from_secs(10), drained)
        .await
        .unwrap();
    cluster.restart(1).await;
    cluster.adopt(1);
    let written = writing.await.unwrap().unwrap();
    assert_eq!(
        written.version,
        Position::new(Epoch(1), 2),
        "the same position"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_deposed_owner_acknowledges_nothing() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let hasty = cluster.client_with(Duration::from_millis(1_500)).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    client.put(&key, "old").await.unwrap();
    cluster.until_all_have(&key, b"old").await;
    // n1 and n2 know the new ownership term. n0 does not, and the client still sends to n0.
    cluster.hand_over(slot, &[1, 0, 2]);
    let reign = [(slot, cluster.snapshot.epoch)];
    for node in 1..3 {
        cluster.node(node).node.store.begin_reign(&reign).unwrap();
        cluster.adopt(node);
    }
    let refused = hasty.get(&key).await.unwrap_err();
    assert!(!refused.is_unknown(), "{refused}");
    let unknown = hasty.put(&key, "stray").await.unwrap_err();
    assert!(unknown.is_unknown(), "{unknown}");
    assert!(!cluster.has(1, &key, b"stray") && !cluster.has(2, &key, b"stray"));
    // Once n0 learns of the new term, it fails the write and has no requests left in flight.
    let store = &cluster.node(0).node.store;
    store.begin_reign(&reign).unwrap();
    cluster.adopt(0);
    let seq = cluster.node(0).guard.view().seq;
    let drained = cluster.node(0).guard.drained(vec![slot], seq);
    tokio::time::timeout(Duration::from_secs(10), drained)
        .await
        .unwrap();
    cluster.publish_to_clients();
    client
        .ring()
        .wait_newer_than(Epoch(1), Duration::from_secs(10))
        .await
        .unwrap();
    assert_eq!(
        client.get(&key).await.unwrap().value,
        Some(Bytes::from("old"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_missed_writes_detects_the_gap_and_requests_repair() {
    let (holes, mut repair_requests) = tokio::sync::mpsc::unbounded_channel();
    let cluster = Cluster::start_with(3, 3, |handle| {
        let holes = (handle == 2).then(|| holes.clone());
        let repair = holes.map(|holes| {
            let repair: Box<dyn Fn(annulus_ring::Slot) + Send + Sync> =
                Box::new(move |slot| holes.send(slot).unwrap());
            repair
        });
        Settings {
            repair,
            ..Settings::default()
        }
    })
    .await;
    let client = cluster.client().await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    // Store a write on n0 and n1 only, as if the owner had restarted before sending it to n2.
    let missed = Record {
        key: Bytes::from_static(b"missed"),
        version: Position::new(Epoch(1), 1),
        value: Some(Bytes::from_static(b"v")),
    };
    for handle in 0..2 {
        let store = &cluster.node(handle).node.store;
        store
            .merge(slot, Copy::Live, vec![missed.clone()], None)
            .unwrap();
    }
    // The owner does not know of that write and would reuse position 1, so start a new ownership term.
    let mut cluster = cluster;
    cluster.hand_over(slot, &[0, 1, 2]);
    let reign = [(slot, cluster.snapshot.epoch)];
    for handle in 0..2 {
        cluster.node(handle).node.store.begin_reign(&reign).unwrap();
    }
    cluster.publish();
    client.put(&key, "v").await.unwrap();
    let hole = tokio::time::timeout(Duration::from_secs(10), repair_requests.recv())
        .await
        .unwrap();
    assert_eq!(hole, Some(slot));
    let store = &cluster.node(2).node.store;
    let holding: Vec<Holding> = store.holdings().unwrap();
    let holding = holding
        .into_iter()
        .find(|holding| holding.slot == slot)
        .unwrap();
    // The owner may have resent the missed record by now, but n2 has not begun the new ownership term.
    let held = holding.watermark.expect("it was founded");
    assert_eq!(held.reign, Epoch(1), "the base is not held");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn restarting_a_replica_under_load_loses_no_writes() {
    let mut cluster = Cluster::start(3, 3).await;
    // Use a short deadline, because requests for the stopped node's slots fail until it is back.
    let client = cluster.client_with(Duration::from_secs(1)).await;
    let mut config = LoadConfig::new(LoadConfig::synthetic_keys(500));
    config.writers = 16;
    let mut load = Load::new(client, config).unwrap();
    let filled = load.fill(Duration::from_secs(20)).await.unwrap();
    assert_eq!(filled.keys, 500);
    let running = load.start();
    let writes = |count| {
        let running = &running;
        async move { until("more writes", || running.counts().acknowledged() >= count).await }
    };
    writes(200).await;
    cluster.kill(2).await;
    writes(running.counts().acknowledged() + 50).await;
    cluster.restart(2).await;
    cluster.adopt(2);
    writes(running.counts().acknowledged() + 200).await;
    let report = running.stop().await.check(Duration::from_secs(20)).await;
    assert!(report.is_clean(), "{report:?}");
    assert!(
        report.counts.deletes > 0 && report.counts.reads > 0,
        "{report:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skewed_load_checks_shared_keys_and_reads_back_only_what_it_wrote() {
    let cluster = Cluster::start(3, 3).await;
    let client = cluster.client_with(Duration::from_secs(20)).await;
    let keys = LoadConfig::synthetic_keys(10_000);
    let load = Load::new(client.clone(), LoadConfig::new(keys.clone())).unwrap();
    let mut load = load.zipf(1.2, 1).unwrap().preload(5);
    assert_eq!(load.fill(Duration::from_secs(20)).await.unwrap().keys, 5);
    let running = load.start();
    until("writes", || running.counts().acknowledged() >= 100).await;
    let mut load = running.stop().await;
    assert!((6..1_000).contains(&load.keys_to_check()));
    let report = load.check(Duration::from_secs(20)).await;
    assert!(report.is_clean(), "{report:?}");

    // Hot set 1 starts at this key.
    client.put(&keys[6_180], "foreign").await.unwrap();
    assert!(!load.check(Duration::from_secs(20)).await.is_clean());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_in_batches_finds_missing_and_replaced_values() {
    let (cluster, limit) = (Cluster::start(3, 3).await, Duration::from_secs(20));
    let client = cluster.client_with(limit).await;
    let keys = LoadConfig::synthetic_keys(200);
    let mut load = Load::new(client.clone(), LoadConfig::new(keys.clone())).unwrap();
    load.fill(limit).await.unwrap();
    let report = load.check_in_batches(limit).await;
    assert!(report.is_clean(), "{report:?}");

    client.delete(&keys[0]).await.unwrap();
    client.put(&keys[199], "foreign").await.unwrap();
    let report = load.check_in_batches(limit).await;
    assert_eq!((report.counts.lost, report.unread), (2, 0), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_replicates_a_write_only_after_storing_it_even_across_an_epoch_change() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client_with(Duration::from_secs(20)).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    client.put(&key, "first").await.unwrap();
    let owner = cluster.node(0).node.clone();
    // A callback runs on the writer's thread, so this one stalls the owner's disk.
    let (resume, stall) = std::sync::mpsc::channel::<()>();
    let (stalled, is_stalled) = tokio::sync::oneshot::channel();
    let block = Box::new(move |_| {
        stalled.send(()).unwrap();
        stall.recv().unwrap_err();
    });
    (owner.store.submit(slot, Vec::new(), None, block)).unwrap();
    is_stalled.await.unwrap();
    let writing = tokio::spawn({
        let (client, key) = (client.clone(), key.clone());
        async move { client.put(&key, "second").await }
    });
    let pending = || owner.lanes.of(slot).pending();
    until("the write to be pending", || !pending().is_empty()).await;
    cluster.next_epoch(&[slot], false);
    cluster.publish();
    until("the restamp", || pending()[0].outdated().is_none()).await;
    // These writes reach the other replicas after anything that the owner sent on the epoch change.
    for number in 0..5 {
        let other = cluster.key_of(&[1, 2, 0], number);
        client.put(&other, "other").await.unwrap();
    }
    assert!(!cluster.has(1, &key, b"second") && !cluster.has(2, &key, b"second"));
    drop(resume);
    writing.await.unwrap().unwrap();
}
