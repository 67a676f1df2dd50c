//! Checks that a new client could connect, which the agent's own open connections do not show.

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
const TLS_ALERT: u8 = 21;

/// Reports the result as a warning only. Connected clients still work, and clients may reach an address
/// that this host cannot.
pub(crate) async fn watch(store: RedisStore, service: Option<Probe>) {
    loop {
        let dialing = store.clone();
        let dialed = tokio::task::spawn_blocking(move || dialing.server().dial()).await;
        let mut problem = dialed
            .ok()
            .and_then(Result::err)
            .map(|error| error.to_string());
        if let Some(service) = service.as_ref().filter(|_| problem.is_none()) {
            let run = store.problems().run();
            problem = service.problem(run).await;
        }
        let pause = problem.as_ref().map_or(INTERVAL, |_| RETRY_INTERVAL);
        store.problems().set_unreachable(problem);
        sleep(pause).await;
    }
}

/// Probes the address that is published to clients.
#[derive(Debug)]
pub(crate) struct Probe {
    service: Endpoint,
    plaintext: bool,
}

impl Probe {
    /// `None` if `service` is the address that the agent uses.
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
    let mut reply = BufReader::new(stream.take(MAX_REPLY_BYTES));
    // A proxy that adds TLS sends an alert, or nothing.
    if !matches!(
        reply.fill_buf().await.ok()?.first()?,
        b'$' | b'-' | &TLS_ALERT
    ) {
        return Some(
            "does not speak the Redis protocol; publish the address of this node's server",
        );
    }
    let mut lines = reply.lines();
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
