//! Planned changes under load.

use annulus_client::{
    Client, Router, RouterConfig,
    grpc::{RingChannel, RouteBy},
};
use annulus_counter::{
    api::{Keys, counter_client::CounterClient},
    subscriber::Counters,
};
use annulus_ledger::client::Ledger;
use annulus_tests::{
    cluster::{STARTUP_TIMEOUT, Setup},
    tellers::Tellers,
    wait::until,
};
use futures::future::join_all;
use tokio::sync::watch;
use tonic::{Code, Request};

use super::{RING, deposit, run, start};

/// Calls the slow handler until told to stop. Every call must succeed, and be applied once.
async fn count(client: Client, tag: String, is_over: watch::Receiver<bool>) {
    let (mut counters, mut calls) = (Counters::new(client), 0);
    while !*is_over.borrow() {
        calls += 1;
        assert_eq!(counters.add(&tag).await.unwrap(), calls);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn joins_drains_and_restarts_fail_no_call_even_of_a_slow_handler() {
    let mut cluster = start(Setup::secure()).await;
    let client = cluster.client(RING).await;
    let (tellers, (end, is_over)) = (Tellers::start(client.clone()), watch::channel(false));
    let slow =
        join_all((0..8).map(|tag| count(client.clone(), format!("slow-{tag}"), is_over.clone())));
    let changes = async {
        tellers.progress("at first").await;
        cluster.add_nodes(RING, &[("n4", "z1")]).await;
        cluster.run_change("join", RING, "n4").await;
        cluster.run_change("drain", RING, "n1").await;
        for name in ["n2", "n3", "n4"] {
            let node = &mut cluster.nodes.get_mut(name).unwrap().process;
            node.signal("TERM");
            assert!(node.ends(STARTUP_TIMEOUT).await.success());
            node.start();
            until(STARTUP_TIMEOUT, "the node to be ready", || async {
                let show = cluster.show(RING).await;
                let mut nodes = show["nodes"].as_array().unwrap().iter();
                let is_ready = nodes.any(|node| {
                    node["node"] == name && node["ready"] == true && node["word"] == "up"
                });
                is_ready
                    .then_some(())
                    .ok_or_else(|| show["nodes"].to_string())
            })
            .await;
        }
        tellers.progress("after the restarts").await;
        end.send_replace(true);
    };
    tokio::join!(slow, changes);
    let failures = tellers.take_failures();
    assert!(failures.is_empty(), "{failures:?}");
    tellers.check().await;
    cluster.assert_no_panics();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn a_total_counts_each_tenant_once_during_a_join_and_a_misrouted_call_says_so() {
    let mut cluster = start(Setup::default()).await;
    let client = cluster.client(RING).await;
    let ledger = Ledger::new(client.clone());
    let deposits =
        (1..=100).map(|number| ledger.transfer(deposit(&format!("t{number}"), "first", number)));
    futures::future::try_join_all(deposits).await.unwrap();

    let owner = |tag: &str| {
        client
            .lookup(tag.as_bytes())
            .unwrap()
            .owner()
            .node_id
            .clone()
    };
    let elsewhere = (0..)
        .map(|number| format!("other-{number}"))
        .find(|tag| owner(tag) != owner("own"))
        .unwrap();
    let channel = RingChannel::new(Router::new(client.clone(), RouterConfig::default()));
    // After its first commit, a call must not be repeated.
    for (keys, code) in [
        (vec![elsewhere.clone()], Code::FailedPrecondition),
        (vec!["own".to_owned(), elsewhere], Code::Unknown),
    ] {
        let mut request = Request::new(Keys { keys });
        request.extensions_mut().insert(RouteBy::owner_of("own"));
        let status = CounterClient::new(channel.clone())
            .add(request)
            .await
            .unwrap_err();
        assert_eq!(status.code(), code, "{status}");
    }
    assert_eq!(Counters::new(client).get("own").await.unwrap(), 1);

    cluster.add_nodes(RING, &[("n4", "z1")]).await;
    let totals = async {
        loop {
            assert_eq!(ledger.total().await.unwrap(), 5_050);
        }
    };
    tokio::select! {
        () = totals => {}
        () = cluster.run_change("join", RING, "n4") => {}
    }
    let _ = run(&cluster, "ring convert ledger --double").await.done();
    assert_eq!(ledger.total().await.unwrap(), 5_050);
}
