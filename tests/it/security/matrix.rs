//! Calls every RPC as every role and with no certificate, at the leader, both followers, a node and a relay.

use annulus_security::{
    Role::{self, Admin, Backup, Client, Node, Operator, Server, Viewer},
    policy::{self, Scope},
};
use annulus_test_doubles::http1::{exchange, post};
use annulus_tests::{cluster::STARTUP_TIMEOUT, dial, pki, wait::until};
use tokio::net::TcpStream;
use tonic::Code;

use super::{
    RING,
    deployment::{Daemon, Deployment, logs},
    rpcs::{self, Rpc},
    wire::{call, connect_http1, reason, without_certificate},
};

/// The identity name in the certificate of every role that these tests call as.
const NAME: &str = "matrix";
/// The ring in `Admin` requests. It does not exist, so permitted calls change nothing.
const ABSENT: &str = "absent";

/// Returns the roles that may call `rpc` according to the documentation. They are derived from the protobuf
/// schema, independently of the access policy under test.
fn roles(rpc: &Rpc) -> &'static [Role] {
    match (rpc.service, rpc.method, rpc.ring_field()) {
        ("Watch" | "Lookup" | "Health" | "ServerReflection", ..)
        | ("Admin", "GetSnapshot" | "GetDecodedSnapshot", _) => &Role::ALL,
        ("Raft", ..) => &[Server],
        ("Link" | "Peer" | "Replica", ..) => &[Node],
        ("Kv", ..) => &[Client, Node],
        ("Export", "ReadPages" | "ReadTags", _) => &[Backup, Client, Node],
        ("Export", ..) => &[Client, Node, Operator, Admin],
        ("Mover", "ListMoves", _) => &[Viewer, Operator, Admin, Server],
        ("Mover", ..) => &[Operator, Admin],
        ("Admin", "BeginRecovery", _) => &[Admin],
        ("Admin", "SaveBackup", _) => &[Admin, Backup],
        ("Admin", method, Some(_))
            if rpc.returns_mutation || ["ListAudit", "RunNodeTask"].contains(&method) =>
        {
            &[Operator, Admin]
        }
        ("Admin", "GetClusterStatus" | "GetUpgradeStatus" | "ListRings", _)
        | ("Admin", _, Some(_)) => &[Viewer, Operator, Admin, Server],
        ("Admin", ..) => &[Admin],
        _ => panic!("add the service of {} to this test", rpc.path),
    }
}

/// Whether the ring's setting and the request decide. `self_service` tests these calls.
fn is_self_service(rpc: &Rpc, role: Role) -> bool {
    role == Node && ["JoinNode", "DrainNode", "AbortChange", "GetRing"].contains(&rpc.method)
}

/// Whether the role may only ask if there is data, as an import does. These tests ask for the data itself.
fn may_only_look(rpc: &Rpc, role: Role) -> bool {
    [Operator, Admin].contains(&role) && ["ReadPages", "ReadTags"].contains(&rpc.method)
}

#[derive(Clone, Copy, PartialEq)]
enum Rings {
    All,
    Requested,
    Other,
}

fn permitted(rpc: &Rpc, role: Role, rings: Rings) -> bool {
    let roles = roles(rpc);
    let cluster_wide = roles[0] == Admin && rpc.ring_field().is_none();
    let about_a_ring = rpc.ring_field().is_some()
        || matches!(rpc.service, "Link" | "Peer" | "Replica" | "Kv" | "Export");
    roles.contains(&role)
        && match rings {
            Rings::All => true,
            Rings::Requested => !cluster_wide,
            Rings::Other => !cluster_wide && !about_a_ring,
        }
}

fn served_by(daemon: &Daemon) -> Vec<Rpc> {
    let mut rpcs = rpcs::all();
    let is = |role| daemon.identity.starts_with(role);
    rpcs.retain(|rpc| match rpc.service {
        "Health" | "ServerReflection" => true,
        "Watch" | "Lookup" => !is("node"),
        "Peer" | "Replica" | "Kv" | "Export" => is("node"),
        _ => is("server"),
    });
    rpcs
}

fn ring_of(rpc: &Rpc) -> &'static str {
    if rpc.service == "Admin" { ABSENT } else { RING }
}

fn request(rpc: &Rpc) -> Vec<u8> {
    rpc.request(ring_of(rpc), NAME)
}

/// An identity for each role and kind of ring limit.
fn callers() -> Vec<(Role, Rings, String)> {
    let limits = [
        (Rings::All, String::new()),
        (Rings::Requested, format!("?ring={RING}&ring={ABSENT}")),
        (Rings::Other, "?ring=other".to_owned()),
    ];
    let mut callers = Vec::new();
    for role in Role::ALL {
        for (rings, limit) in &limits {
            if role != Server || *rings == Rings::All {
                callers.push((role, *rings, format!("{role}/{NAME}{limit}")));
            }
        }
    }
    callers
}

/// Makes either the permitted or the forbidden calls, and returns their number.
async fn call_as_every_role(deployment: &Deployment, daemon: &Daemon, permit: bool) -> u64 {
    let (rpcs, mut calls, mut wrong) = (served_by(daemon), 0, Vec::new());
    for (role, rings, identity) in callers() {
        let channel = deployment.channel(&identity, daemon);
        for rpc in rpcs
            .iter()
            .filter(|rpc| !is_self_service(rpc, role) && permitted(rpc, role, rings) == permit)
        {
            let outcome = call(&channel, &rpc.path, &request(rpc)).await.map(drop);
            let outcome = outcome
                .map_err(|status| (status.code(), reason(&status), status.message().to_owned()));
            let correct = match &outcome {
                Err((Code::PermissionDenied, reason, _)) if reason == "AccessDenied" => !permit,
                // These results come from the RPC's handler, so the call passed authorization.
                Ok(())
                | Err((Code::InvalidArgument | Code::NotFound | Code::FailedPrecondition, ..)) => {
                    permit
                }
                Err(_) => false,
            };
            if !correct {
                wrong.push(format!("{identity} {}: {outcome:?}", rpc.path));
            }
            calls += 1;
        }
    }
    assert!(
        wrong.is_empty(),
        "expected permitted = {permit} at {}:\n{}",
        daemon.identity,
        wrong.join("\n")
    );
    calls
}

async fn call_without_a_certificate(deployment: &Deployment, daemon: &Daemon) {
    let (rpcs, trust) = (served_by(daemon), deployment.cluster.pki().tls(pki::CLIENT));
    for rpc in &rpcs {
        let plaintext = dial::channel_as(None, &daemon.endpoint);
        let status = call(&plaintext, &rpc.path, &request(rpc))
            .await
            .expect_err(&rpc.path);
        assert_eq!(
            (status.code(), &*reason(&status)),
            (Code::Unauthenticated, "TlsRequired"),
            "{}",
            rpc.path
        );
        let anonymous = without_certificate(trust.files(), &daemon.endpoint);
        let status = call(&anonymous, &rpc.path, &request(rpc))
            .await
            .expect_err(&rpc.path);
        assert_eq!(status.code(), Code::Unavailable, "{}", rpc.path);
    }
    let count = rpcs.len() as u64;
    daemon
        .reports(r#"denied_calls_total{reason="TlsRequired"}"#, count)
        .await;
    let failures = r#"tls_handshake_failures_total{reason="no_certificate"}"#;
    daemon.reports(failures, count).await;
}

#[test]
fn every_rpc_has_an_access_policy_with_the_expected_roles_and_ring_scope() {
    for rpc in rpcs::all() {
        let path = &rpc.path;
        let policy = policy::lookup(path).unwrap_or_else(|| panic!("{path} has no policy"));
        for role in Role::ALL {
            assert_eq!(
                policy.allows(role),
                roles(&rpc).contains(&role)
                    || is_self_service(&rpc, role)
                    || may_only_look(&rpc, role),
                "{path} as {role}"
            );
        }
        assert!(
            policy.mutation || !rpc.returns_mutation,
            "{path} has no rate limit"
        );
        assert!(
            !policy.mutation || rpc.service != "Mover",
            "{path} has a rate limit"
        );
        let checked_field = match policy.scope {
            Scope::RingInField1 | Scope::WatchedRings => Some(1),
            Scope::RingInField2 => Some(2),
            Scope::Any | Scope::Cluster => None,
            Scope::Handler | Scope::NodeRing => continue,
        };
        assert_eq!(checked_field, rpc.ring_field(), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "thousands of calls to real processes"]
async fn every_rpc_accepts_its_documented_roles_and_denies_all_others() {
    let deployment = Deployment::secure().await;
    let cluster = &deployment.cluster;
    let daemons = || {
        deployment
            .servers()
            .iter()
            .chain([deployment.node(), deployment.relay()])
    };
    let audit = async || cluster.annulus(&["audit", "-o", "json"]).await.json()["records"].take();

    let (records, index) = (audit().await, deployment.status().await.last_log_index);
    for daemon in daemons() {
        let denied = call_as_every_role(&deployment, daemon, false).await;
        daemon.reports("denied_calls_total", denied).await;
        call_without_a_certificate(&deployment, daemon).await;
        println!("{} denied {denied} calls", daemon.identity);
    }
    assert_eq!(audit().await, records);
    // Denied calls must not reach the Raft log. Allow for a few entries of the leader's own, which are fewer
    // than the denied calls of a single RPC.
    let appended = deployment.status().await.last_log_index - index;
    assert!(appended < 10, "{appended} new log entries");

    for daemon in daemons() {
        let permitted = call_as_every_role(&deployment, daemon, true).await;
        println!("{} permitted {permitted} calls", daemon.identity);
    }
    deployment.check_logs();
    logs(
        &cluster.servers[0],
        &["denied", "viewer/matrix", "DrainNode"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "thousands of calls to real processes"]
async fn every_unary_call_has_the_same_access_rules_in_json_as_in_grpc() {
    let deployment = Deployment::secure().await;
    let cluster = &deployment.cluster;
    let follower = &deployment.servers()[(cluster.leader().await + 1) % 3];
    let mut rpcs = rpcs::all();
    rpcs.retain(|rpc| rpc.is_unary && ["Admin", "Lookup", "Mover"].contains(&rpc.service));
    let json = |rpc: &Rpc| post(&rpc.path, &[], rpc.json(ring_of(rpc), NAME).as_bytes());
    let over_tls = async |identity: &str, rpc: &Rpc| {
        let socket = connect_http1(cluster.pki().tls(identity).files(), &follower.endpoint).await;
        exchange(socket.expect("a handshake"), &json(rpc)).await
    };

    for (role, rings, identity) in callers() {
        let channel = deployment.channel(&identity, follower);
        for rpc in &rpcs {
            let by_grpc = call(&channel, &rpc.path, &request(rpc)).await.err();
            let by_json = over_tls(&identity, rpc).await;
            let about = format!("{identity} {}: {by_grpc:?} {by_json:?}", rpc.path);
            assert_eq!(by_json.status == 200, by_grpc.is_none(), "{about}");
            assert_eq!(
                by_json.reason(),
                by_grpc.as_ref().map(reason).unwrap_or_default(),
                "{about}"
            );
            if !is_self_service(rpc, role) {
                assert_eq!(
                    by_json.status != 403,
                    permitted(rpc, role, rings),
                    "{about}"
                );
            }
        }
    }

    let revoked = format!("{Admin}/{NAME}");
    let _ = cluster
        .annulus(&["access", "revoke", &revoked])
        .await
        .done();
    let list_rings = rpcs
        .iter()
        .find(|rpc| rpc.method == "ListRings")
        .expect("ListRings");
    until(STARTUP_TIMEOUT, "the revocation", || async {
        let reply = over_tls(&revoked, list_rings).await;
        (reply.status == 403)
            .then_some(())
            .ok_or(format!("{reply:?}"))
    })
    .await;
    for rpc in &rpcs {
        assert_eq!(
            over_tls(&revoked, rpc).await.reason(),
            "IdentityRevoked",
            "{}",
            rpc.path
        );
        let plaintext = TcpStream::connect(&follower.endpoint)
            .await
            .expect("a connection");
        assert_eq!(
            exchange(plaintext, &json(rpc)).await.reason(),
            "TlsRequired",
            "{}",
            rpc.path
        );
    }

    let client = cluster.pki().tls(pki::CLIENT);
    for daemon in [deployment.node(), deployment.relay()] {
        let error = connect_http1(client.files(), &daemon.endpoint)
            .await
            .expect_err("only HTTP/2");
        assert!(
            error.to_string().contains("NoApplicationProtocol"),
            "{error}"
        );
    }
    deployment.check_logs();
}
