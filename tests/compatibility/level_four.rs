//! The current code uses the saved views, vouches and Redis fences that 0.3.0 wrote at feature level 4.

use std::{fs, net::TcpListener};

use annulus_client::Client;
use annulus_kv::KvClient;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, STARTUP_TIMEOUT},
    wait::{until, until_true},
};
use tempfile::TempDir;

use crate::{
    fixture::{Fixture, object, text},
    redis::{self, Redis},
};

/// Waits for the recorded ports of `format-4/outage`, and keeps other tests and test processes off them until
/// the listener is dropped. A node uses its saved view only at the address in that view.
async fn reserve_outage_ports() -> TcpListener {
    until(CHANGE_TIMEOUT, "ports 11440 to 11444", || async {
        let bind = |port: u16| {
            TcpListener::bind(("127.0.0.1", port)).map_err(|error| format!("{port}: {error}"))
        };
        let lock = bind(11_440)?;
        (11_441..=11_444)
            .try_for_each(|port| bind(port).map(drop))
            .map(|()| lock)
    })
    .await
}

fn start_at_recorded_address(fixture: &mut Fixture, name: &str) {
    let mut node = fixture.node("kv", name);
    node.set_option("--listen", text(&fixture.expected["addresses"][name]));
    fixture.start_node(node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn upgraded_nodes_serve_every_key_from_their_saved_views_without_a_server() {
    let mut fixture = Fixture::open("format-4/outage");
    let _ports = reserve_outage_ports().await;
    for name in fixture.node_names() {
        start_at_recorded_address(&mut fixture, &name);
    }
    let client = Client::builder(fixture.ring())
        .file(fixture.dir.path().join("client/export.snapshot"))
        .connect_lazy()
        .expect("open the export");
    let kv = KvClient::new(client);
    fixture.assert_kv_keys_through(&kv).await;
    until(STARTUP_TIMEOUT, "a write without a server", || async {
        kv.put(b"new", "value")
            .await
            .map_err(|error| error.to_string())
    })
    .await;

    fixture.server.start();
    fixture.assert_checksums().await;
    fixture.wait_for_nodes().await;
    fixture.assert_kv_keys().await;
}

/// n4 never runs in this test, so only the recorded vouch can make n1 wait for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_recorded_vouch_holds_a_node_back_until_its_removed_peer_is_confirmed_stopped() {
    let mut fixture = Fixture::open("format-4/outage");
    let _ports = reserve_outage_ports().await;
    fixture.server.start();
    let ring = fixture.ring().to_owned();
    // These two hear from the leader before the removal, which settles their vouches.
    for name in ["n2", "n3"] {
        start_at_recorded_address(&mut fixture, name);
    }
    // A slot of n1 or n4 serves again only after both have followed the leader's instruction to fail it over.
    fixture.assert_kv_keys().await;
    let remove = [
        "node",
        "remove",
        &ring,
        "n4",
        "--dead",
        "--stopped=test",
        "--detach",
        "-o",
        "json",
    ];
    let removal = fixture.annulus(&remove).await.json();

    start_at_recorded_address(&mut fixture, "n1");
    let remedy = format!("annulus node confirm-stopped {ring} n1");
    until(STARTUP_TIMEOUT, "n1 to report its vouch", || async {
        let status = fixture.query(&["status", &ring]).await.to_string();
        status.contains(&remedy).then_some(()).ok_or(status)
    })
    .await;
    let confirm = ["node", "confirm-stopped", &ring, "n1"];
    let _ = fixture.annulus(&confirm).await.done();
    fixture.wait_for_change(text(&removal["change_id"])).await;
    fixture.assert_kv_keys().await;
}

/// Makes a node's fence and its file `fenced` name the running server in place of the recorded process, as
/// if Redis had kept running while its agent was upgraded.
fn hide_restart(fixture: &Fixture, name: &str, server: &Redis) {
    let script = "local info, fence = redis.call('INFO'), KEYS[1] \
        local run, replid = info:match('run_id:(%x+)'), info:match('master_replid:(%x+)') \
        local head = redis.call('HGET', fence, 'head'):gsub('^%x+ %x+', run .. ' ' .. replid) \
        redis.call('HSET', fence, 'run', run, 'replid', replid, 'head', head) \
        return run";
    let reply = server.call(&format!("EVAL \"{script}\" 1 annulus:fence"));
    let run = reply.unwrap().expect("a run ID");
    let marker = fixture.dir.path().join(name).join("fenced");
    let recorded = fs::read_to_string(&marker).unwrap();
    // This drops the trailing checksum, which is optional.
    let (_, place) = recorded.trim_end().split_once(' ').unwrap();
    let place = place.replace(text(&fixture.expected["servers"][name]), &server.address);
    fs::write(marker, format!("{run} {place}")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn redis_agents_upgraded_during_a_join_keep_their_fences_and_move_every_key() {
    let mut fixture = Fixture::start("format-4/redis-move").await;
    fixture.assert_checksums().await;
    assert_eq!(fixture.show().await["transition"]["step_name"], "copying");
    let servers = redis::start_servers(&fixture).await;
    for (name, server) in &servers {
        hide_restart(&fixture, name, server);
    }
    redis::start_agents(&mut fixture, &servers);
    fixture
        .wait_for_change(text(&fixture.expected["join"]))
        .await;
    fixture.wait_for_nodes().await;
    redis::assert_keys(&fixture, &servers).await;
    // A purge of n3 would lose no key, because the leader would repeat the copy.
    for agent in &fixture.nodes {
        assert!(!agent.log().contains("purged entries"), "{}", agent.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn redis_servers_restarted_during_a_join_are_purged_and_the_join_finishes() {
    let mut fixture = Fixture::start("format-4/redis-move").await;
    let servers = redis::start_servers(&fixture).await;
    redis::assert_keys(&fixture, &servers).await;
    redis::start_agents(&mut fixture, &servers);
    fixture
        .wait_for_change(text(&fixture.expected["join"]))
        .await;
    fixture.wait_for_nodes().await;
    for (name, server) in &servers {
        for key in object(&fixture.expected["keys"]).keys() {
            assert_eq!(server.get(key).unwrap(), None, "{key} on {name}");
        }
    }
    for agent in &fixture.nodes {
        assert!(agent.log().contains("purged entries"), "{}", agent.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn an_upgraded_redis_agent_remembers_its_server_and_spares_the_keys_of_another() {
    let mut fixture = Fixture::start("format-4/redis-move").await;
    let dir = TempDir::new().unwrap();
    let other = Redis::start(dir.path()).await;
    other.call("SET foreign value GET").unwrap();
    let mut agent = fixture.node("redis", "n1");
    agent.set_option("--server", &other.address);
    fixture.start_node(agent);
    let remedy = format!(
        "go back to redis://{}",
        text(&fixture.expected["servers"]["n1"])
    );
    until_true(STARTUP_TIMEOUT, "n1 to name its recorded server", || {
        fixture.nodes[0].log().contains(&remedy)
    })
    .await;
    assert_eq!(other.get("foreign").unwrap().as_deref(), Some("value"));
}
