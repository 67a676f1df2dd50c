//! Change notifications and range callbacks.

use std::sync::{Arc, Mutex};

use annulus_client::{Ranges, Reason};
use annulus_ring::{NodeId, RangeSet, Step, TransitionId};
use futures::StreamExt;

use crate::{
    rings::bytes,
    stub::{Event, Stub, at_epoch, builder, until, within},
};

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

#[tokio::test]
async fn each_change_carries_the_old_and_new_snapshot() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    let mut changes = client.changes();
    let first = within(changes.next()).await.unwrap();
    assert!(first.from.is_none());
    assert_eq!(first.reason(), Reason::First);
    let held = first.ranges(&node("a"));
    assert!(!held.gained.is_empty() && held.lost.is_empty());

    stub.send(Event::Full(bytes(2)));
    let second = within(changes.next()).await.unwrap();
    let epochs = (second.from.as_ref().unwrap().epoch(), second.to.epoch());
    assert_eq!((epochs.0.0, epochs.1.0), (1, 2));
    let moved = second.ranges(&node("a"));
    let (before, after) = (held.gained, moved.gained.union(&RangeSet::empty()));
    assert!(
        before.intersection(&after).is_empty(),
        "gained is what it had not"
    );
    assert_eq!(moved.lost.difference(&before), RangeSet::empty());
    assert_eq!(second.ranges(&node("nobody")), Ranges::default());

    // Two epochs that arrive between reads are merged into one change.
    stub.send(Event::Full(bytes(3)));
    stub.send(Event::Full(bytes(4)));
    at_epoch(&client, 4).await;
    let both = within(changes.next()).await.unwrap();
    assert_eq!(both.from.unwrap().epoch().0, 2);
    assert_eq!(both.to.epoch().0, 4);

    let mut stream = changes.into_stream();
    stub.send(Event::Full(bytes(5)));
    let fifth = within(stream.next()).await.unwrap().unwrap();
    assert_eq!(fifth.from.unwrap().epoch(), both.to.epoch());
}

#[test]
fn change_reason_is_the_most_significant_difference() {
    use annulus_client::Change;
    use annulus_ring::{Availability, Generation, Handle, Lookup, Slot, Snapshot};

    let ring = crate::rings::ring;
    let reason = |old: &Snapshot, new: &Snapshot| {
        let compile =
            |snapshot: &Snapshot| Arc::new(Lookup::compile(Arc::new(snapshot.clone())).unwrap());
        let change = Change {
            from: Some(compile(old)),
            to: compile(new),
        };
        change.reason()
    };
    let steady = ring(1);
    let mut down = steady.clone();
    down.members[0].availability = Availability::Down;
    assert_eq!(reason(&steady, &down), Reason::Members);
    let mut restored = down.clone();
    restored.generation = Generation(1);
    assert_eq!(reason(&steady, &restored), Reason::Restored);
    let moving = crate::rings::moving(2, Step::Copying);
    let id = TransitionId(1);
    assert_eq!(reason(&steady, &moving), Reason::Moving(id, Step::Copying));
    assert_eq!(reason(&moving, &ring(3)), Reason::Moved(id));
    let mut switched = moving.clone();
    let change = &moving.transition.as_ref().unwrap().target[0];
    switched.layout.slots.set(change.slot, &change.to);
    assert_eq!(
        reason(&moving, &switched),
        Reason::Moving(id, Step::Copying)
    );
    // A reordered replica set is a handover. A new member implies a transition that the client missed.
    let mut after = steady.clone();
    let lists = &mut after.layout.slots;
    let list = lists.list(Slot(0)).to_vec();
    lists.set(Slot(0), &[list[1], list[0]]);
    assert_eq!(reason(&steady, &after), Reason::HandOver);
    let newcomer = (0..3)
        .map(Handle)
        .find(|handle| !list.contains(handle))
        .unwrap();
    after.layout.slots.set(Slot(0), &[list[0], newcomer]);
    assert_eq!(reason(&steady, &after), Reason::MovedUnseen);
}

#[tokio::test]
async fn range_callback_reports_what_a_node_gains_and_loses() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    let held = Arc::new(Mutex::new(RangeSet::empty()));
    let callback = {
        let held = Arc::clone(&held);
        client.on_ranges(node("b"), move |ring, ranges| {
            assert_eq!(ring.as_str(), crate::rings::RING);
            let mut held = held.lock().unwrap();
            *held = held.union(&ranges.gained).difference(&ranges.lost);
        })
    };
    // The callback's accumulated gains and losses must equal the node's ranges in the last snapshot.
    let mut last = client.changes();
    at_epoch(&client, 1).await;
    for epoch in 2..6 {
        stub.send(Event::Full(bytes(epoch)));
        at_epoch(&client, epoch).await;
    }
    let all = within(last.next()).await.unwrap().ranges(&node("b"));
    until("the callback to have told all", || {
        *held.lock().unwrap() == all.gained
    })
    .await;
    drop(callback);
    stub.send(Event::Full(bytes(6)));
    at_epoch(&client, 6).await;
    assert_eq!(
        *held.lock().unwrap(),
        all.gained,
        "nobody is called any more"
    );
}
