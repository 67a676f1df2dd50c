//! More closures than a node has room for.

use std::{num::NonZeroUsize, time::Duration};

use annulus_shard::{
    Slot,
    mover::TaskKind::{Copy, Delete},
};
use tokio::time::timeout;
use tonic::Code;

use crate::{
    calls::{call_within, serve},
    memory::Release,
    moves::stuck_write,
    rig::{MOVING, Node, Servers, WHOLE_MOVE, key, metric, ring, until},
};

/// The room for writes on `a` is taken until the release. Its calls write the first key of the slot that stays.
async fn overloaded() -> (Servers, [Node; 2], Release) {
    let (servers, [mut a, b]) = ring().await;
    a.config.max_running_closures = NonZeroUsize::MIN;
    serve(&mut a, &servers, |shard, _| async move {
        let key = key(Slot(1), 0);
        let write = shard.write([key.clone()], move |storage, slot| {
            storage.put(slot, &key, "called")
        });
        Ok(write.await?)
    })
    .await;
    let release = stuck_write(&a, &key(Slot(1), 1)).await;
    (servers, [a, b], release)
}

#[tokio::test]
async fn a_closure_whose_caller_has_left_does_not_begin() {
    let (_servers, [a, _b], release) = overloaded().await;
    let [left, later] = [2, 3].map(|number| key(Slot(1), number));
    let write = timeout(Duration::from_millis(50), a.put(&left, "late"));
    assert!(write.await.is_err());
    drop(release);
    a.put(&later, "served").await.unwrap();
    assert_eq!(a.get(&left).await.unwrap(), None);
}

#[tokio::test]
async fn an_overloaded_node_refuses_a_call_but_reads_moves_slots_and_lets_a_job_wait() {
    let (servers, [a, _b], release) = overloaded().await;
    let [called, of_job] = [0, 2].map(|number| key(Slot(1), number));
    let meanwhile = async {
        let refused = call_within(&a, Some(&called), "2S").await;
        assert_eq!(refused, (Code::Unavailable, true));
        assert_eq!(metric(&a, "annulus_shard_overloaded_accesses_total"), 1);
        assert_eq!(a.get(&key(MOVING, 0)).await.unwrap(), None);
        servers.run(&WHOLE_MOVE, 0).await;
        servers.run(&[Delete], 0).await;
        drop(release);
    };
    tokio::join!(a.put(&of_job, "waited"), meanwhile).0.unwrap();
    assert_eq!(a.get(&called).await.unwrap(), None);
    assert_eq!(call_within(&a, Some(&called), "4S").await.0, Code::Ok);
}

#[tokio::test]
async fn a_full_node_runs_fewer_closures_while_a_move_waits_for_its_storage() {
    let (servers, [mut a, _b]) = ring().await;
    a.config.max_running_closures = NonZeroUsize::new(3).unwrap();
    a.restart().await;
    until(async || servers.attempt(Copy, 0).await.is_ok()).await;
    let mut running = Vec::new();
    for number in 0..3 {
        running.push(stuck_write(&a, &key(Slot(1), number)).await);
    }
    a.storage.disk().scan_time = Duration::from_millis(600);
    servers.run(&[Copy], 0).await;
    running.clear();
    for number in 0..2 {
        running.push(stuck_write(&a, &key(Slot(1), number)).await);
    }
    let third = key(Slot(1), 2);
    let write = timeout(Duration::from_millis(50), a.put(&third, "waits"));
    assert!(write.await.is_err());
    running.pop();
    a.put(&third, "served").await.unwrap();
}
