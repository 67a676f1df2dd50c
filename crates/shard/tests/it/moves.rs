//! Moves that meet running writes, interrupted tasks, restarts and faulty storage.

use std::{num::NonZeroU64, time::Duration};

use annulus_shard::{
    BoxError, Bytes, Error, MAX_VALUE_BYTES, ShardMover, Slot, Storage as _,
    client::{Dial, ring::HashName},
    mover::{
        Perform as _,
        TaskKind::{Activate, CatchUp, Copy, Delete, Fence, Unfence},
        check::{self, Case, Check},
    },
};

use crate::{
    memory::{Memory, Release, hold},
    rig::{
        MOVING, Node, UNTIL_VERIFIED, WHOLE_MOVE, cut_off, key, keys, metric, ring, slot_of, until,
        within,
    },
    unnamed::ring_with,
};

/// Starts a write of `new`, cancels its call, and leaves its closure waiting just before it stores the row.
pub async fn stuck_write(node: &Node, key: &str) -> Release {
    let ((hold, mut release), key, shard) = (hold(), key.to_owned(), node.shard());
    let write = shard.write([key.clone()], move |storage, slot| {
        hold.wait();
        storage.put(slot, &key, "new")
    });
    tokio::select! {
        _ = write => unreachable!("the closure waits"),
        () = release.reached() => release,
    }
}

async fn is_closed(node: &Node) -> bool {
    matches!(node.get(&key(MOVING, 0)).await, Err(Error::NotServed))
}

#[tokio::test]
async fn two_nodes_pass_every_case_of_the_mover_check() {
    let nodes = [
        Node::start("scratch1", cut_off("mover-check", None)).await,
        Node::start("scratch2", cut_off("mover-check", None)).await,
    ];
    let config = check::Config {
        addresses: nodes.each_ref().map(|node| node.member().address),
        slot_bits: 4,
        hash: HashName::Xxh3_64,
        timeout: Duration::from_secs(30),
    };
    let mover = ShardMover::new(Dial::default());
    let mut check = Check::start(&mover, Some(&mover), config).await.unwrap();
    assert!(!check.not_checked().concat().contains("identity"));
    for case in Case::ALL {
        assert_eq!(Box::pin(check.run(case)).await, Ok(()), "{case:?}");
    }
}

#[tokio::test]
async fn a_fence_waits_for_a_write_whose_call_was_canceled() {
    let ((servers, [a, b]), key) = (ring().await, key(MOVING, 0));
    a.put(&key, "old").await.unwrap();
    let release = stuck_write(&a, &key).await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    let fence = tokio::spawn(servers.attempt(Fence, 0));
    until(async || is_closed(&a).await).await;
    // Another slot's task is a round trip, in which a fence that did not wait would have ended.
    servers.audit(0).await;
    assert!(!fence.is_finished());
    drop(release);
    fence.await.unwrap().unwrap();
    servers.run(&[Activate], 0).await;
    assert_eq!(b.get(&key).await.unwrap().unwrap(), "new");
}

#[tokio::test]
async fn an_unfence_does_not_wait_for_a_stuck_closure() {
    let (servers, [a, _b]) = ring().await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    let _release = stuck_write(&a, &key(MOVING, 1)).await;
    let fence = tokio::spawn(servers.attempt(Fence, 0));
    until(async || is_closed(&a).await).await;
    servers.run(&[Unfence], 0).await;
    assert!(fence.await.unwrap().unwrap_err().stored_token.is_some());
    a.put(&key(MOVING, 0), "served").await.unwrap();
}

#[tokio::test]
async fn a_write_that_fails_or_panics_after_storing_its_row_is_moved() {
    let (servers, [a, b]) = ring().await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    for (number, panics) in [(0, false), (1, true)] {
        let (key, shard) = (key(MOVING, number), a.shard());
        let write = shard.write::<()>([key.clone()], move |storage, slot| {
            storage.put(slot, &key, "new")?;
            assert!(!panics, "a handler's bug");
            Err("a handler's error".into())
        });
        assert!(matches!(write.await, Err(Error::Failed(_))));
    }
    servers.run(&[Fence, Activate], 0).await;
    for number in 0..2 {
        assert_eq!(b.get(&key(MOVING, number)).await.unwrap().unwrap(), "new");
    }
}

#[tokio::test]
async fn verification_accepts_a_row_whose_write_is_still_running() {
    let ((servers, [a, b]), key) = (ring().await, key(MOVING, 0));
    servers.run(&[Copy], 0).await;
    let ((hold, mut release), shard, written) = (hold(), a.shard(), key.clone());
    tokio::spawn(async move {
        let write = shard.write([written.clone()], move |storage, slot| {
            storage.put(slot, &written, "new")?;
            hold.wait();
            Ok(())
        });
        write.await
    });
    release.reached().await;
    servers.run(&[CatchUp], 0).await;
    drop(release);
    servers.run(&[Fence, Activate], 0).await;
    assert_eq!(b.get(&key).await.unwrap().unwrap(), "new");
}

#[tokio::test]
async fn the_last_batch_of_an_interrupted_copy_cannot_overwrite_newer_rows() {
    let ((servers, [a, b]), key) = (ring().await, key(MOVING, 0));
    a.put(&key, "old").await.unwrap();
    let (hold, mut release) = hold();
    b.storage.disk().hold = Some(hold);
    tokio::select! {
        _ = servers.attempt(Copy, 0) => unreachable!("its batch waits"),
        () = release.reached() => {}
    }
    a.put(&key, "new").await.unwrap();
    let mut second = tokio::spawn(servers.attempt(Copy, 0));
    // A copy that overtook the batch would end within this time. A correct one never does.
    let early = tokio::time::timeout(Duration::from_millis(300), &mut second).await;
    assert!(early.is_err());
    drop(release);
    second.await.unwrap().unwrap();
    servers.run(&[CatchUp, Fence, Activate], 0).await;
    assert_eq!(b.get(&key).await.unwrap().unwrap(), "new");
}

#[tokio::test]
async fn a_restart_of_either_node_starts_the_copy_again() {
    for restarted in 0..2 {
        let ((servers, mut nodes), key) = (ring().await, key(MOVING, 0));
        servers.run(&UNTIL_VERIFIED, 0).await;
        nodes[0].put(&key, "untracked").await.unwrap();
        nodes[restarted].restart().await;
        until(async || servers.attempt(Fence, 0).await.unwrap_err().copy_again).await;
        servers.run(&[Unfence], 0).await;
        assert!(servers.attempt(CatchUp, 0).await.unwrap_err().copy_again);
        servers.run(&WHOLE_MOVE, 0).await;
        assert_eq!(nodes[1].get(&key).await.unwrap().unwrap(), "untracked");
    }
}

#[tokio::test]
async fn a_copy_does_not_continue_under_another_start_of_tracking() {
    let (servers, [a, _b]) = ring().await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    a.put(&key(MOVING, 0), "forgotten").await.unwrap();
    // This copy starts the tracking again, and never reaches its target.
    let mut lost = servers.task(Copy, 0);
    lost.target.as_mut().unwrap().address = annulus_test_support::ports::free_endpoint();
    servers.mover.perform(&lost).await.unwrap_err();
    let error = servers.attempt(Fence, 0).await.unwrap_err();
    assert!(
        error.copy_again && error.message.contains("no longer tracked"),
        "{error}"
    );
}

#[tokio::test]
async fn changes_beyond_their_memory_start_the_copy_again() {
    let (servers, [mut a, b]) = ring().await;
    a.config.max_tracked_bytes = 1_000;
    a.restart().await;
    until(async || servers.attempt(Copy, 0).await.is_ok()).await;
    for number in 0..20 {
        a.put(&key(MOVING, number), "new").await.unwrap();
        assert!(metric(&a, "annulus_shard_tracked_bytes") <= 1_000);
    }
    let error = servers.attempt(Fence, 0).await.unwrap_err();
    assert!(
        error.copy_again && error.message.contains("`max_tracked_bytes`"),
        "{error}"
    );
    assert_eq!(metric(&a, "annulus_shard_tracking_overflows_total"), 1);
    servers.run(&WHOLE_MOVE, 0).await;
    assert_eq!(b.storage.disk().contents.rows.len(), 20);
}

#[tokio::test]
async fn a_backlog_is_sent_before_the_fence_even_if_it_grows_meanwhile() {
    let (servers, [a, b]) = ring_with(true).await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    let (rows, value): (Vec<_>, _) = (keys(MOVING).take(73).collect(), "x".repeat(1 << 20));
    for key in &rows[..70] {
        a.put(key, &value).await.unwrap();
    }
    let (hold, mut release) = hold();
    b.storage.disk().hold = Some(hold);
    let fence = tokio::spawn(servers.attempt(Fence, 0));
    release.reached().await;
    for key in &rows[70..] {
        a.put(key, &value).await.unwrap();
    }
    // The source can then not record its fence, so the target has only what it was sent before.
    a.storage.disk().is_full = true;
    drop(release);
    fence.await.unwrap().unwrap_err();
    let stored = b.storage.disk().contents.rows.len();
    assert_eq!(stored, rows.len());
}

#[tokio::test]
async fn a_slot_is_fenced_although_writes_outrun_its_target() {
    let (servers, [a, b]) = ring_with(true).await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    let mut rows = (0..3).cycle().map(|number| key(MOVING, number));
    let value = "x".repeat(1 << 20);
    for key in rows.by_ref().take(3) {
        a.put(&key, &value).await.unwrap();
    }
    let (first, mut release) = hold();
    b.storage.disk().hold = Some(first);
    let fence = tokio::spawn(servers.attempt(Fence, 0));
    // Each batch waits until its row has changed again.
    within(async {
        loop {
            release.reached().await;
            if a.put(&rows.next().unwrap(), &value).await.is_err() {
                break;
            }
            let (next, next_release) = hold();
            b.storage.disk().hold = Some(next);
            release = next_release;
        }
    })
    .await;
    drop(release);
    fence.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_fence_finds_a_change_that_the_target_did_not_store() {
    let (servers, [a, b]) = ring().await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    a.put(&key(MOVING, 0), "row").await.unwrap();
    b.storage.disk().is_lossy = true;
    let error = servers.attempt(Fence, 0).await.unwrap_err();
    assert!(
        error.copy_again && error.message.contains("reads back"),
        "{error}"
    );
    assert!(!error.message.contains(&key(MOVING, 0)), "{error}");
}

#[tokio::test]
async fn a_throttled_copy_delays_neither_a_fence_nor_a_later_task() {
    let (servers, [mut a, b]) = ring().await;
    a.config.move_bytes_per_second = NonZeroU64::new(1);
    a.restart().await;
    until(async || servers.attempt(Copy, 0).await.is_ok()).await;
    servers.run(&[CatchUp], 0).await;
    a.put(&key(Slot(1), 0), &"x".repeat(1_000)).await.unwrap();
    let mut slow = servers.task(Copy, 0);
    slow.slots = vec![1];
    let mover = servers.mover.clone();
    let slow = tokio::spawn(async move { mover.perform(&slow).await });
    until(async || metric(&b, "annulus_shard_slots{state=\"staged\"}") == 2).await;

    a.put(&key(MOVING, 0), &"x".repeat(1_000)).await.unwrap();
    servers.run(&[Fence, Activate], 0).await;
    assert!(!slow.is_finished());
    let mut delete = servers.task(Delete, 1);
    delete.groups[0].slots = vec![1];
    servers.mover.perform(&delete).await.unwrap();
    assert!(slow.await.unwrap().unwrap_err().stored_token.is_some());
}

#[tokio::test]
async fn a_slot_of_many_pages_moves_whole_and_is_then_erased() {
    let (servers, [a, b]) = ring().await;
    let row = |(number, key): (usize, String)| {
        let value = vec![number as u8; 1_005 - key.len()];
        (Bytes::from(key), Some(Bytes::from(value)))
    };
    let mut rows: Vec<_> = keys(MOVING).take(3_000).enumerate().map(row).collect();
    assert_eq!(slot_of(""), MOVING);
    rows.insert(0, (Bytes::new(), Some(Bytes::new())));
    a.storage.apply(MOVING, &rows).unwrap();
    let expected = a.storage.disk().contents.rows.clone();
    servers.run(&WHOLE_MOVE, 0).await;
    servers.run(&[Delete], 0).await;
    assert!(b.storage.disk().contents.rows == expected);
    assert!(a.storage.disk().contents.rows.is_empty());
    let sizes = servers.mover.sizes(&servers.task(Copy, 0)).await;
    assert_eq!(sizes[1].slots[&MOVING.0], 3_000 * 1_005);
}

#[tokio::test]
async fn a_node_lists_and_reads_only_the_slots_that_it_serves() {
    let ((servers, [a, b]), key) = (ring().await, key(MOVING, 0));
    a.put(&key, "row").await.unwrap();
    let lists = || (a.shard().slots(), b.shard().slots());
    servers.run(&UNTIL_VERIFIED, 0).await;
    assert_eq!(lists(), (vec![MOVING, Slot(1)], vec![]));
    servers.run(&[Fence, Activate], 0).await;
    assert_eq!(lists(), (vec![Slot(1)], vec![MOVING]));
    let bytes = async |node: &Node, slot| {
        let shard = node.shard();
        shard.read_slot(slot, Memory::slot_bytes).await
    };
    assert_eq!(bytes(&b, MOVING).await.unwrap(), key.len() as u64 + 3);
    for slot in [MOVING, Slot(2)] {
        assert!(matches!(bytes(&a, slot).await, Err(Error::NotServed)));
    }
}

#[tokio::test]
async fn a_value_above_the_limit_fails_the_copy_without_showing_its_key() {
    let ((servers, [a, _b]), key) = (ring().await, key(MOVING, 0));
    a.put(&key, &"x".repeat(MAX_VALUE_BYTES + 1)).await.unwrap();
    let error = servers.attempt(Copy, 0).await.unwrap_err();
    assert!(error.message.contains("shrink or delete it"), "{error}");
    assert!(!error.message.contains(&key), "{error}");
}

#[tokio::test]
async fn a_storages_error_leaves_the_node_only_if_it_is_the_operating_systems() {
    let (servers, [a, _b]) = ring().await;
    let denied = std::io::Error::from_raw_os_error(13);
    let cases: [(String, BoxError); 2] = [
        ("this node's log".to_owned(), "cannot parse secret".into()),
        (denied.to_string(), denied.into()),
    ];
    for (expected, cause) in cases {
        a.storage.disk().scan_error = Some(cause);
        let error = servers.attempt(Copy, 0).await.unwrap_err();
        assert!(error.message.contains(&expected), "{error}");
        assert!(!error.message.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn a_source_that_cannot_record_its_fence_keeps_serving_reads() {
    let (servers, [a, _b]) = ring().await;
    servers.run(&UNTIL_VERIFIED, 0).await;
    a.storage.disk().is_full = true;
    let error = servers.attempt(Fence, 0).await.unwrap_err();
    assert!(error.message.contains("the disk is full"), "{error}");
    assert!(!is_closed(&a).await);
}

#[tokio::test]
async fn a_node_keeps_its_fence_and_its_last_changes_across_a_restart() {
    let ((servers, [mut a, mut b]), key) = (ring().await, key(MOVING, 0));
    servers.run(&UNTIL_VERIFIED, 0).await;
    a.put(&key, "last").await.unwrap();
    servers.run(&[Fence], 0).await;
    a.restart().await;
    b.restart().await;
    assert!(is_closed(&a).await && is_closed(&b).await);
    until(async || servers.attempt(Activate, 0).await.is_ok()).await;
    assert_eq!(b.get(&key).await.unwrap().unwrap(), "last");
}
