//! Handover: a slot's owner changes, and no data moves.

use std::sync::Arc;

use annulus_agent::{Copy, Intent, RangeStore, ReplicaStamp};
use annulus_proto::v1;
use annulus_ring::{Epoch, Generation, Position};

use crate::{
    SLOT,
    leader::position,
    node::{Node, Nodes, epoch, live},
    ring::{Ring, eventually, stamp},
};

/// A seal is reported without delay. That must work even on a single-threaded runtime, where a busy
/// loop would starve the timers. The test's own thread detects a hang.
#[test]
fn a_seal_is_reported_on_a_single_threaded_runtime() {
    let (done, ended) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        runtime.block_on(async {
            let ring = Ring::bootstrapped(&["a", "b"]).await;
            let batch = v1::Wave {
                id: 1,
                owner: "a".into(),
                successor: "b".into(),
                slots: vec![0],
                ..Default::default()
            };
            let directive = v1::Directive {
                wave: Some(batch),
                ..Default::default()
            };
            ring.leader.direct("a", directive);
            let sealed = |one: &crate::leader::Reported| one.sealed.is_some();
            ring.leader.until("a", "sealed", sealed).await;
        });
        done.send(()).unwrap();
    });
    let limit = std::time::Duration::from_secs(60);
    ended.recv_timeout(limit).expect("the link stands still");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_seals_drains_confirms_and_begins_a_new_term() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    ring.nodes.write("a", SLOT, "k0", Some("x")).await.unwrap();
    let (owner, successor) = (ring.node("a"), ring.node("b"));
    let reign = owner.guard.view().reign(SLOT);

    // A write is in flight that the successor has not received.
    let held = owner
        .guard
        .admit(crate::placed(SLOT), stamp(owner), Intent::Write)
        .await
        .unwrap();
    let version = owner.store.assign(SLOT, "k1".into(), Some("y".into()));
    let handover_directive = |sealed: Vec<v1::Position>| v1::Directive {
        wave: Some(v1::Wave {
            id: 1,
            owner: "a".into(),
            successor: "b".into(),
            slots: vec![0],
            sealed,
            ..Default::default()
        }),
        ..Default::default()
    };
    ring.leader.direct("a", handover_directive(vec![]));
    eventually("the owner seals", || {
        owner.guard.view().seals.contains_key(&SLOT)
    })
    .await;
    let refused = owner
        .guard
        .admit(crate::placed(SLOT), stamp(owner), Intent::Write)
        .await
        .unwrap_err();
    assert_eq!(refused.kind(), "sealed");
    let before = ring.leader.reported("a").renewals;
    let waited = ring
        .leader
        .until("a", "renewals", |one| one.renewals > before + 2)
        .await;
    assert_eq!(waited.sealed, None, "not drained: F is not known");
    drop(held); // The client gave up; the write stays, unacknowledged.
    let sealed = ring
        .leader
        .until("a", "sealed", |one| one.sealed.is_some())
        .await
        .sealed
        .unwrap();
    assert_eq!(
        (sealed.wave, position(sealed.positions.first().copied())),
        (1, version)
    );

    ring.leader
        .direct("b", handover_directive(sealed.positions.clone()));
    let confirmed = ring
        .leader
        .until("b", "confirmed", |one| one.confirmed.is_some())
        .await
        .confirmed
        .unwrap();
    assert_eq!(confirmed, sealed);
    assert!(
        live(successor, SLOT).contains_key(b"k1".as_slice()),
        "F is held, not just claimed"
    );

    // The end of a batch in an epoch not yet adopted lifts no seal: the handover may have committed.
    let next = ring.leader.script().epoch + 1;
    ring.leader.direct(
        "a",
        v1::Directive {
            epoch: next,
            waves_over: 1,
            ..Default::default()
        },
    );
    let before = ring.leader.reported("a").renewals;
    ring.leader
        .until("a", "renewals", |one| one.renewals > before + 2)
        .await;
    let refused = owner
        .guard
        .admit(crate::placed(SLOT), stamp(owner), Intent::Write)
        .await
        .unwrap_err();
    assert_eq!(refused.kind(), "sealed");

    let committed = ring.leader.publish(|script| {
        script.lists[0] = vec!["b", "a"];
        script.reigns[0] = script.epoch;
        script.last_changes[0] = script.epoch;
    });
    ring.leader.adopted(&["a", "b"], committed).await;
    let refused = owner
        .guard
        .admit(crate::placed(SLOT), stamp(owner), Intent::Write)
        .await
        .unwrap_err();
    assert_eq!(refused.kind(), "not_owner");
    let old = ReplicaStamp {
        generation: Generation(1),
        epoch: Epoch(committed),
        reign,
        session: None,
    };
    assert_eq!(
        successor
            .guard
            .admit_replica(SLOT, old)
            .await
            .unwrap_err()
            .kind(),
        "deposed"
    );
    let version = ring.nodes.write("b", SLOT, "k2", None).await.unwrap();
    assert_eq!(version, Position::new(Epoch(committed), 1));
    // The old owner catches up with the new term and its write.
    eventually("the old owner follows", || {
        let watermark = owner.store.watermark(SLOT, Copy::Live).unwrap();
        watermark.held == Some(version) && !watermark.pending
    })
    .await;
    assert_eq!(live(owner, SLOT), live(successor, SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_reports_a_handover_as_busy_only_if_it_holds_up_a_request() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let owner = ring.node("a");
    let admit = || {
        owner
            .guard
            .admit(crate::placed(SLOT), stamp(owner), Intent::Write)
    };
    let seal = |id: u64| v1::Directive {
        wave: Some(v1::Wave {
            id,
            owner: "a".into(),
            successor: "b".into(),
            slots: vec![0],
            ..Default::default()
        }),
        waves_over: id - 1,
        ..Default::default()
    };

    let in_flight = admit().await.unwrap();
    ring.leader.direct("a", seal(1));
    ring.leader
        .until("a", "busy at the seal", |one| one.busy == Some(vec![1]))
        .await;
    drop(in_flight);
    let abort = v1::Directive {
        waves_over: 1,
        ..Default::default()
    };
    ring.leader.direct("a", abort);
    eventually("the seal is lifted", || owner.guard.view().seals.is_empty()).await;

    ring.leader.direct("a", seal(2));
    ring.leader
        .until("a", "sealed and idle", |one| {
            one.sealed.as_ref().is_some_and(|sealed| sealed.wave == 2) && one.busy == Some(vec![])
        })
        .await;
    assert_eq!(admit().await.unwrap_err().kind(), "sealed");
    ring.leader
        .until("a", "busy after a rejection", |one| {
            one.busy == Some(vec![2])
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seal_survives_a_restart_and_is_lifted_by_a_committed_abort_only() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let seal = v1::Directive {
        wave: Some(v1::Wave {
            id: 4,
            owner: "a".into(),
            successor: "b".into(),
            slots: vec![0],
            ..Default::default()
        }),
        waves_over: 3,
        ..Default::default()
    };
    ring.leader.direct("a", seal);
    ring.leader
        .until("a", "sealed", |one| one.sealed.is_some())
        .await;

    let Ring {
        leader,
        control,
        nodes: Nodes(mut nodes),
        task,
    } = ring;
    let first = nodes.remove(0);
    let (dir, store) = Arc::into_inner(first).unwrap().stop().await;
    // A new leader may not list the batch yet, so the node must remember the seal itself.
    let nothing = v1::Directive {
        waves_over: 3,
        ..Default::default()
    };
    leader.direct("a", nothing);
    // The node restarts on a new port, which the leader publishes.
    let again = Node::start_on("a", &leader, &control, dir, store, None).await;
    let moved = leader.publish(|_| {});
    leader.adopted(&["a"], moved).await;
    let refused = again
        .guard
        .admit(crate::placed(SLOT), stamp(&again), Intent::Write)
        .await
        .unwrap_err();
    assert_eq!(refused.kind(), "sealed");
    leader.direct(
        "a",
        v1::Directive {
            waves_over: 4,
            ..Default::default()
        },
    );
    eventually("the seal is lifted", || again.guard.view().seals.is_empty()).await;
    assert!(
        again
            .guard
            .admit(crate::placed(SLOT), stamp(&again), Intent::Write)
            .await
            .is_ok()
    );
    task.abort();
}

/// A new owner's write may have no quorum until a later epoch, so it must not block that epoch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_acknowledges_an_epoch_without_waiting_for_writes_begun_after_the_slot_changed() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let owner = ring.node("a");
    let admit = || {
        owner
            .guard
            .admit(crate::placed(SLOT), stamp(owner), Intent::Write)
    };
    let obeyed = async |number: u64| {
        eventually("the epoch to be obeyed", || epoch(owner) == Epoch(number)).await;
    };
    let older = admit().await.unwrap();
    let changed = ring
        .leader
        .publish(|script| script.last_changes[0] = script.epoch);
    obeyed(changed).await;
    let younger = admit().await.unwrap();
    let later = ring.leader.publish(|_| {});
    obeyed(later).await;
    assert!(
        ring.leader.reported("a").adopted < changed,
        "what is older is waited for"
    );
    drop(older);
    ring.leader.adopted(&["a"], later).await;
    drop(younger);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_acknowledges_a_cutover_only_after_its_in_flight_writes_finish() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let owner = ring.node("a");
    let admitted = owner
        .guard
        .admit(crate::placed(SLOT), stamp(owner), Intent::Write);
    let older = admitted.await.unwrap();
    let converting = ring.leader.publish(|script| {
        script.converting = true;
        script.last_changes.fill(script.epoch);
    });
    eventually("the epoch to be obeyed", || {
        epoch(owner) == Epoch(converting)
    })
    .await;
    let restamped = older.restamp().unwrap();
    drop(older);
    ring.leader.adopted(&["b"], converting).await;
    ring.await_heartbeats("a").await;
    assert!(
        ring.leader.reported("a").adopted < converting,
        "a write is on its way"
    );
    drop(restamped);
    ring.leader.adopted(&["a"], converting).await;
}
