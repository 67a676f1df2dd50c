//! JSON calls over HTTP.

use std::{io::Read as _, num::NonZeroU32};

use annulus_control_plane::{Config, Server};
use annulus_proto::v1::{self, admin_client::AdminClient};
use annulus_test_doubles::{
    http1::{Reply, exchange, post},
    servers::{channel, create, until, within},
};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use prost::Message as _;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use tonic::{Status, body::Body, transport::Channel};
use tower::ServiceExt as _;

use crate::tls::Pki;

const CREATE: &str = "/annulus.v1.Admin/CreateRing";

async fn cluster(size: u64, configure: impl Fn(&mut Config)) -> (Vec<Server>, tempfile::TempDir) {
    annulus_test_support::cluster_limit::wait_for_turn();
    let (mut servers, dir) = (Vec::new(), tempfile::tempdir().unwrap());
    let mut named = Vec::new();
    for id in 1..=size {
        let (listen, data) = (
            "127.0.0.1:0".parse().unwrap(),
            dir.path().join(id.to_string()),
        );
        let mut config = Config::new(id.try_into().unwrap(), listen, data);
        configure(&mut config);
        let server = Server::start(config).await.unwrap();
        named.push(json!({"id": id, "endpoint": server.local_addr().to_string()}));
        servers.push(server);
    }
    call(&servers[0], "Admin/InitCluster", json!({"servers": named}))
        .await
        .ok();
    (servers, dir)
}

async fn send(server: &Server, request: &[u8]) -> Reply {
    exchange(
        TcpStream::connect(server.local_addr()).await.unwrap(),
        request,
    )
    .await
}

async fn call_with(server: &Server, method: &str, headers: &[&str], body: Value) -> Reply {
    let path = format!("/annulus.v1.{method}");
    send(server, &post(&path, headers, body.to_string().as_bytes())).await
}

async fn call(server: &Server, method: &str, body: Value) -> Reply {
    call_with(server, method, &[], body).await
}

async fn assert_no_rings(server: &Server) {
    assert_eq!(
        call(server, "Admin/ListRings", json!({})).await.ok()["rings"],
        json!([])
    );
}

/// Makes a call over HTTP/2. If the body `is_whole`, it ends after `text`.
async fn call_http2(channel: &Channel, method: &str, text: &str, is_whole: bool) -> Reply {
    let first = stream::iter([Ok::<_, Status>(Bytes::from(text.to_owned()))]);
    let chunks = first
        .chain(stream::pending())
        .take(if is_whole { 1 } else { 2 });
    let request = http::Request::post(format!("/annulus.v1.{method}"))
        .header("content-type", "application/json")
        .body(Body::new(axum::body::Body::from_stream(chunks)));
    let response = within(method, channel.clone().oneshot(request.unwrap())).await;
    let (head, body) = response.unwrap().into_parts();
    Reply {
        status: head.status.as_u16(),
        body: serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_forwards_a_json_change_with_its_request_id_and_reason() {
    let (servers, _dir) = cluster(3, |_| {}).await;
    let follower = servers
        .iter()
        .find(|server| !server.node().standing().is_leader())
        .unwrap();
    let ring = json!({"ring": "r", "external": true, "slotBits": 4, "request_id": "AAAAAAAAAAAAAAAAAAAAAQ=="});
    let create = async || {
        let reason = format!("annulus-reason-bin: {}", STANDARD_NO_PAD.encode("ticket 7"));
        call_with(follower, "Admin/CreateRing", &[&reason], ring.clone())
            .await
            .ok()
    };
    assert_eq!(create().await, create().await);
    let audit = call(follower, "Admin/ListAudit", json!({"ring": "r"}))
        .await
        .ok();
    let [record] = &audit["records"].as_array().unwrap()[..] else {
        panic!("{audit}");
    };
    assert_eq!(
        [&record["action"], &record["reason"]],
        ["create_ring", "ticket 7"]
    );

    let node = json!({"ring": "r", "node": "a", "address": "a.example:1", "zone": "z"});
    call(follower, "Admin/DeclareNode", node).await.ok();
    call(
        follower,
        "Admin/FoundRing",
        json!({"ring": "r", "nodes": ["a"]}),
    )
    .await
    .ok();
    let moves = call(follower, "Mover/ListMoves", json!({"ring": "r"}))
        .await
        .ok();
    assert!(moves["moves"].is_array(), "{moves}");
    until("a route", || async {
        let routes = call(
            follower,
            "Lookup/Lookup",
            json!({"ring": "r", "keys": ["k"]}),
        )
        .await;
        (routes.body["routes"][0]["owner"]["node"] == "a").then_some(())
    })
    .await;
    let plaintext = channel(&follower.local_addr().to_string());
    let status = call_http2(&plaintext, "Admin/GetRing", r#"{"ring": "r"}"#, true).await;
    assert_eq!(status.ok()["nodes"][0]["state"], "MEMBER_STATE_ACTIVE");
}

#[tokio::test]
async fn a_json_error_keeps_its_code_reason_and_metadata() {
    let (servers, _dir) = cluster(1, |_| {}).await;
    let server = &servers[0];
    // The client's user agent must not select the older form of errors.
    let old_client = ["user-agent: tonic/0.14"];
    let reply = call_with(
        server,
        "Admin/DrainNode",
        &old_client,
        json!({"ring": "typo", "node": "a"}),
    )
    .await;
    assert_eq!((reply.status, reply.reason()), (404, "UnknownRing"));
    assert_eq!(reply.body["code"], "not_found");
    let detail = &reply.body["details"][0];
    assert_eq!(detail["debug"]["metadata"]["ring"], "typo");
    assert_eq!(detail["type"], "google.rpc.ErrorInfo");
    let encoded = STANDARD_NO_PAD
        .decode(detail["value"].as_str().unwrap())
        .unwrap();
    let info = tonic_types::pb::ErrorInfo::decode(&encoded[..]).unwrap();
    assert_eq!(
        [&info.reason, &info.metadata["ring"]],
        ["UnknownRing", "typo"]
    );

    let other_cluster = format!("annulus-cluster-id: {}", "0".repeat(32));
    let reply = call_with(
        server,
        "Admin/CreateRing",
        &[&other_cluster],
        json!({"ring": "r"}),
    )
    .await;
    assert_eq!((reply.status, reply.reason()), (400, "WrongCluster"));
    assert_no_rings(server).await;
}

#[tokio::test]
async fn bad_json_is_refused_by_name_and_changes_nothing() {
    let (servers, _dir) = cluster(1, |_| {}).await;
    for (body, named) in [
        (r#"{"ring": "r", "slot_bitz": 4}"#, "'slot_bitz'"),
        (r#"{"ring": "r", "warm_up": {"typo": 4}}"#, "'typo'"),
        (
            r#"{"ring": "r", "warm_up": {"typo": 4}}"#,
            "WarmUp has the fields",
        ),
        (
            r#"{"ring": "r", "rf": 1, "slot_bits": 4, "slotBits": 5}"#,
            "'slotBits' is set twice",
        ),
        ("{\0}\0", "UTF-8"),
        (r#"{"ring": "r", "slot_bits": "four"}"#, "slot_bits: "),
        (r#"{"ring": "r", "rf": -1}"#, "rf: "),
        (r#"{"ring": "r", "seed": -1}"#, "seed: "),
        (r#"{"ring": "r", "seed": {"a": 1}}"#, "seed: "),
        (r#"{"ring": "r", "warm_up": [true, null]}"#, "warm_up: "),
        (r#"{"ring": "r", "request_id": "?"}"#, "request_id: "),
        (r#"{"ring": "r", "external": "yes"}"#, "external: "),
        (r#"{"ring": "r""#, "line 1 column 12"),
        (r#"{"ring": "r"} {"ring": "s"}"#, "trailing characters"),
        (r#"[{"ring": "r"}]"#, "expected an object"),
        ("", "not one valid JSON object"),
    ] {
        let reply = send(&servers[0], &post(CREATE, &[], body.as_bytes())).await;
        assert_eq!((reply.status, reply.reason()), (400, "BadField"), "{body}");
        assert!(reply.message().contains(named), "{body}: {reply:?}");
    }
    assert_no_rings(&servers[0]).await;
    let from_windows = "\u{feff}{\r\n\"ring\": \"r\"\r\n}\r\n";
    let charset = ["content-type: Application/JSON; charset=utf-8"];
    send(
        &servers[0],
        &post(CREATE, &charset, from_windows.as_bytes()),
    )
    .await
    .ok();
}

#[tokio::test]
async fn a_field_that_is_set_twice_is_refused_at_any_depth() {
    let (servers, _dir) = cluster(1, |_| {}).await;
    for (path, body, named) in [
        (
            CREATE,
            r#"{"ring": "r", "kind": "cache", "warm_up": {"limit_ms": 9000, "limitMs": 8000}}"#,
            "'limitMs' is set twice",
        ),
        (
            "/annulus.v1.Admin/InitCluster",
            r#"{"servers": [{"id": 1}, {"id": 2, "id": 3}]}"#,
            "'id' is set twice",
        ),
    ] {
        let reply = send(&servers[0], &post(path, &[], body.as_bytes())).await;
        assert!(reply.message().contains(named), "{body}: {reply:?}");
        assert_eq!((reply.status, reply.reason()), (400, "BadField"), "{body}");
    }
    assert_no_rings(&servers[0]).await;
}

#[tokio::test]
async fn a_list_that_is_too_long_is_refused_before_it_is_decoded() {
    let (servers, _dir) = cluster(1, |_| {}).await;
    let refusal = "changes: found 100000, expected at most 100";
    // A handler would refuse the unknown ring first.
    let body = json!({"ring": "typo", "changes": vec![json!({}); 100_000]});
    let reply = call(&servers[0], "Admin/MakePlan", body).await;
    assert_eq!((reply.status, reply.reason()), (400, "BadField"));
    assert!(reply.message().contains(refusal), "{reply:?}");

    let request = v1::MakePlanRequest {
        ring: "typo".to_owned(),
        changes: vec![v1::PlannedChange::default(); 100_000],
        ..Default::default()
    };
    let mut admin = AdminClient::new(channel(&servers[0].local_addr().to_string()));
    let status = admin.make_plan(request).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument);
    assert!(status.message().contains(refusal), "{status:?}");
}

#[tokio::test]
async fn an_integer_is_stored_exactly_or_refused() {
    let (servers, _dir) = cluster(1, |_| {}).await;
    let server = &servers[0];
    let request = |ring: &str, fields: String| {
        let body = format!(r#"{{"ring": "{ring}", {fields}}}"#);
        post(CREATE, &[], body.as_bytes())
    };
    for number in [
        "9007199254740991.0",
        "9007199254740993.0",
        "1.2345678901234567891e19",
        "18446744073709551616",
    ] {
        for (name, fields) in [
            ("'seed'", format!(r#""seed": {number}"#)),
            (
                "'limit_ms'",
                format!(r#""warm_up": {{"limit_ms": {number}}}"#),
            ),
        ] {
            let reply = send(server, &request("r", fields)).await;
            assert_eq!(reply.status, 400, "{number}: {reply:?}");
            assert!(reply.message().contains(name), "{number}: {reply:?}");
        }
    }
    assert_no_rings(server).await;
    for (ring, number, stored) in [
        ("a", "18446744073709551615", "18446744073709551615"),
        ("b", r#""9007199254740993""#, "9007199254740993"),
        ("c", "1e3", "1000"),
    ] {
        let created = send(server, &request(ring, format!(r#""seed": {number}"#))).await;
        created.ok();
        let status = call(server, "Admin/GetRing", json!({"ring": ring})).await;
        assert_eq!(status.ok()["seed"], stored);
    }
}

#[tokio::test]
async fn http1_reaches_only_json_posts_to_unary_calls() {
    let (servers, _dir) = cluster(1, |_| {}).await;
    let (server, json) = (&servers[0], br#"{"ring": "r"}"#);
    let message = create("r").encode_to_vec();
    let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let mut requests = vec![
        (
            415,
            post(CREATE, &["content-type: application/grpc"], &framed),
        ),
        (415, post(CREATE, &["content-type: text/plain"], &framed)),
        (
            415,
            post(
                CREATE,
                &["content-type: text/plain; application/json"],
                json,
            ),
        ),
        (
            415,
            post(
                CREATE,
                &["content-type: application/x-www-form-urlencoded"],
                json,
            ),
        ),
        (501, post(CREATE, &["content-encoding: br"], json)),
        (501, post(CREATE, &["connect-protocol-version: 2"], json)),
        (404, post(&format!("{CREATE}?rf=1"), &[], json)),
    ];
    for method in ["GET", "PUT", "OPTIONS"] {
        requests.push((
            405,
            [method.as_bytes(), &post(CREATE, &[], json)["POST".len()..]].concat(),
        ));
    }
    for path in [
        "/",
        "/annulus.v1.Raft/Inspect",
        "/annulus.v1.Link/ConfirmPermit",
        "/annulus.v1.Watch/ReportApplied",
        "/annulus.v1.Admin/SaveBackup",
        "/grpc.health.v1.Health/Check",
    ] {
        requests.push((404, post(path, &[], b"{}")));
        requests.push((
            404,
            post(path, &["content-type: application/grpc"], &[0; 5]),
        ));
    }
    for (status, request) in requests {
        let (reply, shown) = (send(server, &request).await, request.escape_ascii());
        assert_eq!(
            (reply.status, reply.reason()),
            (status, "UnsupportedRequest"),
            "{shown}"
        );
    }
    assert_no_rings(server).await;
}

#[tokio::test]
async fn a_web_page_cannot_call_a_loopback_server() {
    let (servers, _dir) = cluster(1, |_| {}).await;
    for header in [
        "origin: http://page.example",
        "origin: null",
        "origin: http://localhost",
        "host: page.example",
    ] {
        let reply = call_with(
            &servers[0],
            "Admin/CreateRing",
            &[header],
            json!({"ring": "r"}),
        )
        .await;
        assert_eq!(
            (reply.status, reply.reason()),
            (403, "AccessDenied"),
            "{header}"
        );
    }
    assert_no_rings(&servers[0]).await;
}

#[tokio::test]
async fn plaintext_requests_are_bounded_in_size_and_time() {
    let (servers, _dir) = cluster(1, |config| {
        config.limits.request_bytes = NonZeroU32::new(1_000).unwrap();
        config.limits.handshake_timeout_ms = NonZeroU32::new(1_000).unwrap();
    })
    .await;
    let server = &servers[0];
    let grpc = AdminClient::new(channel(&server.local_addr().to_string()));
    let list = async || {
        grpc.clone()
            .list_rings(v1::ListRingsRequest::default())
            .await
            .unwrap()
    };
    list().await;
    let chunked = format!(
        "POST {CREATE} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
         transfer-encoding: chunked\r\n\r\n3e9\r\n{}\r\n",
        " ".repeat(1_001)
    );
    let broken_chunk = chunked.replace("3e9", "size");
    let cases = [
        (
            post(CREATE, &["content-length: 1001"], b""),
            429,
            "RequestTooLarge",
        ),
        (chunked.into_bytes(), 429, "RequestTooLarge"),
        (
            post(CREATE, &["content-length: 9"], b"{"),
            504,
            "RequestTimeout",
        ),
        (broken_chunk.into_bytes(), 400, "BadField"),
        // Each of these ends only if the server closes the connection.
        (Vec::new(), 0, ""),
        (b"PRI * HTTP".to_vec(), 0, ""),
        (
            format!("POST {CREATE} HTTP/1.1\r\nhost: local").into_bytes(),
            0,
            "",
        ),
        (
            post(
                "/annulus.v1.Admin/ListRings",
                &["connection: keep-alive"],
                b"{}",
            ),
            200,
            "",
        ),
    ];
    let checks = cases.iter().map(async |(request, status, reason)| {
        let reply = send(server, request).await;
        assert_eq!(
            (reply.status, reply.reason()),
            (*status, *reason),
            "{}",
            request.escape_ascii()
        );
    });
    futures::future::join_all(checks).await;
    let padding = format!("padding: {}", "x".repeat(40_000));
    // The server may reset the connection before its 431 arrives.
    assert!(
        [0, 431].contains(
            &send(server, &post(CREATE, &[&padding], br#"{"ring": "r"}"#))
                .await
                .status
        )
    );
    assert_eq!(list().await.into_inner().rings, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_can_finish_a_refused_request_and_keep_its_connection() {
    let (servers, _dir) = cluster(1, |_| {}).await;
    let mut socket = TcpStream::connect(servers[0].local_addr()).await.unwrap();
    // These exceed both the request limit and the sockets' buffers.
    let large = vec![b' '; 16 << 20];
    for path in [CREATE, "/typo"] {
        let request = post(path, &["connection: keep-alive"], &large);
        socket.write_all(&request).await.unwrap();
    }
    let first = exchange(socket, &post(CREATE, &[], br#"{"ring": "r"}"#)).await;
    assert_eq!(first.status, 429);
    call(&servers[0], "Admin/GetRing", json!({"ring": "r"}))
        .await
        .ok();
}

#[tokio::test]
async fn a_json_call_ends_at_its_deadline() {
    let (servers, _dir) = cluster(1, |_| {}).await;
    call(&servers[0], "Admin/CreateRing", json!({"ring": "r"}))
        .await
        .ok();
    let wait = async |headers| {
        let request = json!({"ring": "r", "after_epoch": 99});
        call_with(&servers[0], "Admin/GetDecodedSnapshot", headers, request).await
    };
    let reply = wait(&["connect-timeout-ms: 300", "grpc-timeout: 1n"]).await;
    assert_eq!(
        (reply.status, &reply.body["code"]),
        (504, &json!("deadline_exceeded"))
    );
    assert_eq!(reply.reason(), "UnknownOutcome");
    assert_eq!(wait(&["connect-timeout-ms: 5s"]).await.reason(), "BadField");
}

#[tokio::test]
async fn json_is_read_only_after_its_caller_is_authorized() {
    let pki = Pki::new();
    let server = &pki.cluster(1).await[0];
    let viewer = pki.channel("viewer/v", server);
    for (body, is_whole) in [("not JSON", true), ("{", false)] {
        let reply = call_http2(&viewer, "Admin/CreateRing", body, is_whole).await;
        assert_eq!((reply.status, reply.reason()), (403, "AccessDenied"));
    }
    let reply = send(
        server,
        &post(CREATE, &["host: annulus.example"], b"not JSON"),
    )
    .await;
    assert_eq!((reply.status, reply.reason()), (401, "TlsRequired"));

    let limited = pki.channel("operator/o?ring=r", server);
    for (body, status) in [
        (r#"{"ring": "r"}"#, 200),
        (r#"{"r\u0069ng": "\u006fther"}"#, 403),
        (r#"{"ring": "r", "ring": "other"}"#, 400),
    ] {
        assert_eq!(
            call_http2(&limited, "Admin/GetRing", body, true)
                .await
                .status,
            status,
            "{body}"
        );
    }
}

#[tokio::test]
async fn json_calls_share_their_identitys_limits_with_grpc() {
    let pki = Pki::new();
    let servers = pki.cluster_with(1, |config| {
        config.limits.request_bytes = NonZeroU32::new(1_000).unwrap();
        config.limits.handshake_timeout_ms = NonZeroU32::new(3_600_000).unwrap();
        config.limits.mutations_per_second = NonZeroU32::MIN;
        config.limits.mutation_burst = NonZeroU32::new(3).unwrap();
    });
    let server = &servers.await[0];
    let operator = pki.channel("operator/o", server);
    until("the limit on changes", || async {
        let reply = call_http2(&operator, "Admin/JoinNode", "{}", true).await;
        (reply.reason() == "RateLimited").then_some(())
    })
    .await;

    let almost_full = " ".repeat(1_000);
    let stalled = (0..5).map(|_| call_http2(&operator, "Admin/ListRings", &almost_full, false));
    let mut stalled: stream::FuturesUnordered<_> = stalled.collect();
    assert_eq!(stalled.next().await.unwrap().reason(), "RequestTooLarge");
    let request = v1::GetRingRequest {
        ring: "r".to_owned(),
        ..Default::default()
    };
    let refused = AdminClient::new(operator.clone())
        .get_ring(request)
        .await
        .unwrap_err();
    assert!(refused.message().contains("bytes in flight"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gzipped_request_is_limited_by_its_decompressed_size() {
    let (servers, _dir) = cluster(1, |config| {
        config.limits.request_bytes = NonZeroU32::new(1_000).unwrap();
    })
    .await;
    let gzip = |length: usize| {
        let (json, mut body) = (format!("{:length$}", "{}"), Vec::new());
        let mut encoder = flate2::read::GzEncoder::new(json.as_bytes(), Default::default());
        encoder.read_to_end(&mut body).unwrap();
        body
    };
    for (body, status) in [
        (gzip(1_000), 200),
        (gzip(1_001), 429),
        ([gzip(1_000), gzip(2)].concat(), 429),
        (gzip(2)[..15].to_vec(), 400),
        (b"{}".to_vec(), 400),
    ] {
        let request = post(
            "/annulus.v1.Admin/ListRings",
            &["content-encoding: gzip"],
            &body,
        );
        assert_eq!(send(&servers[0], &request).await.status, status, "{body:?}");
    }
}

/// One server with the external ring `r`, whose members are `a` and `b`.
async fn external_ring() -> (Server, tempfile::TempDir) {
    let (mut servers, dir) = cluster(1, |_| {}).await;
    let server = servers.remove(0);
    let ring = json!({"ring": "r", "external": true, "slotBits": 4});
    call(&server, "Admin/CreateRing", ring).await.ok();
    for node in ["a", "b"] {
        let node =
            json!({"ring": "r", "node": node, "address": format!("{node}.example:1"), "zone": "z"});
        call(&server, "Admin/DeclareNode", node).await.ok();
    }
    call(&server, "Admin/FoundRing", json!({"ring": "r"}))
        .await
        .ok();
    (server, dir)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_id_that_is_reused_for_another_request_is_refused() {
    let (server, _dir) = external_ring().await;
    let with_id = async |method: &str, id: &str, mut fields: Value| {
        fields["ring"] = json!("r");
        fields["request_id"] = json!(format!("AAAAAAAAAAAAAAAAAAAA{id}=="));
        call(&server, method, fields).await
    };
    let hold = json!({"reason": "one"});
    let first = with_id("Admin/HoldRing", "AQ", hold.clone()).await.ok();
    for (method, fields) in [
        ("Admin/HoldRing", json!({"reason": "two"})),
        ("Admin/PauseRing", hold.clone()),
        ("Admin/DrainNode", json!({"node": "a"})),
        ("Admin/FoundRing", json!({})),
        ("Admin/ConvertRing", json!({"double": true})),
        ("Admin/AdoptRing", json!({})),
        (
            "Admin/MakePlan",
            json!({"changes": [{"drain": {"node": "a"}}]}),
        ),
        ("Mover/ClaimTask", json!({})),
    ] {
        let reply = with_id(method, "AQ", fields).await;
        assert_eq!(reply.reason(), "RequestIdReused", "{method}: {reply:?}");
    }
    let again = with_id("Admin/HoldRing", "AQ", hold).await.ok();
    assert_eq!(again["epoch"], first["epoch"]);

    let claim = async |fields| with_id("Mover/ClaimTask", "Ag", fields).await;
    let task = claim(json!({"mover": "m1", "wait_ms": 4000})).await.ok()["task"].clone();
    assert!(task.is_object(), "{task}");
    assert_eq!(claim(json!({"mover": "m1"})).await.ok()["task"], task);
    assert_eq!(
        claim(json!({"mover": "m2"})).await.reason(),
        "RequestIdReused"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_or_null_field_never_reverses_a_call() {
    let (server, _dir) = external_ring().await;
    let admin = async |method: &str, mut fields: Value| {
        fields["ring"] = json!("r");
        call(&server, &format!("Admin/{method}"), fields).await
    };
    let refused = async |method: &str, fields: Value, field: &str| {
        let reply = admin(method, fields).await;
        assert_eq!(reply.status, 400, "{method}: {reply:?}");
        assert!(
            reply.message().contains(&format!("{field}: ")),
            "{method}: {reply:?}"
        );
    };
    for method in ["HoldRing", "PauseRing"] {
        admin(method, json!({"reason": "incident"})).await.ok();
    }
    for (method, mut fields, field) in [
        ("HoldRing", json!({}), "reason"),
        ("PauseRing", json!({"release": false}), "reason"),
        (
            "CreateRing",
            json!({"external": true, "recover": true}),
            "hash_tags",
        ),
        ("SetAutoRemove", json!({}), "after_ms"),
        ("SetWarmUp", json!({}), "warm_up"),
        ("DiscardRetained", json!({"node": ""}), "node"),
        ("SetWeight", json!({"node": "a"}), "weight"),
        ("SetAvailability", json!({"node": "a"}), "down"),
        ("SetSelfService", json!({}), "allowed"),
        ("UnpinRanges", json!({"node": "a"}), "slots"),
        (
            "MaintainNode",
            json!({"node": "a", "accept": true}),
            "for_ms",
        ),
    ] {
        refused(method, fields.clone(), field).await;
        fields[field] = Value::Null;
        refused(method, fields, field).await;
    }
    for (kind, field) in [("weight", "weight"), ("unpin", "slots")] {
        refused(
            "MakePlan",
            json!({"changes": [{kind: {"node": "a"}}]}),
            field,
        )
        .await;
    }
    refused(
        "MaintainNode",
        json!({"node": "a", "forMs": null}),
        "for_ms",
    )
    .await;
    refused("AdoptRing", json!({"dry_run": null}), "dry_run").await;
    refused("SetWarmUp", json!({"warm_up": {}}), "limit_ms").await;
    let pin = json!({"node": "a", "slots": [{"first": null, "last": 5}]});
    refused("PinRanges", pin, "first").await;
    refused(
        "HoldRing",
        json!({"reason": "x", "release": true}),
        "release",
    )
    .await;

    for (method, state) in [("HoldRing", "held"), ("PauseRing", "paused")] {
        assert!(!admin("GetRing", json!({})).await.ok()[state].is_null());
        admin(method, json!({"release": true})).await.ok();
        assert!(admin("GetRing", json!({})).await.ok()[state].is_null());
    }
    admin("SetWeight", json!({"node": "a", "weight": 0}))
        .await
        .ok();
}
