//! What the `kv` commands print on a terminal, and on a ring that is not a key-value ring.

use std::{net::TcpListener, process::Stdio};

use annulus_tests::{
    cluster::{Cluster, RingPlan},
    ports::free_endpoint,
};
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kv_get_adds_a_newline_only_on_a_terminal() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster
        .bootstrap_new_ring(RingPlan::small("r"), &nodes)
        .await;
    let _ = cluster.annulus(&["kv", "put", "r", "k", "v"]).await.done();
    let piped = cluster.annulus(&["kv", "get", "r", "k"]).await.done();
    assert_eq!(piped.stdout, "v");

    // `script` runs the command on a pseudo-terminal, which turns LF into CRLF.
    let output = Command::new("script")
        .args(["-qec", "\"$BINARY\" kv get r k", "/dev/null"])
        .env("SHELL", "/bin/sh")
        .env("BINARY", crate::BINARY)
        .env("ANNULUS_ENDPOINTS", cluster.endpoints.join(","))
        .stdin(Stdio::null())
        .output()
        .await
        .expect("script runs");
    assert_eq!(output.stdout, b"v\r\n", "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kv_commands_on_a_ring_of_sidecars_are_refused_with_the_service_address() {
    let cluster = Cluster::start(crate::BINARY).await;
    let run = async |line: &str| {
        let args: Vec<&str> = line.split(' ').collect();
        cluster.annulus(&args).await
    };
    let _ = run("ring create r --kind cache --rf 1 --slot-bits 3")
        .await
        .done();
    let service = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = service.local_addr().expect("an address").to_string();
    let _sidecar = Command::new(crate::BINARY)
        .args("agent --ring r --node n1 --zone z1 --data-dir sidecar".split(' '))
        .args(["--service", &address, "--listen", &free_endpoint()])
        .env("ANNULUS_ENDPOINTS", cluster.endpoints.join(","))
        .current_dir(cluster.dir())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .expect("it starts");
    cluster.registered("r", &["n1"]).await;
    let _ = run("ring bootstrap r n1").await.done();
    cluster.adopted("r").await;
    for line in [
        "kv get r k",
        "kv get r k --any",
        "kv put r k v",
        "kv delete r k",
        "kv load r --count 5",
    ] {
        run(line).await.refused(&["NotKvNode", &address]);
    }
}
