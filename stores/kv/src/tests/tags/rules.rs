//! One test for each rule in `docs/internals/protocol.md`, in the narrow window that needs it.

use std::{sync::mpsc, time::Duration};

use annulus_agent::store::{Copy, RangeStore, Record};
use annulus_ring::Position;
use futures::future::join_all;
use tokio::{sync::oneshot, task::JoinHandle, time::timeout};
use tonic::{Code, Status};

use super::{BRIEF, Rig, put, put_rows, until};
use crate::{refused::Cause, tags::records};

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_only_its_owner_stored_never_returns_in_part_after_three_terms() {
    let mut rig = Rig::start().await;
    rig.write(0, put_rows("a=100 b=0 c=0")).await;
    rig.until_spilled(&[0, 1, 2]).await;
    rig.write_unacknowledged(0, put_rows("a=90 b=10")).await;
    rig.fail_over(1, 2);
    rig.write(1, put_rows("b=-5 c=5")).await;
    rig.until_spilled(&[1]).await;
    rig.fail_over(0, 1);
    assert_eq!(rig.contents(0).await, "a=100 b=-5 c=5");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_head_is_deleted_only_after_a_quorum_has_its_rows() {
    let rig = Rig::start_with(true, BRIEF).await;
    rig.write(0, put_rows("a=1")).await;
    rig.until_spilled(&[0]).await;
    assert!(rig.row(1, "a").or(rig.row(2, "a")).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_during_a_spill_is_not_deleted_with_the_head() {
    let rig = Rig::start_with(true, BRIEF / 4).await;
    rig.write(0, put_rows("a=1")).await;
    rig.write(0, put("b=2")).await;
    until("the spill", || {
        rig.cluster.node(0).node.metrics.spills.get() > 0
    })
    .await;
    rig.write(0, put("c=3")).await;
    assert_eq!(rig.contents(0).await, "a=1 b=2 c=3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_key_stays_deleted_when_an_unacknowledged_row_returns() {
    let mut rig = Rig::start().await;
    rig.write(0, put("a=1 b=2")).await;
    until("n1 to have the head", || rig.head(1).is_some()).await;
    // n0 dies at the start of a spill.
    let head = rig.head(0).unwrap().version;
    let row = Record {
        key: records::row_key(&rig.tag, b"a"),
        version: Position::new(head.reign, head.seq + 1),
        value: Some("1".into()),
    };
    let store = &rig.cluster.node(0).node.store;
    store.merge(rig.slot, Copy::Live, vec![row], None).unwrap();
    rig.fail_over(1, 2);
    rig.write(1, |txn| txn.delete("a")).await;
    rig.until_spilled(&[1]).await;
    rig.fail_over(0, 1);
    assert_eq!(rig.contents(0).await, "b=2");
}

/// Starts a write on n0, and returns when its closure runs. The closure ends when the sender is dropped.
async fn begin_slow_write(rig: &Rig) -> (mpsc::Sender<()>, JoinHandle<Result<(), Status>>) {
    let ((resume, paused), (has_begun, begun)) = (mpsc::channel::<()>(), oneshot::channel());
    let (tags, tag) = (rig.tags(0), rig.tag.clone());
    let write = tokio::spawn(async move {
        let work = move |txn: &mut crate::Txn| {
            has_begun.send(()).unwrap();
            let _ = paused.recv();
            txn.put("slow", "1")
        };
        tags.write(tag, work).await
    });
    begun.await.unwrap();
    (resume, write)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closure_that_outlasts_its_term_commits_nothing_although_the_tag_has_returned() {
    let mut rig = Rig::start().await;
    let (resume, slow) = begin_slow_write(&rig).await;
    rig.fail_over(1, 2);
    rig.write(1, put("a=1")).await;
    rig.fail_over(0, 1);
    drop(resume);
    assert_eq!(slow.await.unwrap().unwrap_err().code(), Code::Unavailable);
    assert_eq!(rig.contents(0).await, "a=1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_closure_delays_neither_a_handover_nor_a_read() {
    let rig = Rig::start().await;
    let (resume, slow) = begin_slow_write(&rig).await;
    assert_eq!(rig.contents(0).await, "");
    rig.cluster.adopt_sealed(0, rig.slot);
    let quiet = rig.cluster.node(0).guard.quiet(vec![rig.slot]);
    let quiet = timeout(Duration::from_secs(10), quiet).await;
    drop(resume);
    quiet.expect("the closure holds an admission");
    assert_eq!(slow.await.unwrap().unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_builds_on_a_head_that_is_not_on_disk_yet_although_its_caller_has_left() {
    let rig = Rig::start().await;
    rig.write(0, put("a=1")).await;
    let ((resume, paused), (has_stalled, stalled)) = (mpsc::channel::<()>(), oneshot::channel());
    let stall = move |_| {
        has_stalled.send(()).unwrap();
        let _ = paused.recv();
    };
    let store = &rig.cluster.node(0).node.store;
    store
        .submit(rig.slot, Vec::new(), None, Box::new(stall))
        .unwrap();
    stalled.await.unwrap();
    for work in [put("b=2"), put("c=3")] {
        assert!(matches!(
            rig.write_briefly(0, work).await,
            Cause::Unknown(_)
        ));
    }
    drop(resume);
    rig.write(0, put("d=4")).await;
    assert_eq!(rig.contents(0).await, "a=1 b=2 c=3 d=4");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_of_one_tag_run_one_after_another() {
    let rig = Rig::start().await;
    let append = || {
        rig.write(0, |txn| {
            let number = txn.list("", "", usize::MAX)?.len();
            txn.put(format!("{number:04}"), [0; 100]).map(|()| number)
        })
    };
    let mut numbers = join_all((0..300).map(|_| append())).await;
    numbers.sort_unstable();
    assert_eq!(numbers, (0..300).collect::<Vec<_>>());
}

/// The ways in which a transaction answers without changing anything.
#[derive(Clone, Copy, Debug)]
enum Answer {
    Read,
    Unchanged,
    Error,
}

impl Answer {
    const ALL: [Self; 3] = [Self::Read, Self::Unchanged, Self::Error];

    /// Whether the tag has `key`.
    async fn has(self, rig: &Rig, node: usize, key: &'static str) -> bool {
        let (tags, has) = (rig.tags(node), move |txn: &crate::Txn| {
            Ok(txn.get(key)?.is_some())
        });
        match self {
            Self::Read => tags.read(&rig.tag, has).await.unwrap(),
            Self::Unchanged => tags.write(&rig.tag, move |txn| has(txn)).await.unwrap(),
            Self::Error => {
                let fail = move |txn: &mut crate::Txn| {
                    txn.put("discarded", "1")?;
                    Err::<(), _>(Status::not_found(has(txn)?.to_string()))
                };
                tags.write(&rig.tag, fail)
                    .await
                    .unwrap_err()
                    .message()
                    .parse()
                    .unwrap()
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_waits_until_a_quorum_has_the_head_that_it_saw() {
    let rig = Rig::start_with(true, 2 * BRIEF).await;
    for (answer, (work, key)) in
        Answer::ALL
            .into_iter()
            .zip([(put("a=1"), "a"), (put("b=1"), "b"), (put("c=1"), "c")])
    {
        let before = rig.head(0);
        let ask = async {
            until("the local commit", || rig.head(0) != before).await;
            assert!(answer.has(&rig, 0, key).await);
            assert!(
                [rig.head(1), rig.head(2)].contains(&rig.head(0)),
                "{answer:?}"
            );
        };
        tokio::join!(rig.write(0, work), ask);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_owner_does_not_answer_even_with_the_closures_error() {
    let mut rig = Rig::start().await;
    rig.fail_over(1, 2);
    rig.write(1, put("a=1")).await;
    let cause = rig.write_briefly(0, |_| Err(Status::not_found("a"))).await;
    assert!(matches!(cause, Cause::Unavailable(_)), "{cause}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_settled_head_of_an_earlier_term_is_written_again_only_while_it_may_be_revived() {
    let mut rig = Rig::start().await;
    rig.write(0, put("a=1")).await;
    for (owner, may_be_revived) in [(1, true), (0, false)] {
        let store = rig.cluster.node(owner).node.store.clone();
        let head = rig.head(1 - owner).unwrap().version;
        store
            .merge(rig.slot, Copy::Live, Vec::new(), Some(head))
            .unwrap();
        let is_settled = || rig.head(owner).is_some() && store.acknowledged(rig.slot) == Some(head);
        until("the head to be settled", is_settled).await;
        rig.fail_over(owner, 2);
        rig.cluster.publish();
        rig.cluster
            .node(owner)
            .guard
            .assume_compared(!may_be_revived);
        until("the store to follow", || {
            store.may_be_revived(head, head.reign.next()) == may_be_revived
        })
        .await;
        assert!(Answer::Read.has(&rig, owner, "a").await);
        assert_eq!(rig.head(owner).unwrap().version != head, may_be_revived);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_from_an_earlier_terms_head_holds_through_four_terms_even_on_a_full_disk() {
    for answer in Answer::ALL {
        let mut rig = Rig::start().await;
        rig.write_unacknowledged(0, put("first=1")).await;
        rig.fail_over(1, 2);
        rig.cluster.next_epoch(&[], false);
        rig.cluster.adopt_sealed(2, rig.slot);
        assert!(matches!(
            rig.write_briefly(1, put("second=2")).await,
            Cause::Unknown(_)
        ));
        until("the local commit", || rig.head(1).is_some()).await;
        rig.fail_over(0, 2);
        for node in [0, 2] {
            rig.cluster.node(node).node.store.pretend_full(true);
        }
        assert!(answer.has(&rig, 0, "first").await);
        rig.fail_over(1, 2);
        assert_eq!(rig.contents(1).await, "first=1", "{answer:?}");
    }
}
