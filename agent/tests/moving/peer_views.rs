//! Nodes without a leader take newer views from their peers, and serve clients that are ahead.

use std::time::Duration;

use annulus_agent::{Copy, Intent, RangeStore, ReplicaStamp, Stamp};
use annulus_proto::v1;
use annulus_ring::{Epoch, Generation, Step};

use crate::{
    SLOT,
    node::epoch,
    placed,
    ring::{Ring, eventually, stamp},
};

/// Long enough for a node without a leader to start from its saved view and call all its peers twice.
pub const TWO_ROUNDS: Duration = Duration::from_millis(3_500);

/// The failover of slot 0 from a to b.
pub fn failover_to_b() -> v1::Wave {
    v1::Wave {
        id: 1,
        owner: "a".to_owned(),
        successor: "b".to_owned(),
        slots: vec![0],
        silent_owner: true,
        ..v1::Wave::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetched_view_is_served_but_acknowledged_and_retained_only_when_the_leader_sends_it() {
    let ring = Ring::of_three().await;
    ring.advance_to(7, "g", Step::Verified).await;
    ring.advance_to_switch(7, "g").await;
    let (outgoing, before) = (ring.node("c"), ring.leader.script().epoch);
    ring.leader.freeze(&["c"]);
    let ended = ring.settle("g").await;
    ring.leader.lead(false);
    eventually("c has the last epoch", || epoch(outgoing) == Epoch(ended)).await;
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    assert_eq!(outgoing.agent.status().adopted, Epoch(before));
    assert!(outgoing.store.watermark(SLOT, Copy::Live).is_ok());

    ring.leader.thaw(&["c"]);
    ring.leader.lead(true);
    ring.leader.adopted(&["c"], ended).await;
    let is_retained = |one: &crate::leader::Reported| one.retained == [(7, vec![0])].into();
    ring.leader
        .until("c", "the retained replica", is_retained)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_takes_a_view_across_skipped_epochs_but_not_from_another_history() {
    let ring = Ring::of_three().await;
    let fork = ring.leader.script().clone();
    ring.leader.freeze(&["a", "b", "g"]);
    let forked = ring.leader.step(7, Step::Prepared, &ring.target("g"));
    ring.leader.adopted(&["c"], forked).await;
    ring.leader.freeze(&["c"]);
    ring.leader.publish(|script| {
        (script.epoch, script.previous, script.transition) = (forked, fork.previous, None);
    });
    // Before the fork, both histories would continue g's view, and it could take either.
    ring.leader.thaw(&["a", "b", "g"]);
    ring.leader.adopted(&["a", "b", "g"], forked).await;
    ring.leader.freeze(&["a", "b", "g"]);
    ring.leader.publish(|_| {});
    let newest = ring.leader.publish(|_| {});
    ring.leader.thaw(&["a", "b"]);
    ring.leader.adopted(&["a", "b"], newest).await;
    ring.leader.lead(false);
    eventually("g has the last epoch", || {
        epoch(ring.node("g")) == Epoch(newest)
    })
    .await;
    tokio::time::sleep(TWO_ROUNDS).await;
    assert_eq!(epoch(ring.node("c")), Epoch(forked));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetched_view_lifts_no_seal() {
    let ring = Ring::of_three().await;
    let wave = v1::Wave {
        id: 1,
        owner: "a".to_owned(),
        successor: "b".to_owned(),
        slots: vec![0],
        ..v1::Wave::default()
    };
    let sealing = v1::Directive {
        wave: Some(wave),
        ..v1::Directive::default()
    };
    ring.leader.direct("a", sealing);
    ring.leader
        .until("a", "the seal", |one| one.sealed.is_some())
        .await;
    ring.leader.freeze(&["a"]);
    let newest = ring.leader.publish(|_| {});
    ring.leader.adopted(&["b"], newest).await;
    ring.leader.lead(false);
    let owner = ring.node("a");
    eventually("a has the last epoch", || epoch(owner) == Epoch(newest)).await;
    let admitted = owner.guard.admit(placed(SLOT), stamp(owner), Intent::Write);
    assert_eq!(admitted.await.unwrap_err().kind(), "sealed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_client_of_the_same_generation_may_be_ahead_of_a_node() {
    let ring = Ring::of_three().await;
    let (owner, replica) = (&ring.node("a").guard, &ring.node("b").guard);
    let (generation, epoch, reign) = (Generation(1), Epoch(99), owner.view().reign(SLOT));
    let ahead = Stamp { generation, epoch };
    for intent in [Intent::Write, Intent::ReadExact, Intent::ReadAny] {
        let admission = owner.admit(placed(SLOT), ahead, intent).await.unwrap();
        assert_eq!(admission.epoch, owner.view().epoch());
    }
    let recovered = Stamp {
        generation: Generation(2),
        epoch,
    };
    let replicated = ReplicaStamp {
        generation,
        epoch,
        reign,
        session: None,
    };
    let refusals = tokio::join!(
        owner.admit(placed(SLOT), recovered, Intent::Write),
        owner.admit_internal(placed(SLOT), ahead, Intent::ReadExact),
        replica.admit_replica(SLOT, replicated),
        replica.confirm_reign(SLOT, reign, epoch),
    );
    let refusals = [
        refusals.0.err(),
        refusals.1.err(),
        refusals.2.err(),
        refusals.3.err(),
    ];
    assert_eq!(
        refusals.map(|one| one.map(|one| one.kind())),
        [Some("behind"); 4]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_node_serves_no_client_that_is_ahead() {
    let ring = Ring::of_three().await;
    let epoch = ring.leader.publish(|script| {
        script.terms = Some(v1::RingTerms {
            kind: "cache".to_owned(),
            serves_when_isolated: true,
            ..v1::RingTerms::default()
        });
    });
    ring.leader.adopted(&["a"], epoch).await;
    let ahead = Stamp {
        generation: Generation(1),
        epoch: Epoch(epoch + 1),
    };
    let admitted = ring
        .node("a")
        .guard
        .admit(placed(SLOT), ahead, Intent::Write);
    assert_eq!(admitted.await.unwrap_err().kind(), "behind");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_keeps_serving_although_a_peer_has_stopped_for_a_conversion() {
    let ring = Ring::of_three().await;
    ring.leader.freeze(&["a"]);
    let stop = ring.leader.publish(|script| script.converting = true);
    ring.leader.adopted(&["b", "c", "g"], stop).await;
    ring.leader.lead(false);
    tokio::time::sleep(TWO_ROUNDS).await;
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_directive_of_a_failover_does_not_seal_the_term_that_follows_it() {
    let ring = Ring::of_three().await;
    let intent = ring.leader.script().epoch;
    let committed = ring.leader.publish(|script| {
        script.lists[0] = vec!["b", "a", "c"];
        (script.reigns[0], script.last_changes[0]) = (script.epoch, script.epoch);
    });
    ring.leader.adopted(&["c"], committed).await;
    let late = v1::Directive {
        epoch: intent,
        wave: Some(failover_to_b()),
        ..v1::Directive::default()
    };
    ring.leader.direct("c", late);
    ring.await_heartbeats("c").await;
    assert!(ring.node("c").guard.view().seals.is_empty());
}
