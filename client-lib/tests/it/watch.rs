//! Watch streams: resumption, ordering, idle timeouts, redirects and refreshes.

use std::time::Duration;

use annulus_client::{Dial, DialSettings, Source};
use annulus_proto::v1;
use annulus_ring::{ClusterId, Epoch, Generation, Snapshot};

use crate::{
    rings::{bytes, chained, ring, seal},
    stub::{
        CLOSED_ENDPOINT, Event, Stub, at_epoch, black_hole, builder, closed_port, until, within,
    },
};

fn progress(epoch: u64) -> Event {
    Event::Progress(v1::Progress {
        generation: 0,
        epoch,
        behind_ms: 0,
    })
}

fn bye(reason: v1::bye::Reason, try_endpoints: Vec<String>) -> Event {
    Event::Bye(v1::Bye {
        reason: reason.into(),
        try_endpoints,
        ..v1::Bye::default()
    })
}

#[tokio::test]
async fn reconnected_watch_resumes_from_the_current_epoch() {
    let stub = Stub::start(|request, _| match &request.have {
        None => vec![Event::Full(bytes(1))],
        Some(_) => vec![Event::Full(bytes(2))],
    })
    .await;
    let client = builder([&*stub.endpoint()])
        .name("resumer")
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    assert_eq!(
        client.status().source,
        Source::Stream(stub.endpoint().parse().unwrap())
    );
    stub.hang_up();
    at_epoch(&client, 2).await;

    let requests = stub.requests();
    assert_eq!(requests[0].have, None);
    assert_eq!(requests[0].watcher, "resumer");
    let have = requests[1].have.clone().unwrap();
    assert_eq!(
        (have.generation, have.epoch, have.checksum),
        (0, 1, bytes(1).checksum)
    );
    // Epoch 1 may go unreported, because its stream can close before the report is due.
    until("the newest epoch is reported", || {
        stub.reported().last() == Some(&2)
    })
    .await;
}

#[tokio::test]
async fn client_ignores_older_epochs_and_generations() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(3))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    at_epoch(&client, 3).await;
    // Send older and equal epochs, then skip ahead. Only the last is accepted, and the stream stays open.
    for epoch in [2, 3, 1, 7] {
        stub.send(Event::Full(bytes(epoch)));
    }
    at_epoch(&client, 7).await;
    let status = client.status();
    assert_eq!(
        (
            status.accepted_count,
            status.ignored_count,
            status.refused_count
        ),
        (2, 3, 0)
    );
    assert_eq!(stub.requests().len(), 1);
    // After a restore, the new generation may start at a lower epoch.
    let restored = Snapshot {
        generation: Generation(1),
        ..ring(2)
    };
    stub.send(Event::Full(seal(&restored)));
    at_epoch(&client, 2).await;
    assert_eq!(client.status().generation, Some(Generation(1)));
    stub.send(Event::Full(bytes(8)));
    until("the old generation is passed over", || {
        client.status().ignored_count == 4
    })
    .await;
    assert_eq!(client.held().unwrap().generation, Generation(1));
}

#[tokio::test]
async fn half_open_stream_is_detected_by_the_idle_timeout() {
    // The server sends one snapshot and then nothing, but keeps the connection open.
    let silent = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*silent.endpoint()])
        .silence(Duration::from_millis(300))
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    until("silence is noticed", || client.status().silent_count >= 1).await;
    until("the reader asks again", || silent.requests().len() >= 2).await;
    assert!(client.lookup(b"key").is_ok());
    assert!(
        client
            .status()
            .last_error
            .unwrap()
            .contains("sent nothing for 300ms")
    );
}

#[tokio::test]
async fn progress_messages_reset_the_idle_timeout() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()])
        .silence(Duration::from_secs(2))
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    // Send only progress messages, for longer than the idle timeout.
    for _ in 0..30 {
        ticks.tick().await;
        stub.send(progress(1));
    }
    assert_eq!(client.status().silent_count, 0);
    assert_eq!(stub.requests().len(), 1);
    assert!(client.status().age.unwrap() < Duration::from_secs(2));
}

/// One endpoint never responds and another refuses connections.
#[tokio::test]
async fn dead_endpoints_cost_no_more_than_the_connect_timeout() {
    let (_keep, hole) = black_hole().await;
    let dead = closed_port();
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    for seed in 0..6 {
        let settings = DialSettings {
            connect_timeout: Duration::from_millis(200),
            ..DialSettings::default()
        };
        let client = builder([&*hole, dead.endpoint(), &*stub.endpoint()])
            .dial(Dial::tcp(settings))
            .seed(seed)
            .connect_lazy()
            .unwrap();
        client.ready(Duration::from_secs(10)).await.unwrap();
    }
}

/// Restarts a server ten times, and checks that clients reconnect to it each time.
#[tokio::test]
async fn clients_reconnect_to_a_restarted_server() {
    let greeting = |_: &v1::WatchRequest, _: usize| vec![Event::Full(bytes(1))];
    let mut stubs = Vec::new();
    for _ in 0..3 {
        stubs.push(Stub::start(greeting).await);
    }
    let endpoints: Vec<String> = stubs.iter().map(Stub::endpoint).collect();
    let clients: Vec<_> = (0..4)
        .map(|seed| {
            let endpoints = endpoints.iter().map(String::as_str);
            builder(endpoints).seed(seed).connect_lazy().unwrap()
        })
        .collect();
    for client in &clients {
        at_epoch(client, 1).await;
    }
    for round in 0..10 {
        let place = round % stubs.len();
        stubs[place].stop();
        let listener = loop {
            // The port is free only after the old server's task has ended.
            match tokio::net::TcpListener::bind(&endpoints[place]).await {
                Ok(listener) => break listener,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        stubs[place] = Stub::listen(listener, greeting);
        until("the restarted server has a stream", || {
            let others = stubs.iter().enumerate();
            others
                .filter(|(at, _)| *at != place)
                .for_each(|(_, stub)| stub.hang_up());
            !stubs[place].requests().is_empty()
        })
        .await;
    }
    for client in &clients {
        assert!(client.lookup(b"key").is_ok(), "lookups go on throughout");
    }
}

#[tokio::test]
async fn client_started_before_its_server_connects_later() {
    let place = closed_port();
    let client = builder([place.endpoint()]).connect_lazy().unwrap();
    until("the attempt failed", || {
        client.status().last_error.is_some()
    })
    .await;
    let error = client.ready(Duration::from_millis(10)).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    assert!(error.to_string().contains("refused"), "{error}");
    assert!(client.lookup(b"key").is_err());

    let _stub = Stub::listen(place.listen(), |_, _| vec![Event::Full(bytes(1))]);
    at_epoch(&client, 1).await;
}

#[tokio::test]
async fn clients_started_before_the_servers_spread_over_all_three() {
    const CLIENTS: usize = 24;
    let places = [closed_port(), closed_port(), closed_port()];
    let endpoints: Vec<String> = places
        .iter()
        .map(|place| place.endpoint().to_owned())
        .collect();
    let clients: Vec<_> = (0..CLIENTS as u64)
        .map(|seed| {
            let endpoints = endpoints.iter().map(String::as_str);
            builder(endpoints).seed(seed).connect_lazy().unwrap()
        })
        .collect();
    for client in &clients {
        until("nobody answers", || client.status().last_error.is_some()).await;
    }
    let greeting = |_: &v1::WatchRequest, _: usize| vec![Event::Full(bytes(1))];
    let stubs = places.map(|place| Stub::listen(place.listen(), greeting));
    for client in &clients {
        at_epoch(client, 1).await;
        assert!(client.lookup(b"key").is_ok(), "the first one works");
    }
    let spread = stubs.each_ref().map(|stub| stub.requests().len());
    assert_eq!(spread.iter().sum::<usize>(), CLIENTS, "one stream each");
    // The expected count is eight each. Fewer than two is very unlikely, and the seeds are fixed.
    assert!(spread.iter().all(|count| *count >= 2), "{spread:?}");
}

#[tokio::test]
async fn lookups_go_on_without_a_control_plane() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    at_epoch(&client, 1).await;
    let before = client.lookup(b"key").unwrap().owner().clone();
    stub.stop();
    until("the loss is noticed", || client.status().endpoint.is_none()).await;
    assert_eq!(*client.lookup(b"key").unwrap().owner(), before);
    assert_eq!(client.reader().lookup(b"key").unwrap().owner(), &before);
    let mut owners = Vec::new();
    let mut reader = client.reader();
    reader
        .lookup_batch(&["key", "key"], |at, route| {
            owners.push((at, route.unwrap().owner()))
        })
        .unwrap();
    assert_eq!(owners, [(0, &before), (1, &before)]);
}

#[tokio::test]
async fn client_follows_the_redirect_hint_of_a_closing_server() {
    let other = Stub::start(|_, _| vec![Event::Full(bytes(2))]).await;
    let place = other.endpoint();
    for reason in [
        v1::bye::Reason::Shutdown,
        v1::bye::Reason::Behind,
        v1::bye::Reason::Ahead,
    ] {
        let place = place.clone();
        let stub = Stub::start(move |_, _| {
            vec![
                Event::Full(bytes(1)),
                bye(reason, vec!["not an endpoint".into(), place.clone()]),
            ]
        })
        .await;
        // The client knows the other server only from the hint.
        let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
        at_epoch(&client, 2).await;
        assert_eq!(stub.requests().len(), 1, "{reason:?}");
    }
}

#[tokio::test]
async fn servers_that_redirect_to_each_other_do_not_trap_a_client() {
    let (left, right) = (closed_port(), closed_port());
    let ping_pong = |to: &str| {
        let to = to.to_owned();
        move |_: &v1::WatchRequest, _| vec![bye(v1::bye::Reason::Behind, vec![to.clone()])]
    };
    let (to_right, to_left) = (ping_pong(right.endpoint()), ping_pong(left.endpoint()));
    let left = Stub::listen(left.listen(), to_right);
    let _right = Stub::listen(right.listen(), to_left);
    let good = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    for seed in 0..4 {
        let client = builder([&*left.endpoint(), &*good.endpoint()])
            .seed(seed)
            .connect_lazy()
            .unwrap();
        at_epoch(&client, 1).await;
    }
}

#[tokio::test]
async fn an_unknown_ring_is_named_in_status() {
    let stub = Stub::start(|_, _| vec![bye(v1::bye::Reason::UnknownRing, Vec::new())]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    until("the bye is told", || client.status().last_error.is_some()).await;
    assert!(
        client
            .status()
            .last_error
            .unwrap()
            .contains("`annulus ring list`")
    );
}

#[tokio::test]
async fn invalid_delta_makes_the_client_request_a_full_snapshot() {
    let stub = Stub::start(|request, count| match (&request.have, count) {
        (None, 0) => vec![Event::Full(bytes(1)), Event::Delta(v1::Delta::default())],
        (None, _) => vec![Event::Full(bytes(2))],
        (Some(_), _) => vec![Event::Delta(v1::Delta::default())],
    })
    .await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    at_epoch(&client, 2).await;
    assert_eq!(stub.requests().len(), 2);
}

#[tokio::test]
async fn same_epoch_with_another_checksum_is_reported_as_a_fork() {
    let stub = Stub::start(|_, count| match count {
        0 => vec![Event::Full(bytes(2))],
        _ => vec![progress(2)],
    })
    .await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    at_epoch(&client, 2).await;
    let other = Snapshot {
        created_at_ms: 99,
        ..chained(2)
    };
    stub.send(Event::Full(seal(&other)));
    until("FORK", || client.status().fork.is_some()).await;
    let fork = client.status().fork.unwrap();
    assert_eq!(fork.epoch, Epoch(2));
    assert_eq!(fork.held.0[..], bytes(2).checksum[..]);
    assert_eq!(fork.found.unwrap().0[..], seal(&other).checksum[..]);
    assert_eq!(client.held().unwrap().checksum, fork.held);
    assert_eq!(client.status().refused_count, 1);
    // The next epoch of the forked history does not chain from the client's checksum.
    until("the reader is back", || stub.requests().len() == 2).await;
    stub.send(Event::Full(seal(&Snapshot {
        previous_checksum: fork.found.unwrap(),
        ..ring(3)
    })));
    until("the chain is checked", || {
        client.status().refused_count == 2
    })
    .await;
    assert_eq!(client.held().unwrap().epoch, Epoch(2));
}

#[tokio::test]
async fn fork_detected_by_the_server_appears_in_client_status() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    stub.knows_fork();
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    until("FORK", || client.status().fork.is_some()).await;
    assert_eq!(client.status().fork.unwrap().found, None);
    assert!(client.lookup(b"key").is_ok());
}

#[tokio::test]
async fn snapshots_from_another_cluster_are_rejected() {
    let stranger = seal(&Snapshot {
        cluster_id: ClusterId(8),
        ..ring(9)
    });
    let foreign = Stub::start(move |_, _| vec![Event::Full(stranger.clone())]).await;
    let ours = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*ours.endpoint()]).connect_lazy().unwrap();
    at_epoch(&client, 1).await;
    drop(client);
    let endpoints = [foreign.endpoint(), ours.endpoint()];
    let client = builder(endpoints.iter().map(String::as_str))
        .cluster_id(ClusterId(7))
        .seed(2)
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    ours.stop();
    until("the foreign one is asked and refused", || {
        client.status().refused_count > 0
    })
    .await;
    assert!(client.status().last_error.unwrap().contains("cluster"));
    assert_eq!(client.held().unwrap().epoch, Epoch(1));
}

#[tokio::test]
async fn concurrent_waits_for_a_newer_epoch_share_one_refresh() {
    // The only running server stays at epoch 1 until the test sends epoch 2.
    let late = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let closed_port = closed_port();
    let client = builder([&*late.endpoint(), closed_port.endpoint()])
        .refresh(Duration::from_millis(20), Duration::from_millis(20))
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    let waits = (0..200).map(|_| {
        let client = client.clone();
        tokio::spawn(async move {
            client
                .wait_newer_than(Epoch(1), Duration::from_secs(20))
                .await
        })
    });
    let waits: Vec<_> = waits.collect();
    until("the watch changes server once", || {
        late.requests().len() >= 2
    })
    .await;
    assert_eq!(client.status().refresh_count, 1);
    late.send(Event::Full(bytes(2)));
    for wait in waits {
        assert_eq!(
            within(wait).await.unwrap().unwrap().unwrap().epoch,
            Epoch(2)
        );
    }
    assert_eq!(client.status().refresh_count, 1);
    // Neither an epoch that the client already has nor an impossible one starts a refresh.
    client.refresh(Epoch(1));
    client.refresh(Epoch(u64::MAX));
    assert_eq!(client.status().refresh_count, 1);
}

#[tokio::test]
async fn client_switches_away_from_a_server_that_lags_behind_the_nodes() {
    let late = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let good = Stub::start(|_, _| vec![Event::Full(bytes(2))]).await;
    for seed in 0..4 {
        let endpoints = [late.endpoint(), good.endpoint()];
        let client = builder(endpoints.iter().map(String::as_str))
            .refresh(Duration::from_millis(20), Duration::from_millis(20))
            .seed(seed)
            .connect_lazy()
            .unwrap();
        client.ready(Duration::from_secs(20)).await.unwrap();
        let held = client
            .wait_newer_than(Epoch(1), Duration::from_secs(20))
            .await
            .unwrap();
        assert_eq!(held.epoch, Epoch(2));
    }
}

#[tokio::test]
async fn the_watch_stops_once_the_client_and_all_its_readers_are_dropped() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    at_epoch(&client, 1).await;
    let (mut epochs, mut reader) = (client.epochs(), client.reader());
    drop(client);
    assert!(reader.lookup(b"key").is_ok());
    stub.send(Event::Full(bytes(2)));
    let second = epochs.wait_for(|held| held.is_some_and(|held| held.epoch == Epoch(2)));
    within(second).await.unwrap().unwrap();
    drop(reader);
    // The epoch channel closes when the watch task ends.
    within(async { while epochs.changed().await.is_ok() {} })
        .await
        .unwrap();
}

/// The clients of a stopping server spread over the servers that it suggests.
#[tokio::test]
async fn redirected_clients_spread_over_the_suggested_servers() {
    let greeting = |_: &v1::WatchRequest, _: usize| vec![Event::Full(bytes(2))];
    let (left, right) = (Stub::start(greeting).await, Stub::start(greeting).await);
    let named = vec![left.endpoint(), right.endpoint()];
    let leaving = Stub::start(move |_, _| {
        vec![
            Event::Full(bytes(1)),
            bye(v1::bye::Reason::Shutdown, named.clone()),
        ]
    })
    .await;
    let mut clients = Vec::new();
    for seed in 0..16 {
        let client = builder([&*leaving.endpoint()]).seed(seed).connect_lazy();
        clients.push(client.unwrap());
    }
    for client in &clients {
        at_epoch(client, 2).await;
    }
    let spread = [left.requests().len(), right.requests().len()];
    assert!(spread.iter().all(|count| *count >= 3), "{spread:?}");
}

#[tokio::test]
async fn refresh_for_a_bogus_epoch_does_not_block_later_refreshes() {
    let first = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let second = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let endpoints = [first.endpoint(), second.endpoint()];
    let client = builder(endpoints.iter().map(String::as_str))
        .refresh(Duration::from_millis(5), Duration::from_millis(5))
        .silence(Duration::from_secs(3_600))
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    let asked = || first.requests().len() + second.requests().len();
    // Simulate a faulty node, or one that still has an epoch from before a restore.
    client.refresh(Epoch(1_000_000_000_000_000_000));
    until("another server is asked for it", || asked() == 2).await;
    until("that one is watched", || client.status().endpoint.is_some()).await;
    client.refresh(Epoch(1));
    until("another server is asked for epoch 2", || asked() == 3).await;
    assert_eq!(client.status().refresh_count, 2);
}

#[tokio::test]
async fn refresh_shortens_the_backoff_until_the_snapshot_arrives() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    let day = Duration::from_secs(86_400);
    let client = builder([stub.endpoint().as_str()])
        .backoff(day, day)
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    stub.hang_up();
    until("the watch ends", || client.status().endpoint.is_none()).await;
    client.refresh(Epoch(1));
    until("it reconnects", || client.status().endpoint.is_some()).await;
    stub.hang_up();
    until("it reconnects again", || stub.requests().len() == 3).await;
    assert_eq!(client.status().refresh_count, 1);
}

/// The first progress message of a server whose last leader contact was `behind` ago.
fn late(behind: Duration) -> Event {
    Event::Progress(v1::Progress {
        behind_ms: behind.as_millis() as u64,
        ..v1::Progress::default()
    })
}

#[tokio::test]
async fn snapshot_age_includes_the_senders_lag() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let relay = Stub::start(|_, _| vec![late(HOUR), Event::Full(bytes(1))]).await;
    let dir = tempfile::tempdir().unwrap();
    let client = builder([&*relay.endpoint()])
        .cache_dir(dir.path())
        .connect_lazy()
        .unwrap();
    at_epoch(&client, 1).await;
    assert!(client.age().unwrap() >= HOUR, "{:?}", client.age());
    until("it is on disk", || client.status().cached.is_some()).await;
    relay.send(Event::Progress(v1::Progress {
        epoch: 1,
        ..v1::Progress::default()
    }));
    until("it is confirmed", || client.age().unwrap() < HOUR).await;
    // A later report of high lag does not erase a more recent confirmation.
    relay.send(late(HOUR));
    relay.send(Event::Progress(v1::Progress {
        epoch: 1,
        behind_ms: 3_600_000,
        ..v1::Progress::default()
    }));
    until("the server is late", || {
        client.status().server_behind == HOUR
    })
    .await;
    assert!(client.age().unwrap() < HOUR, "{:?}", client.age());
    drop(client);
    // The cached file keeps the age that the snapshot had when it was written.
    let later = builder([CLOSED_ENDPOINT])
        .cache_dir(dir.path())
        .connect_lazy()
        .unwrap();
    assert!(later.age().unwrap() >= HOUR, "{:?}", later.age());
}

#[tokio::test]
async fn client_asks_to_stay_connected_when_no_server_has_a_leader() {
    let sent_away = |request: &v1::WatchRequest, _: usize| match request.patient {
        true => vec![Event::Full(bytes(1))],
        false => vec![bye(v1::bye::Reason::Behind, Vec::new())],
    };
    let (left, right) = (Stub::start(sent_away).await, Stub::start(sent_away).await);
    let endpoints = [left.endpoint(), right.endpoint()];
    let client = builder(endpoints.iter().map(String::as_str)).connect_lazy();
    let client = client.unwrap();
    at_epoch(&client, 1).await;
    let asked = [left.requests(), right.requests()].concat();
    let patient = asked.iter().filter(|request| request.patient).count();
    assert_eq!((asked.len(), patient), (3, 1), "once each, then to stay");
}

#[tokio::test]
async fn a_client_resends_a_lost_report_of_its_epoch_even_if_the_ring_is_idle() {
    let stub = Stub::start(|_, _| vec![Event::Full(bytes(1))]).await;
    stub.lose_reports(2);
    let client = builder([&*stub.endpoint()]).connect_lazy().unwrap();
    until("the report arrives", || stub.reported() == [1]).await;
    assert_eq!(stub.requests().len(), 1, "on the same stream");
    drop(client);
}
