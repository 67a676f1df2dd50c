//! The rules of `docs/services/hooks.md`, without HTTP.

use std::pin::pin;

use serde_json::json;

use super::{KEY, Node, SLOT_BITS, TERM, is_blocked, slot};
use crate::{Admission, Origin, protocol::Term};

#[tokio::test(start_paused = true)]
async fn a_handover_waits_for_requests_and_carries_their_writes() {
    let a = Node::owner().await;
    let b = Node::start("b", Some(&a)).await;
    b.hook("prepare", json!({})).await.unwrap();
    assert_eq!(b.get(), "one");
    let cursor = json!({"cursor": "a"});
    assert!(b.hook("catch_up", cursor.clone()).await.is_err());

    let permit = a.permit().await.unwrap();
    let mut release = pin!(a.hook("release", json!({})));
    assert!(is_blocked(&mut release).await);
    assert!(a.permit().await.is_none());
    assert!(b.hook("catch_up", cursor.clone()).await.is_err());
    a.put("two");
    assert!(permit.may_respond());
    drop(permit);
    assert_eq!(release.await.unwrap().cursor.as_deref(), Some("a"));

    assert!(b.hook("catch_up", json!({"cursor": "old"})).await.is_err());
    b.hook("catch_up", cursor).await.unwrap();
    let mut held = pin!(b.permit());
    assert!(is_blocked(&mut held).await);
    b.hook("gained", json!({"terms": ["9"]})).await.unwrap();
    let permit = held.await.unwrap();
    assert_eq!((permit.generation(), permit.term()), (1, 9));
    assert_eq!(b.ownership.served(), [(slot(), Term(9))]);
    assert_eq!(b.get(), "two");
    a.hook("lost", json!({})).await.unwrap();
    assert_eq!(a.get(), "");
}

#[tokio::test(start_paused = true)]
async fn a_copy_skips_a_slot_only_while_it_is_unchanged_at_both_nodes() {
    let a = Node::owner().await;
    let b = Node::start("b", Some(&a)).await;
    let slots = Vec::from_iter(0..1_u32 << SLOT_BITS);
    let all = json!({"slots": slots, "terms": vec!["5"; slots.len()]});
    b.hook("prepare", all.clone()).await.unwrap();
    b.hook("prepare", all).await.unwrap();
    assert_eq!(b.imports(), 1);
    for hooks in [["gained", "release"], ["lost", "lost"]] {
        for hook in hooks {
            b.hook(hook, json!({})).await.unwrap();
        }
        b.put("changed");
        b.hook("prepare", json!({})).await.unwrap();
        assert_eq!(b.get(), "one");
    }
    a.put("bad");
    assert_eq!(b.hook("prepare", json!({})).await.unwrap_err(), 500);
    a.put("one");
    b.hook("prepare", json!({})).await.unwrap();
    assert_eq!(b.get(), "one");
    a.put("");
    b.hook("prepare", json!({})).await.unwrap();
    assert_eq!(b.get(), "");
}

#[tokio::test(start_paused = true)]
async fn late_misdirected_and_malformed_calls_change_nothing() {
    let a = Node::owner().await;
    a.attach(&["5"]).await;
    for hook in ["prepare", "release", "catch_up", "gained", "lost"] {
        let late = a.hook(hook, json!({"session": "a-1"})).await;
        assert_eq!(late.unwrap_err(), 409, "{hook}");
    }
    for (hook, changes, status) in [
        ("prepare", json!({}), 409),
        ("catch_up", json!({}), 409),
        ("attach", json!({"ring": "other"}), 409),
        ("attach", json!({"node": "other"}), 409),
        ("attach", json!({"seed": "1"}), 409),
        ("attach", json!({"hash": "unknown"}), 400),
        ("attach", json!({"slot_bits": 64}), 400),
        ("lost", json!({"terms": []}), 400),
        ("lost", json!({"slots": [128]}), 400),
        ("lost", json!({"slots": [2, 1], "terms": ["5", "5"]}), 400),
        ("routes", json!({"owners": [0], "nodes": []}), 400),
    ] {
        assert_eq!(a.hook(hook, changes).await.unwrap_err(), status, "{hook}");
    }
    let other_ring = br#"{"ring": "other", "slots": [], "digests": []}"#;
    assert!(a.ownership.export(other_ring).is_err());
    assert_eq!(a.permit().await.unwrap().term(), TERM);
    assert_eq!(a.get(), "one");
}

#[tokio::test(start_paused = true)]
async fn attach_waits_for_an_abandoned_import_and_stops_the_next_one() {
    let a = Node::owner().await;
    let b = Node::start("b", Some(&a)).await;
    let mut slots = [slot().0, slot().0 ^ 1];
    slots.sort_unstable();
    let other = annulus_ring::Slot(slot().0 ^ 1);
    let state = a.ownership.state();
    state.slots.lock().insert(other, "other".into());
    let gate = b.ownership.state().gate.lock().await;
    let both = json!({"slots": slots, "terms": ["5", "5"]});
    assert!(is_blocked(b.hook("prepare", both)).await);
    let mut attach = pin!(b.attach(&[]));
    assert!(is_blocked(&mut attach).await);
    b.renew().await;
    drop(gate);
    attach.await;
    assert!(is_blocked(std::future::pending::<()>()).await);
    assert_eq!(b.imports(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_may_not_respond_after_its_slot_was_taken() {
    let a = Node::owner().await;
    let permit = a.permit().await.unwrap();
    a.attach(&["5"]).await;
    assert!(permit.may_respond());
    a.attach(&["6"]).await;
    assert!(a.permit().await.is_none());
    assert!(is_blocked(a.hook("prepare", json!({}))).await);
    a.attach(&[]).await;
    a.hook("gained", json!({})).await.unwrap();
    assert!(!permit.may_respond());
    drop(permit);

    let permit = a.permit().await.unwrap();
    let mut lost = pin!(a.hook("lost", json!({})));
    assert!(is_blocked(&mut lost).await);
    assert!(!permit.may_respond());
    assert_eq!(a.get(), "one");
    drop(permit);
    lost.await.unwrap();
    assert_eq!(a.get(), "");
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_survives_an_abandoned_release_unless_the_lease_lapses() {
    let a = Node::owner().await;
    let permit = a.permit().await.unwrap();
    let mut release = pin!(a.hook("release", json!({})));
    assert!(is_blocked(&mut release).await);
    a.attach(&[]).await;
    assert_eq!(release.await.unwrap_err(), 409);
    assert!(permit.may_respond());
    a.expire();
    a.renew().await;
    assert!(!permit.may_respond());
}

#[tokio::test(start_paused = true)]
async fn a_reassigned_slot_loses_only_state_from_a_copy_or_an_earlier_term() {
    let reassigned = |term: &str| json!({"terms": [term], "reassigned": [slot()]});
    let a = Node::start("a", None).await;
    a.put("one");
    for hook in ["gained", "gained", "release", "gained"] {
        a.hook(hook, reassigned("5")).await.unwrap();
        assert_eq!(a.get(), "one");
    }
    let b = Node::start("b", Some(&a)).await;
    b.hook("prepare", json!({})).await.unwrap();
    for node in [a, b] {
        node.hook("gained", reassigned("9")).await.unwrap();
        assert_eq!(node.get(), "");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_counts_from_when_this_instance_asked_for_it() {
    let a = Node::owner().await;
    let permit = a.permit().await.unwrap();
    let asked = a.grant("a", 0, 0).await.now_ms.unwrap();
    assert!(permit.may_respond(), "a lease is never shortened");
    a.expire();
    a.grant("other", asked, 3_600_000).await;
    a.grant("a", 0, asked).await;
    assert!(!permit.may_respond());
    assert!(a.ownership.served().is_empty());
    let mut held = pin!(a.permit());
    assert!(is_blocked(&mut held).await);
    a.renew().await;
    assert!(!is_blocked(&mut held).await);
}

#[tokio::test(start_paused = true)]
async fn a_request_is_forwarded_by_routes_as_new_as_its_own_up_to_the_hop_limit() {
    let b = Node::start("b", None).await;
    let at = |epoch, hops| Origin {
        generation: 1,
        epoch,
        hops,
    };
    b.route(2, "b", "b.invalid:1").await;
    let unserved = b.ownership.admit(KEY, at(2, 1)).await;
    assert!(matches!(unserved, Admission::Refused(_)));

    b.route(3, "c", "c.invalid:1").await;
    let mut ahead = pin!(b.ownership.admit(KEY, at(4, 3)));
    assert!(is_blocked(&mut ahead).await);
    b.route(5, "a", "a.invalid:1").await;
    b.route(4, "c", "c.invalid:1").await;
    let Admission::Forward { to, origin } = ahead.await else {
        panic!("the request was not forwarded");
    };
    assert_eq!((to.as_str(), origin), ("a.invalid:1", at(5, 4)));
    let looping = b.ownership.admit(KEY, origin).await;
    assert!(matches!(looping, Admission::Refused(_)));
}

#[tokio::test(start_paused = true)]
async fn a_lease_reports_the_cost_of_the_requests_that_ended_since_the_previous_one() {
    let a = Node::owner().await;
    drop(a.permit().await.unwrap());
    let running = a.permit().await.unwrap();
    running.set_cost(40);
    let load = a.grant("", 0, 0).await.load.unwrap();
    assert_eq!((load.slots, load.costs), (vec![slot()], vec![1]));
    drop(running);
    let load = a.grant("", 0, 0).await.load.unwrap();
    assert_eq!((load.costs, load.requests), (vec![40], 1));
}

#[tokio::test]
async fn a_service_without_import_refuses_state_instead_of_dropping_it() {
    struct ExportsOnly;
    impl crate::State for ExportsOnly {}

    let imported = crate::State::import(&ExportsOnly, super::slot(), "state".into()).await;
    assert!(imported.is_err_and(|error| error.to_string().contains("State::import")));
}
