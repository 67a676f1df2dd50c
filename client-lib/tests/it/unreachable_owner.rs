//! A client never reassigns keys by itself. A member that one client cannot reach keeps its slots, for
//! that client and for all others. These tests run without a control plane.

use std::{
    collections::BTreeSet,
    fs,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_client::{CallError, CallKind, Client, Error, Reach, Router, RouterConfig};
use annulus_ring::{Epoch, Replication, Snapshot};
use prost::Message as _;

use crate::{
    rings::{chained, seal},
    stub::{CLOSED_ENDPOINT, builder},
};

const KEYS: usize = 12;
const DEADLINE: Duration = Duration::from_secs(20);

/// Two clients at the same epoch, with no control plane.
fn cut_off(snapshot: &Snapshot) -> [Client; 2] {
    let bytes = seal(snapshot).encode_to_vec();
    [1, 2].map(|seed| {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cache.snapshot"), &bytes).unwrap();
        let client = builder([CLOSED_ENDPOINT])
            .cache_dir(dir.path())
            .seed(seed)
            .connect_lazy()
            .unwrap();
        assert_eq!(client.held().unwrap().epoch, Epoch(2));
        client
    })
}

fn router(client: &Client) -> Router {
    let config = RouterConfig {
        pause: (Duration::from_millis(1), Duration::from_millis(2)),
        refresh_wait: Duration::from_millis(5),
        ..RouterConfig::default()
    };
    Router::new(client.clone(), config)
}

/// Returns the key's replica set according to `client`, in order.
fn list(client: &Client, key: &[u8]) -> Vec<String> {
    let route = client.lookup(key).unwrap();
    let members = route.members();
    members.map(|member| member.node_id.to_string()).collect()
}

/// Requests `key`, whose owner is unreachable while `silent` is set. Returns the nodes tried and the node
/// that responded.
async fn ask(
    router: &Router,
    reach: Reach,
    key: &[u8],
    silent: &AtomicBool,
) -> (BTreeSet<String>, Result<String, Error>) {
    let owner = list(router.client(), key).swap_remove(0);
    let asked = Arc::new(Mutex::new(BTreeSet::new()));
    let kind = CallKind {
        reach,
        repeatable: true,
    };
    let answer = router.call_as(kind, key, DEADLINE, |target| {
        let node = target.node_id.to_string();
        asked.lock().unwrap().insert(node.clone());
        let refuses = node == owner && silent.load(Ordering::SeqCst);
        std::future::ready(if refuses {
            Err(CallError::Unavailable("connection refused".into()))
        } else {
            Ok(node)
        })
    });
    let answer = answer.await;
    let asked = asked.lock().unwrap().clone();
    (asked, answer)
}

/// Makes each key's owner flap ten times for one of two clients, and checks that routing is unchanged.
async fn flaps(snapshot: &Snapshot) {
    let [sick, well] = cut_off(snapshot);
    let (sick, well) = (router(&sick), router(&well));
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key {number}")).collect();
    let lists: Vec<_> = keys
        .iter()
        .map(|key| list(sick.client(), key.as_bytes()))
        .collect();
    let never = AtomicBool::new(false);
    for flap in 0..20 {
        let silent = AtomicBool::new(flap % 2 == 0);
        for (key, list_before) in keys.iter().zip(&lists) {
            let key = key.as_bytes();
            let owner = &list_before[0];
            // Writes and linearizable reads go only to the owner.
            let (asked, answer) = ask(&sick, Reach::Owner, key, &silent).await;
            assert_eq!(asked, BTreeSet::from([owner.clone()]), "flap {flap}");
            if silent.load(Ordering::SeqCst) {
                assert!(
                    matches!(answer, Err(Error::Unavailable { .. })),
                    "{answer:?}"
                );
            } else {
                assert_eq!(&answer.unwrap(), owner);
            }
            // Stale reads go only to the replica set.
            let (asked, answer) = ask(&sick, Reach::Any, key, &silent).await;
            assert!(
                asked.iter().all(|node| list_before.contains(node)),
                "flap {flap}: {asked:?} were asked, the list is {list_before:?}"
            );
            match answer {
                Ok(node) => assert!(list_before.contains(&node)),
                Err(error) => assert!(
                    list_before.len() == 1 && matches!(error, Error::Unavailable { .. }),
                    "{error:?}"
                ),
            }
            // The other client is unaffected, and both clients keep the same replica set.
            let (asked, answer) = ask(&well, Reach::Owner, key, &never).await;
            assert_eq!(asked, BTreeSet::from([owner.clone()]));
            assert_eq!(&answer.unwrap(), owner);
            for client in [sick.client(), well.client()] {
                assert_eq!(&list(client, key), list_before, "flap {flap}");
                assert_eq!(client.held().unwrap().epoch, Epoch(2));
            }
        }
    }
}

#[tokio::test]
async fn requests_stay_within_the_replica_set_when_the_owner_is_unreachable() {
    flaps(&chained(2)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn request_fails_without_rerouting_when_the_only_replica_is_unreachable() {
    let mut ring = chained(2);
    ring.layout.replication = Replication { rf: 1, w: 1, r: 1 };
    let mut slots = annulus_ring::SlotTable::empty(crate::rings::BITS, 1);
    for slot in slots.slots() {
        slots.set(slot, &ring.layout.slots.list(slot)[..1]);
    }
    ring.layout.slots = slots;
    flaps(&ring).await;
}
