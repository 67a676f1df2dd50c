//! C40: connections that are open and carry nothing.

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

/// How long nothing comes through, by day and by night.
const MUTE: (Duration, Duration) = (Duration::from_secs(6), Duration::from_secs(7_200));
/// A ping after 5 s and 5 s for its answer, or 15 s of silence; then another server.
const NOTICED: Duration = Duration::from_secs(40);

/// Something changes, and the client knows it in time.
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
    // A follower's: the change itself must not wait for the cable.
    let server = (scene.cluster.leader().await + 1) % 3;
    let endpoint = scene.cluster.endpoints[server].clone();

    // 3: idle behind a middlebox that forgets; there is no other way.
    let here = IpAddr::V4(scene.cluster.network().test_address());
    let middlebox = Proxy::start(here, endpoint.clone(), FAST).await;
    let behind = Client::builder(RING)
        .endpoints([&middlebox.endpoint])
        .connect_lazy();
    let behind = behind.expect("the settings make sense");
    behind.ready(SOON).await.expect("it is published");
    lasts(by_night(MUTE.0, MUTE.1)).await;
    middlebox.forget();

    // 1: the cable is pulled.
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

    // 2: the machine is gone and back before anybody hears a word of the old one.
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
