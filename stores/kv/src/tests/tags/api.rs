//! What callers see: reads and lists, limits, the `Txn` call, full disks and the listing of tags.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::Slot;
use bytes::Bytes;
use tonic::{Code, Status};

use super::{BRIEF, Cluster, PADDING, Rig, put, put_rows, until};
use crate::{
    BatchItem, Txn, TxnRequest, WriteOptions,
    limits::{CHANGE_OVERHEAD, MAX_TAG_BYTES, MAX_TXN_BYTES, MAX_TXN_KEY_BYTES},
    tags::records,
};

const LARGEST_VALUE: usize = MAX_TXN_BYTES - CHANGE_OVERHEAD - 1;

#[tokio::test(flavor = "multi_thread")]
async fn a_tag_behaves_like_an_ordered_map_in_either_order_of_rows() {
    for is_in_ring_order in [true, false] {
        let rig = Rig::start_with(is_in_ring_order, Default::default()).await;
        let neighbor = rig.cluster.key_of(&[0, 1, 2], 1);
        rig.tags(0)
            .write(neighbor, put_rows("a=other"))
            .await
            .unwrap();
        let mut model = BTreeMap::<Bytes, Bytes>::new();
        for seed in 0..150 {
            model = rig
                .write(0, move |txn| random_steps(txn, model, seed))
                .await;
            if seed % 5 == 0 {
                rig.write(0, |txn| txn.put("padding", PADDING)).await;
                rig.write(0, |txn| txn.delete("padding")).await;
            }
        }
        assert!(rig.cluster.node(0).node.metrics.spills.get() > 20);
    }
}

fn random_steps(
    txn: &mut Txn,
    mut model: BTreeMap<Bytes, Bytes>,
    seed: u64,
) -> Result<BTreeMap<Bytes, Bytes>, Status> {
    let mut random = fastrand::Rng::with_seed(seed);
    for _ in 0..6 {
        let mut word = |least: usize| -> Bytes {
            (0..random.usize(least..=3))
                .map(|_| [0, b'}', 0xff][random.usize(..3)])
                .collect()
        };
        let (key, prefix, from) = (word(1), word(0), word(0));
        match random.u8(..12) {
            0 => drop((txn.delete(&key)?, model.remove(&key))),
            1..5 => {
                let value = Bytes::from(vec![seed as u8; random.usize(..200)]);
                drop((txn.put(&key, &value)?, model.insert(key, value)));
            }
            5..7 => assert_eq!(txn.get(&key)?.as_ref(), model.get(&key)),
            _ => {
                let (limit, prefix) = (
                    random.usize(..8),
                    prefix.slice(..prefix.len().min(random.usize(..3))),
                );
                let expected = model
                    .range(from.clone()..)
                    .filter(|(key, _)| key.starts_with(&prefix));
                let expected = expected
                    .take(limit)
                    .map(|(key, value)| (key.clone(), value.clone()));
                assert_eq!(
                    txn.list(&prefix, &from, limit)?,
                    expected.collect::<Vec<_>>()
                );
            }
        }
    }
    Ok(model)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_above_a_limit_changes_nothing_even_if_its_closure_ignores_the_error() {
    let rig = Rig::start().await;
    type Breach = fn(&mut Txn) -> Result<(), Status>;
    let breaches: [(&str, Breach); 5] = [
        ("split it", |txn| txn.put("b", vec![0; LARGEST_VALUE])),
        ("has 0 bytes", |txn| txn.delete("")),
        ("has 801 bytes", |txn| {
            txn.get([0; MAX_TXN_KEY_BYTES + 1]).map(drop)
        }),
        ("has 70000 bytes", |txn| {
            txn.list("", vec![0; 70_000], 1).map(drop)
        }),
        ("read fewer keys", |txn| txn.list("large", "", 7).map(drop)),
    ];
    for number in 0..7 {
        rig.write(0, move |txn| {
            txn.put(format!("large{number}"), vec![0; LARGEST_VALUE - 5])
        })
        .await;
    }
    for (expected, breach) in breaches {
        let work = move |txn: &mut Txn| txn.put("a", "1").map(|()| drop(breach(txn)));
        let status = rig.tags(0).write(&rig.tag, work).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert!(status.message().contains(expected), "{status}");
    }
    for tag in [&b""[..], b"a}b", &[b'a'; MAX_TAG_BYTES + 1]] {
        let status = rig.tags(0).write(tag, put("a=1")).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    }
    let panics =
        |txn: &mut Txn| -> Result<(), Status> { panic!("a bug after {:?}", txn.put("a", "1")) };
    assert_eq!(
        rig.tags(0)
            .write(&rig.tag, panics)
            .await
            .unwrap_err()
            .code(),
        Code::Internal
    );
    assert_eq!(rig.write(0, |txn| txn.get("a")).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_head_that_failed_spills_have_filled_is_spilled_before_it_grows() {
    let rig = Rig::start_with(true, BRIEF).await;
    let store = &rig.cluster.node(0).node.store;
    for key in ["a", "b", "c"] {
        let before = rig.head(0);
        store.pretend_full(false);
        let fill = async {
            let has_key = || {
                rig.head(0)
                    .and_then(|head| head.value)
                    .is_some_and(|head| head.ends_with(key.as_bytes()))
            };
            until("the local commit", || rig.head(0) != before && has_key()).await;
            store.pretend_full(true);
        };
        tokio::join!(
            rig.write(0, move |txn| txn.put(key, key.repeat(400_000))),
            fill
        );
        // Waits for the spill to fail.
        rig.write(0, |_| Ok(())).await;
    }
    assert!(rig.row(0, "b").is_some());
    assert_eq!(rig.write(0, |txn| txn.list("", "", 9)).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_refuse_a_put_and_spill_a_transaction_that_only_deletes() {
    let rig = Rig::start().await;
    rig.write(0, put_rows("a=1 b=2")).await;
    rig.until_spilled(&[0, 1, 2]).await;
    for node in 0..3 {
        rig.cluster.node(node).node.store.pretend_full(true);
    }
    let mixed = |txn: &mut Txn| txn.put("c", "3").and_then(|()| txn.delete("b"));
    assert_eq!(
        rig.tags(0).write(&rig.tag, mixed).await.unwrap_err().code(),
        Code::Unavailable
    );
    rig.write(0, |txn| txn.delete("a")).await;
    let is_deleted = |node| rig.row(node, "a").is_some_and(|row| row.value.is_none());
    until("every replica to free the row", || (0..3).all(is_deleted)).await;
    assert_eq!(rig.contents(0).await, "b=2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_txn_call_writes_only_if_its_conditions_hold_and_reads_what_was_before() {
    let mut rig = Rig::start().await;
    let client = rig.cluster.client().await;
    let create = TxnRequest::new(&rig.tag)
        .when("a", None)
        .put("a", "")
        .put("b", "2")
        .get("a")
        .list("", "b", 5);
    let result = client.txn(create.clone()).await.unwrap();
    assert_eq!(
        (result.succeeded, result.values, result.lists),
        (true, vec![None], vec![vec![]])
    );
    // The client keeps its snapshot, so n0 forwards.
    until("n1 to have the head", || rig.head(1).is_some()).await;
    rig.cluster.hand_over(rig.slot, &[1, 0, 2]);
    (0..3).for_each(|node| rig.cluster.adopt(node));
    let result = client.txn(create.put("c", "3")).await.unwrap();
    assert_eq!(
        (result.succeeded, result.values),
        (false, vec![Some("".into())])
    );
    assert_eq!(result.lists, [[("b".into(), "2".into())]]);
    let swap = TxnRequest::new(&rig.tag)
        .when("a", Some("".into()))
        .delete("a");
    assert!(client.txn(swap).await.unwrap().succeeded);
    assert_eq!(rig.contents(1).await, "b=2");
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_requests_neither_see_nor_change_the_records_of_a_tag() {
    let rig = Rig::start().await;
    let (client, key) = (rig.cluster.client().await, records::head_key(&rig.tag));
    rig.write(0, put("a=1")).await;
    let item = BatchItem {
        key: key.clone(),
        value: None,
    };
    let errors = [
        client.get(&key).await.err(),
        client.put(&key, "x").await.err(),
        client.delete(&key).await.err(),
        client
            .batch(&[item], WriteOptions::default())
            .await
            .remove(0)
            .err(),
    ];
    for error in errors.map(|error| error.unwrap().to_string()) {
        assert!(error.contains("ReservedKey"), "{error}");
    }
    client
        .put(&[b"{", &rig.tag[..], b"}a"].concat(), "plain")
        .await
        .unwrap();
    assert_eq!(rig.contents(0).await, "a=1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ring_without_transactions_names_the_remedy() {
    let mut cluster = Cluster::start_at(annulus_ring::FeatureLevel(7)).await;
    let refusal = async |cluster: &Cluster| {
        let request = TxnRequest::new("t").put("a", "1");
        cluster
            .client()
            .await
            .txn(request)
            .await
            .unwrap_err()
            .to_string()
    };
    assert!(
        refusal(&cluster)
            .await
            .contains("ring create NAME --hash-tags")
    );
    cluster.next_epoch(&[], false);
    cluster.snapshot.layout = cluster.snapshot.layout.clone().with_hash_tags(true);
    cluster.publish();
    assert!(refusal(&cluster).await.contains("cluster upgrade finalize"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_lists_each_of_its_tags_once_and_in_the_same_order_on_every_replica() {
    let mut orders = Vec::new();
    for is_in_ring_order in [true, false] {
        let rig = Rig::start_with(is_in_ring_order, Default::default()).await;
        let (tags, client) = (rig.tags(0), rig.cluster.client().await);
        let mut created = BTreeSet::new();
        for number in 0..40 {
            let tag = Bytes::from(rig.cluster.key_of(&[0, 1, 2], number));
            client.put(&tag, "plain").await.unwrap();
            match number % 2 {
                0 => tags.write(&tag, put("a=1")).await.unwrap(),
                _ => tags.write(&tag, put_rows("a=1 b=2")).await.unwrap(),
            }
            created.insert(tag);
        }
        let mut paged: Vec<Bytes> = Vec::new();
        for slot in tags.owned_slots() {
            let mut page = tags.tags(slot, None, 2).await.unwrap();
            while let Some(last) = page.last().cloned() {
                paged.append(&mut page);
                page = tags.tags(slot, Some(&last), 2).await.unwrap();
            }
        }
        let (mut owned, mut passed) = (tags.owned_tags(), Vec::new());
        while let Some(tag) = owned.next().await {
            passed.push(tag);
        }
        assert_eq!((paged.len(), &passed), (created.len(), &paged));
        assert_eq!(passed.into_iter().collect::<BTreeSet<_>>(), created);
        for slot in [Slot(1), Slot(u32::MAX)] {
            assert_eq!(
                tags.tags(slot, None, 1).await.unwrap_err().code(),
                Code::Unavailable
            );
        }
        orders.push(paged);
    }
    assert_eq!(orders[0], orders[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_reported_from_its_second_failure_until_it_succeeds() {
    let rig = Rig::start().await;
    let (node, client) = (&rig.cluster.node(0).node, rig.cluster.client().await);
    let dir = tempfile::tempdir().unwrap();
    let mut services = crate::Services::new(
        node,
        client.ring().clone(),
        Default::default(),
        dir.path().into(),
    );
    let (runs, mut begun) = tokio::sync::mpsc::unbounded_channel();
    services.every(Default::default(), move |_| {
        let (end, ended) = tokio::sync::oneshot::channel();
        runs.send(end).unwrap();
        async { ended.await.expect("the test makes the job panic") }
    });
    let failure = || Some(Err(tonic::Status::not_found("secret")));
    let mut run = begun.recv().await.unwrap();
    for (result, how) in [
        (failure(), None),
        (failure(), Some("NotFound")),
        (None, Some("a panic")),
        (Some(Ok(())), None),
    ] {
        match result {
            Some(result) => run.send(result).unwrap(),
            None => drop(run),
        }
        run = begun.recv().await.unwrap();
        let text =
            how.map(|how| format!("its background job 1 keeps failing with {how}; see its log"));
        assert_eq!(node.notices.text(), text);
    }
}
