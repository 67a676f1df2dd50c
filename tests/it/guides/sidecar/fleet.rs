//! Example services with sidecars, and a real HAProxy in front of them.

use std::{
    fs::{self, File},
    io::{Read, Write},
    net::TcpStream,
    path::PathBuf,
};

use annulus_tests::{
    cluster::{Cluster, STARTUP_TIMEOUT},
    command::CommandOutput,
    ports,
    process::{HOOK_SECRET, Process},
    wait::until_true,
};
use serde_json::Value;
use tokio::process::{Child, Command};

pub const RING: &str = "sessions";
const EXAMPLE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../stores/sidecar/examples/counter.py"
);

pub async fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster
        .annulus(&Vec::from_iter(line.split_whitespace()))
        .await
}

pub fn daemon(cluster: &Cluster, name: &str, line: &str) -> Process {
    let args = line.split_whitespace().map(str::to_owned).collect();
    let mut process = Process::new(name, cluster.binary(), cluster.dir(), args);
    process.set_option("--endpoints", &cluster.endpoints.join(","));
    process
}

pub fn request(port: u16, line: &str, key: &str) -> Result<Value, String> {
    let mut response = String::new();
    TcpStream::connect(("127.0.0.1", port))
        .and_then(|mut stream| {
            stream.set_read_timeout(Some(STARTUP_TIMEOUT))?;
            stream.write_all(format!("{line} HTTP/1.0\r\nX-Key: {key}\r\n\r\n").as_bytes())?;
            stream.read_to_string(&mut response)
        })
        .map_err(|error| error.to_string())?;
    let body = response.split_once("\r\n\r\n").map_or("", |parts| parts.1);
    serde_json::from_str(body).map_err(|_| response.clone())
}

pub struct Node {
    pub port: u16,
    pub agent: Process,
    pub service: Option<Child>,
    log: PathBuf,
}

impl Node {
    pub fn start(cluster: &Cluster, name: &str, flags: &str) -> Self {
        let port = ports::free();
        let line = format!(
            "agent --ring {RING} --node {name} --zone z1 --service 127.0.0.1:{port} --health /health {flags}"
        );
        let mut agent = daemon(cluster, name, &line);
        agent.set_option("--data-dir", &cluster.dir().join(name).to_string_lossy());
        agent.start();
        let log = cluster.dir().join(format!("{name}-service.log"));
        let mut node = Self {
            port,
            agent,
            service: None,
            log,
        };
        node.start_service();
        node
    }

    /// Starts the example service with an empty log, which resets the count of hook calls.
    pub fn start_service(&mut self) {
        let service = Command::new("python3")
            .args([EXAMPLE, &self.port.to_string()])
            .env("ANNULUS_HOOK_SECRET", HOOK_SECRET)
            .stderr(File::create(&self.log).expect("a writable log"))
            .kill_on_drop(true)
            .spawn();
        self.service = Some(service.expect("this test needs python3"));
    }

    pub fn calls(&self, hook: &str) -> usize {
        let log = fs::read_to_string(&self.log).expect("a readable log");
        log.matches(&format!("POST /annulus/{hook} ")).count()
    }
}

pub struct Proxy {
    pub port: u16,
    pub sync: Process,
    probes: String,
    command: Command,
    haproxy: Child,
    _dir: tempfile::TempDir,
}

impl Proxy {
    pub async fn start(cluster: &Cluster) -> Self {
        let (port, dir) = (ports::free(), tempfile::tempdir().expect("a directory"));
        let target = format!("{RING} --dir {}", dir.path().display());
        let config = run(
            cluster,
            &format!("haproxy config {target} --bind 127.0.0.1:{port}"),
        )
        .await;
        fs::write(dir.path().join("main.cfg"), config.done().stdout).expect("a writable file");
        let mut command = Command::new("haproxy");
        command
            .args([
                "-q",
                "-n",
                "100",
                "-f",
                "main.cfg",
                "-f",
                &format!("annulus-{RING}.cfg"),
            ])
            .current_dir(&dir)
            .kill_on_drop(true);
        let haproxy = command.spawn().expect("this test needs haproxy");
        let mut sync = daemon(cluster, "sync", &format!("haproxy sync {target}"));
        let probes = ports::free_endpoint();
        sync.set_option("--probes", &probes);
        sync.start();
        until_true(STARTUP_TIMEOUT, "the first sync", || {
            sync.log().contains("is up to date")
        })
        .await;
        Self {
            port,
            sync,
            probes,
            command,
            haproxy,
            _dir: dir,
        }
    }

    pub fn is_ready(&self) -> bool {
        let page = crate::cli::daemons::get(&self.probes, "/readyz");
        page.is_ok_and(|page| page.split(' ').nth(1) == Some("200"))
    }

    pub async fn restart(&mut self) {
        self.haproxy.kill().await.expect("HAProxy is running");
        self.haproxy = self.command.spawn().expect("HAProxy starts");
        until_true(STARTUP_TIMEOUT, "HAProxy to listen", || {
            TcpStream::connect(("127.0.0.1", self.port)).is_ok()
        })
        .await;
    }
}
