//! `annulus agent` and `annulus haproxy`, with the example Python service.

pub mod fleet;

use std::{sync::mpsc, thread, time::Duration};

use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, STARTUP_TIMEOUT},
    command::run_with_input,
    ports,
    wait::{until, until_true},
};
use serde_json::Value;

use self::fleet::{Node, Proxy, RING, request, run};

const OLD_STATE_WARNING: &str = "the service can return old values";

async fn bootstrap(flags: &str) -> (Cluster, [Node; 2]) {
    bootstrap_with_replicas(1, flags).await
}

async fn bootstrap_with_replicas(rf: u8, flags: &str) -> (Cluster, [Node; 2]) {
    let cluster = Cluster::start(crate::BINARY).await;
    let _ = run(
        &cluster,
        &format!("ring create {RING} --kind cache --rf {rf} {flags}"),
    )
    .await
    .done();
    let nodes =
        ["n1", "n2"].map(|name| Node::start(&cluster, name, "--hooks /annulus --drain-on-exit"));
    cluster.registered(RING, &["n1", "n2"]).await;
    let _ = run(&cluster, &format!("ring bootstrap {RING} n1 n2 --accept"))
        .await
        .done();
    until_true(STARTUP_TIMEOUT, "the first hooks", || {
        nodes
            .iter()
            .all(|node| node.calls(if rf == 1 { "lost" } else { "gained" }) > 0)
    })
    .await;
    (cluster, nodes)
}

async fn wait_for(cluster: &Cluster, what: &str, holds: impl Fn(&Value) -> bool) {
    until(CHANGE_TIMEOUT, what, || async {
        let show = cluster.show(RING).await;
        holds(&show).then_some(()).ok_or(show.to_string())
    })
    .await;
}

async fn wait_until_active(cluster: &Cluster, node: &str) {
    wait_for(cluster, "the join", |show| {
        let mut nodes = show["nodes"].as_array().into_iter().flatten();
        show["transition"].is_null()
            && nodes.any(|found| found["node"] == node && found["state"] == "active")
    })
    .await;
}

async fn assert_routes(cluster: &Cluster, proxy: &Proxy, keys: &[String]) {
    let args = ["lookup", RING, "--stdin", "--lines", "-o", "json"];
    let input = keys.join("\n");
    let found = run_with_input(
        cluster.binary(),
        &cluster.endpoints,
        &args,
        input.as_bytes(),
    )
    .await
    .json();
    for (index, key) in keys.iter().enumerate() {
        let reply = request(proxy.port, "GET /", key).expect(key);
        assert_eq!(
            found[index]["replicas"][0]["service"],
            format!("127.0.0.1:{}", reply["port"]),
            "{key}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs haproxy and python3"]
async fn a_service_with_sidecars_keeps_its_state_through_a_join_and_a_drain_behind_haproxy() {
    let (cluster, [mut n1, _n2]) = bootstrap("--warm-up 10m --soak 5s").await;
    let mut proxy = Proxy::start(&cluster).await;
    let port = proxy.port;
    let keys = Vec::from_iter((0..10_000).map(|index| format!("user:{index}")));
    let counted = keys[..500].to_vec();
    for key in &counted {
        request(port, "POST /", key).expect(key);
    }
    let (stop, stopped) = mpsc::channel::<()>();
    let reader = thread::spawn(move || {
        loop {
            let is_last = stopped.try_recv() != Err(mpsc::TryRecvError::Empty);
            for key in &counted {
                assert_eq!(request(port, "GET /", key).expect(key)["count"], 1, "{key}");
                thread::sleep(Duration::from_millis(2));
            }
            if is_last {
                return;
            }
        }
    });

    let n3 = Node::start(&cluster, "n3", "--hooks /annulus --join");
    wait_until_active(&cluster, "n3").await;
    assert!(
        (2..=8).contains(&n3.calls("prepare")),
        "5,461 slots come in a few batches"
    );
    let lost = n1.calls("lost");
    n1.agent.signal("TERM");
    assert!(
        n1.agent.ends(CHANGE_TIMEOUT).await.success(),
        "{}",
        n1.agent.tail()
    );
    assert!(n1.calls("lost") > lost);
    n1.service = None;
    drop(stop);
    reader.join().expect("every request finds its state");
    assert_routes(&cluster, &proxy, &keys).await;

    // HAProxy can restart from the generated files alone, without the sync process.
    assert!(proxy.sync.stop().await.success());
    proxy.restart().await;
    assert_routes(&cluster, &proxy, &keys[..100]).await;
    assert!(
        request(port, "POST /annulus/lost", "a")
            .unwrap_err()
            .contains("403")
    );
    cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs haproxy and python3"]
async fn haproxy_honors_hash_tags_and_the_seed() {
    let flags = format!("--hash-tags --slot-bits 6 --seed {}", u64::MAX - 4);
    let (cluster, _nodes) = bootstrap(&flags).await;
    let proxy = Proxy::start(&cluster).await;
    let shapes = ["#", "a{#}b", "{}{#}", "{{#}}", "}{#}{x}", "{#", "é, #"];
    let keys = (0..20).flat_map(|index| shapes.map(|shape| shape.replace('#', &index.to_string())));
    assert_routes(&cluster, &proxy, &Vec::from_iter(keys)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs haproxy and python3"]
async fn haproxy_sync_is_not_ready_until_haproxy_has_the_new_seed() {
    let cluster = Cluster::start(crate::BINARY).await;
    let create = format!("ring create {RING} --kind cache --rf 1 --slot-bits 4 --seed");
    let _ = run(&cluster, &format!("{create} 1")).await.done();
    let mut proxy = Proxy::start(&cluster).await;
    assert!(proxy.is_ready());

    assert!(proxy.sync.stop().await.success());
    let delete = format!("ring delete {RING} --yes --force");
    let _ = run(&cluster, &delete).await.done();
    let _ = run(&cluster, &format!("{create} 7")).await.done();
    proxy.sync.start();
    until_true(STARTUP_TIMEOUT, "a warning about the seed", || {
        proxy.sync.log().contains("seed=7")
    })
    .await;
    assert!(!proxy.is_ready());

    proxy.restart().await;
    until_true(STARTUP_TIMEOUT, "readiness", || proxy.is_ready()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(services): needs python3"]
async fn sidecar_failures_show_in_status_and_hooks_are_called_again_after_a_restart() {
    let (cluster, [mut n1, mut n2]) = bootstrap("--warm-up 10m --slot-bits 6").await;
    n1.agent.kill().await;
    n1.agent.start();
    until_true(STARTUP_TIMEOUT, "a replay", || {
        n1.calls("gained") >= 2 && n1.calls("lost") >= 2
    })
    .await;

    let mut n3 = Node::start(
        &cluster,
        "n3",
        &format!("--join --hooks http://{}", ports::free_endpoint()),
    );
    wait_for(&cluster, "a waiting join", |show| {
        show["warnings"]
            .to_string()
            .contains("the prepare hook failed")
            && show["transition"].is_object()
    })
    .await;
    n3.agent.kill().await;
    n3.agent.set_option("--hooks", "/annulus");
    n3.agent.start();
    wait_until_active(&cluster, "n3").await;
    assert_eq!(n3.calls("prepare"), 2, "one call per source");

    n2.service = None;
    wait_for(&cluster, "a failed check", |show| {
        show["warnings"]
            .to_string()
            .contains("node n2: the health check failed")
    })
    .await;
    n2.start_service();
    until_true(STARTUP_TIMEOUT, "a replay", || n2.calls("gained") > 0).await;

    // A drained node can come back with the same command.
    n1.agent.signal("TERM");
    assert!(
        n1.agent.ends(CHANGE_TIMEOUT).await.success(),
        "{}",
        n1.agent.tail()
    );
    n1.agent.start();
    cluster.registered(RING, &["n1"]).await;
    cluster.run_change("join", RING, "n1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(services): needs python3"]
async fn slots_do_not_switch_while_prepare_fails_even_after_the_warm_up() {
    let (cluster, _nodes) = bootstrap("--warm-up 2s --slot-bits 4 --soak 0s").await;
    let flags = format!("--join --hooks http://{}", ports::free_endpoint());
    let mut n3 = Node::start(&cluster, "n3", &flags);
    wait_for(&cluster, "the warm-up to run out", |show| {
        let mut nodes = show["nodes"].as_array().into_iter().flatten();
        assert!(!nodes.any(|found| found["node"] == "n3" && found["state"] == "active"));
        let transition = show["transition"].to_string();
        transition.contains("the switch waits for the copy") && !transition.contains(" s left")
    })
    .await;

    // A restarted sidecar holds the switch too, before it has called any hook.
    n3.agent.kill().await;
    n3.agent.set_option("--hooks", "/annulus");
    n3.agent.start();
    wait_until_active(&cluster, "n3").await;
    assert_eq!(n3.calls("prepare"), 2, "one call per source");
    let changes = run(&cluster, &format!("change list {RING}")).await.done();
    assert!(
        !changes.stdout.contains("warm-up ended"),
        "{}",
        changes.stdout
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python3"]
async fn a_ring_without_a_warm_up_moves_slots_only_after_a_confirmation() {
    let (cluster, _nodes) = bootstrap("--slot-bits 4 --soak 0s").await;
    let turn_off = format!("ring set {RING} --warm-up off");
    let _ = run(&cluster, &turn_off).await.done();
    let n3 = Node::start(&cluster, "n3", "--hooks /annulus");
    cluster.registered(RING, &["n3"]).await;
    let join = format!("node join {RING} n3 --detach -o json");
    let accepted = run(&cluster, &join).await.done().stdout;
    let accepted: Value = serde_json::from_str(&accepted).expect("JSON");
    wait_for(&cluster, "the join to be held", |show| {
        let mut nodes = show["nodes"].as_array().into_iter().flatten();
        assert!(!nodes.any(|found| found["node"] == "n3" && found["state"] == "active"));
        show["transition"].to_string().contains("--warm-up 0s")
    })
    .await;

    let change = accepted["change_id"].as_str().expect("a decimal string");
    let _ = run(&cluster, &format!("change abort {RING} {change}"))
        .await
        .done();
    wait_for(&cluster, "the abort", |show| show["transition"].is_null()).await;
    let _ = run(&cluster, &format!("ring set {RING} --warm-up 0s"))
        .await
        .done();
    cluster.registered(RING, &["n3"]).await;
    cluster.run_change("join", RING, "n3").await;
    assert_eq!(n3.calls("prepare"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(services): needs python3"]
async fn a_removal_copies_from_the_live_replicas_on_a_ring_without_a_warm_up() {
    let (cluster, [n1, mut n2]) = bootstrap_with_replicas(2, "--slot-bits 4 --soak 0s").await;
    let turn_off = format!("ring set {RING} --warm-up off");
    let _ = run(&cluster, &turn_off).await.done();
    let _ = run(&cluster, &format!("ring liveness {RING} --down-after 3s"))
        .await
        .done();
    let n3 = Node::start(&cluster, "n3", "--hooks /annulus");
    cluster.registered(RING, &["n3"]).await;
    n2.agent.kill().await;
    wait_for(&cluster, "n2 to be marked down", |show| {
        let mut nodes = show["nodes"].as_array().into_iter().flatten();
        nodes.any(|found| found["node"] == "n2" && found["down"] == true)
    })
    .await;

    let replace = format!("node replace {RING} n2 n3 --dead --detach");
    let _ = run(&cluster, &replace).await.done();
    wait_until_active(&cluster, "n3").await;
    assert!(n3.calls("prepare") > 0, "{}", n3.agent.tail());
    assert_eq!(n1.calls("prepare"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(services): needs python3"]
async fn a_member_that_has_rejoined_restarts_without_a_warning_of_old_state() {
    let (cluster, [mut n1, _n2]) = bootstrap("--warm-up 0s --soak 0s").await;
    n1.agent.signal("TERM");
    assert!(n1.agent.ends(CHANGE_TIMEOUT).await.success());
    n1.agent.start();
    cluster.registered(RING, &["n1"]).await;
    cluster.run_change("join", RING, "n1").await;

    for _ in 0..3 {
        n1.agent.kill().await;
        let gained = n1.calls("gained");
        n1.agent.start();
        until_true(STARTUP_TIMEOUT, "a replay", || n1.calls("gained") > gained).await;
    }
    let log = n1.agent.log();
    assert!(!log.contains(OLD_STATE_WARNING), "{log}");
}

async fn wait_for_finding(cluster: &Cluster, text: &str) {
    until(CHANGE_TIMEOUT, text, || async {
        let check = run(cluster, "check --strict").await;
        let is_shown = check.code == 1 && check.stdout.contains(text);
        is_shown.then_some(()).ok_or(check.stdout)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python3"]
async fn check_shows_a_refused_drain_and_a_service_that_may_have_old_state() {
    let (cluster, [mut n1, mut n2]) = bootstrap("--warm-up 0s --slot-bits 4 --soak 0s").await;
    n2.agent.kill().await;
    let gained = n2.calls("gained");
    n2.agent.start();
    until_true(STARTUP_TIMEOUT, "a replay", || n2.calls("gained") > gained).await;
    assert_eq!(
        n2.agent.log().matches("created empty replicas").count(),
        1,
        "only the bootstrap creates any"
    );

    n1.agent.signal("TERM");
    assert!(n1.agent.ends(CHANGE_TIMEOUT).await.success());
    n2.agent.signal("TERM");
    wait_for_finding(
        &cluster,
        "n2 reports: it is stopping, but its drain is refused",
    )
    .await;

    // Without hooks, nothing deletes what the service has kept.
    let _n1 = Node::start(&cluster, "n1", "--join");
    wait_for_finding(&cluster, OLD_STATE_WARNING).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs haproxy and python3"]
async fn a_service_deletes_its_state_before_it_rejoins_after_an_automatic_removal() {
    tokio::join!(rejoin_after_removal(false), rejoin_after_removal(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python3"]
async fn a_replica_stays_down_until_its_service_has_deleted_the_slots_that_failed_over() {
    let (cluster, [_n1, mut n2]) = bootstrap_with_replicas(2, "--slot-bits 4").await;
    let has_n2 = |show: &Value, holds: fn(&Value) -> bool| {
        let mut nodes = show["nodes"].as_array().into_iter().flatten();
        nodes.any(|found| found["node"] == "n2" && holds(found))
    };
    n2.agent.kill().await;
    wait_for(&cluster, "the failover", |show| {
        has_n2(show, |n2| n2["down"] == true && n2["owned_ranges"] == 0)
    })
    .await;

    n2.agent
        .set_option("--hooks", &format!("http://{}", ports::free_endpoint()));
    n2.agent.start();
    wait_for(&cluster, "the report of the failed hook", |show| {
        has_n2(show, |n2| {
            n2["problem"]
                .to_string()
                .contains("writes it missed: the lost hook failed")
        })
    })
    .await;

    n2.agent.kill().await;
    let gained = n2.calls("gained");
    n2.agent.set_option("--hooks", "/annulus");
    n2.agent.start();
    until_true(STARTUP_TIMEOUT, "the deletion", || n2.calls("lost") > 0).await;
    assert_eq!(n2.calls("gained"), gained);
    until_true(CHANGE_TIMEOUT, "the return", || n2.calls("gained") > gained).await;
}

async fn rejoin_after_removal(by_hand: bool) {
    let (cluster, _nodes) = bootstrap("--warm-up 0s --slot-bits 4 --soak 0s").await;
    let mut n3 = Node::start(&cluster, "n3", "--hooks /annulus --join --drain-on-exit");
    wait_until_active(&cluster, "n3").await;
    let auto_remove = format!("ring auto-remove {RING} --after 1s --accept");
    let _ = run(&cluster, &auto_remove).await.done();
    let proxy = Proxy::start(&cluster).await;
    let keys = (0..200).map(|index| format!("user:{index}"));
    let held = Vec::from_iter(
        keys.filter(|key| request(proxy.port, "POST /", key).expect(key)["port"] == n3.port),
    );
    assert!(!held.is_empty());

    n3.agent.kill().await;
    let has_n3 = |show: &Value| {
        let mut nodes = show["nodes"].as_array().into_iter().flatten();
        nodes.any(|found| found["node"] == "n3")
    };
    wait_for(&cluster, "the removal", |show| !has_n3(show)).await;

    if by_hand {
        // Without its service's health, the sidecar does not rejoin, and gives up its identity when it stops.
        n3.agent
            .set_option("--health", &format!("http://{}", ports::free_endpoint()));
        n3.agent.start();
        until_true(STARTUP_TIMEOUT, "the second start", || {
            n3.agent.log().matches("listening on").count() == 2
        })
        .await;
        assert!(n3.agent.stop().await.success());
        n3.agent.set_option("--health", "/health");
    }

    // The sidecar gets its new identity, and is killed before the service has deleted anything.
    let nowhere = format!("http://{}", ports::free_endpoint());
    n3.agent.set_option("--hooks", &nowhere);
    n3.agent.start();
    until_true(CHANGE_TIMEOUT, "a failed hook", || {
        n3.agent.log().contains("the lost hook failed")
    })
    .await;
    if by_hand {
        cluster.change("join", RING, "n3").await;
        wait_for(&cluster, "the join to wait for the hook", |show| {
            let mut nodes = show["nodes"].as_array().into_iter().flatten();
            assert!(!nodes.any(|found| found["node"] == "n3" && found["state"] == "active"));
            let transition = show["transition"].to_string();
            transition.contains("the lost hook failed")
        })
        .await;
        for key in &held {
            let reply = request(proxy.port, "GET /", key).expect(key);
            assert_ne!(reply["port"], n3.port, "{key}");
        }
    }
    let gained = n3.calls("gained");
    n3.agent.kill().await;
    n3.agent.set_option("--hooks", "/annulus");
    n3.agent.start();
    wait_until_active(&cluster, "n3").await;

    let marker = cluster.dir().join("n3/outdated-state");
    until_true(STARTUP_TIMEOUT, "the hooks", || {
        !marker.exists() && n3.calls("gained") > gained
    })
    .await;
    let read = |key: &String| request(proxy.port, "GET /", key);
    until_true(STARTUP_TIMEOUT, "a key to return to n3", || {
        let mut replies = held.iter().flat_map(read);
        replies.any(|reply| reply["port"] == n3.port)
    })
    .await;
    for key in &held {
        assert_eq!(read(key).expect(key)["count"], 0, "{key}");
    }

    assert!(!n3.agent.log().contains(OLD_STATE_WARNING));

    // Without its directory, the sidecar has no record of the removal.
    n3.agent.kill().await;
    wait_for(&cluster, "the second removal", |show| !has_n3(show)).await;
    std::fs::remove_dir_all(cluster.dir().join("n3")).expect("the sidecar has stopped");
    if by_hand {
        n3.service = None;
    }
    n3.agent.start();
    if by_hand {
        // The join begins before the first health check has passed.
        cluster.registered(RING, &["n3"]).await;
        cluster.change("join", RING, "n3").await;
        wait_for(&cluster, "the join to wait for the service", |show| {
            let transition = show["transition"].to_string();
            transition.contains("the health check failed")
        })
        .await;
        n3.start_service();
    }
    until_true(STARTUP_TIMEOUT, "the warning", || {
        n3.agent.log().contains(OLD_STATE_WARNING)
    })
    .await;
}
