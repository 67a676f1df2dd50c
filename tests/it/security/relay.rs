//! Commands whose only endpoint is a relay.

use annulus_tests::{
    cluster::{STARTUP_TIMEOUT, Setup},
    command::{self, CommandOutput},
    wait::until,
};

use super::{RING, deployment::Deployment};

const LOOKUP: &[&str] = &["lookup", RING, "key"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts real processes"]
async fn a_relay_answers_lookups_and_admin_commands_ask_for_a_server() {
    for setup in [Setup::default(), Setup::secure()] {
        let deployment = Deployment::start(setup).await;
        let (cluster, relay) = (&deployment.cluster, [deployment.relay().endpoint.clone()]);
        let found = cluster
            .annulus_at(&relay, LOOKUP)
            .await
            .ended_with(0, &["from a relay"]);
        assert!(found.stdout.contains("owner"), "{}", found.stdout);
        cluster
            .annulus_at(&relay, &["ring", "list"])
            .await
            .ended_with(4, &["control-plane server"]);

        let watch = ["watch", RING, "--from", "1", "--count", "1", "-o", "json"];
        let watched = cluster.annulus_at(&relay, &watch).await.done().stdout;
        let records: Vec<serde_json::Value> = watched
            .lines()
            .map(|line| serde_json::from_str(line).expect("JSON"))
            .collect();
        let [gap, at] = &records[..] else {
            panic!("expected a gap and an epoch: {watched}");
        };
        assert_eq!(gap["record"], "gap");
        assert_eq!(gap["cause"], "no_server");
        assert_eq!(gap["next_epoch"], at["epoch"]);
    }
}

async fn run_as(deployment: &Deployment, identity: &str, args: &[&str]) -> CommandOutput {
    let tls = deployment.cluster.pki().tls(identity);
    let (cert, key) = (
        tls.files().cert.to_string_lossy(),
        tls.files().key.to_string_lossy(),
    );
    let flags = ["--tls-cert", &cert, "--tls-key", &key];
    let relay = [deployment.relay().endpoint.clone()];
    command::run(
        deployment.cluster.binary(),
        &relay,
        &[args, &flags].concat(),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts real processes"]
async fn a_denial_by_a_relay_is_a_refusal_while_the_servers_are_down() {
    const RETIRED: &str = "client/retired";
    let mut deployment = Deployment::secure().await;
    let _ = run_as(&deployment, RETIRED, LOOKUP).await.done();
    let _ = deployment
        .cluster
        .annulus(&["access", "revoke", RETIRED])
        .await
        .done();
    until(STARTUP_TIMEOUT, "the revocation on the relay", || async {
        let ran = run_as(&deployment, RETIRED, LOOKUP).await;
        (ran.code != 0).then_some(()).ok_or(ran.stdout)
    })
    .await;
    deployment.cluster.kill_servers().await;
    for args in [LOOKUP, &["kv", "get", RING, "key"], &["watch", RING]] {
        run_as(&deployment, RETIRED, args)
            .await
            .refused(&["IdentityRevoked"]);
        run_as(&deployment, "client/app?ring=other", args)
            .await
            .refused(&["AccessDenied"]);
    }
}
