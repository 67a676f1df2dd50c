//! Runs the Redis servers and agents of a fixture.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Write},
    net::TcpStream,
    path::Path,
    process::Stdio,
};

use annulus_tests::{cluster::STARTUP_TIMEOUT, ports, wait::until_true};
use tokio::process::{Child, Command};

use crate::fixture::{Fixture, object};

/// The servers, by the names of their nodes.
pub type Servers = BTreeMap<String, Redis>;

/// Starts a server on each recorded RDB file.
pub async fn start_servers(fixture: &Fixture) -> Servers {
    let mut servers = Servers::new();
    for name in fixture.node_names() {
        let redis = Redis::start(&fixture.dir.path().join(format!("{name}-redis"))).await;
        servers.insert(name, redis);
    }
    servers
}

/// Starts the recorded agent of each server.
pub fn start_agents(fixture: &mut Fixture, servers: &Servers) {
    for (name, redis) in servers {
        let mut agent = fixture.node("redis", name);
        agent.set_option("--server", &redis.address);
        fixture.start_node(agent);
    }
}

/// Checks that each key's owner has the recorded value, or none if the key was deleted.
pub async fn assert_keys(fixture: &Fixture, servers: &Servers) {
    let client = fixture.client().await;
    for (key, recorded) in object(&fixture.expected["keys"]) {
        let route = client.lookup(key.as_bytes()).expect("the key has an owner");
        let owner = route.owner().node_id.as_str();
        let found = servers[owner].get(key).expect("read from Redis");
        assert_eq!(found.as_deref(), recorded.as_str(), "{key} on {owner}");
    }
}

/// A `redis-server` that is killed on drop.
pub struct Redis {
    /// Its `HOST:PORT`.
    pub address: String,
    _process: Child,
}

impl Redis {
    /// Starts a server and waits until it has loaded the RDB file in `dir`.
    pub async fn start(dir: &Path) -> Self {
        let port = ports::free().to_string();
        let process = Command::new("redis-server")
            .args(["--bind", "127.0.0.1", "--port", &port, "--save", ""])
            .current_dir(dir)
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("this test needs redis-server 7.0 or later on PATH");
        let redis = Self {
            address: format!("127.0.0.1:{port}"),
            _process: process,
        };
        until_true(STARTUP_TIMEOUT, "Redis to load its RDB file", || {
            redis.get("ready").is_ok()
        })
        .await;
        redis
    }

    /// Reads a value that is one line of text.
    pub fn get(&self, key: &str) -> io::Result<Option<String>> {
        self.call(&format!("GET {key}"))
    }

    /// Runs an inline command whose reply is nil or a bulk string of one line.
    pub fn call(&self, command: &str) -> io::Result<Option<String>> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(STARTUP_TIMEOUT))?;
        stream.write_all(format!("{command}\r\n").as_bytes())?;
        let mut lines = BufReader::new(stream).lines();
        let header = lines.next().transpose()?.unwrap_or_default();
        match header.strip_prefix('$') {
            Some("-1") => Ok(None),
            Some(_) => lines.next().transpose(),
            None => Err(io::Error::other(format!("unexpected reply {header:?}"))),
        }
    }
}
