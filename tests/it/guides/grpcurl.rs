//! The API as a standard gRPC client sees it. `.ci/check system` installs grpcurl.

use annulus_security::TlsFiles;
use annulus_tests::cluster::{CHANGE_TIMEOUT, Cluster, Setup};
use tokio::{process::Command, time::timeout};

const GUIDE: &str = include_str!("../../../docs/clients/grpc.md");

/// Runs `script`, and checks its exit code and that it prints all of `expected`.
async fn check(server: &str, script: &str, code: i32, expected: &[&str]) {
    let mut shell = Command::new("bash");
    shell
        .args(["-euo", "pipefail", "-c", script])
        .env("SERVER", server)
        .kill_on_drop(true);
    let output = timeout(CHANGE_TIMEOUT, shell.output())
        .await
        .expect(script)
        .expect("bash starts");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    assert_eq!(output.status.code(), Some(code), "{script}\n{text}");
    for part in expected {
        assert!(text.contains(part), "no {part} from {script}\n{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster): needs grpcurl and jq"]
async fn the_grpc_guide_runs_with_only_grpcurl() {
    let blocks = GUIDE
        .split("```")
        .filter_map(|block| block.strip_prefix("sh\n"));
    let [create, bootstrap, change, watch, fetch, lookup] = blocks.collect::<Vec<_>>()[..] else {
        panic!("this test must run every block of the guide");
    };
    let mut cluster = Cluster::start(crate::BINARY).await;
    let follower = &cluster.endpoints[(cluster.leader().await + 1) % 3].clone();
    check(
        follower,
        create,
        0,
        &[
            "annulus.v1.Admin",
            "annulus.v1.Mover",
            "grpc.health.v1.Health",
        ],
    )
    .await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];
    cluster.add_nodes("users", &nodes).await;
    check(follower, bootstrap, 0, &["n4"]).await;
    check(
        follower,
        change,
        0,
        &["true\ntrue", "\"join\"", "\"drain\""],
    )
    .await;
    // On a busy machine, the guide's short deadline can expire before the first event.
    let watch = format!("until ({watch}) | grep -E 'full|checksum'; do sleep 1; done");
    check(follower, &watch, 0, &["\"full\"", "checksum"]).await;
    check(follower, fetch, 0, &["="]).await;
    check(follower, lookup, 0, &["user:2", "127.0.0.1:"]).await;

    // Check the error details of a proposal, a forwarded call, a local read and a stream.
    for (method, request, expected) in [
        (
            "Admin/JoinNode",
            r#"{"ring":"users","node":"n9"}"#,
            "NotRegistered",
        ),
        ("Admin/GetRing", r#"{"ring":"typo"}"#, r#""ring": "typo""#),
        (
            "Admin/WaitChange",
            r#"{"ring":"users","change_id":99}"#,
            "UnknownChange",
        ),
        ("Watch/Watch", r#"{"ring":"typo"}"#, "UnknownRing"),
    ] {
        let call = format!("grpcurl -plaintext -d '{request}' $SERVER annulus.v1.{method}");
        check(
            follower,
            &call,
            69,
            &["NotFound", "google.rpc.ErrorInfo", expected],
        )
        .await;
    }
    let describe = "grpcurl -plaintext $SERVER describe";
    check(follower, describe, 0, &["rpc WaitChange"]).await;
    check(&cluster.node_endpoint("n2"), describe, 0, &["rpc Put"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs grpcurl"]
async fn grpcurl_connects_with_a_certificate() {
    let cluster = Cluster::start_with(crate::BINARY, Setup::secure()).await;
    let follower = &cluster.endpoints[(cluster.leader().await + 1) % 3];
    let flags = |identity| {
        let TlsFiles { ca, cert, key } = cluster.pki().tls(identity).files().clone();
        format!("-cacert {ca:?} -cert {cert:?} -key {key:?}")
    };
    for (flags, method, code, expected) in [
        (flags("viewer/v"), "CreateRing", 71, "AccessDenied"),
        (flags("operator/o"), "CreateRing", 0, "{"),
        (flags("viewer/v"), "GetRing", 0, "users"),
        (
            "-plaintext".to_owned(),
            "GetRing",
            1,
            "plaintext request to a TLS port",
        ),
    ] {
        let call =
            format!(r#"grpcurl {flags} -d '{{"ring":"users"}}' $SERVER annulus.v1.Admin/{method}"#);
        check(follower, &call, code, &[expected]).await;
    }
}
