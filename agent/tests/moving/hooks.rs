//! The store hooks for services whose clients bypass the agent.

use std::sync::MutexGuard;

use annulus_agent::Health;
use annulus_proto::v1::problem::Severity;
use annulus_ring::Step;
use tokio_util::sync::CancellationToken;

use crate::{
    SLOT,
    cache::terms,
    memory::Hooks,
    node::{Node, live},
    ring::{Ring, eventually},
};

fn hooks(node: &Node) -> MutexGuard<'_, Hooks> {
    node.store.hooks.lock().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reports_a_failing_store_hook_and_acknowledges_the_epoch_only_once_it_succeeds() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let cases = [("a", "begin"), ("b", "commit")];
    for (node, hook) in cases {
        hooks(ring.node(node)).failing = Some(hook);
    }
    let epoch = ring.leader.publish(|_| {});
    for (node, hook) in cases {
        ring.leader
            .until(node, "a problem", |one| one.problem.is_some())
            .await;
        let reported = ring.leader.reported(node);
        assert!(reported.adopted < epoch && reported.problem.unwrap().message.contains(hook));
        hooks(ring.node(node)).failing = None;
    }
    for (node, _) in cases {
        ring.leader
            .until(node, "recovery", |one| {
                one.problem.is_none() && one.adopted == epoch
            })
            .await;
        assert_eq!(hooks(ring.node(node)).last, Some(("commit", epoch)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_agent_calls_the_stores_commit_hook_again_for_its_current_epoch() {
    let mut ring = Ring::bootstrapped(&["a", "b"]).await;
    let epoch = ring.leader.reported("a").adopted;
    let node = std::sync::Arc::into_inner(ring.nodes.0.remove(0)).unwrap();
    let (dir, store) = node.stop().await;
    store.hooks.lock().unwrap().failing = Some("commit");
    let node = Node::start_on(
        "a",
        &ring.leader,
        &ring.control,
        dir,
        store,
        Default::default(),
    )
    .await;
    ring.leader
        .until("a", "a problem", |one| one.problem.is_some())
        .await;
    hooks(&node).failing = None;
    eventually("the commit", || {
        hooks(&node).last == Some(("commit", epoch))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_store_with_its_own_warm_up_reports_completion_together_with_its_health() {
    let ring = Ring::bootstrapped(&["a", "b", "g"]).await;
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    let warm = CancellationToken::new();
    hooks(ring.node("g")).warm = Some(warm.clone());
    ring.leader.publish(|script| {
        script.members = vec!["a", "b", "g"];
        script.terms = Some(terms(true, true));
    });
    let epoch = ring.leader.step(1, Step::Copying, &["g"]);
    ring.leader.adopted(&["g"], epoch).await;
    ring.await_heartbeats("g").await;
    assert_eq!(ring.leader.reported("g").slots[&(1, 0)].copied, None);

    hooks(ring.node("g")).health = Health::Blocked("full".to_owned());
    warm.cancel();
    ring.leader
        .until("g", "the warm-up", |one| {
            one.slots[&(1, 0)].copied.is_some()
        })
        .await;
    assert_eq!(
        ring.leader.reported("g").problem.unwrap().severity(),
        Severity::Blocked
    );
    let epoch = ring.leader.step(1, Step::Switched, &["g"]);
    ring.leader.adopted(&["g"], epoch).await;
    assert!(live(ring.node("g"), SLOT).is_empty());
}
