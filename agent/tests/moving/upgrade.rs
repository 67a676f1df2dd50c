//! Replicas that an earlier release has left unequal.

use std::{path::Path, sync::Arc};

use annulus_agent::Copy;
use annulus_proto::v1;
use sha2::{Digest, Sha256};

use crate::{
    SLOT,
    leader::Reported,
    node::{Node, live},
    ring::{Ring, eventually},
};

/// Tells every member the cluster's level, and whether the whole ring has passed.
fn announce(ring: &Ring, feature_level: u32, ring_compared: bool) {
    let members = ring.leader.script().members.clone();
    for member in members {
        let directive = v1::Directive {
            feature_level,
            ring_compared,
            ..v1::Directive::default()
        };
        ring.leader.direct(member, directive);
    }
}

/// Waits until the node reports that it has passed under the newest epoch.
async fn passed(ring: &Ring, node: &str, finalized: bool) {
    let expected = v1::ReplicaComparison {
        finalized,
        epoch: ring.leader.script().epoch,
        slots_left: Some(0),
        ring_compared: false,
    };
    let has_passed = |reported: &Reported| reported.comparison == Some(expected);
    ring.leader.until(node, "a comparison", has_passed).await;
}

/// Writes a record to every replica.
async fn write(ring: &Ring, replica: &str) {
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    eventually("the write", || has_record(ring, replica)).await;
}

/// Removes the record from a replica, and leaves its watermark above it.
fn lose_record(ring: &Ring, replica: &str) {
    assert!(ring.node(replica).store.damage(SLOT, Copy::Live));
    assert!(!has_record(ring, replica));
}

fn has_record(ring: &Ring, replica: &str) -> bool {
    !live(ring.node(replica), SLOT).is_empty()
}

/// Restarts the node that was started last, and runs `meanwhile` on its directory.
async fn restart_last(ring: &mut Ring, meanwhile: impl FnOnce(&Path)) {
    let node = Arc::into_inner(ring.nodes.0.pop().unwrap()).unwrap();
    let closed = node.close().await;
    meanwhile(closed.dir.path());
    let node = Node::start_again(closed, &ring.leader, &ring.control);
    ring.nodes.0.push(Arc::new(node));
}

/// Rewrites the marks as 0.7.0 saves them: with its own comparison done, and without the fields that it does not know.
fn save_marks_as_0_7_0(dir: &Path) {
    let path = dir.join("marks");
    let mut bytes = std::fs::read(&path).unwrap();
    let region_bytes = bytes.len() / 4;
    for region in bytes.chunks_mut(region_bytes) {
        let (header, rest) = region.split_at_mut(52);
        let length = u32::from_le_bytes(header[16..20].try_into().unwrap());
        let record = &mut rest[..length as usize];
        let new = r#""has_compared_replicas":true"#;
        let old = format!("{:1$}", r#""compared_at_level":8"#, new.len());
        let text = str::from_utf8(record).unwrap().replace(new, &old);
        record.copy_from_slice(text.as_bytes());
        let sum = Sha256::new()
            .chain_update(&header[8..16])
            .chain_update(u64::from(length).to_le_bytes())
            .chain_update(text);
        header[20..].copy_from_slice(&sum.finalize());
    }
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_only_the_owner_holds_is_replicated_at_the_upgrade_and_once_it_is_finalized()
{
    let mut ring = Ring::bootstrapped(&["a", "b"]).await;
    announce(&ring, 8, false);
    write(&ring, "b").await;
    lose_record(&ring, "b");
    restart_last(&mut ring, save_marks_as_0_7_0).await;
    passed(&ring, "b", false).await;
    assert!(has_record(&ring, "b"), "NO-LOST-WRITE");

    lose_record(&ring, "b");
    announce(&ring, 9, false);
    passed(&ring, "b", true).await;
    assert!(has_record(&ring, "b"), "NO-LOST-WRITE");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_are_compared_again_with_a_new_owner() {
    let ring = Ring::of_three().await;
    write(&ring, "b").await;
    announce(&ring, 9, false);
    let others = ["a", "c"];
    for node in others {
        passed(&ring, node, true).await;
        eventually("the write", || has_record(&ring, node)).await;
    }
    passed(&ring, "b", true).await;
    for node in others {
        lose_record(&ring, node);
    }
    ring.leader.publish(|script| {
        script.lists[0] = vec!["b", "a", "c"];
        (script.reigns[0], script.last_changes[0]) = (script.epoch, script.epoch);
    });
    for node in others {
        passed(&ring, node, true).await;
        assert!(has_record(&ring, node), "NO-LOST-WRITE: {node}");
        assert!(ring.node(node).guard.may_hold_revived_records());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incoming_replica_passes_only_after_the_switch() {
    let ring = Ring::of_three().await;
    announce(&ring, 9, false);
    ring.advance_to(1, "g", annulus_ring::Step::Verified).await;
    let epoch = ring.leader.script().epoch;
    let has_counted = |reported: &Reported| {
        reported
            .comparison
            .is_some_and(|comparison| comparison.epoch == epoch)
    };
    let reported = ring.leader.until("g", "a count", has_counted).await;
    assert_eq!(reported.comparison.unwrap().slots_left, Some(1));
    ring.advance_to_switch(1, "g").await;
    // The joint step has replaced the directive.
    announce(&ring, 9, false);
    passed(&ring, "g", true).await;
    // The outgoing replica does not hold the ring up during the soak.
    passed(&ring, "c", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_the_comparison_outlasts_a_restart_but_not_a_restore_to_level_8() {
    let mut ring = Ring::bootstrapped(&["a", "b"]).await;
    let may_hold = |ring: &Ring| ring.node("b").guard.may_hold_revived_records();
    announce(&ring, 9, true);
    eventually("the end of the comparison", || !may_hold(&ring)).await;
    // Gives the node time to save its marks.
    ring.await_heartbeats("b").await;

    // A new leader knows of no comparison.
    announce(&ring, 9, false);
    ring.leader.lead(false);
    restart_last(&mut ring, |_| ()).await;
    assert!(!may_hold(&ring));
    ring.leader.lead(true);
    let remembers = |reported: &Reported| {
        reported
            .comparison
            .is_some_and(|comparison| comparison.ring_compared)
    };
    ring.leader.until("b", "the saved result", remembers).await;

    announce(&ring, 8, false);
    eventually("NO-LOST-WRITE", || may_hold(&ring)).await;
}
