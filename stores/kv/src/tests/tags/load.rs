//! The work and the memory of transactions.

use std::sync::mpsc;

use annulus_daemon::budget::EXHAUSTED;

use super::*;
use crate::TxnRequest;

#[tokio::test(flavor = "multi_thread")]
async fn a_closures_reads_fail_once_its_caller_has_left_or_its_deadline_has_passed() {
    let rig = Rig::start().await;
    let node = &rig.cluster.node(0).node;
    for has_deadline in [false, true] {
        let ((began, has_begun), (ended, has_ended)) = (mpsc::channel(), mpsc::channel());
        let endless = move |txn: &Txn| {
            began.send(()).unwrap();
            let read = || match has_deadline {
                true => txn.get("a").is_ok(),
                false => txn.list("", "", 1).is_ok(),
            };
            while read() {}
            ended.send(()).unwrap();
            Ok(())
        };
        let caller = Caller {
            deadline: has_deadline.then(|| Instant::now() + BRIEF),
            ..Caller::default()
        };
        let read = node.read_tag(
            (node.place_of_tag(&rig.tag).unwrap(), &rig.tag),
            caller,
            endless,
        );
        tokio::select! {
            read = read => assert!(matches!(read.unwrap_err().cause, Cause::Unavailable(_))),
            () = until("the closure", || !has_deadline && has_begun.try_recv().is_ok()) => {}
        }
        let running = || has_ended.try_recv() == Err(mpsc::TryRecvError::Empty);
        until("the closure's end", || !running()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_read_is_refused_while_calls_fill_the_memory_but_a_jobs_is_not() {
    let rig = Rig::start().await;
    rig.write(0, |txn| txn.put("a", vec![0; 400_000])).await;
    let (node, client) = (
        &rig.cluster.node(0).node,
        rig.cluster.client_with(BRIEF).await,
    );
    let half = node.backpressure.shares.calls / 2;
    let mut held = [1, 2].map(|port| node.budget.charge(Some(([127, 0, 0, 1], port).into())));
    assert!(held[0].try_add(half) && held[1].try_add(half - 100_000));
    for request in [
        TxnRequest::new(&rig.tag).get("a"),
        TxnRequest::new(&rig.tag).put("b", vec![0; 400_000]),
    ] {
        let error = client.txn(request).await.unwrap_err();
        assert!(error.is_retryable() || error.is_unknown(), "{error}");
    }
    let caller = Caller {
        wait_limit: Some(BRIEF),
        ..Caller::default()
    };
    let place = node.place_of_tag(&rig.tag).unwrap();
    let refused = node
        .read_tag((place, &rig.tag), caller, |txn| txn.list("", "", 9))
        .await;
    assert_eq!(
        refused.unwrap_err().cause,
        Cause::Unavailable(EXHAUSTED.to_owned())
    );
    let keys = rig.tags(0).read(&rig.tag, |txn| txn.list("", "", 9)).await;
    assert_eq!(keys.unwrap().len(), 1);
    drop(held);
    let client = rig.cluster.client().await;
    client
        .txn(TxnRequest::new(&rig.tag).get("a"))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_tags_deletes_share_a_spill() {
    let rig = Rig::start().await;
    let deletes = (0..40).map(|number| rig.write(0, move |txn| txn.delete(format!("k{number}"))));
    futures::future::join_all(deletes).await;
    rig.until_spilled(&[0, 1, 2]).await;
    assert!(rig.row(0, "k39").is_some());
    assert!(rig.cluster.node(0).node.metrics.spills.get() < 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_resumes_the_spill_of_deletes_that_a_failover_has_interrupted() {
    let mut rig = Rig::start().await;
    rig.write(0, put_rows("a=1")).await;
    rig.until_spilled(&[0, 1, 2]).await;
    rig.write_unacknowledged(0, |txn| txn.delete("a")).await;
    rig.fail_over(1, 0);
    rig.cluster.node(1).node.store.keep_lineage(false);
    assert_eq!(rig.contents(1).await, "");
    until("the spill", || {
        rig.row(1, "a").is_some_and(|row| row.value.is_none())
    })
    .await;
}
