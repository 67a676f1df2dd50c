//! The router's retries, hints and replica selection, with closures as stub data nodes.

use std::{
    collections::BTreeSet,
    fs,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use annulus_client::{
    CallError, CallKind, Choice, Client, Error, Reach, Router, RouterConfig, Target,
};
use annulus_ring::{Bound, Epoch, Lookup, NodeId, Weight, Zone};
use prost::Message as _;

use crate::{
    rings::{bytes, chained, seal},
    stub::{CLOSED_ENDPOINT, Event, Stub, at_epoch, builder},
};

const KEY: &[u8] = b"key";
const DEADLINE: Duration = Duration::from_secs(20);
const ANY: CallKind = CallKind {
    reach: Reach::Any,
    repeatable: true,
};

/// A client at epoch 2 that cannot reach the control plane, and so cannot refresh.
pub fn cut_off() -> Client {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cache.snapshot"), bytes(2).encode_to_vec()).unwrap();
    let client = builder([CLOSED_ENDPOINT])
        .cache_dir(dir.path())
        .connect_lazy()
        .unwrap();
    assert_eq!(client.held().unwrap().epoch, Epoch(2));
    client
}

/// A router with short waits, since its snapshot cannot be refreshed anyway.
pub fn router(client: Client) -> Router {
    let config = RouterConfig {
        pause: (Duration::from_millis(2), Duration::from_millis(20)),
        refresh_wait: Duration::from_millis(30),
        ..RouterConfig::default()
    };
    Router::new(client, config)
}

/// Records the target of each attempt.
#[derive(Clone, Default)]
struct Asked(Arc<Mutex<Vec<Target>>>);

impl Asked {
    fn note(&self, target: &Target) -> usize {
        let mut asked = self.0.lock().unwrap();
        asked.push(target.clone());
        asked.len()
    }

    fn nodes(&self) -> Vec<String> {
        let asked = self.0.lock().unwrap();
        asked
            .iter()
            .map(|target| target.node_id.to_string())
            .collect()
    }

    fn hops(&self) -> Vec<u8> {
        self.0
            .lock()
            .unwrap()
            .iter()
            .map(|target| target.stamp.hops)
            .collect()
    }
}

async fn always(router: &Router, answer: impl Fn(&Target) -> CallError) -> (Asked, Error) {
    let asked = Asked::default();
    let called = router.call(KEY, DEADLINE, |target| {
        asked.note(&target);
        std::future::ready(Err::<(), _>(answer(&target)))
    });
    let error = called.await.unwrap_err();
    (asked, error)
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn not_owner(epoch: u64, owner: Option<&str>) -> CallError {
    CallError::NotOwner {
        epoch: Epoch(epoch),
        owner: owner.map(node),
    }
}

/// The node always responds "not owner" with a newer epoch, and the client cannot refresh.
#[tokio::test]
async fn persistently_stale_request_fails_with_both_epochs() {
    let (asked, error) = always(&router(cut_off()), |_| not_owner(9, None)).await;
    let Error::Stale {
        held: Epoch(2),
        seen: Epoch(9),
        tries: 8,
        ..
    } = error
    else {
        panic!("{error:?}");
    };
    assert!(error.is_retryable());
    let text = error.to_string();
    assert!(
        text.contains("epoch 9") && text.contains("epoch 2"),
        "{text}"
    );
    assert_eq!(asked.nodes().len(), 8);
}

/// The node responds "not owner" with an older epoch than the client's.
#[tokio::test]
async fn lagging_node_never_lowers_the_clients_epoch() {
    let client = cut_off();
    let (asked, error) = always(&router(client.clone()), |_| not_owner(1, Some("b"))).await;
    assert!(
        matches!(
            error,
            Error::Stale {
                held: Epoch(2),
                seen: Epoch(1),
                ..
            }
        ),
        "{error:?}"
    );
    assert_eq!(client.held().unwrap().epoch, Epoch(2));
    assert_eq!(
        asked.nodes().iter().collect::<BTreeSet<_>>().len(),
        1,
        "the owner, always"
    );
    let behind = |_: &Target| CallError::Behind { epoch: Epoch(1) };
    let (_, error) = always(&router(client), behind).await;
    assert!(
        matches!(
            error,
            Error::Behind {
                held: Epoch(2),
                seen: Epoch(1),
                ..
            }
        ),
        "{error:?}"
    );
}

/// Covers hints that form a cycle, name the hinting node itself, or name a non-member.
#[tokio::test]
async fn owner_hints_never_cause_a_redirect_loop() {
    let client = cut_off();
    let owner = client.lookup(KEY).unwrap().owner().node_id.clone();
    let other = if owner.as_str() == "a" { "b" } else { "a" };

    let (asked, error) = always(&router(client.clone()), |target| {
        let names = if target.node_id == owner {
            other
        } else {
            owner.as_str()
        };
        not_owner(9, Some(names))
    })
    .await;
    assert!(matches!(error, Error::Stale { .. }), "{error:?}");
    assert_eq!(asked.nodes().len(), 8);
    assert!(
        asked.hops().windows(2).all(|two| two != [2, 2]),
        "{:?}",
        asked.hops()
    );
    assert!(
        asked.nodes().contains(&other.to_owned()),
        "a member's hint is tried"
    );

    for names in [owner.as_str(), "stranger"] {
        let (asked, _) = always(&router(client.clone()), |_| not_owner(9, Some(names))).await;
        assert!(
            asked.nodes().iter().all(|asked| *asked == owner.as_str()),
            "{names}"
        );
        assert!(asked.hops().iter().all(|hops| *hops == 1), "{names}");
    }
}

#[tokio::test]
async fn retry_goes_to_the_owner_in_the_refreshed_snapshot() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    at_epoch(&client, 1).await;
    let mut second = chained(2);
    let slot = client.lookup(KEY).unwrap().slot;
    let old_owner = client.lookup(KEY).unwrap().owner().node_id.clone();
    let mut list = second.layout.slots.list(slot).to_vec();
    if second.member_by_handle(list[0]).unwrap().node_id == old_owner {
        list.reverse();
        second.layout.slots.set(slot, &list);
    }
    let new_owner = second.member_by_handle(list[0]).unwrap().node_id.clone();
    assert_ne!(old_owner, new_owner);

    let asked = Asked::default();
    let slow = RouterConfig {
        refresh_wait: DEADLINE,
        ..RouterConfig::default()
    };
    let router = Router::new(client.clone(), slow);
    let answer = router.call(KEY, DEADLINE, |target| {
        if asked.note(&target) == 1 {
            stub.send(Event::Full(seal(&second)));
        }
        let old = target.stamp.epoch == Epoch(1);
        std::future::ready(if old {
            Err(not_owner(2, Some("a")))
        } else {
            Ok(target.node_id)
        })
    });
    assert_eq!(answer.await.unwrap(), new_owner);
    assert_eq!(
        asked.nodes(),
        [old_owner.to_string(), new_owner.to_string()]
    );
    assert_eq!(client.status().refresh_count, 1);
}

#[tokio::test]
async fn request_with_unknown_outcome_is_retried_only_if_idempotent() {
    let client = cut_off();
    let lost = |_: &Target| CallError::Unknown("connection reset".into());
    let (asked, error) = always(&router(client.clone()), lost).await;
    assert_eq!(asked.nodes().len(), 1);
    assert!(
        matches!(error, Error::Unknown { held: Epoch(2), .. }),
        "{error:?}"
    );
    assert!(!error.is_retryable());

    // An idempotent request is retried, and the final error still reports the unknown outcome.
    let asked = Asked::default();
    let kind = CallKind {
        repeatable: true,
        ..CallKind::default()
    };
    let patient = router(client.clone());
    let called = patient.call_as(kind, KEY, DEADLINE, |target| {
        let error = match asked.note(&target) {
            1 => CallError::Unknown("connection reset".into()),
            _ => CallError::Unavailable("connection refused".into()),
        };
        std::future::ready(Err::<(), _>(error))
    });
    let error = called.await.unwrap_err();
    assert_eq!(asked.nodes().len(), 8);
    assert!(
        matches!(error, Error::Unknown { tries: 8, .. }),
        "{error:?}"
    );

    // A request that never reached the node is retried even if it is not idempotent.
    let refused = |_: &Target| CallError::Unavailable("connection refused".into());
    let (asked, error) = always(&router(client), refused).await;
    assert_eq!(asked.nodes().len(), 8);
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
}

#[tokio::test]
async fn request_ends_at_its_deadline_when_nodes_reject_or_hang() {
    let client = cut_off();
    let endless = RouterConfig {
        max_tries: 1_000_000.try_into().unwrap(),
        ..RouterConfig::default()
    };
    let router = Router::new(client, endless);
    let begun = Instant::now();
    let called = router.call(KEY, Duration::from_millis(200), |_| {
        std::future::ready(Err::<(), _>(CallError::Sealed))
    });
    let Error::Sealed { tries, .. } = called.await.unwrap_err() else {
        panic!("sealed")
    };
    assert!(tries < 200, "a busy loop: {tries} tries");
    assert!(begun.elapsed() < DEADLINE);

    // A hanging attempt is cancelled at the deadline, with an unknown outcome.
    let called = router.call(KEY, Duration::from_millis(50), |_| {
        std::future::pending::<Result<(), CallError>>()
    });
    let error = called.await.unwrap_err();
    assert!(
        matches!(error, Error::Unknown { tries: 1, .. }),
        "{error:?}"
    );
}

#[tokio::test]
async fn permanent_node_error_is_not_retried() {
    let (asked, error) = always(&router(cut_off()), |_| {
        CallError::Failed("key too long".into())
    })
    .await;
    assert_eq!(asked.nodes().len(), 1);
    assert!(matches!(error, Error::Failed { .. }), "{error:?}");
    assert!(error.to_string().contains("key too long"));
}

/// A thousand failing requests must not multiply the load on the nodes.
#[tokio::test]
async fn retry_budget_limits_extra_load_on_unavailable_nodes() {
    let router = router(cut_off());
    let mut requests = tokio::task::JoinSet::new();
    for _ in 0..1_000 {
        let router = router.clone();
        requests.spawn(async move {
            let refused = |_| std::future::ready(Err::<(), _>(CallError::Unavailable("no".into())));
            router.call(KEY, DEADLINE, refused).await.unwrap_err()
        });
    }
    for error in requests.join_all().await {
        assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    }
    let stats = router.stats();
    assert!(stats.tries > 1_000, "it does try again: {stats:?}");
    assert!(stats.tries <= 1_400, "{stats:?}");
    // Retries after a handover rejection do not need the exhausted budget.
    let (asked, _) = always(&router, |_| CallError::Sealed).await;
    assert_eq!(asked.nodes().len(), 8);
}

/// One replica accepts requests but never responds.
#[tokio::test]
async fn unresponsive_replica_is_tried_last_after_one_timeout() {
    let client = cut_off();
    let router = router(client.clone());
    let silent = client.lookup(KEY).unwrap().owner().node_id.clone();
    let mut cut = 0;
    for _ in 0..40 {
        let asked = Asked::default();
        let called = router.call_as(ANY, KEY, Duration::from_millis(500), |target| {
            asked.note(&target);
            let silent = target.node_id == silent;
            async move {
                if silent {
                    std::future::pending().await
                } else {
                    Ok(target.node_id)
                }
            }
        });
        let answered = called.await.unwrap();
        assert_ne!(answered, silent);
        cut += asked.nodes().len() - 1;
    }
    // The unresponsive node is tried last only for a second, so a few requests may try it again.
    assert!((1..=10).contains(&cut), "{cut} of 40 requests paid");
}

#[tokio::test]
async fn stale_reads_spread_over_all_replicas() {
    let client = cut_off();
    let router = router(client.clone());
    let mut answered = BTreeSet::new();
    for _ in 0..100 {
        let call = router.call_as(ANY, KEY, DEADLINE, |target| std::future::ready(Ok(target)));
        answered.insert(call.await.unwrap().node_id.to_string());
    }
    let route = client.lookup(KEY).unwrap();
    let listed: BTreeSet<_> = route
        .members()
        .map(|member| member.node_id.to_string())
        .collect();
    assert_eq!(answered, listed);
}

#[tokio::test]
async fn a_routed_call_can_run_in_a_spawned_tokio_task() {
    let router = router(cut_off());
    let call = tokio::spawn(async move {
        router
            .call(KEY, DEADLINE, |target| std::future::ready(Ok(target.stamp)))
            .await
    });
    let stamp = call.await.unwrap().unwrap();
    assert_eq!(
        (stamp.ring.as_str(), stamp.epoch, stamp.hops),
        ("cache", Epoch(2), 1)
    );
}

/// Returns which of [`KEY`]'s two replicas get tried first while its owner has `to_the_owner` requests in
/// flight.
async fn first_asked(choice: Choice, zones: [&str; 3], to_the_owner: usize) -> BTreeSet<NodeId> {
    first_asked_of(|_| 1, choice, zones, to_the_owner).await
}

/// Like [`first_asked`], with custom member weights.
async fn first_asked_of(
    weight: impl Fn(&NodeId) -> u32,
    choice: Choice,
    zones: [&str; 3],
    to_the_owner: usize,
) -> BTreeSet<NodeId> {
    let mut ring = chained(2);
    for (member, zone) in ring.members.iter_mut().zip(zones) {
        member.zone = Zone::new(zone).unwrap();
        member.weight = Weight::new(weight(&member.node_id)).unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ring");
    fs::write(&file, seal(&ring).encode_to_vec()).unwrap();
    let client = Client::builder(crate::rings::RING);
    let client = client.file(&file).connect_lazy().unwrap();
    let config = RouterConfig {
        choice,
        ..RouterConfig::default()
    };
    let router = Router::new(client, config);
    // Load the owner with reads that never finish. They are cancelled when this function returns.
    let (begun, mut under_way) = tokio::sync::mpsc::unbounded_channel();
    let mut busy = tokio::task::JoinSet::new();
    for _ in 0..to_the_owner {
        let (router, begun) = (router.clone(), begun.clone());
        busy.spawn(async move {
            let owner = CallKind::default();
            let endless = router.call_as(owner, KEY, DEADLINE, |_| {
                begun.send(()).unwrap();
                std::future::pending::<Result<(), CallError>>()
            });
            endless.await
        });
    }
    for _ in 0..to_the_owner {
        under_way.recv().await.unwrap();
    }
    let mut first = BTreeSet::new();
    for _ in 0..40 {
        let asked = router.call_as(ANY, KEY, DEADLINE, |target| async { Ok(target.node_id) });
        first.insert(asked.await.unwrap());
    }
    first
}

#[tokio::test]
async fn replica_is_chosen_by_the_configured_load_balancing_policy() {
    let ring = Lookup::compile(Arc::new(chained(2))).unwrap();
    let route = ring.route(KEY).unwrap();
    let members: Vec<NodeId> = route
        .members()
        .map(|member| member.node_id.clone())
        .collect();
    let [owner, second] = &members[..] else {
        panic!("{members:?}")
    };
    let alone = |node: &NodeId| BTreeSet::from([node.clone()]);
    let both = BTreeSet::from([owner.clone(), second.clone()]);
    let zones = ["a", "b", "c"];
    assert_eq!(first_asked(Choice::Random, zones, 0).await, both);
    assert_eq!(first_asked(Choice::Primary, zones, 9).await, alone(owner));
    for near in [owner, second] {
        let zone = Zone::new(near.as_str()).unwrap();
        let asked = first_asked(Choice::Nearest(zone), zones, 0).await;
        assert_eq!(asked, alone(near));
    }
    assert_eq!(
        first_asked(Choice::LeastLoaded, zones, 1).await,
        alone(second)
    );
    // With three nodes, a bound of 1.25 x the mean and 9 + 1 requests, each node's capacity is 5.
    let bound = Choice::Bounded(Bound::new(5, 4).unwrap());
    assert_eq!(first_asked(bound.clone(), zones, 0).await, alone(owner));
    assert_eq!(first_asked(bound.clone(), zones, 9).await, alone(second));
    // An owner with four times the weight of each other node has capacity for all five requests.
    let heavy = |node: &NodeId| if node == owner { 4 } else { 1 };
    assert_eq!(first_asked_of(heavy, bound, zones, 4).await, alone(owner));
}
