//! The agent's behavior when the leader is gone, replicated writes are lost, or a store loses its data.

use std::sync::{Arc, atomic::Ordering};

use annulus_agent::{Copy, Intent, RangeStore};
use annulus_proto::v1;
use annulus_ring::{Epoch, Position};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::{
    OTHER, SLOT,
    leader::Leader,
    node::{Node, Nodes, live},
    ring::{Ring, eventually, stamp},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_serve_without_a_leader_and_send_a_new_leader_a_full_report() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let known = ring.leader.script().epoch;
    let owner = ring.node("a");
    ring.leader.lead(false);
    let linked = |node: &Arc<Node>| node.agent.status().linked_to.is_some();
    eventually("all links end", || !ring.nodes.0.iter().any(linked)).await;
    ring.nodes.write("a", SLOT, "k", Some("y")).await.unwrap();
    assert_eq!(owner.guard.view().epoch(), Epoch(known));
    assert!(
        owner
            .guard
            .admit(crate::placed(SLOT), stamp(owner), Intent::ReadExact)
            .await
            .is_ok()
    );
    // A leader that has lost all reports gets a full one on the new control stream.
    ring.leader.lead(true);
    ring.leader.adopted(&["a", "b"], known).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_follows_the_hint_to_the_leader() {
    let (follower, control, _one) = Leader::start().await;
    let (leader, endpoint, _other) = Leader::start().await;
    follower.script().elsewhere = Some(endpoint.to_string());
    let node = Node::start("a", &leader, &control).await;
    leader.until("a", "renewals", |one| one.renewals > 1).await;
    assert_eq!(node.agent.status().linked_to, Some(endpoint));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_in_a_live_replica_is_repaired_from_the_owner() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let (owner, replica) = (ring.node("a"), ring.node("b"));
    replica.deaf.store(true, Ordering::SeqCst);
    let nodes = ring.nodes.clone();
    let lost = tokio::spawn(async move { nodes.write("a", SLOT, "lost", Some("x")).await });
    eventually("the owner has it", || !live(owner, SLOT).is_empty()).await;
    // The client gives up, but the owner keeps the write. The next write leaves a gap on the replica.
    lost.abort();
    assert!(lost.await.unwrap_err().is_cancelled());
    replica.deaf.store(false, Ordering::SeqCst);
    let version = ring.nodes.write("a", SLOT, "k", Some("y")).await.unwrap();
    assert_eq!(version.seq, 2);
    eventually("the hole is closed", || {
        let watermark = replica.store.watermark(SLOT, Copy::Live).unwrap();
        watermark.held == Some(version) && !watermark.pending
    })
    .await;
    assert_eq!(live(replica, SLOT), live(owner, SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_lost_its_data_is_never_served_as_an_empty_one() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    let Ring {
        leader,
        control,
        nodes: Nodes(mut nodes),
        task,
    } = ring;
    let (dir, store) = Arc::into_inner(nodes.remove(1)).unwrap().stop().await;
    store.forget_everything();
    // Without its owner, slot 0 cannot be refilled.
    let _owner = Arc::into_inner(nodes.remove(0)).unwrap().close().await;
    let again = Node::start_on("b", &leader, &control, dir, store, None).await;
    let moved = leader.publish(|_| {});
    leader.adopted(&["b"], moved).await;
    assert!(
        !leader.reported("b").hellos.last().unwrap().empty,
        "it held something once"
    );
    for (slot, intent) in [(SLOT, Intent::ReadAny), (OTHER, Intent::Write)] {
        let refused = again
            .guard
            .admit(crate::placed(slot), stamp(&again), intent)
            .await
            .unwrap_err();
        assert_eq!(refused.kind(), "no_copy");
    }
    assert!(!again.store.copies().contains(&(OTHER, Copy::Live)));
    task.abort();
}

/// Node b's ID was removed and rejoined on another machine. Then the original machine comes back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_incarnation_of_a_member_serves_nothing_when_it_returns() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let Ring {
        leader,
        control,
        nodes: Nodes(mut nodes),
        task,
    } = ring;
    let (dir, store) = Arc::into_inner(nodes.remove(1)).unwrap().stop().await;
    let moved = leader.publish(|script| {
        script.incarnations.insert("b", 2);
    });
    let again = Node::start_on("b", &leader, &control, dir, store, None).await;
    eventually("it has heard of it", || {
        again.guard.view().epoch() == Epoch(moved)
    })
    .await;
    for (slot, intent) in [(SLOT, Intent::ReadAny), (OTHER, Intent::Write)] {
        let admitted = again
            .guard
            .admit(crate::placed(slot), stamp(&again), intent)
            .await;
        assert_eq!(admitted.unwrap_err().kind(), "removed");
    }
    task.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_starts_every_replica_at_the_beginning_of_the_first_term() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let bootstrapped = Position::new(Epoch(ring.leader.script().epoch), 0);
    for name in ["a", "b"] {
        for slot in [SLOT, OTHER] {
            let watermark = ring.node(name).store.watermark(slot, Copy::Live).unwrap();
            assert_eq!(watermark.held, Some(bootstrapped), "{name} {slot}");
        }
    }
}

/// Changes the snapshot's header and first member as a later release might, and recomputes the checksum.
fn as_if_later(
    mut snapshot: v1::SnapshotBytes,
    change: fn(&mut v1::SnapshotHeader, &mut v1::MemberSection),
) -> v1::SnapshotBytes {
    let mut header = v1::SnapshotHeader::decode(snapshot.sections[0].clone()).unwrap();
    let mut member = v1::MemberSection::decode(snapshot.sections[1].clone()).unwrap();
    change(&mut header, &mut member);
    // An unknown protobuf field: number 1000, with two bytes of data.
    let more = [0xc2, 0x3e, 2, b'h', b'i'];
    snapshot.sections[0] = [header.encode_to_vec(), more.to_vec()].concat().into();
    snapshot.sections[1] = [member.encode_to_vec(), more.to_vec()].concat().into();
    let mut checksum = Sha256::new_with_prefix(b"annulus snapshot\0");
    checksum.update(snapshot.format.to_be_bytes());
    checksum.update((snapshot.sections.len() as u32).to_be_bytes());
    for section in &snapshot.sections {
        checksum.update((section.len() as u64).to_be_bytes());
        checksum.update(Sha256::digest(section));
    }
    snapshot.checksum = checksum.finalize().to_vec().into();
    snapshot
}

/// Unknown fields are ignored. An unknown hash, layout or member state makes the node reject the view.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_ignores_unknown_view_fields_but_keeps_its_last_view_on_unknown_values() {
    type Change = fn(&mut v1::SnapshotHeader, &mut v1::MemberSection);
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let cases: [(&str, Change, bool); 4] = [
        ("more fields", |_, _| {}, true),
        (
            "another hash",
            |header, _| header.hash = "xxh9-128".into(),
            false,
        ),
        ("another layout", |header, _| header.layout = 9, false),
        ("another state", |_, member| member.state = 99, false),
    ];
    for (what, change, understood) in cases {
        let before = ring.leader.script().epoch;
        ring.leader.adopted(&["a", "b"], before).await;
        ring.leader.freeze(&["a", "b"]);
        let later = ring.leader.publish(|_| {});
        ring.leader
            .replace(|snapshot| as_if_later(snapshot, change));
        let links = ring.leader.reported("b").hellos.len();
        ring.leader.thaw(&["a", "b"]);
        if understood {
            ring.leader.adopted(&["a", "b"], later).await;
            continue;
        }
        // The node drops the control stream, and gets the same view on the next one.
        ring.leader
            .until("b", what, |one| one.hellos.len() > links + 1)
            .await;
        let node = ring.node("b");
        assert_eq!(node.guard.view().epoch(), Epoch(before), "{what}");
        let written = ring.nodes.write("b", OTHER, what, Some("x")).await;
        assert!(written.is_ok(), "{what}: {written:?}");
        // The node recovers with the next view that it understands.
        let next = ring.leader.publish(|_| {});
        ring.leader.adopted(&["a", "b"], next).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stays_ready_when_an_uninitialized_server_rejects_its_handshake() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let handshakes = || ring.leader.reported("a").hellos.len();
    for (rejection, ready) in [("NotInitialised", true), ("SecondProcess", false)] {
        ring.leader.script().rejects = Some(rejection);
        ring.leader.lead(false);
        let before = handshakes();
        eventually("two handshakes", || handshakes() >= before + 2).await;
        assert_eq!(ring.node("a").agent.is_ready(), ready, "{rejection}");
    }
}
