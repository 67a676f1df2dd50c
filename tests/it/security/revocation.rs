//! Revocation at every kind of listener, and the caller's identity in the audit trail.

use std::path::{Path, PathBuf};

use annulus_proto::v1::{self, admin_client::AdminClient};
use annulus_security::{CALLER_HEADER, CERT_VALIDITY, Mode};
use annulus_tests::{
    cluster::{Cluster, STARTUP_TIMEOUT, Setup},
    command, dial,
    pki::{ADMIN, CLIENT},
    wait::until,
};
use futures::FutureExt as _;
use http_body_util::BodyExt as _;
use prost::Message as _;
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::{Request, body::Body};

use super::{
    RING,
    deployment::{Daemon, Deployment, logs},
    wire::{HEALTH, call, reason},
};

const RETIRED: &str = "client/retired";

async fn open_stream(deployment: &Deployment, identity: &str, daemon: &Daemon) -> Body {
    let channel = deployment.channel(identity, daemon);
    let opened = if daemon.identity.starts_with("node") {
        call(&channel, "/grpc.health.v1.Health/Watch", &[]).await
    } else {
        let request = v1::WatchRequest {
            ring: RING.to_owned(),
            patient: true,
            ..Default::default()
        };
        call(
            &channel,
            "/annulus.v1.Watch/Watch",
            &request.encode_to_vec(),
        )
        .await
    };
    opened.expect(&daemon.identity)
}

/// The given fields of each audit record for `action`.
async fn audit(cluster: &Cluster, action: &str, fields: &[&str]) -> Value {
    let trail = cluster.annulus(&["audit", "-o", "json"]).await.json();
    let records = trail["records"].as_array().expect("records").iter();
    records
        .filter(|record| record["action"] == action)
        .map(|record| {
            fields
                .iter()
                .map(|field| record[field].clone())
                .collect::<Value>()
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "restarts real processes"]
async fn revocation_closes_streams_everywhere_and_survives_restarts() {
    let mut deployment = Deployment::secure().await;
    let mut streams = Vec::new();
    for daemon in &deployment.daemons {
        let revoked = open_stream(&deployment, RETIRED, daemon).await;
        streams.push((
            daemon,
            revoked,
            open_stream(&deployment, CLIENT, daemon).await,
        ));
    }
    let revoke = ["access", "revoke", RETIRED, "--reason", "laptop lost"];
    let _ = deployment.cluster.annulus(&revoke).await.done();
    for (daemon, revoked, other) in streams {
        let end = timeout(STARTUP_TIMEOUT, revoked.collect()).await;
        assert!(end.is_ok(), "{} kept the stream open", daemon.identity);
        assert!(
            other.collect().now_or_never().is_none(),
            "{} closed another identity's stream",
            daemon.identity
        );
    }

    let pki = deployment.cluster.pki();
    pki.renew(RETIRED, CERT_VALIDITY);
    pki.tls(RETIRED).reload().expect("a new certificate");
    // Restart one server, one node and the relay.
    for index in [0, 3, 6] {
        deployment.restart(index, Mode::Require).await;
    }
    for daemon in &deployment.daemons {
        let refused = call(&deployment.channel(RETIRED, daemon), HEALTH, &[]).await;
        assert_eq!(
            reason(&refused.expect_err(&daemon.identity)),
            "IdentityRevoked"
        );
    }

    let cluster = &deployment.cluster;
    let _ = cluster
        .annulus(&["access", "restore", RETIRED])
        .await
        .done();
    for daemon in &deployment.daemons {
        until(
            STARTUP_TIMEOUT,
            format!("access to {}", daemon.identity),
            || async {
                let response = call(&deployment.channel(RETIRED, daemon), HEALTH, &[]).await;
                response.map(drop).map_err(|status| status.to_string())
            },
        )
        .await;
    }
    let records = audit(cluster, "revoke_identity", &["actor", "reason", "outcome"]).await;
    assert_eq!(records, json!([[ADMIN, "laptop lost", "applied"]]));
    deployment.check_logs();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_follower_forwards_the_callers_identity_and_no_other() {
    const OPERATOR: &str = "operator/olga";
    let cluster = Cluster::start_with(crate::BINARY, Setup::secure()).await;
    let follower = [cluster.endpoints[(cluster.leader().await + 1) % 3].clone()];
    let tls = cluster.pki().tls(OPERATOR);
    let (cert, key) = (
        tls.files().cert.to_string_lossy(),
        tls.files().key.to_string_lossy(),
    );
    let run = async |args: &[&str]| {
        let flags = ["--tls-cert", &cert, "--tls-key", &key, "--reason", "launch"];
        command::run(cluster.binary(), &follower, &[args, &flags].concat()).await
    };
    let _ = run(&["ring", "create", RING]).await.done();
    run(&["ring", "create", RING, "--rf", "5"])
        .await
        .refused(&[RING]);
    run(&["access", "revoke", ADMIN])
        .await
        .refused(&[OPERATOR, "role admin"]);

    for endpoint in &cluster.endpoints {
        let mut request = Request::new(v1::CreateRingRequest {
            ring: "other".to_owned(),
            ..Default::default()
        });
        let claimed = format!("annulus://{ADMIN}").parse().expect("ASCII");
        request.metadata_mut().insert(CALLER_HEADER, claimed);
        let mut admin = AdminClient::new(dial::channel_as(Some(&tls), endpoint));
        let status = admin
            .create_ring(request)
            .await
            .expect_err("only a server may forward");
        assert_eq!(reason(&status), "AccessDenied");
    }
    let expected = json!([
        [OPERATOR, RING, "launch", "applied"],
        [OPERATOR, RING, "launch", "rejected"]
    ]);
    until(STARTUP_TIMEOUT, &expected, || async {
        let records = audit(
            &cluster,
            "create_ring",
            &["actor", "ring", "reason", "outcome"],
        )
        .await;
        (records == expected)
            .then_some(())
            .ok_or(records.to_string())
    })
    .await;
}

/// Waits for a revocation file in `dir` that names [`RETIRED`].
async fn saved_list(dir: &Path) -> PathBuf {
    let is_saved = |path: &PathBuf| {
        path.extension().is_some_and(|found| found == "revocations")
            && std::fs::read(path)
                .is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(RETIRED))
    };
    until(STARTUP_TIMEOUT, "the saved revocations", || async {
        let files = dir.read_dir().into_iter().flatten().flatten();
        let found = files.map(|file| file.path()).find(is_saved);
        found.ok_or_else(|| format!("none in {}", dir.display()))
    })
    .await
}

/// Waits until `daemons[index]` answers [`RETIRED`], and returns whether it refused that first call.
async fn refuses(deployment: &Deployment, index: usize) -> bool {
    let daemon = &deployment.daemons[index];
    until(STARTUP_TIMEOUT, &daemon.identity, || async {
        match call(&deployment.channel(RETIRED, daemon), HEALTH, &[]).await {
            Ok(_) => Ok(false),
            Err(status) if status.code() == tonic::Code::PermissionDenied => Ok(true),
            Err(status) => Err(status.to_string()),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "restarts real processes"]
async fn daemons_that_restart_without_a_quorum_refuse_a_revoked_identity() {
    let mut deployment = Deployment::secure().await;
    let (intact, damaged, relay) = (3, 4, 6);
    let cache = deployment.cluster.dir().join("relay-cache");
    deployment
        .process(relay)
        .set_option("--cache-dir", &cache.to_string_lossy());
    deployment.restart(relay, Mode::Require).await;
    until(STARTUP_TIMEOUT, "the cached snapshot", || async {
        let found = cache.join(format!("{RING}.snapshot")).metadata();
        found.map_err(|error| error.to_string())
    })
    .await;
    let [n1, n2] = ["n1", "n2"].map(|name| deployment.cluster.nodes[name].data_dir.join("agent"));

    let _ = deployment
        .cluster
        .annulus(&["access", "revoke", RETIRED])
        .await
        .done();
    until(STARTUP_TIMEOUT, "the revocation on a server", || async {
        let refused = refuses(&deployment, 0).await;
        refused.then_some(()).ok_or_else(|| "admitted".to_owned())
    })
    .await;
    deployment.process(0).kill().await;
    saved_list(&cache).await;
    saved_list(&n1).await;
    let file = saved_list(&n2).await;
    for index in 1..=relay {
        deployment.process(index).kill().await;
    }
    std::fs::write(file, [1; 64]).expect("a writable file");
    deployment.process(damaged).start();
    for index in [intact, relay, 0] {
        deployment.process(index).start();
        assert!(refuses(&deployment, index).await, "daemon {index}");
    }
    let words = ["cannot serve from its saved view", "saved revocations"];
    logs(deployment.process(damaged), &words).await;

    // A leader replaces the damaged file.
    deployment.process(1).start();
    saved_list(&n2).await;
    deployment.check_logs();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts real processes"]
async fn check_warns_while_a_node_cannot_save_its_revocations() {
    const WARNING: &str = "n1 reports: cannot save the revocations";
    let deployment = Deployment::secure().await;
    let cluster = &deployment.cluster;
    let check_warns = |expected: bool| {
        until(STARTUP_TIMEOUT, "the finding", move || async move {
            let report = cluster.annulus(&["check", "-o", "json"]).await.stdout;
            (report.contains(WARNING) == expected)
                .then_some(())
                .ok_or(report)
        })
    };
    let dir = cluster.nodes["n1"].data_dir.join("agent");
    let _ = cluster.annulus(&["access", "revoke", RETIRED]).await.done();
    let obstacle = saved_list(&dir).await.with_extension("tmp");
    std::fs::create_dir(&obstacle).expect("a writable directory");
    let _ = cluster
        .annulus(&["access", "revoke", "client/lost"])
        .await
        .done();
    check_warns(true).await;

    std::fs::remove_dir(obstacle).expect("an empty directory");
    saved_list(&dir).await;
    check_warns(false).await;
}
