//! What a node's own certificate may change.

use annulus_proto::v1::{self, admin_client::AdminClient};
use annulus_sidecar::middleware::{Options, Ownership};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, Setup},
    ports,
    process::HOOK_SECRET,
    wait::until,
};
use tonic::{Code, Status};

use super::{
    RING,
    deployment::{Deployment, logs},
};
use crate::guides::sidecar::fleet::{daemon, run};

fn is_denied<T>(outcome: Result<T, Status>) -> bool {
    outcome.is_err_and(|status| status.code() == Code::PermissionDenied)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts real processes"]
async fn a_node_joins_and_drains_only_itself_and_only_if_its_ring_allows_it() {
    let deployment = Deployment::secure().await;
    let cluster = &deployment.cluster;
    let ring = || RING.to_owned();
    let request_id = || fastrand::u128(..).to_be_bytes().to_vec().into();
    let join = |node: &str, accept| v1::JoinNodeRequest {
        request_id: request_id(),
        ring: ring(),
        node: node.to_owned(),
        accept,
        ..Default::default()
    };
    let drain = |node: &str, steps| v1::DrainNodeRequest {
        request_id: request_id(),
        ring: ring(),
        node: node.to_owned(),
        steps,
        ..Default::default()
    };
    let _ = cluster
        .annulus(&["ring", "pause", RING, "--reason", "test"])
        .await
        .done();
    let weight = ["node", "weight", RING, "n1", "50", "--detach", "-o", "json"];
    let operators = cluster.annulus(&weight).await.json()["change_id"].take();
    let change_id = operators.as_str().and_then(|id| id.parse().ok());
    let abort = || v1::AbortChangeRequest {
        request_id: request_id(),
        ring: ring(),
        change_id: change_id.expect("an ID"),
        ..Default::default()
    };
    let read = || v1::GetRingRequest {
        ring: ring(),
        ..Default::default()
    };
    for mode in ["off", "on", "off"] {
        let set = ["ring", "self-service", RING, mode];
        let _ = cluster.annulus(&set).await.done();
        // Followers forward the calls.
        for server in deployment.servers() {
            let as_node = |identity: &str| AdminClient::new(deployment.channel(identity, server));
            let mut own = as_node(&format!("node/n1?ring={RING}"));
            let allowed = [
                is_denied(own.join_node(join("n1", false)).await),
                is_denied(own.drain_node(drain("n1", None)).await),
                is_denied(own.get_ring(read()).await),
            ];
            assert_eq!(allowed, [mode == "off"; 3], "{mode} at {}", server.identity);
            let allow = v1::SetSelfServiceRequest {
                request_id: request_id(),
                ring: ring(),
                allowed: Some(true),
            };
            let mut foreign = as_node("node/n1?ring=other");
            let never = [
                is_denied(own.join_node(join("n2", false)).await),
                is_denied(own.join_node(join("n1", true)).await),
                is_denied(own.drain_node(drain("n2", None)).await),
                is_denied(own.drain_node(drain("n1", Some(2))).await),
                is_denied(own.abort_change(abort()).await),
                is_denied(own.set_self_service(allow).await),
                is_denied(foreign.drain_node(drain("n1", None)).await),
            ];
            assert_eq!(never, [true; 7], "{mode} at {}", server.identity);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts real processes"]
async fn a_restarted_member_keeps_running_although_it_may_no_longer_drain_itself() {
    let cluster = Cluster::start_with(crate::BINARY, Setup::secure()).await;
    let ring = async |command: &str, arguments: &str| {
        let line = format!("ring {command} {RING} {arguments}");
        let _ = run(&cluster, &line).await.done();
    };
    ring("create", "--kind cache --rf 1").await;
    ring("self-service", "on").await;
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let service = listener.local_addr().expect("an address");
    let listen = ports::free_endpoint();
    let line = format!(
        "agent --ring {RING} --node n1 --zone z1 --service {service} --listen {listen} --drain-on-exit"
    );
    let mut agent = daemon(&cluster, "n1", &line);
    agent.set_option("--data-dir", &cluster.dir().join("n1").to_string_lossy());
    cluster.secure(&mut agent, &format!("node/n1?ring={RING}"), &listen);
    agent.start();
    cluster.registered(RING, &["n1"]).await;
    ring("bootstrap", "n1").await;
    cluster.adopted(RING).await;
    ring("self-service", "off").await;

    for _ in 0..3 {
        agent.kill().await;
        agent.clear_log();
        agent.start();
        logs(&agent, &["this node cannot drain itself"]).await;
        assert!(agent.is_running());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts real processes"]
async fn a_sidecar_of_an_exclusive_ring_reports_from_startup_that_it_may_not_drain_itself() {
    const WARNING: &str = "this node cannot drain itself";
    let cluster = Cluster::start_with(crate::BINARY, Setup::secure()).await;
    let create = format!("ring create {RING} --exclusive --slot-bits 4");
    let _ = run(&cluster, &create).await.done();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
    let listener = listener.expect("a port");
    let service = listener.local_addr().expect("an address").to_string();
    let mut options = Options::default();
    options.hook_secret = Some(HOOK_SECRET.to_owned());
    let ownership = Ownership::with_options(service.parse().expect("an endpoint"), (), options);
    tokio::spawn(async move { ownership.serve(listener, std::future::pending()).await });
    let listen = ports::free_endpoint();
    let line = format!(
        "agent --ring {RING} --node n1 --zone z1 --service {service} --listen {listen} --hooks /annulus"
    );
    let mut agent = daemon(&cluster, "n1", &line);
    agent.set_option("--data-dir", &cluster.dir().join("n1").to_string_lossy());
    cluster.secure(&mut agent, &format!("node/n1?ring={RING}"), &listen);
    agent.start();
    logs(&agent, &[WARNING]).await;
    let _ = run(&cluster, &format!("ring bootstrap {RING} n1"))
        .await
        .done();

    for is_shown in [true, false] {
        until(
            CHANGE_TIMEOUT,
            "`check` to follow the permission",
            || async {
                let check = run(&cluster, "check").await.stdout;
                (check.contains(WARNING) == is_shown)
                    .then_some(())
                    .ok_or(check)
            },
        )
        .await;
        let _ = run(&cluster, &format!("ring self-service {RING} on"))
            .await
            .done();
    }
}
