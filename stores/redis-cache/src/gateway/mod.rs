//! A server that speaks the Redis protocol, so that any Redis client can use a ring.
//!
//! ```text
//!   front             ring, flight              backend
//!   one task per  ->  commands by slot,     ->  batches on shared connections,
//!   client            retries and images        under each server's fence
//! ```
//!
//! It keeps no state that matters, and one thread serves all clients. `docs/internals/gateway.md` has the
//! protocol.

pub(crate) mod backend;
pub(crate) mod budget;
mod commands;
mod config;
pub(crate) mod failure;
pub(crate) mod flight;
mod frames;
mod front;
mod hot_keys;
mod image;
pub mod import;
mod keyspace;
mod metrics;
mod monitor;
mod near;
mod passwords;
pub(crate) mod rename;
pub(crate) mod resp;
mod ring;
mod scripts;
mod stats;
pub(crate) mod steps;
mod symfony;
mod tls;
pub(crate) mod wrapper;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    io,
    net::SocketAddr,
    rc::Rc,
    time::Duration,
};

use annulus_client::Client;
use annulus_daemon::Health;
use annulus_security::tokio_rustls::TlsConnector;
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::{Semaphore, oneshot},
    task::LocalSet,
    time::{Instant, sleep},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::{
    budget::{Budget, Lease},
    commands::Table,
    failure::Failure,
    front::Shared,
    metrics::Metrics,
    ring::Ring,
    scripts::Scripts,
    tls::Reloading,
};
pub use self::{
    config::{GatewayConfig, GatewayError},
    passwords::Passwords,
};
use crate::RedisTls;

const READINESS_INTERVAL: Duration = Duration::from_millis(200);
/// The connections that may wait to be accepted, as when all clients reconnect at once.
const BACKLOG: u32 = 4_096;

/// What all connections to clients and servers share.
pub(crate) struct Context {
    /// The template of the servers' URLs. It may hold a password, so never log it.
    url: String,
    server_tls: RedisTls,
    connector: Option<RefCell<Reloading<TlsConnector>>>,
    timeout: Duration,
    pub budget: Rc<Budget>,
    /// The memory for the images of large keys, in MiB.
    large_images: std::sync::Arc<Semaphore>,
    metrics: Metrics,
    table: RefCell<Table>,
    /// Whether any server has had a valid fence, which shows that the settings are right.
    has_seen_fence: Cell<bool>,
    /// The Redis and Valkey versions whose commands are in `table`.
    versions: RefCell<BTreeSet<(String, String)>>,
}

impl Context {
    pub(crate) fn new(
        config: &GatewayConfig,
        connector: Option<Reloading<TlsConnector>>,
        metrics: Metrics,
    ) -> Rc<Self> {
        let budget = Budget {
            max_message: config.max_message,
            limit: config.max_buffers,
            used: metrics.buffer_bytes.clone(),
        };
        Rc::new(Self {
            url: config.server_url.clone(),
            server_tls: config.server_tls.clone(),
            connector: connector.map(RefCell::new),
            timeout: config.timeout,
            budget: budget.into(),
            large_images: Semaphore::new(flight::CARRIED_MIB).into(),
            metrics,
            table: RefCell::default(),
            has_seen_fence: Cell::new(false),
            versions: RefCell::default(),
        })
    }
}

/// A running gateway. It stops when dropped; [`Gateway::shutdown`] also waits.
#[derive(Debug)]
pub struct Gateway {
    address: SocketAddr,
    health: Health,
    metrics: Metrics,
    clients: Vec<Client>,
    stop: DropGuard,
    /// Closed when the thread ends.
    ended: oneshot::Receiver<()>,
    /// The probes outlast the clients.
    _probes: DropGuard,
}

impl Gateway {
    /// Listens, and serves clients on a thread of its own.
    ///
    /// # Errors
    /// [`GatewayError`].
    pub fn start(config: GatewayConfig) -> Result<Self, GatewayError> {
        config.check_listener()?;
        let (acceptor, connector) = (config.acceptor()?, config.connector()?);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.map_err(GatewayError::Thread)?;
        let bound = {
            let _entered = runtime.enter();
            bind(config.listen)
        };
        let (listener, address) = match bound {
            Ok(bound) => bound,
            Err(source) => {
                runtime.shutdown_background();
                return Err(GatewayError::Listen {
                    address: config.listen,
                    source,
                });
            }
        };
        let (stop, probes) = (CancellationToken::new(), CancellationToken::new());
        let (health, metrics) = (Health::new(probes.clone()), Metrics::default());
        let (running, ended) = oneshot::channel::<()>();
        let clients = std::iter::once(&config.ring).chain(config.databases.values());
        let gateway = Self {
            address,
            health: health.clone(),
            metrics: metrics.clone(),
            clients: clients.cloned().collect(),
            stop: stop.clone().drop_guard(),
            ended,
            _probes: probes.drop_guard(),
        };
        let serve = move || {
            let shared = share(&config, Context::new(&config, connector, metrics));
            let tasks = LocalSet::new();
            tasks.spawn_local(passwords::reload(shared.clone()));
            for ring in &shared.rings {
                tasks.spawn_local(monitor::run(ring.clone()));
            }
            tasks.spawn_local(report_readiness(shared.clone(), health));
            let listening = front::listen(listener, acceptor, shared, config.max_clients, stop);
            tasks.block_on(&runtime, listening);
            drop((tasks, running));
        };
        let thread = std::thread::Builder::new().name("gateway".into());
        thread.spawn(serve).map_err(GatewayError::Thread)?;
        Ok(gateway)
    }

    /// The address on which it listens for clients.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves `/metrics`, `/livez` and `/readyz` on `listener` until the gateway has stopped. Call it within
    /// a tokio runtime.
    pub fn serve_metrics(&self, listener: TcpListener) {
        let registry = std::sync::Arc::new(self.metrics.registry(self.clients.clone()));
        annulus_daemon::http::serve(listener, &self.health, move || {
            let mut page = String::new();
            // Writing to a string cannot fail.
            let _ = prometheus_client::encoding::text::encode(&mut page, &registry);
            page
        });
    }

    /// Waits until the gateway has failed. The process should then exit.
    pub async fn ended(&mut self) {
        if !self.ended.is_terminated() {
            drop((&mut self.ended).await);
        }
    }

    /// Stops accepting clients, and waits up to 10 s until the requests that have arrived are answered.
    pub async fn shutdown(mut self) {
        self.health.begin_stop();
        self.stop.token().cancel();
        self.ended().await;
    }
}

fn bind(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    let address = socket.local_addr()?;
    Ok((socket.listen(BACKLOG)?, address))
}

fn share(config: &GatewayConfig, context: Rc<Context>) -> Rc<Shared> {
    let mut rings = Vec::<Rc<Ring>>::new();
    let numbered = (config.databases.iter()).map(|(number, client)| (*number, client));
    // Numbers with the same ring share its connections and its near cache.
    let databases = numbered.chain([(0, &config.ring)]).map(|(number, client)| {
        let known = rings
            .iter()
            .position(|ring| ring.client.ring() == client.ring());
        let at = known.unwrap_or_else(|| {
            rings.push(Ring::new(context.clone(), client.clone(), config).into());
            rings.len() - 1
        });
        (number, rings[at].clone())
    });
    let single = config
        .password
        .as_deref()
        .map(|password| Passwords::of(&[password]));
    Rc::new(Shared {
        databases: databases.collect(),
        rings,
        context,
        scripts: Scripts::new(config.strict_scripts).into(),
        shows_policy: config.symfony_tags && config.strict_scripts,
        passwords: config.passwords.clone().or(single).map(RefCell::new),
        starting_until: Instant::now() + config.timeout,
    })
}

/// Readiness depends only on database 0, and is never lost to a dead server: every other gateway would be
/// unready too.
async fn report_readiness(shared: Rc<Shared>, health: Health) {
    let (lease, ring) = (
        Lease::new(shared.context.budget.clone()),
        &shared.databases[&0],
    );
    let (is_ready, mut logged) = (|| shared.context.has_seen_fence.get(), None);
    loop {
        // This also updates the metrics, and closes the connections to removed nodes.
        shared.rings.iter().for_each(|ring| drop(ring.view()));
        if !is_ready()
            && let Err(Failure::Unavailable(reason)) = ring.connect(&lease, is_ready).await
            && Instant::now() >= shared.starting_until
            && logged.replace(reason.clone()).as_ref() != Some(&reason)
        {
            tracing::warn!(reason, "the gateway is not ready");
        }
        health.set_ready(match (ring.view().is_ok(), is_ready()) {
            (false, _) => Err("no snapshot of the ring has arrived"),
            _ if ring.is_locked_out.get() => {
                Err("the Redis servers reject the gateway; see its log")
            }
            (_, false) => Err("no Redis server serves the ring; see the gateway's log"),
            _ => Ok(()),
        });
        sleep(READINESS_INTERVAL).await;
    }
}
