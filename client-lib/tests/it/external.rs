//! Routing to stores that run no agent.

use std::{future::ready, num::NonZeroU32, time::Duration};

use annulus_client::{
    CallError, Router, RouterConfig,
    testing::{TestRing, TestRingConfig},
};
use annulus_ring::{Epoch, Generation, HashName, MemberState, Slot, Step};

use crate::{
    rings::{bytes, moving, ring, seal},
    stub::{Event, Stub, at_epoch, builder},
};

#[test]
fn each_slots_key_routes_to_it_on_a_ring_with_hash_tags() {
    let mut config = TestRingConfig::default();
    config.hash_tags = true;
    let client = TestRing::with_config(["a"], config).client();
    for slot in 0..1024 {
        let key = client.slot_key(slot).unwrap();
        assert_eq!(client.lookup(key.as_bytes()).unwrap().slot, Slot(slot));
    }
    let error = client.slot_key(1024).unwrap_err();
    assert_eq!(error.to_string(), "the ring has slots 0 to 1023, not 1024");
}

#[tokio::test]
async fn slot_keys_follow_the_hash_seed_and_slot_count() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    at_epoch(&client, 1).await;
    let mut snapshot = ring(1);
    for epoch in [3, 5, 7, 9] {
        match epoch {
            3 | 5 => snapshot.layout.slots = snapshot.layout.slots.split().unwrap(),
            7 => snapshot.layout.seed = 7,
            _ => snapshot.layout.hash = "md5-64".parse::<HashName>().unwrap(),
        }
        snapshot.epoch = Epoch(epoch);
        stub.send(Event::Full(seal(&snapshot)));
        at_epoch(&client, epoch).await;
        for slot in snapshot.layout.slots.slots() {
            let key = client.slot_key(slot.0).unwrap();
            assert_eq!(client.lookup(key.as_bytes()).unwrap().slot, slot);
        }
    }
}

#[tokio::test]
async fn a_refusal_without_a_newer_epoch_refreshes_a_stalled_watch() {
    // A new generation at a lower epoch, whose owners catch up and whose target only reorders a set.
    let mut recovered = moving(3, Step::CatchingUp);
    recovered.generation = Generation(9);
    for member in &mut recovered.members {
        member.state = MemberState::CatchingUp;
    }
    for moved_at in [Some(Epoch(0)), Some(Epoch(3)), None] {
        let stub = Stub::start(|_, _| vec![Event::Full(bytes(5))]).await;
        let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
        at_epoch(&client, 5).await;
        let old_owner = client.lookup(b"key").unwrap().owner().node_id.clone();
        let config = RouterConfig {
            max_tries: NonZeroU32::MAX,
            refresh_wait: Duration::from_millis(30),
            ..RouterConfig::default()
        };
        let router = Router::new(client.clone(), config);
        let call = router.call(b"key", Duration::from_secs(20), |target| {
            if client.status().refresh_count > 0 {
                stub.send(Event::Full(seal(&recovered)));
            }
            ready(match moved_at {
                _ if target.node_id != old_owner => Ok(target.stamp.generation),
                Some(epoch) => Err(CallError::NotOwner { epoch, owner: None }),
                None => Err(CallError::Sealed),
            })
        });
        assert_eq!(call.await.unwrap(), Generation(9));
    }
}
