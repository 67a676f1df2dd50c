//! `Client::history` reports every epoch, or a gap.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use annulus_client::{
    AdminError, Client, DecodeError, Ranges, SnapshotRefused,
    history::{Event, GapCause, History, HistoryError},
    ring::{Checksum, Epoch, Generation, NodeId, RangeSet, Snapshot},
    testing::TestRing,
    v1,
};
use annulus_security::Gate;
use futures::FutureExt as _;
use tokio::net::TcpListener;
use tonic::{Code, Status};

use crate::{
    admin::snapshot_service,
    rings::{bytes, chained, damaged, ring, seal},
    stub::{self, CLOSED_ENDPOINT, Stub, at_epoch, builder, until, within},
};

type Stored = Result<v1::SnapshotBytes, Status>;

/// A server whose watch starts at `newest`, and which answers `GetSnapshot` through `stored`.
async fn server(
    newest: v1::SnapshotBytes,
    stored: impl Fn(v1::GetSnapshotRequest) -> Stored + Send + Sync + 'static,
) -> Stub {
    Stub::serve_with(
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        &Gate::default(),
        Box::new(move |_, _| vec![stub::Event::Full(newest.clone())]),
        snapshot_service(Arc::new(stored)),
    )
}

fn client_of(server: &Stub) -> Client {
    builder([&*server.endpoint()]).connect_lazy().unwrap()
}

fn refusal(code: Code, name: &str) -> Stored {
    Err(annulus_proto::grpc::error(code, name, "stub", [].into()))
}

fn not_stored() -> Stored {
    refusal(Code::NotFound, "UnknownEpoch")
}

fn storing(epochs: RangeInclusive<u64>) -> impl Fn(v1::GetSnapshotRequest) -> Stored {
    move |request| match request.epoch {
        epoch if epochs.contains(&epoch) => Ok(bytes(epoch)),
        _ => not_stored(),
    }
}

/// The chained `epochs` of generation 1.
fn next_generation(epochs: RangeInclusive<u64>) -> Vec<v1::SnapshotBytes> {
    let mut previous_checksum = Checksum::default();
    let encode = |epoch| {
        let encoded = annulus_proto::snapshot::encode(
            &Snapshot {
                generation: Generation(1),
                previous_checksum,
                ..ring(epoch)
            },
            &Default::default(),
        );
        previous_checksum = encoded.checksum;
        encoded.message()
    };
    epochs.map(encode).collect()
}

async fn next(history: &mut History) -> Result<Event, HistoryError> {
    within(history.next()).await.expect("an event in time")
}

async fn expect_epochs(history: &mut History, epochs: RangeInclusive<u64>) {
    for epoch in epochs {
        match next(history).await {
            Ok(Event::Snapshot(snapshot)) => assert_eq!(snapshot.epoch().0, epoch),
            other => panic!("expected epoch {epoch}, found {other:?}"),
        }
    }
}

async fn expect_gap(history: &mut History, from: u64, resumes_at: u64, cause: GapCause) {
    let event = next(history).await;
    let Ok(Event::Gap(gap)) = event else {
        panic!("expected a gap, found {event:?}");
    };
    let found = (gap.from.0, gap.resumes_at.epoch.0, gap.cause);
    assert_eq!(found, (from, resumes_at, cause));
}

#[tokio::test]
async fn only_the_skipped_epochs_are_fetched_and_only_when_the_consumer_asks() {
    let fetched = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&fetched);
    let server = server(bytes(2), move |request| {
        log.lock().unwrap().push(request.epoch);
        Ok(bytes(request.epoch))
    })
    .await;
    let client = client_of(&server);
    let mut history = client.history(Epoch(0));
    expect_epochs(&mut history, 1..=2).await;

    server.send(stub::Event::Full(bytes(6)));
    at_epoch(&client, 6).await;
    assert_eq!(*fetched.lock().unwrap(), [1]);
    expect_epochs(&mut history, 3..=6).await;
    server.send(stub::Event::Full(bytes(7)));
    expect_epochs(&mut history, 7..=7).await;
    assert_eq!(*fetched.lock().unwrap(), [1, 3, 4, 5]);
}

#[tokio::test]
async fn a_future_epoch_is_awaited() {
    let server = server(bytes(2), storing(1..=9)).await;
    let client = client_of(&server);
    at_epoch(&client, 2).await;
    let mut history = client.history(Epoch(5));
    assert!(history.next().now_or_never().is_none());
    server.send(stub::Event::Full(bytes(7)));
    expect_epochs(&mut history, 5..=7).await;
}

#[tokio::test]
async fn trimmed_epochs_give_a_gap_that_ends_at_the_oldest_stored_epoch() {
    for oldest in [3, 4, 11, 19, 20] {
        let server = server(bytes(20), storing(oldest..=20)).await;
        let mut history = client_of(&server).history(Epoch(2));
        expect_gap(&mut history, 2, oldest, GapCause::Trimmed).await;
        expect_epochs(&mut history, oldest..=20).await;
    }
}

#[tokio::test]
async fn a_deleted_ring_gives_a_gap() {
    let server = server(bytes(5), |_| refusal(Code::NotFound, "UnknownRing")).await;
    let mut history = client_of(&server).history(Epoch(2));
    expect_gap(&mut history, 2, 5, GapCause::Trimmed).await;
}

#[tokio::test]
async fn a_lagging_server_causes_no_gap() {
    let server = server(bytes(5), |request| match request.mode() {
        v1::ReadMode::Local => storing(1..=2)(request),
        _ => storing(1..=5)(request),
    })
    .await;
    expect_epochs(&mut client_of(&server).history(Epoch(1)), 1..=5).await;
}

#[tokio::test]
async fn stored_epochs_are_fetched_without_a_quorum() {
    let server = server(bytes(5), |request| match request.mode() {
        v1::ReadMode::Local => Ok(bytes(request.epoch)),
        _ => refusal(Code::Unavailable, "NoQuorum"),
    })
    .await;
    let endpoints = [CLOSED_ENDPOINT, &server.endpoint()];
    let client = builder(endpoints).connect_lazy().unwrap();
    expect_epochs(&mut client.history(Epoch(1)), 1..=5).await;
}

#[tokio::test]
async fn an_election_a_quota_and_a_recovery_only_delay_the_history() {
    let calls = AtomicUsize::new(0);
    let server = server(bytes(3), move |request| {
        match calls.fetch_add(1, Ordering::Relaxed) {
            0 => refusal(Code::Unavailable, "NoLeader"),
            1 => refusal(Code::ResourceExhausted, "RateLimited"),
            2 => refusal(Code::Unavailable, "Recovering"),
            3..=6 => Err(Status::unavailable("a proxy has no backend")),
            _ => Ok(bytes(request.epoch)),
        }
    })
    .await;
    expect_epochs(&mut client_of(&server).history(Epoch(1)), 1..=3).await;
}

#[tokio::test]
async fn a_denied_fetch_is_an_error() {
    let server = server(bytes(3), |_| {
        refusal(Code::PermissionDenied, "AccessDenied")
    })
    .await;
    let event = next(&mut client_of(&server).history(Epoch(1))).await;
    assert!(
        matches!(&event, Err(HistoryError::Fetch(AdminError::Refused { name, .. })) if name == "AccessDenied"),
        "{event:?}"
    );
}

#[tokio::test]
async fn a_recovery_gives_the_rest_of_the_old_generation_and_then_a_gap() {
    let recovered = next_generation(1_000..=1_002);
    let newest = recovered[2].clone();
    let server = server(bytes(1), move |request| match request.epoch {
        epoch @ 1_000..=1_002 => Ok(recovered[epoch as usize - 1_000].clone()),
        _ => storing(1..=3)(request),
    })
    .await;
    let mut history = client_of(&server).history(Epoch(1));
    expect_epochs(&mut history, 1..=1).await;
    server.send(stub::Event::Full(newest));
    expect_epochs(&mut history, 2..=3).await;
    expect_gap(&mut history, 4, 1_000, GapCause::NewGeneration).await;
    expect_epochs(&mut history, 1_000..=1_002).await;
}

#[tokio::test]
async fn a_restarted_consumer_notices_that_the_ring_was_created_again() {
    let created = next_generation(1..=4);
    let new_server = server(created[3].clone(), move |request| {
        let stored = created.get(request.epoch as usize - 1);
        stored.cloned().map_or_else(not_stored, Ok)
    })
    .await;
    // The new generation has already passed the first of these epochs, but not the second.
    for epoch in [2, 9] {
        let old_server = server(bytes(epoch), |_| not_stored()).await;
        let old_client = client_of(&old_server);
        at_epoch(&old_client, epoch).await;
        let mut history = client_of(&new_server).history_after(old_client.held().unwrap());
        expect_gap(&mut history, epoch + 1, 1, GapCause::NewGeneration).await;
        expect_epochs(&mut history, 1..=4).await;
    }
}

#[tokio::test]
async fn a_relay_gives_a_gap_even_if_another_endpoint_is_down() {
    let relay = Stub::start(|_, _| vec![stub::Event::Full(bytes(4))]).await;
    let endpoints = [CLOSED_ENDPOINT, &relay.endpoint()];
    let mut history = builder(endpoints).connect_lazy().unwrap().history(Epoch(2));
    expect_gap(&mut history, 2, 4, GapCause::NoServer).await;
    expect_epochs(&mut history, 4..=4).await;
    relay.send(stub::Event::Full(bytes(5)));
    expect_epochs(&mut history, 5..=5).await;
}

#[tokio::test]
async fn a_client_without_endpoints_gives_a_gap() {
    let ring = TestRing::new(["a"]);
    let mut history = ring.client().history(Epoch(1));
    expect_epochs(&mut history, 1..=1).await;
    ring.advance();
    expect_epochs(&mut history, 2..=2).await;
    ring.advance();
    ring.advance();
    expect_gap(&mut history, 3, 4, GapCause::NoServer).await;
    expect_epochs(&mut history, 4..=4).await;
}

#[tokio::test]
async fn an_invalid_snapshot_is_an_error_and_its_epoch_is_fetched_again() {
    let served = Arc::new(Mutex::new(bytes(2)));
    let stored = Arc::clone(&served);
    let server = server(bytes(3), move |_| Ok(stored.lock().unwrap().clone())).await;
    let mut history = client_of(&server).history(Epoch(2));
    let mut invalid = damaged(2);
    invalid.push(("another epoch", bytes(1), "epoch 1, expected 2"));
    for (name, message, expected) in invalid {
        *served.lock().unwrap() = message;
        let error = next(&mut history).await.expect_err(name);
        assert!(error.to_string().contains(expected), "{name}: {error}");
    }
    *served.lock().unwrap() = bytes(2);
    expect_epochs(&mut history, 2..=3).await;
}

#[tokio::test]
async fn a_snapshot_that_does_not_follow_the_previous_one_is_an_error() {
    // The fork shows in the epoch after it. The history fetches epoch 3, and has epoch 4 from the watch.
    for forked in [2, 3] {
        let server = server(bytes(4), move |request| {
            let mut snapshot = chained(request.epoch);
            snapshot.created_at_ms += u64::from(request.epoch == forked);
            Ok(seal(&snapshot))
        })
        .await;
        let mut history = client_of(&server).history(Epoch(1));
        expect_epochs(&mut history, 1..=forked).await;
        let event = next(&mut history).await;
        let Err(HistoryError::Refused(SnapshotRefused::Damaged(error))) = event else {
            panic!("expected a broken chain, found {event:?}");
        };
        assert!(matches!(error, DecodeError::Predecessor { epoch, .. } if epoch.0 == forked + 1));
    }
}

#[tokio::test]
async fn canceling_next_loses_no_event_and_no_progress() {
    let server = server(bytes(6), storing(4..=6)).await;
    let client = client_of(&server);
    at_epoch(&client, 6).await;
    let mut history = client.history(Epoch(1));
    let mut events = Vec::new();
    until("four events", || {
        // Each future is dropped after one poll.
        events.extend(
            history
                .next()
                .now_or_never()
                .map(|event| match event.unwrap() {
                    Event::Snapshot(snapshot) => Some(snapshot.epoch().0),
                    Event::Gap(_) => None,
                }),
        );
        events.len() == 4
    })
    .await;
    assert_eq!(events, [None, Some(4), Some(5), Some(6)]);
}

/// The ranges of node `a` at epoch 1, and the next `count` calls of `on_ranges` after the watch has jumped
/// to `next`. Epochs 1 and 4 have the same slots, and `a` lacks different ones at 2 and 3.
async fn range_calls(
    stored: impl Fn(v1::GetSnapshotRequest) -> Stored + Send + Sync + 'static,
    next: v1::SnapshotBytes,
    count: usize,
) -> (RangeSet, Vec<Ranges>) {
    let server = server(bytes(1), stored).await;
    let (called, mut calls) = tokio::sync::mpsc::unbounded_channel();
    let _callback = client_of(&server).on_ranges(NodeId::new("a").unwrap(), move |_, ranges| {
        called.send(ranges).unwrap();
    });
    let held = within(calls.recv()).await.unwrap().unwrap().gained;
    server.send(stub::Event::Full(next));
    let mut found = Vec::new();
    for _ in 0..count {
        found.push(within(calls.recv()).await.expect("a call").unwrap());
    }
    (held, found)
}

#[tokio::test]
async fn ranges_that_left_and_returned_in_skipped_epochs_are_reported() {
    let (held, calls) = range_calls(storing(1..=4), bytes(4), 3).await;
    let mut now = held.clone();
    for call in &calls {
        assert!(!call.lost.is_empty() && call.lost != now, "{call:?}");
        now = now.difference(&call.lost).union(&call.gained);
    }
    assert_eq!(now, held);
}

#[tokio::test]
async fn without_the_skipped_epochs_all_ranges_are_lost_and_then_gained() {
    let unavailable = |_| Err(Status::unavailable("stub"));
    let restored = next_generation(1..=1).remove(0);
    for (held, calls) in [
        range_calls(storing(4..=4), bytes(4), 2).await,
        range_calls(unavailable, bytes(4), 2).await,
        range_calls(storing(1..=1), restored, 2).await,
    ] {
        let (mut lost, mut gained) = (Ranges::default(), Ranges::default());
        (lost.lost, gained.gained) = (held.clone(), held);
        assert_eq!(calls, [lost, gained]);
    }
}
