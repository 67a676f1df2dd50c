//! The ring that applications use in their tests.

use std::{collections::BTreeSet, future::ready, time::Duration};

use annulus_client::{
    CallError, Client, Router, RouterConfig,
    testing::{TestMember, TestRing, TestRingConfig},
};
use annulus_ring::{Availability, Epoch};

fn owners(client: &Client) -> Vec<String> {
    let owner = |key: u32| {
        let route = client.lookup(&key.to_be_bytes()).unwrap();
        route.owner().node_id.to_string()
    };
    (0..200).map(owner).collect()
}

#[test]
fn a_test_ring_moves_only_the_keys_of_the_member_that_changes() {
    let ring = TestRing::new(["c", "a", "b"]);
    let client = ring.client();
    let before = owners(&client);
    assert_eq!(ring.join("d"), Epoch(2));
    let joined = owners(&client);
    assert_eq!(BTreeSet::from_iter(&joined).len(), 4);
    let mut moves = before.iter().zip(&joined);
    assert!(moves.all(|(from, to)| from == to || to == "d"));

    ring.remove("a");
    let removed = owners(&client);
    let mut moves = joined.iter().zip(&removed);
    assert!(moves.all(|(from, to)| to != "a" && (from == to || from == "a")));
    assert_eq!(client.status().epoch, Some(Epoch(3)));
    for name in ["b", "c", "d"] {
        ring.remove(name);
    }
    assert!(client.lookup(b"key").is_err());
}

#[test]
fn a_test_ring_publishes_its_settings_addresses_and_liveness() {
    let mut config = TestRingConfig::default();
    (config.rf, config.hash_tags) = (2, true);
    let members = ["a", "b"].map(|name| TestMember::new(name).service("cache.invalid:6379"));
    let ring = TestRing::with_config(members, config);
    let client = ring.client();
    let owner = client.lookup(b"{tag}1").unwrap().owner().node_id.clone();
    ring.mark_down(owner.as_str());
    let route = client.lookup(b"{tag}2").unwrap();
    assert!(route.lookup().snapshot().layout.hash_tags());
    assert_eq!(route.members().count(), 2);
    assert_eq!(route.owner().availability, Availability::Down);
    assert_eq!(route.service().unwrap().as_str(), "cache.invalid:6379");
}

#[tokio::test(start_paused = true)]
async fn a_router_follows_a_test_ring_to_the_next_owner() {
    let ring = TestRing::new(["a", "b"]);
    let router = Router::new(ring.client(), RouterConfig::default());
    let mut asked = Vec::new();
    let call = router.call(b"key", Duration::from_secs(5), |target| {
        asked.push(target.node_id.clone());
        ready(if asked.len() == 1 {
            let epoch = ring.remove(target.node_id.as_str());
            Err(CallError::Stale { epoch })
        } else {
            Ok(target.stamp.epoch)
        })
    });
    assert_eq!(call.await.unwrap(), Epoch(2));
    assert_ne!(asked[0], asked[1]);
}

#[test]
#[should_panic(expected = "z is not a member")]
fn a_test_ring_rejects_an_unknown_member() {
    TestRing::new(["a"]).mark_down("z");
}
