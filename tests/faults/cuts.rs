//! One-way and two-way network partitions between healthy processes.

use std::time::{Duration, Instant};

use crate::scene::{GUEST, RING, Scene, lasts};
use annulus_client::Client;
use annulus_proto::v1::Report;
use annulus_tests::{
    cluster::{SOON, wide},
    command::Ran,
    liar::{Claim, Liar},
    network::TEST,
    wait::{by_night, until},
};

/// How long each partition between servers lasts, in a normal run and a nightly run.
const CUT: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(600));
/// How long a one-way partition of a node lasts. Both values exceed the down time.
const DEAF: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(180));
/// The time allowed for elections and connection timeouts after a partition begins.
const SETTLES: Duration = Duration::from_secs(30);
/// The time allowed for a watcher to switch servers. A server disconnects its watchers after 5 s without
/// a leader; the rest is margin for a busy machine.
const MOVES_ON: Duration = Duration::from_secs(20);

/// A data node first receives nothing from the servers, and then nothing from one peer, while its own
/// packets still arrive. Writes continue, and a join that needs the node finishes after the partition
/// heals.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_cut_one_way() {
    let mut scene = Scene::start().await;
    scene.guest().await;
    for server in ["s1", "s2", "s3"] {
        scene.cluster.network().cut(server, "n1");
    }
    let change = scene.cluster.change("join", RING, GUEST).await;
    lasts(by_night(DEAF.0, DEAF.1)).await;
    scene.goes_on(100, "with a node that hears no server").await;
    for server in ["s1", "s2", "s3"] {
        scene.cluster.network().mend(server, "n1");
    }
    scene.cluster.change_is(RING, change, "done").await;
    scene.is_well().await;

    scene.cluster.network().cut("n2", "n1");
    lasts(by_night(DEAF.0, DEAF.1)).await;
    scene
        .goes_on(100, "with a node that does not hear another")
        .await;
    scene.cluster.network().mend("n2", "n1");
    scene.is_well().await;
    scene.judge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn c31_one_broken_link_between_servers_costs_an_election_at_most() {
    let mut scene = Scene::start().await;
    let network = |scene: &Scene, way: &str, leader: &str, other: &str| {
        let network = scene.cluster.network();
        match way {
            "both ways" => network.cut_both(leader, other),
            "to the leader" => network.cut(other, leader),
            "from the leader" => network.cut(leader, other),
            _ => network.mend(leader, other),
        }
    };
    let ways = [
        ("both ways", "150"),
        ("to the leader", "50"),
        ("from the leader", "100"),
    ];
    for (way, weight) in ways {
        let at = scene.cluster.leader().await;
        let (leader, other) = (Scene::server(at), Scene::server((at + 1) % 3));
        // The third server can reach both others, so it sees every Raft term.
        let term = async || wide(&scene.local((at + 2) % 3).await["term"]);
        let before = term().await;
        network(&scene, way, &leader, &other);
        scene.changes_for(by_night(SETTLES / 4, SETTLES)).await;
        let settled = term().await;
        let elections = settled - before;
        assert!(elections <= 2, "{elections} elections before it settled");
        // Setting changes measure the failure rate. The weight change publishes epochs, which watchers
        // must receive.
        let epoch = scene.timeline.snapshot().epoch;
        let change = scene.weighs("n4", weight).await;
        let (made, failed) = scene.changes_for(by_night(CUT.0, CUT.1)).await;
        scene.cluster.change_is(RING, change, "done").await;
        let epochs = scene.timeline.newest(&scene.cluster).await.epoch.0 - epoch.0;
        let more = term().await - settled;
        scene.note(&format!(
            "{leader} and {other} cut {way}: {made} changes, {failed} not, {epochs} epochs; {elections} elections, then {more}"
        ));
        assert!(
            made > 0 && failed * 100 <= made,
            "{made} made, {failed} not"
        );
        assert!(epochs > 0, "no epoch came");
        assert_eq!(more, 0, "it settles");
        network(&scene, "mended", &leader, &other);
        scene.cluster.leader().await;
    }

    // A follower that returns from a long isolation causes at most one election.
    let leader = scene.cluster.leader().await;
    let alone = (leader + 1) % 3;
    let others = [leader, (leader + 2) % 3].map(Scene::server);
    for other in &others {
        scene
            .cluster
            .network()
            .cut_both(&Scene::server(alone), other);
    }
    let term = wide(&scene.local(leader).await["term"]);
    lasts(by_night(CUT.0, CUT.1)).await;
    for other in &others {
        scene.cluster.network().mend(&Scene::server(alone), other);
    }
    scene.catches_up(alone).await;
    let terms = wide(&scene.local(leader).await["term"]) - term;
    assert!(terms <= 1, "{terms} more terms when it came back");

    // Replication resumes to a server that restarts at the same address.
    scene.cluster.servers[alone].kill().await;
    scene.cluster.servers[alone].start();
    let began = Instant::now();
    scene.catches_up(alone).await;
    scene.note(&format!(
        "replication to a restarted server after {:?}",
        began.elapsed()
    ));
    scene.judge().await;
}

/// Partitions the leader from the other servers, but not from nodes or clients.
fn lonely(scene: &Scene, leader: usize) {
    for other in [1, 2].map(|more| Scene::server((leader + more) % 3)) {
        scene
            .cluster
            .network()
            .cut_both(&Scene::server(leader), &other);
    }
}

fn heal(scene: &Scene, leader: usize) {
    for other in [1, 2].map(|more| Scene::server((leader + more) % 3)) {
        scene.cluster.network().mend(&Scene::server(leader), &other);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn c30_a_leader_cut_from_its_majority_answers_nothing_old_unmarked() {
    let mut scene = Scene::start().await;
    scene.guest().await;
    let leader = scene.cluster.leader().await;
    let old = [scene.cluster.endpoints[leader].clone()];
    let mut others = scene.cluster.endpoints.clone();
    others.remove(leader);
    // A fake agent connected to the leader. It is not a member, so its reports cannot affect the ring.
    let claim = Claim {
        ring: RING.to_owned(),
        node: "teller".to_owned(),
        zone: "z1".to_owned(),
        endpoint: "127.0.0.9:9".to_owned(),
        weight: 100,
    };
    let teller = Liar::welcomed(&old, &claim).await;
    let mut teller = teller.expect("it may register");
    teller.says(Report::default()).await;
    lonely(&scene, leader);

    // The majority elects a new leader and accepts a change.
    let join = ["node", "join", RING, GUEST, "--detach", "-o", "json"];
    let change = until(SOON, "the majority to take a change", || async {
        let ran = scene.cluster.annulus_at(&others, &join).await;
        if ran.code == 0 {
            Ok(wide(&ran.json()["change_id"]))
        } else {
            Err(format!("{ran:?}"))
        }
    })
    .await;

    // The old leader's state is now stale, so it must refuse linearizable reads and mark local ones.
    let began = Instant::now();
    let mut asked = 0;
    let lonely_for = by_night(Duration::from_secs(15), Duration::from_secs(60));
    while began.elapsed() < lonely_for {
        for args in [
            &["ring", "show", RING, "--timeout", "1s"][..],
            &["ring", "dump", RING, "--timeout", "1s"],
            &["status", "--timeout", "1s"],
        ] {
            let ran = scene.cluster.annulus_at(&old, args).await;
            let marked = ran.stdout.is_empty() || ran.stdout.contains("STALE");
            assert!(ran.code == 4 && marked, "an old answer unmarked: {ran:#?}");
            asked += 1;
        }
        let said = scene.cluster.annulus_at(&old, &["status", "--local"]).await;
        assert!(said.done().stdout.contains("STALE"), "old, and not marked");
    }
    scene.note(&format!("{asked} strong reads refused"));
    let heard = teller.is_heard(Report::default(), SETTLES / 6).await;
    assert!(!heard, "a data node's report acknowledged alone");
    let drain = ["node", "drain", RING, "n4", "--detach", "--timeout", "3s"];
    let ran: Ran = scene.cluster.annulus_at(&old, &drain).await;
    assert!(matches!(ran.code, 4 | 5), "acknowledged alone: {ran:#?}");
    // A new watcher must learn that the server is behind, or get an error.
    let reader = Client::builder(RING).endpoints(&old).connect_lazy();
    let reader = reader.expect("the settings make sense");
    let known = scene.timeline.snapshot().epoch;
    until(MOVES_ON, "a word on how old it is", || async {
        let status = reader.status();
        let honest = status.server_behind > Duration::ZERO || status.last_error.is_some();
        assert!(status.epoch.is_none_or(|epoch| epoch <= known));
        if honest {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await;

    // After the partition heals, the drain that was sent to the old leader must not have taken effect.
    heal(&scene, leader);
    scene.cluster.change_is(RING, change, "done").await;
    scene.catches_up(leader).await;
    let show = scene.cluster.show(RING).await;
    let changes = show["changes"].as_array().cloned().unwrap_or_default();
    let drained = changes.iter().any(|change| change["kind"] == "drain");
    assert!(
        !drained,
        "what the lonely leader was asked happened: {show}"
    );
    scene.is_well().await;
    scene.judge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn c37_a_watch_at_a_server_that_lost_its_majority_moves_on_or_shows_its_age() {
    let mut scene = Scene::start().await;
    scene.guest().await;
    let leader = scene.cluster.leader().await;
    let endpoint = scene.cluster.endpoints[leader].clone();
    let watcher = attached(&scene, &endpoint).await;

    lonely(&scene, leader);
    let before = scene.timeline.snapshot().epoch;
    let cut = Instant::now();
    let mut others = scene.cluster.endpoints.clone();
    others.remove(leader);
    let join = ["node", "join", RING, GUEST, "--detach"];
    until(SOON, "the majority to take a change", || async {
        let ran = scene.cluster.annulus_at(&others, &join).await;
        if ran.code == 0 {
            Ok(())
        } else {
            Err(format!("{ran:?}"))
        }
    })
    .await;
    until(MOVES_ON, "the watch to move on", || async {
        let held = watcher.held().map(|held| held.epoch);
        if held > Some(before) {
            Ok(())
        } else {
            Err(format!("{:?}", watcher.status()))
        }
    })
    .await;
    scene.note(&format!(
        "a watch at the lonely server had the next epoch {:?} after the cut",
        cut.elapsed()
    ));

    // A watcher that can reach only the isolated server keeps routing, and reports its snapshot's age.
    for more in [1, 2] {
        let other = Scene::server((leader + more) % 3);
        scene.cluster.network().cut_both(TEST, &other);
    }
    until(SOON, "its age to show", || async {
        let status = watcher.status();
        if status.age.is_some_and(|age| age > MOVES_ON) {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await;
    watcher.lookup(b"any key").expect("a lookup needs nobody");

    heal(&scene, leader);
    for more in [1, 2] {
        let other = Scene::server((leader + more) % 3);
        scene.cluster.network().mend(TEST, &other);
    }
    scene.is_well().await;
    let newest = scene.cluster.epoch(RING).await;
    until(MOVES_ON, "it to be current again", || async {
        let held = watcher.held().map(|held| held.epoch.0);
        if held >= Some(newest) {
            Ok(())
        } else {
            Err(format!("{held:?} of {newest}"))
        }
    })
    .await;
    scene.judge().await;
}

/// Returns a client that knows all servers and is currently watching through `endpoint`.
pub async fn attached(scene: &Scene, endpoint: &str) -> Client {
    until(SOON, format!("a watch at {endpoint}"), || async {
        let client = scene.cluster.client(RING).await;
        let at = client.status().endpoint.map(|at| at.to_string());
        if at.as_deref() == Some(endpoint) {
            Ok(client)
        } else {
            Err(format!("{at:?}"))
        }
    })
    .await
}
