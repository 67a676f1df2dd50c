//! How an incoming replica responds to `annulus ring pause`, and to a lack of disk space.

use std::sync::Arc;

use annulus_agent::{Copy, Space};
use annulus_proto::v1;
use annulus_ring::{SessionId, Step};

use crate::{
    SLOT,
    leader::Reported,
    node::{Node, live},
    ring::{Ring, eventually},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_ring_copies_nothing_until_it_is_resumed() {
    let ring = Ring::bootstrapped(&["a", "b", "g"]).await;
    ring.leader
        .publish(|script| script.members = vec!["a", "b", "g"]);
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    ring.advance_to(1, "g", Step::Writing).await;
    let paused = |paused| v1::Directive {
        paused,
        ..Default::default()
    };
    ring.leader.direct("g", paused(true));
    let taken = ring.leader.reported("g").renewals;
    ring.leader
        .until("g", "the pause was taken in", |one| {
            one.renewals > taken + 2
        })
        .await;
    let copying = ring.leader.step(1, Step::Copying, &["a", "g"]);
    ring.leader.adopted(&["a", "b", "g"], copying).await;
    let before = ring.leader.reported("g").renewals;
    ring.leader
        .until("g", "time to copy", |one| one.renewals > before + 5)
        .await;
    let reported = ring.leader.reported("g");
    assert!(
        reported
            .slots
            .get(&(1, 0))
            .is_none_or(|at| at.copied.is_none()),
        "copied while paused"
    );
    ring.leader.direct("g", paused(false));
    ring.leader
        .until("g", "copied", |one| {
            one.slots.get(&(1, 0)).is_some_and(|at| at.copied.is_some())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_paused_copy_resumes_where_it_stopped() {
    const RECORDS: usize = 256;
    const BYTES: usize = 16 << 10;
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let value = "x".repeat(BYTES);
    for n in 0..RECORDS {
        let key = format!("k{n}");
        let written = ring.nodes.write("a", SLOT, &key, Some(&value)).await;
        written.unwrap();
    }
    // Copy 4 MiB at 1 MiB/s, in chunks of 256 KiB.
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let slow = Some(1 << 20);
    let (leader, control) = (&ring.leader, &ring.control);
    let incoming = Node::start_on("g", leader, control, dir, Arc::default(), slow).await;
    leader
        .until("g", "hello", |one| !one.hellos.is_empty())
        .await;
    leader.publish(|script| script.members = vec!["a", "b", "g"]);
    let prepared = leader.step(1, Step::Prepared, &["a", "g"]);
    leader.adopted(&["g"], prepared).await;
    let writing = leader.step(1, Step::Writing, &["a", "g"]);
    leader.adopted(&["a", "b", "g"], writing).await;
    leader.step(1, Step::Copying, &["a", "g"]);
    let staging = Copy::Staging(SessionId(1));
    let held = || incoming.store.newest(SLOT, staging).len();
    eventually("half of the copy", || held() >= RECORDS / 2).await;

    let pause = |paused| {
        let directive = v1::Directive {
            paused,
            ..Default::default()
        };
        leader.direct("g", directive);
    };
    pause(true);
    ring.await_heartbeats("g").await;
    let stopped_at = held();
    // Wait one second, in which a running copy would fetch four more chunks.
    let before = leader.reported("g").renewals;
    let more = |one: &Reported| one.renewals > before + 10;
    leader.until("g", "time to copy", more).await;
    assert_eq!(held(), stopped_at, "copied while paused");
    assert!(stopped_at < RECORDS, "the copy was over before the pause");

    pause(false);
    let copied = |one: &Reported| one.slots.get(&(1, 0)).is_some_and(|at| at.copied.is_some());
    leader.until("g", "copied", copied).await;
    assert_eq!(
        incoming.store.newest(SLOT, staging),
        live(ring.node("a"), SLOT)
    );
    let fetched = incoming.agent.metrics().copied_bytes.get();
    let all = (RECORDS * BYTES) as u64;
    assert!(
        fetched < all + all / 4,
        "{fetched} bytes came, of {all}: the copy restarted"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_waits_at_the_disk_reserve_and_resumes_when_space_returns() {
    let ring = Ring::bootstrapped(&["a", "b", "g"]).await;
    let set_free = |bytes| {
        let space = Space::new(bytes, Some(100_000), false);
        ring.node("g").store.hooks.lock().unwrap().space = Some(space);
    };
    set_free(5_000);
    ring.leader
        .publish(|script| script.members = vec!["a", "b", "g"]);
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    let is_low = |one: &Reported| one.free_bytes == 5_000;
    ring.leader.until("g", "the free space", is_low).await;
    ring.advance_to(1, "g", Step::Writing).await;
    let copying = ring.leader.step(1, Step::Copying, &["a", "g"]);
    ring.leader.adopted(&["a", "b", "g"], copying).await;
    ring.await_heartbeats("g").await;
    let copied = |one: &Reported| one.slots.get(&(1, 0)).is_some_and(|at| at.copied.is_some());
    assert!(!copied(&ring.leader.reported("g")));
    set_free(50_000);
    ring.leader.until("g", "copied", copied).await;
}
