//! A node that restarts without a leader serves from its saved view, unless that is unsafe.

use std::{fs, path::Path, sync::Arc};

use annulus_agent::{Intent, ReplicaStamp};
use annulus_proto::v1;
use futures::future::join_all;

use crate::{
    OTHER, SLOT,
    node::{Closed, Node, epoch},
    peer_views::{TWO_ROUNDS, failover_to_b},
    placed,
    ring::{Ring, eventually, stamp},
};

fn take(ring: &mut Ring, name: &str) -> Node {
    let at = ring.nodes.0.iter().position(|node| node.name == name);
    Arc::into_inner(ring.nodes.0.remove(at.unwrap())).unwrap()
}

fn start(ring: &mut Ring, closed: Closed) {
    let node = Node::start_again(closed, &ring.leader, &ring.control);
    ring.nodes.0.push(Arc::new(node));
}

/// Restarts a node at its address. `meanwhile` gets its directory while it is stopped.
async fn restart_with(ring: &mut Ring, name: &'static str, meanwhile: impl FnOnce(&Path)) {
    let closed = take(ring, name).close().await;
    meanwhile(closed.dir.path());
    start(ring, closed);
}

async fn restart(ring: &mut Ring, name: &'static str) {
    restart_with(ring, name, |_| {}).await;
}

async fn lose_the_leader(ring: &Ring) {
    ring.leader.lead(false);
    let is_linked = |node: &Arc<Node>| node.agent.status().linked_to.is_some();
    eventually("all streams end", || !ring.nodes.0.iter().any(is_linked)).await;
}

/// Checks that node a, which owns `SLOT` and replicates `OTHER`, takes no part in either.
async fn stays_out(ring: &Ring, why: &str) {
    tokio::time::sleep(TWO_ROUNDS).await;
    let node = ring.node("a");
    let (guard, reign) = (&node.guard, ring.node("b").guard.view().reign(OTHER));
    let replicated = ReplicaStamp {
        generation: stamp(node).generation,
        epoch: epoch(node),
        reign,
        session: None,
    };
    let (written, read, stored, confirmed) = tokio::join!(
        guard.admit(placed(SLOT), stamp(node), Intent::Write),
        guard.admit(placed(SLOT), stamp(node), Intent::ReadAny),
        guard.admit_replica(OTHER, replicated),
        guard.confirm_reign(OTHER, reign, epoch(node)),
    );
    let served = [
        written.is_ok(),
        read.is_ok(),
        stored.is_ok(),
        confirmed.is_ok(),
    ];
    assert_eq!(served, [false; 4], "{why}");
    assert!(!node.agent.is_ready(), "{why}");
}

/// The JSON in a `marks` file, or null.
fn marks_in(file: &[u8]) -> serde_json::Value {
    let text = String::from_utf8_lossy(file);
    let json = &text[text.find(r#"{"own""#).unwrap_or(text.len())..];
    let mut values = serde_json::Deserializer::from_str(json).into_iter();
    values.next().and_then(Result::ok).unwrap_or_default()
}

/// The epoch that node a reports to the next leader, from which a recovery would continue.
async fn epoch_in_next_handshake(ring: &Ring) -> u64 {
    ring.leader.freeze(&["a"]);
    ring.leader.lead(true);
    let reported = (ring.leader).until("a", "a handshake", |one| !one.hellos.is_empty());
    reported.await.hellos[0].lineage.as_ref().unwrap().epoch
}

async fn resumes(ring: &Ring) {
    // With a leader's first view it checks its directory again, and a store would retry the write meanwhile.
    let node = ring.node("a");
    eventually("a is ready", || {
        node.agent.is_ready() && node.guard.is_trusted(SLOT)
    })
    .await;
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_restarted_node_takes_part_only_once_every_other_replica_has_stated_its_view() {
    let mut ring = Ring::of_three().await;
    lose_the_leader(&ring).await;
    let closed = take(&mut ring, "c").close().await;
    restart(&mut ring, "a").await;
    stays_out(&ring, "c is stopped").await;
    start(&mut ring, closed);
    resumes(&ring).await;
    // The leader's view has the same epoch, and the node goes on from it.
    ring.leader.lead(true);
    let next = ring.leader.publish(|_| {});
    ring.leader.adopted(&["a", "b", "c"], next).await;
    resumes(&ring).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_restart_at_once_and_resume_under_the_newest_view() {
    let mut ring = Ring::of_three().await;
    ring.leader.freeze(&["a", "b", "g"]);
    let newest = ring.leader.publish(|_| {});
    ring.leader.adopted(&["c"], newest).await;
    ring.leader.lead(false);
    for name in ["a", "b", "c", "g"] {
        restart(&mut ring, name).await;
    }
    resumes(&ring).await;
    assert_eq!(epoch(ring.node("a")).0, newest);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_rejection_outlasts_a_restart_until_a_leader_sends_a_view() {
    let rejections = [
        "Recovering",
        "RingDeleted",
        "AbandonedHistory",
        "RemovedIncarnation",
        "SecondProcess",
    ];
    let outlasts = async |rejection| {
        let mut ring = Ring::of_three().await;
        ring.leader.script().rejects_only = Some("a");
        ring.leader.script().rejects = Some(rejection);
        lose_the_leader(&ring).await;
        let marks = ring.node("a").dir.path().join("marks");
        // The file has two versions, each stored twice.
        let is_saved = || {
            let text = String::from_utf8_lossy(&fs::read(&marks).unwrap()).into_owned();
            text.matches(r#""oldest_view":null"#).count() >= 2
        };
        eventually("the rejection is saved", is_saved).await;
        ring.leader.script().rejects = None;
        restart(&mut ring, "a").await;
        stays_out(&ring, rejection).await;

        ring.leader.lead(true);
        let epoch = ring.leader.publish(|_| {});
        ring.leader.adopted(&["a", "b", "c", "g"], epoch).await;
        lose_the_leader(&ring).await;
        restart(&mut ring, "a").await;
        resumes(&ring).await;
    };
    join_all(rejections.map(outlasts)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_that_has_reported_for_a_recovery_neither_fetches_views_nor_vouches() {
    let mut ring = Ring::of_three().await;
    let before = ring.leader.script().epoch;
    ring.leader.freeze(&["c"]);
    let newest = ring.leader.publish(|_| {});
    ring.leader.adopted(&["a", "b"], newest).await;
    ring.leader.script().rejects_only = Some("c");
    ring.leader.script().rejects = Some("Recovering");
    lose_the_leader(&ring).await;
    restart(&mut ring, "a").await;
    stays_out(&ring, "c states nothing").await;
    assert_eq!(epoch(ring.node("c")).0, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_process_serves_again_when_it_is_accepted_at_the_same_epoch() {
    let ring = Ring::of_three().await;
    ring.leader.script().rejects_only = Some("a");
    ring.leader.script().rejects = Some("SecondProcess");
    lose_the_leader(&ring).await;
    eventually("a stops", || ring.node("a").guard.view().own.is_none()).await;
    ring.leader.script().rejects = None;
    ring.leader.lead(true);
    eventually("a serves", || ring.node("a").guard.view().own.is_some()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_saved_view_that_is_older_than_an_adopted_one_is_not_served() {
    let mut ring = Ring::of_three().await;
    let old = fs::read(ring.node("a").dir.path().join("view")).unwrap();
    ring.leader.freeze(&["b", "c", "g"]);
    let newest = ring.leader.publish(|_| {});
    ring.leader.adopted(&["a"], newest).await;
    let closed = take(&mut ring, "a").close().await;
    lose_the_leader(&ring).await;
    fs::write(closed.dir.path().join("view"), old).unwrap();
    start(&mut ring, closed);
    stays_out(&ring, "the view is outdated").await;
    assert!(ring.node("a").guard.view().lookup.is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_that_could_not_save_a_fetched_view_does_not_resume_from_the_one_before() {
    let mut ring = Ring::of_three().await;
    let fail_rewrites = |dir: &Path| fs::create_dir(dir.join("view.tmp")).unwrap();
    restart_with(&mut ring, "a", fail_rewrites).await;
    let has_view = || ring.node("a").guard.view().lookup.is_some();
    eventually("the leader sends its view", has_view).await;
    ring.leader.freeze(&["a"]);
    let newest = ring.leader.publish(|_| {});
    ring.leader.adopted(&["b", "c"], newest).await;
    lose_the_leader(&ring).await;
    let has_fetched = || epoch(ring.node("a")) == epoch(ring.node("b"));
    eventually("a fetches the view", has_fetched).await;
    let unblock = |dir: &Path| fs::remove_dir(dir.join("view.tmp")).unwrap();
    restart_with(&mut ring, "a", unblock).await;
    stays_out(&ring, "the view is outdated").await;
    assert_eq!(epoch_in_next_handshake(&ring).await, newest);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_that_lost_a_fetched_view_does_not_resume_from_the_one_before() {
    let mut ring = Ring::of_three().await;
    ring.leader.freeze(&["a"]);
    let old = fs::read(ring.node("a").dir.path().join("view")).unwrap();
    let newest = ring.leader.publish(|_| {});
    ring.leader.adopted(&["b", "c"], newest).await;
    lose_the_leader(&ring).await;
    eventually("a fetches the view", || epoch(ring.node("a")).0 == newest).await;
    let lose = |dir: &Path| fs::write(dir.join("view"), old).unwrap();
    restart_with(&mut ring, "a", lose).await;
    stays_out(&ring, "the view is outdated").await;
    assert_eq!(epoch_in_next_handshake(&ring).await, newest);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_restored_directory_is_not_served() {
    let mut ring = Ring::of_three().await;
    let marks = ring.node("a").dir.path().join("marks");
    let has_permit = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(r#""oldest_view":["#);
    eventually("a may resume", || {
        fs::read(&marks).is_ok_and(|bytes| has_permit(&bytes))
    })
    .await;
    let old = fs::read(&marks).unwrap();
    let peer_marks = ring.node("b").dir.path().join("marks");
    eventually("b has seen a later mark", || {
        let seen = marks_in(&fs::read(&peer_marks).unwrap_or_default())["peers"]["a"][1].as_u64();
        seen > marks_in(&old)["own"].as_u64()
    })
    .await;
    lose_the_leader(&ring).await;
    let mut current = Vec::new();
    let restore = |_: &Path| {
        current = fs::read(&marks).unwrap();
        fs::write(&marks, old).unwrap();
    };
    restart_with(&mut ring, "a", restore).await;
    stays_out(&ring, "the peers have seen later marks").await;
    // The mistake does no harm to the real directory.
    restart_with(&mut ring, "a", |_| fs::write(&marks, current).unwrap()).await;
    resumes(&ring).await;
    assert_eq!(
        ring.node("a").agent.metrics().epoch.get(),
        epoch(ring.node("a")).0 as i64
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_at_another_address_is_not_served() {
    let mut ring = Ring::of_three().await;
    lose_the_leader(&ring).await;
    let closed = take(&mut ring, "a").close().await;
    let moved = Node::start_on(
        "a",
        &ring.leader,
        &ring.control,
        closed.dir,
        closed.store,
        None,
    )
    .await;
    ring.nodes.0.push(Arc::new(moved));
    stays_out(&ring, "the first process may still run").await;
    let (mut registry, mut page) = (
        prometheus_client::registry::Registry::default(),
        String::new(),
    );
    ring.node("a").agent.register_metrics(&mut registry);
    prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
    assert!(
        page.contains("annulus_agent_unresumed_ranges 2\n"),
        "{page}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_that_is_marked_down_learns_that_from_its_peers_and_stays_out() {
    let mut ring = Ring::of_three().await;
    let closed = take(&mut ring, "a").close().await;
    let newest = ring.leader.publish(|script| script.down = vec!["a"]);
    ring.leader.adopted(&["b", "c", "g"], newest).await;
    lose_the_leader(&ring).await;
    start(&mut ring, closed);
    eventually("a has the last epoch", || epoch(ring.node("a")).0 == newest).await;
    stays_out(&ring, "it is marked down").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_ring_with_a_safety_window_or_that_stops_when_isolated_uses_no_saved_view() {
    let is_unused = async |(kind, safety_window_ms, serves_when_isolated): (&str, _, _)| {
        let mut ring = Ring::of_three().await;
        let epoch = ring.leader.publish(|script| {
            script.terms = Some(v1::RingTerms {
                kind: kind.to_owned(),
                safety_window_ms,
                serves_when_isolated,
                ..v1::RingTerms::default()
            });
        });
        ring.leader.adopted(&["a", "b", "c", "g"], epoch).await;
        lose_the_leader(&ring).await;
        restart(&mut ring, "a").await;
        stays_out(&ring, kind).await;
    };
    join_all([("durable", Some(600_000), true), ("cache", None, false)].map(is_unused)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_fences_nothing_for_a_dead_peer_that_it_vouched_for_until_an_operator_confirms() {
    let mut ring = Ring::of_three().await;
    lose_the_leader(&ring).await;
    restart(&mut ring, "a").await;
    resumes(&ring).await;
    drop(take(&mut ring, "a").close().await);
    // The vouch is durable.
    restart(&mut ring, "b").await;
    ring.leader.publish(|script| {
        (script.down, script.last_changes[0]) = (vec!["a"], script.epoch);
    });
    let failover = v1::Directive {
        wave: Some(failover_to_b()),
        dead: vec![0],
        ..v1::Directive::default()
    };
    ring.leader.direct("b", failover);
    ring.leader.lead(true);
    let holds_back = |one: &crate::leader::Reported| {
        (one.problem.as_ref())
            .is_some_and(|problem| problem.message.contains("node confirm-stopped"))
    };
    ring.leader.until("b", "its problem", holds_back).await;
    tokio::time::sleep(TWO_ROUNDS).await;
    assert_eq!(ring.leader.reported("b").fenced, None);
    fs::write(ring.node("b").dir.path().join("confirm-stopped"), "").unwrap();
    let has_fenced = |one: &crate::leader::Reported| one.fenced == Some(1) && one.problem.is_none();
    ring.leader.until("b", "the fence", has_fenced).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nodes_that_have_a_leader_vouch_for_no_peer() {
    let mut ring = Ring::of_three().await;
    ring.leader.script().rejects_only = Some("a");
    ring.leader.script().rejects = Some("NotInitialised");
    restart(&mut ring, "a").await;
    stays_out(&ring, "the leader may declare it stopped at any time").await;
    lose_the_leader(&ring).await;
    resumes(&ring).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cache_node_adopts_its_saved_view_once_all_members_that_are_up_have_stated_theirs() {
    let mut ring = Ring::of_three().await;
    let epoch = ring.leader.publish(|script| {
        script.terms = Some(v1::RingTerms {
            kind: "cache".to_owned(),
            serves_when_isolated: true,
            ..v1::RingTerms::default()
        });
    });
    ring.leader.adopted(&["a", "b", "c", "g"], epoch).await;
    lose_the_leader(&ring).await;
    let closed = take(&mut ring, "g").close().await;
    restart(&mut ring, "a").await;
    stays_out(&ring, "g is stopped").await;
    assert!(ring.node("a").guard.view().lookup.is_none());
    start(&mut ring, closed);
    resumes(&ring).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_loss_is_reported_if_a_late_peer_rejects_a_write_before_it_sends_its_mark() {
    let mut ring = Ring::of_three().await;
    let _stopped = take(&mut ring, "c").close().await;
    restart(&mut ring, "a").await;
    let owner = ring.node("a");
    // Only a process that has the leader's view can adopt a new epoch. It then checks its directory.
    let next = ring.leader.publish(|_| {});
    ring.leader.adopted(&["a", "b"], next).await;
    eventually("a serves", || owner.guard.is_trusted(SLOT)).await;
    owner.agent.repairer().step_back();
    let reports_a_loss = |one: &crate::leader::Reported| {
        (one.problem.as_ref()).is_some_and(|problem| problem.data_loss.is_some())
    };
    ring.leader.until("a", "the loss", reports_a_loss).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_reports_a_view_that_it_used_but_neither_saved_nor_acknowledged() {
    let mut ring = Ring::of_three().await;
    let fail_rewrites = |dir: &Path| fs::create_dir(dir.join("view.tmp")).unwrap();
    restart_with(&mut ring, "a", fail_rewrites).await;
    let has_view = || ring.node("a").guard.view().lookup.is_some();
    eventually("the leader sends its view", has_view).await;
    ring.node("a").store.hooks.lock().unwrap().failing = Some("commit");
    ring.leader.freeze(&["b", "c", "g"]);
    let newest = ring.leader.publish(|_| {});
    eventually("a uses the view", || epoch(ring.node("a")).0 == newest).await;
    let closed = take(&mut ring, "a").close().await;
    lose_the_leader(&ring).await;
    start(&mut ring, closed);
    assert_eq!(epoch_in_next_handshake(&ring).await, newest);
}
