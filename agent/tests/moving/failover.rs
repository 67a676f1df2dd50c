//! Failover: another replica takes over a slot from an unresponsive owner.

use std::sync::atomic::Ordering;

use annulus_agent::{Copy, Intent, ReplicaStamp};
use annulus_proto::v1;
use annulus_ring::{Epoch, FeatureLevel, Generation, Position, SessionId, Step};

use crate::{
    SLOT,
    leader::Reported,
    node::{Node, live},
    ring::{Ring, eventually, stamp},
};

fn failover_directive(tails: Option<&str>) -> v1::Directive {
    v1::Directive {
        wave: Some(v1::Wave {
            id: 1,
            owner: "a".into(),
            successor: "b".into(),
            slots: vec![0],
            silent_owner: true,
            tails: tails.map(|node| v1::Tails {
                of: vec![node.to_owned()],
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// A ring in which slot 0 is on [a, b, g], with owner a.
async fn three() -> Ring {
    let ring = Ring::bootstrapped(&["a", "b", "g"]).await;
    let epoch = ring.leader.publish(|script| {
        script.members = vec!["a", "b", "g"];
        script.replicas = 3;
        script.lists = vec![vec!["a", "b", "g"], vec!["b", "a", "g"]];
        script.last_changes = vec![script.epoch; 2];
    });
    ring.leader.adopted(&["a", "b", "g"], epoch).await;
    ring
}

fn value(node: &Node, key: &str) -> Option<String> {
    let (_, value) = live(node, SLOT).remove(key.as_bytes())?;
    value.map(|value| String::from_utf8(value.to_vec()).unwrap())
}

/// Replicas seal before they serve tails, and the successor stores the tails before it becomes owner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_keeps_acknowledged_writes_and_discards_divergent_records() {
    let ring = three().await;
    let (owner, successor, third) = (ring.node("a"), ring.node("b"), ring.node("g"));
    let reign = owner.guard.view().reign(SLOT);
    ring.nodes
        .write("a", SLOT, "both", Some("1"))
        .await
        .unwrap();
    ring.nodes
        .write("a", SLOT, "gone", Some("1"))
        .await
        .unwrap();
    // These writes are acknowledged without the successor, so it can get them only from g's tail.
    successor.deaf.store(true, Ordering::SeqCst);
    ring.nodes.write("a", SLOT, "far", Some("1")).await.unwrap();
    ring.nodes.write("a", SLOT, "gone", None).await.unwrap();
    successor.deaf.store(false, Ordering::SeqCst);
    // Once the replicas have caught up, store two writes on the owner alone: a new key and an overwrite.
    for member in ["b", "g"] {
        let joined = |one: &crate::leader::Reported| one.behind == 0;
        ring.leader.until(member, "the reign's base", joined).await;
    }
    owner.store.assign(SLOT, "stray".into(), Some("1".into()));
    owner.store.assign(SLOT, "both".into(), Some("2".into()));

    let intent = ring
        .leader
        .publish(|script| script.last_changes[0] = script.epoch);
    ring.leader.adopted(&["b", "g"], intent).await;
    // The successor asks for the tail too early: g has not sealed yet, and does not serve it.
    ring.leader.direct("b", failover_directive(Some("g")));
    let fenced = |one: &crate::leader::Reported| one.fenced == Some(1);
    ring.leader.until("b", "refusal", fenced).await;
    ring.await_heartbeats("b").await;
    assert_eq!(ring.leader.reported("b").succeeded, None);
    ring.leader.direct("g", failover_directive(None));
    ring.leader.until("g", "refusal", fenced).await;
    // The old owner is still running and stamps with the newest epoch, but its term is sealed.
    let old = ReplicaStamp {
        generation: Generation(1),
        epoch: Epoch(intent),
        reign,
        session: None,
    };
    for member in [successor, third] {
        let refused = member.guard.admit_replica(SLOT, old).await.unwrap_err();
        assert_eq!(refused.kind(), "sealed");
        let confirmed = member.guard.confirm_reign(SLOT, reign, Epoch(intent)).await;
        assert_eq!(confirmed.unwrap_err().kind(), "sealed");
    }
    let stored = |one: &crate::leader::Reported| one.succeeded.is_some();
    let stored = ring.leader.until("b", "tails", stored).await;
    assert_eq!(stored.succeeded.unwrap().read, ["g"]);
    assert_eq!(value(successor, "far").as_deref(), Some("1"));
    assert_eq!(value(successor, "gone"), None);

    let committed = ring.leader.publish(|script| {
        script.lists[0] = vec!["b", "a", "g"];
        script.reigns[0] = script.epoch;
        script.last_changes[0] = script.epoch;
    });
    ring.leader.adopted(&["a", "b", "g"], committed).await;
    let version = ring.nodes.write("b", SLOT, "new", Some("1")).await.unwrap();
    assert_eq!(version, Position::new(Epoch(committed), 1));
    for node in [owner, third] {
        eventually(
            "everybody holds what the new owner holds, and no more",
            || live(node, SLOT) == live(successor, SLOT),
        )
        .await;
        let response = |one: &crate::leader::Reported| one.behind == 0;
        ring.leader
            .until(node.name, "nothing is missing", response)
            .await;
    }
    assert_eq!(value(owner, "both").as_deref(), Some("1"), "not the stray");
    assert_eq!(value(owner, "stray"), None);
    let refused = owner
        .guard
        .admit(crate::placed(SLOT), stamp(owner), Intent::Write)
        .await;
    assert_eq!(refused.unwrap_err().kind(), "not_owner");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_learns_which_records_are_unacknowledged() {
    let ring = Ring::of_three().await;
    let acknowledged = ring.nodes.write("a", SLOT, "k", Some("1")).await.ok();
    let owner = &ring.node("a").store;
    *owner.acknowledged.lock().unwrap() = acknowledged;
    owner.assign(SLOT, "doubtful".into(), Some("1".into()));
    ring.advance_to(1, "g", Step::Copying).await;
    let learned = ring.node("g").store.copied_acknowledged.lock().unwrap()[&SLOT];
    assert!(
        learned.is_some() && learned == acknowledged,
        "NO-LOST-WRITE"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_record_in_doubt_leaves_a_new_owner_at_its_old_position() {
    let (position, term) = position_after_failover(FeatureLevel::NEWEST.0).await;
    assert_eq!(position, Position::new(term, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_rewrites_nothing_while_a_later_one_may_revive_records() {
    let (position, term) = position_after_failover(8).await;
    assert!(position.reign < term, "{position}");
}

/// The position at which a follower receives the successor's record in doubt, and the successor's term.
async fn position_after_failover(level: u32) -> (Position, Epoch) {
    let ring = Ring::of_three().await;
    let directive = v1::Directive {
        feature_level: level,
        ..Default::default()
    };
    ring.leader.direct("b", directive);
    let may_rewrite = || ring.node("b").guard.may_rewrite();
    eventually("the level", || may_rewrite() == (level > 8)).await;
    let (successor, follower) = (ring.node("b"), ring.node("c"));
    let settled = ring.nodes.write("a", SLOT, "settled", Some("1")).await.ok();
    let version = |node, key: &str| live(node, SLOT).get(key.as_bytes()).map(|(at, _)| *at);
    eventually("the write", || version(successor, "settled") == settled).await;
    successor.store.assign(SLOT, "k".into(), Some("1".into()));
    *successor.store.doubted_above.lock().unwrap() = settled;
    let term = Epoch(ring.fail_over(1, "b", "c").await);
    eventually("the repair", || version(follower, "k").is_some()).await;
    assert_eq!(version(follower, "settled"), settled);
    (version(follower, "k").unwrap(), term)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watermark_never_covers_a_discarded_record() {
    let ring = Ring::of_three().await;
    let owner = ring.node("a");
    owner.store.assign(SLOT, "stray".into(), Some("1".into()));
    // The repair's last call fails, as if the node had crashed before it.
    owner.store.break_slot(Some(SLOT));
    let term = Epoch(ring.fail_over(1, "b", "c").await);
    eventually("the discard", || value(owner, "stray").is_none()).await;
    let held = || annulus_agent::RangeStore::last_position(&*owner.store, SLOT).unwrap();
    eventually("NO-LOST-WRITE: the new term", || held().reign == term).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_a_deposed_owner_stores_late_is_discarded_too() {
    let ring = three().await;
    let (owner, successor) = (ring.node("a"), ring.node("b"));
    ring.nodes.write("a", SLOT, "k", Some("1")).await.unwrap();
    let place = crate::placed(SLOT);
    let admission = owner.guard.admit(place, stamp(owner), Intent::Write).await;
    let admission = admission.unwrap();
    let intent = (ring.leader).publish(|script| script.last_changes[0] = script.epoch);
    ring.leader.adopted(&["b", "g"], intent).await;
    ring.fence(1, "b", &["b", "g"]).await;
    ring.take_tails(1, "b", &["g"]).await;
    let term = Epoch(ring.take_over("b").await);
    eventually("the new term", || owner.guard.view().reign(SLOT) == term).await;
    // The repair of the old owner's replica has had time to run.
    ring.await_heartbeats("a").await;
    owner.store.assign(SLOT, "late".into(), Some("1".into()));
    drop(admission);
    eventually("equal replicas", || {
        live(owner, SLOT) == live(successor, SLOT)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_seal_is_durable_and_lifted_by_a_committed_abort() {
    let ring = three().await;
    let third = ring.node("g");
    let reign = third.guard.view().reign(SLOT);
    let intent = ring
        .leader
        .publish(|script| script.last_changes[0] = script.epoch);
    ring.leader.adopted(&["g"], intent).await;
    ring.leader.direct("g", failover_directive(None));
    let fenced = |one: &crate::leader::Reported| one.fenced == Some(1);
    ring.leader.until("g", "refusal", fenced).await;
    // The seal is in the identity file, which a restart would load.
    let known = std::fs::read(third.dir.path().join("identity")).unwrap();
    let seals = format!("\"seals\":{{\"1\":[[0,{}]]}}", reign.0);
    assert!(String::from_utf8_lossy(&known).contains(&seals), "{seals}");
    let lifted = v1::Directive {
        waves_over: 1,
        ..Default::default()
    };
    ring.leader.direct("g", lifted);
    let free = |one: &crate::leader::Reported| one.fenced.is_none();
    ring.leader.until("g", "the abort", free).await;
    let old = ReplicaStamp {
        generation: Generation(1),
        epoch: Epoch(intent),
        reign,
        session: None,
    };
    assert!(third.guard.admit_replica(SLOT, old).await.is_ok());
}

/// A listener that never responds simulates a frozen owner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_from_an_unresponsive_owner_switches_to_the_new_owner() {
    let ring = Ring::of_three().await;
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    ring.advance_to(1, "g", Step::Writing).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = silent.local_addr().unwrap().to_string();
    let moved = ring.leader.script().endpoints.insert("a".into(), endpoint);
    assert!(moved.is_some());
    ring.leader.step(1, Step::Copying, &ring.target("g"));
    let _asked = silent.accept().await.unwrap();

    ring.fail_over(1, "b", "c").await;
    let copied = |one: &Reported| one.slots[&(1, 0)].copied.is_some();
    ring.leader.until("g", "a copy from b", copied).await;
    assert_eq!(
        ring.node("g")
            .store
            .newest(SLOT, Copy::Staging(SessionId(1))),
        live(ring.node("b"), SLOT)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ending_a_handover_batch_lifts_only_its_seals_and_stale_directives_are_ignored() {
    let ring = three().await;
    let direct = |ids: &[u64], last_wave| {
        let mut batches = ids.iter().map(|id| v1::Wave {
            id: *id,
            owner: ["a", "b"][*id as usize - 1].into(),
            successor: ["b", "a"][*id as usize - 1].into(),
            slots: vec![*id as u32 - 1],
            silent_owner: true,
            ..Default::default()
        });
        let directive = v1::Directive {
            wave: batches.next(),
            more_waves: batches.collect(),
            last_wave,
            ..Default::default()
        };
        ring.leader.direct("g", directive);
    };
    let guard = &ring.node("g").guard;
    let sealed = async || {
        let (view, mut sealed) = (guard.view(), Vec::new());
        for slot in [0, 1].map(annulus_ring::Slot) {
            sealed.push(
                guard
                    .confirm_reign(slot, view.reign(slot), view.epoch())
                    .await
                    .is_err(),
            );
        }
        sealed
    };
    let reaches = async |expected: [bool; 2]| {
        let wait = async {
            while sealed().await != expected {
                ring.await_heartbeats("g").await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), wait)
            .await
            .unwrap();
    };
    direct(&[1, 2], 2);
    reaches([true, true]).await;
    direct(&[1], 2);
    reaches([true, false]).await;
    for (ids, last_wave) in [(&[][..], 1), (&[1, 2], 2)] {
        direct(ids, last_wave);
        ring.await_heartbeats("g").await;
        assert_eq!(sealed().await, [true, false]);
    }
    direct(&[], 2);
    reaches([false, false]).await;
}
