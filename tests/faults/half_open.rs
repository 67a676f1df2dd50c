//! Watchers recover from half-open connections, which stay open but deliver nothing.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use annulus_client::Client;
use annulus_tests::{
    cluster::SOON,
    network::TEST,
    proxy::{FAST, Proxy},
    wait::{by_night, until},
};

use crate::{
    cuts::attached,
    scene::{GUEST, RING, Scene, lasts},
};

/// How long the watch is idle before the proxy stalls it, in a normal run and a nightly run.
const MUTE: (Duration, Duration) = (Duration::from_secs(6), Duration::from_secs(7_200));
/// The time allowed to detect a dead stream and reconnect. Detection takes a 5 s ping interval plus a 5 s
/// ping timeout, or 15 s without a message.
const NOTICED: Duration = Duration::from_secs(40);

/// Joins or drains the spare node, and waits until the client receives a newer epoch.
async fn hears_of_a_change(scene: &Scene, client: &Client, kind: &str, what: &str) {
    let before = client.held().expect("it is ready").epoch;
    let began = Instant::now();
    scene.cluster.change_to_its_end(kind, RING, GUEST).await;
    until(NOTICED, format!("the change to arrive {what}"), || async {
        let held = client.held().expect("it is ready").epoch;
        if held > before {
            Ok(())
        } else {
            Err(format!("{:?}", client.status()))
        }
    })
    .await;
    scene.note(&format!(
        "{what}: heard of it {:?} after it began",
        began.elapsed()
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn c40_a_half_open_watch_is_noticed() {
    let mut scene = Scene::start().await;
    scene.guest().await;
    // Watch through a follower, so that the partition cannot delay the change itself.
    let server = (scene.cluster.leader().await + 1) % 3;
    let endpoint = scene.cluster.endpoints[server].clone();

    // An idle client whose only endpoint is a middlebox that then loses its connection state.
    let here = IpAddr::V4(scene.cluster.network().test_address());
    let middlebox = Proxy::start(here, endpoint.clone(), FAST).await;
    let behind = Client::builder(RING)
        .endpoints([&middlebox.endpoint])
        .connect_lazy();
    let behind = behind.expect("the settings make sense");
    behind.ready(SOON).await.expect("it is published");
    lasts(by_night(MUTE.0, MUTE.1)).await;
    middlebox.forget();

    // A client whose server becomes unreachable without closing the connection.
    let watcher = attached(&scene, &endpoint).await;
    scene
        .cluster
        .network()
        .cut_both(TEST, &Scene::server(server));
    hears_of_a_change(&scene, &watcher, "join", "with the cable pulled").await;
    scene.cluster.network().mend(TEST, &Scene::server(server));
    let newest = scene.timeline.snapshot().epoch;
    until(NOTICED, "news behind the middlebox", || async {
        let held = behind.held().expect("it is ready").epoch;
        if held >= newest {
            Ok(())
        } else {
            Err(format!("{:?}", behind.status()))
        }
    })
    .await;

    // A client whose server reboots during a partition, so that the connection's reset is never
    // delivered.
    let watcher = attached(&scene, &endpoint).await;
    scene
        .cluster
        .network()
        .cut_both(TEST, &Scene::server(server));
    scene.cluster.servers[server].kill().await;
    scene.cluster.servers[server].start();
    scene.cluster.network().mend(TEST, &Scene::server(server));
    hears_of_a_change(&scene, &watcher, "drain", "after a reboot").await;
    scene.judge().await;
}
