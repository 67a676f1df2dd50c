//! Probes the Redis address that is published to clients, when the agent itself uses another one.

use std::{io, time::Duration};

use annulus_ring::Endpoint;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{server::Server, store::RedisStore};

const TIMEOUT: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REPLY_BYTES: u64 = 8_192;

#[derive(Debug)]
pub(crate) struct Probe {
    service: Endpoint,
    plaintext: bool,
}

impl Probe {
    /// `None` if `service` is the server's own address, which every health check uses.
    pub(crate) fn new(service: Endpoint, server: &Server) -> Option<Self> {
        let is_own = server.host_and_port().is_some_and(|(host, port)| {
            [format!("{host}:{port}"), format!("[{host}]:{port}")]
                .iter()
                .any(|own| own == service.as_str())
        });
        (!is_own).then(|| Self {
            service,
            plaintext: !server.uses_tls(),
        })
    }

    /// Reports the result as a warning only: clients may reach an address that this host cannot.
    pub(crate) async fn run(self, store: RedisStore) {
        loop {
            let run = store.problems().run();
            let problem = self.problem(run).await;
            let pause = problem.as_ref().map_or(INTERVAL, |_| RETRY_INTERVAL);
            store.problems().set_unreachable(problem);
            sleep(pause).await;
        }
    }

    /// `run` is the `run_id` of the agent's server.
    pub(crate) async fn problem(&self, run: Option<String>) -> Option<String> {
        let connected = timeout(TIMEOUT, TcpStream::connect(self.service.as_str())).await;
        let what = match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Err(error) => format!(
                "does not accept connections ({error}); make Redis listen there with its bind setting, or publish another address"
            ),
            Ok(stream) if self.plaintext => {
                timeout(TIMEOUT, ask(stream, &run?)).await.ok()??.to_owned()
            }
            Ok(_) => return None,
        };
        Some(format!("the service address {} {what}", self.service))
    }
}

/// Sends no password, because the network to this address may be less trusted than the agent's own.
async fn ask(mut stream: TcpStream, run: &str) -> Option<&'static str> {
    stream.write_all(b"INFO server\r\n").await.ok()?;
    let mut lines = BufReader::new(stream.take(MAX_REPLY_BYTES)).lines();
    let first = lines.next_line().await.ok()??;
    if first.starts_with("-DENIED") {
        return Some(
            "refuses clients in protected mode; give Redis a password or turn that mode off",
        );
    }
    first.strip_prefix('$')?;
    loop {
        if let Some(other) = lines.next_line().await.ok()??.strip_prefix("run_id:") {
            return (other != run)
                .then_some("leads to another Redis server; publish this node's own");
        }
    }
}
