//! A panic in the caller's code does not freeze the client.

use std::sync::atomic::{AtomicBool, Ordering};

use annulus_client::{Dial, DialSettings};
use annulus_ring::{Handle, NodeId, Slot};

use crate::{
    rings::{bytes, ring, seal},
    stub::{Event, Stub, at_epoch, builder, within},
};

#[tokio::test]
async fn the_watch_restarts_after_a_panic() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let dialed = AtomicBool::new(false);
    let dial = Dial::new(DialSettings::default(), move |address| {
        assert!(
            dialed.swap(true, Ordering::Relaxed),
            "the first dial panics"
        );
        address.connect_lazy()
    });
    let client = builder([&*stub.endpoint()])
        .dial(dial)
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    assert!(client.status().last_error.unwrap().contains("panicked"));
}

#[tokio::test]
async fn a_callback_that_panicked_gets_the_next_change() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    let (called, mut calls) = tokio::sync::mpsc::channel(2);
    let _callback = client.on_ranges(NodeId::new("a").unwrap(), move |_, ranges| {
        called.try_send(ranges).unwrap();
        panic!("a bug in the callback");
    });
    within(calls.recv()).await.unwrap().unwrap();
    assert!(client.status().last_error.unwrap().contains("callback"));

    let mut next = ring(3);
    for slot in 0..3 {
        next.layout.slots.set(Slot(slot), &[Handle(1), Handle(2)]);
    }
    stub.send(Event::Full(seal(&next)));
    assert!(!within(calls.recv()).await.unwrap().unwrap().lost.is_empty());
}
