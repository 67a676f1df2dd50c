//! `annulus redis serve`: puts existing Redis servers behind a cache ring, using only the CLI.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    process::Stdio,
};

use annulus_ring::Epoch;
use annulus_tests::{
    cluster::{Cluster, STARTUP_TIMEOUT},
    ports,
    process::Process,
    wait::until,
};
use tokio::process::{Child, Command};

pub const RING: &str = "cache";
const KEYS: usize = 200;

/// A `redis-server` without persistence, and its agent.
pub struct RedisNode {
    address: String,
    pub agent: Process,
    _server: Child,
}

/// Sends one inline Redis command and returns the reply, without the length header of a bulk string.
pub fn ask(address: &str, command: &str) -> Result<String, std::io::Error> {
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(format!("{command}\r\n").as_bytes())?;
    let mut lines = BufReader::new(stream).lines();
    let mut next = || lines.next().unwrap_or_else(|| Ok(String::new()));
    let first = next()?;
    match first.strip_prefix('$') {
        Some("-1") => Ok("(none)".to_owned()),
        Some(_) => next(),
        None => Ok(first),
    }
}

/// Starts a Redis server and its agent.
pub async fn start(cluster: &Cluster, node: &str) -> RedisNode {
    let port = ports::free().to_string();
    let server = Command::new("redis-server")
        .args(["--bind", "127.0.0.1", "--save", "", "--appendonly", "no"])
        .args(["--port", &port])
        .current_dir(cluster.dir())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .expect("this test needs redis-server");
    let address = format!("127.0.0.1:{port}");
    until(STARTUP_TIMEOUT, "redis-server to answer", || async {
        match ask(&address, "PING") {
            Ok(answer) if answer == "+PONG" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let data_dir = cluster.dir().join(node).display().to_string();
    let (listen, control) = (ports::free_endpoint(), cluster.endpoints.join(","));
    let args = [
        ["redis", "serve"],
        ["--ring", RING],
        ["--node", node],
        ["--zone", "z1"],
        ["--server", &address],
        ["--listen", &listen],
        ["--data-dir", &data_dir],
        ["--endpoints", &control],
    ];
    let args = args.concat().into_iter().map(str::to_owned).collect();
    let mut agent = Process::new(node, cluster.binary(), cluster.dir(), args);
    agent.start();
    RedisNode {
        address,
        agent,
        _server: server,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn existing_redis_servers_form_a_cache_ring_and_keep_their_keys_through_a_join() {
    let cluster = Cluster::start(crate::BINARY).await;
    let mut nodes = BTreeMap::new();
    for node in ["n1", "n2", "n3"] {
        let beside = start(&cluster, node).await;
        nodes.insert(node.to_owned(), beside);
    }
    let create = ["ring", "create", RING, "--kind", "cache", "--rf", "1"];
    let more = ["--slot-bits", "5", "--warm-up", "1m"];
    let _ = cluster.annulus(&[&create[..], &more].concat()).await.done();
    cluster.registered(RING, &["n1", "n2", "n3"]).await;
    let _ = cluster
        .annulus(&["ring", "bootstrap", RING, "n1", "n2"])
        .await
        .done();
    cluster.adopted(RING).await;

    let client = cluster.client(RING).await;
    let server_of = |key: &str| {
        let owner = client.lookup(key.as_bytes()).expect("it is founded");
        let owner = owner.owner().node_id.to_string();
        (nodes[&owner].address.clone(), owner)
    };
    for at in 0..KEYS {
        let (address, _) = server_of(&format!("key{at}"));
        let set = ask(&address, &format!("SET key{at} value{at} EX 3600"));
        assert_eq!(set.expect("the server is there"), "+OK");
    }
    let _ = cluster.annulus(&["node", "join", RING, "n3"]).await.done();
    let epoch = cluster.epoch(RING).await;
    let before = Epoch(epoch - 1);
    let heard = client.wait_newer_than(before, STARTUP_TIMEOUT).await;
    heard.expect("the client hears of it");
    let mut moved = 0;
    for at in 0..KEYS {
        let (address, owner) = server_of(&format!("key{at}"));
        let found = ask(&address, &format!("GET key{at}")).expect("the server is there");
        assert_eq!(found, format!("value{at}"), "key{at} at {owner}");
        moved += usize::from(owner == "n3");
    }
    println!("{moved} of {KEYS} entries moved to n3");
    assert!(moved > KEYS / 10, "n3 took no share");
    for beside in nodes.values_mut() {
        assert!(
            beside.agent.stop().await.success(),
            "{}",
            beside.agent.tail()
        );
    }
}
