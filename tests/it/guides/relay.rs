//! A chain of two relays delivers the servers' epochs unchanged, and keeps serving when the servers are
//! down.

use annulus_client::Client;
use annulus_proto::{
    grpc,
    v1::{self, lookup_client::LookupClient},
};
use annulus_tests::{
    cluster::{Cluster, RingPlan, STARTUP_TIMEOUT},
    dial,
    history::SnapshotStore,
    ports,
    process::Process,
    wait::until,
};
use tonic::Status;

const RING: &str = "relayed";

fn relay(cluster: &Cluster, name: &str, upstream: &[String]) -> (String, Process) {
    let listen = ports::free_endpoint();
    let args = [
        "relay",
        "--upstream",
        &upstream.join(","),
        "--listen",
        &listen,
        "--cache-dir",
        &cluster.dir().join(name).display().to_string(),
    ];
    let args = args.map(str::to_owned).to_vec();
    let process = Process::new(name, cluster.binary(), cluster.dir(), args);
    (listen, process)
}

fn watching(endpoint: &str) -> Client {
    let client = Client::builder(RING)
        .endpoints([endpoint])
        .name("behind relays");
    client.connect_lazy().expect("the settings make sense")
}

async fn has(client: &Client, epoch: u64) {
    until(STARTUP_TIMEOUT, format!("epoch {epoch}"), || async {
        match client.held() {
            Some(held) if held.epoch.0 >= epoch => Ok(()),
            held => Err(format!("{held:?}, {:?}", client.status().last_error)),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn chained_relays_deliver_new_epochs_and_keep_serving_without_servers() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];
    cluster
        .bootstrap_new_ring(RingPlan::small(RING), &nodes[..3])
        .await;
    let (first, mut near) = relay(&cluster, "relay-1", &cluster.endpoints);
    near.start();
    let (second, mut far) = relay(&cluster, "relay-2", &[first]);
    far.start();

    let client = watching(&second);
    has(&client, cluster.epoch(RING).await).await;
    cluster.add_nodes(RING, &nodes[3..]).await;
    cluster.run_change("join", RING, "n4").await;
    let last = cluster.epoch(RING).await;
    has(&client, last).await;
    let held = client.held().expect("waited for");
    let kept = SnapshotStore::at(&cluster.endpoints[0], RING)
        .epochs()
        .await
        .expect("it lives");
    assert_eq!(
        kept.get(&held.order()),
        Some(&held.checksum),
        "as the servers have it"
    );
    assert_eq!(client.status().refused_count, 0);

    // The servers count all three watchers: both relays, and the client behind them.
    until(
        STARTUP_TIMEOUT,
        "three who act by the newest epoch",
        || async {
            let response = cluster.annulus(&["watchers", RING, "-o", "json"]).await;
            let response = response.json();
            let servers = response["servers"].as_array().into_iter().flatten();
            let adopted: u64 = servers.filter_map(|one| one["adopted"].as_u64()).sum();
            if adopted == 3 {
                Ok(())
            } else {
                Err(response.to_string())
            }
        },
    )
    .await;

    // The servers' error for an unknown ring passes through both relays.
    let stranger = Client::builder("nowhere")
        .endpoints([&second])
        .connect_lazy();
    let stranger = stranger.expect("the settings make sense");
    until(STARTUP_TIMEOUT, "upstream's word", || async {
        let trouble = stranger.status().last_error.unwrap_or_default();
        if trouble.contains("nowhere") {
            Ok(())
        } else {
            Err(trouble)
        }
    })
    .await;

    // With the servers down, a restarted relay serves the snapshot from its cache directory.
    cluster.kill_servers().await;
    far.kill().await;
    far.start();
    let late = watching(&second);
    has(&late, last).await;
    assert_eq!(late.held(), client.held());
    assert!(client.lookup(b"key").is_ok());
    far.stop().await;
    near.stop().await;
    assert!(!far.log().contains("panicked"), "{}", far.tail());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_watchers_command_counts_clients_at_the_current_epoch() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster
        .bootstrap_new_ring(RingPlan::small(RING), &nodes)
        .await;
    let mut clients = Vec::new();
    for endpoint in &cluster.endpoints {
        clients.push(watching(endpoint));
    }
    let epoch = cluster.epoch(RING).await.to_string();
    until(
        STARTUP_TIMEOUT,
        "all to have said what they act by",
        || async {
            let response = cluster.annulus(&["watchers", RING, "-o", "json"]).await;
            let all = response.json();
            if all["epoch"] == epoch && all["adopted"] == 3 && all["watchers"] == 3 {
                Ok(())
            } else {
                Err(all.to_string())
            }
        },
    )
    .await;

    // A client can route by an exported snapshot file without any server.
    let file = cluster.dir().join("exported.snapshot");
    let path = file.display().to_string();
    let _ = cluster
        .annulus(&["ring", "export", RING, &path])
        .await
        .done();
    let alone = Client::builder(RING).file(&file).connect_lazy();
    let alone = alone.expect("a good file");
    assert_eq!(alone.held(), clients[0].held());
    cluster.assert_no_panics();
}

async fn look_up(endpoint: &str, ring: &str, keys: usize) -> Result<v1::LookupResponse, Status> {
    let request = v1::LookupRequest {
        ring: ring.to_owned(),
        keys: (0..keys).map(|number| format!("user:{number}")).collect(),
        binary_keys: Vec::from_iter((keys > 0).then(|| "user:0".into())),
    };
    let mut client = LookupClient::new(dial::channel(endpoint));
    Ok(client.lookup(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn servers_and_relays_look_keys_up_as_a_client_does() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster.create_ring(RingPlan::small("new")).await;
    cluster
        .bootstrap_new_ring(RingPlan::small(RING), &nodes)
        .await;
    let (relayed, mut process) = relay(&cluster, "relay", &cluster.endpoints);
    process.start();
    let epoch = cluster.epoch(RING).await;
    let client = watching(&cluster.endpoints[0]);
    has(&client, epoch).await;
    let table = client.current().expect("waited for");

    for endpoint in [&cluster.endpoints[0], &relayed] {
        let found = until(STARTUP_TIMEOUT, "the newest epoch", || async {
            match look_up(endpoint, RING, 999).await {
                Ok(found) if found.epoch >= epoch => Ok(found),
                other => Err(format!("{:?}", other.map(|found| found.epoch))),
            }
        })
        .await;
        let (binary, text) = found.routes.split_last().expect("routes");
        assert_eq!((text.len(), binary.slot), (999, text[0].slot));
        for route in text {
            let expected = table.route(route.key.as_bytes()).expect("an owner");
            let owner = route.owner.as_ref().expect("an owner");
            assert_eq!(route.slot, Some(expected.slot.0));
            assert_eq!(owner.node, expected.owner().node_id.as_str());
            assert_eq!(owner.endpoint, expected.owner().endpoint.as_str());
            assert_eq!((route.read_set.len(), route.write_set.len()), (3, 3));
        }
        for (ring, keys, reason) in [
            (RING, 0, "BadField"),
            (RING, 1_000, "BadField"),
            ("nowhere", 1, "UnknownRing"),
            ("new", 1, "NotFounded"),
        ] {
            until(STARTUP_TIMEOUT, reason, || async {
                let status = look_up(endpoint, ring, keys).await.expect_err(reason);
                match grpc::cause(&status) {
                    Some(cause) if cause.name == reason => Ok(()),
                    _ => Err(status.to_string()),
                }
            })
            .await;
        }
    }
    process.stop().await;
    cluster.assert_no_panics();
}
