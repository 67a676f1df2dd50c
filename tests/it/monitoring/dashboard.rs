//! `annulus ui` over HTTP. The page itself is tested in `tests/browser`.

use annulus_tests::{
    cluster::{Cluster, RingPlan, STARTUP_TIMEOUT, Setup, json_u64},
    process::Process,
    wait::until,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

struct Ui {
    process: Process,
    address: String,
    /// The URL path prefix that carries the access token: `/TOKEN/`.
    base: String,
}

fn spawn(cluster: &Cluster, identity: Option<&str>) -> Process {
    let name = format!("ui-{}", fastrand::u64(..));
    let mut process = Process::new(
        &name,
        cluster.binary(),
        cluster.dir(),
        ["ui", "--no-probe", "--stuck-after=1h", "--lag-after=1h"]
            .map(str::to_owned)
            .into(),
    );
    process.set_option("--listen", "127.0.0.1:0");
    process.set_option("--endpoints", &cluster.endpoints.join(","));
    process.set_option("--timeout", "1s");
    if let Some(identity) = identity {
        let files = cluster.pki().tls(identity).files().clone();
        for (flag, file) in [("ca", files.ca), ("cert", files.cert), ("key", files.key)] {
            process.set_option(&format!("--tls-{flag}"), &file.to_string_lossy());
        }
    }
    process.start();
    process
}

impl Ui {
    async fn start(cluster: &Cluster, identity: Option<&str>) -> Self {
        let process = spawn(cluster, identity);
        let url = until(STARTUP_TIMEOUT, "the URL", || async {
            let log = process.log();
            let url = log.lines().find_map(|line| line.strip_prefix("http://"));
            url.map(str::to_owned).ok_or(log)
        })
        .await;
        let (address, base) = url.split_at(url.find('/').expect("a path"));
        Self {
            process,
            address: address.to_owned(),
            base: base.to_owned(),
        }
    }

    async fn request(&self, method: &str, path: &str, host: &str) -> String {
        let mut stream = TcpStream::connect(&self.address).await.expect("connects");
        let request =
            format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("writes");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("reads");
        response
    }

    /// Polls a route until `condition(data, error)` holds, and returns the data.
    async fn wait(&self, route: &str, condition: impl Fn(&Value, &str) -> bool) -> Value {
        let path = format!("{}api/{route}", self.base);
        until(STARTUP_TIMEOUT, route, || async {
            let response = self.request("GET", &path, &self.address).await;
            let (_, body) = response.split_once("\r\n\r\n").expect("a body");
            let mut answer: Value = serde_json::from_str(body).expect("JSON");
            let done = condition(
                &answer["data"],
                answer["error"].as_str().unwrap_or_default(),
            );
            done.then(|| answer["data"].take()).ok_or(response)
        })
        .await
    }

    async fn get(&self, route: &str) -> Value {
        self.wait(route, |_, error| error.is_empty()).await
    }
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

#[tokio::test]
async fn the_dashboard_serves_only_read_requests_with_its_access_token_and_a_loopback_host() {
    let cluster = Cluster::set_up(crate::BINARY, 1, Setup::default());
    let mut ui = Ui::start(&cluster, None).await;
    let other = Ui::start(&cluster, None).await;
    let under = |path| format!("{}{path}", ui.base);
    let mut cases = vec![
        ("GET", under(""), "rebound.example", 403),
        ("GET", under("api/cluster"), "rebound.example", 403),
        ("POST", under("api/cluster"), "localhost", 405),
        ("HEAD", under(""), "localhost", 200),
    ];
    let reads = [
        (under(""), 200),
        (under("app.js"), 200),
        (ui.base.trim_end_matches('/').to_owned(), 307),
        ("/".to_owned(), 403),
        ("/api/cluster".to_owned(), 403),
        (other.base.clone(), 403),
        (under("../mod.rs"), 404),
        (under("api/rings/users/keys/xyz"), 400),
        (under("api/rings/users/plans/-1"), 400),
    ];
    cases.extend(reads.map(|(path, status)| ("GET", path, "localhost:9000", status)));
    for (method, path, host, status) in cases {
        let response = ui.request(method, &path, host).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{method} {host}{path}: {response}"
        );
        assert!(response.contains("content-security-policy: default-src 'self';"));
    }
    let busy = cluster.annulus(&["ui", "--listen", &ui.address]).await;
    busy.ended_with(2, &["cannot listen"]);
    assert!(ui.process.stop().await.success());
}

#[tokio::test]
#[ignore = "slow"]
async fn the_dashboard_api_shows_the_progress_of_a_planned_join() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let ring = RingPlan {
        soak: "1h",
        ..RingPlan::small("users")
    };
    cluster
        .bootstrap_new_ring(ring, &[("n1", "z1"), ("n2", "z2"), ("n3", "z3")])
        .await;
    cluster.add_nodes("users", &[("n4", "z1")]).await;
    let ui = Ui::start(&cluster, None).await;
    let before = ui.get("rings/users/history").await;

    let found = cluster
        .annulus(&["lookup", "users", "a/b", "-o", "json"])
        .await
        .done()
        .json();
    let (slot, owner) = (&found["slot"], &found["replicas"][0]["node"]);
    assert_eq!(ui.get("rings/users/keys/612f62").await["slot"], *slot);
    assert_eq!(
        ui.get(&format!("rings/users/slots/{slot}")).await["replicas"][0],
        *owner
    );
    let layout = ui.get("rings/users/layout").await;
    let run = items(&layout["runs"])
        .iter()
        .rfind(|run| run[0].as_u64() <= slot.as_u64());
    let index = run.and_then(|run| run[1].as_u64()).expect("an owner");
    assert_eq!(layout["nodes"][index as usize]["node"], *owner);
    assert_eq!(layout["checksum"], before[0]["checksum"]);

    let _ = cluster
        .annulus(&["plan", "make", "users", "join", "n4"])
        .await
        .done();
    let id = json_u64(&ui.get("rings/users/plans").await[0]["plan"]);
    let plan = ui.get(&format!("rings/users/plans/{id}")).await;
    assert_eq!(items(&plan["outlook"]["nodes"]).len(), 4);

    let change = cluster.change("join", "users", "n4").await;
    ui.wait("cluster", |data, _| {
        data["rings"][0]["progress"].is_object()
    })
    .await;
    ui.wait("rings/users/layout", |data, _| {
        items(&data["runs"]).iter().any(|run| run[2] == 1)
    })
    .await;
    assert_eq!(
        ui.get(&format!("rings/users/changes/{change}")).await["change"]["node"],
        "n4"
    );
    let after = ui
        .wait("rings/users/history", |data, _| {
            data.to_string().contains("n4 is a member")
        })
        .await;
    assert!(items(&after).ends_with(items(&before)));
    let audit = ui.get("rings/users/audit").await;
    assert!(
        items(&audit["records"])
            .iter()
            .any(|record| record["action"] == "join_node")
    );

    let _client = cluster.client("users").await;
    ui.wait("rings/users/watchers", |data, _| {
        data["adopted"].as_u64() >= Some(1)
    })
    .await;
    ui.wait("rings/missing/layout", |data, error| {
        data.is_null() && error.contains("missing")
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_dashboard_marks_its_data_stale_during_a_control_plane_outage() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster.create_ring(RingPlan::small("users")).await;
    cluster.servers[0].kill().await;
    // With one server down, the next commit must reach both of the others, so the last survivor has it.
    cluster.leader().await;
    cluster.create_ring(RingPlan::small("videos")).await;
    cluster.servers[1].kill().await;

    let ui = Ui::start(&cluster, None).await;
    let stale = |why| move |data: &Value, error: &str| data.is_object() && error.contains(why);
    ui.wait("cluster", stale("no quorum")).await;
    ui.wait("rings/users/layout", stale("no quorum")).await;
    let report = ui.get("check").await;
    assert_eq!(report["status"], "critical");
    // The reachability check is skipped, because there is no leader and the test passes `--no-probe`.
    assert_eq!(report["checks"][3]["status"], "skipped");

    cluster.servers[2].kill().await;
    ui.wait("cluster", stale("no server is reachable")).await;

    cluster.start_servers();
    assert_eq!(ui.get("cluster").await["freshness"]["linearizable"], true);
    assert_eq!(ui.get("rings/users/layout").await["slot_bits"], 5);
}

#[tokio::test]
#[ignore = "slow"]
async fn the_dashboard_shows_only_what_the_role_of_its_certificate_permits() {
    let cluster = Cluster::start_with(crate::BINARY, Setup::secure()).await;
    cluster.create_ring(RingPlan::small("users")).await;

    let mut client = spawn(&cluster, Some("client/app"));
    assert_eq!(
        client.ends(STARTUP_TIMEOUT).await.code(),
        Some(3),
        "{}",
        client.log()
    );

    let operator = Ui::start(&cluster, Some("operator/olga")).await;
    assert_eq!(
        operator.get("rings/users/audit").await["records"][0]["action"],
        "create_ring"
    );

    let viewer = Ui::start(&cluster, Some("viewer/vera")).await;
    assert_eq!(viewer.get("cluster").await["rings"][0]["ring"], "users");
    viewer
        .wait("rings/users/audit", |data, error| {
            data.is_null() && error.contains("operator role")
        })
        .await;
    let _ = cluster
        .annulus(&["access", "revoke", "viewer/vera", "--reason", "test"])
        .await
        .done();
    viewer
        .wait("cluster", |_, error| error.contains("revoked"))
        .await;
}
