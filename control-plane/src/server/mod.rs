//! Starts a server from its configuration, and shuts it down in order.

mod health;
mod membership;
mod metrics;

use std::{future::Future, io, net::SocketAddr, sync::Arc, time::Duration};

use annulus_daemon::{HEALTH_SERVICE, Health};
use annulus_proto::{
    MAX_MESSAGE_BYTES,
    v1::{self, admin_server::AdminServer, link_server::LinkServer, mover_server::MoverServer},
};
use annulus_publish::{Publisher, Services};
use annulus_ring::Endpoint;
use annulus_security::{Gate, Role, Tls};
use futures::{FutureExt, Stream, future::BoxFuture};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    sync::watch,
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;
use tonic::{
    Request,
    service::{Routes, interceptor::InterceptedService},
    transport::server::Connected,
};

use self::metrics::Metrics;
use crate::{
    api::{
        admin::{Admin, mover::Mover},
        agent::Link,
        cluster_id, json, long_lists, publish, security,
    },
    config::{Config, ConfigError},
    context::{
        Context, clock::Clock, confirmer::Confirmer, counters::Counters, manifests::Manifests,
        marks::Marks, recovery::Recoveries, streams::ControlStreams, view::TotalsCache,
    },
    leader::{confirm, reconcile},
    raft::{self, Dial, Node, NodeConfig, Storage, WallClock},
};

/// How long a stopping leader waits for its successor to be elected.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long open calls may take to end once the server stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// After a task dies, how long to wait for a Raft failure to report as the root cause.
const ROOT_CAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the gRPC services on some source of connections, until the server stops.
type Transport = Box<dyn FnOnce(Services, &Context) -> BoxFuture<'static, ()> + Send>;

/// Announces how the server ended.
type Ending = watch::Sender<Option<Ended>>;

/// A server's network, storage and clock, which a simulation can replace.
#[derive(Clone, Debug)]
pub struct Wiring {
    /// Makes channels to the other servers.
    pub dial: Dial,
    /// Where the Raft log is stored; by default in the configuration's `data_dir`.
    pub storage: Option<Storage>,
    /// The clock that timestamps log entries.
    pub wall_clock: WallClock,
    /// See [`NodeConfig::max_log_bytes`].
    pub max_log_bytes: usize,
}

impl Default for Wiring {
    fn default() -> Self {
        Self {
            dial: Dial::tcp(),
            storage: None,
            wall_clock: WallClock::system(),
            max_log_bytes: NodeConfig::DEFAULT_MAX_LOG_BYTES,
        }
    }
}

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The server cannot listen on an address.
    #[error("cannot listen on {address}: {source}; free the address or choose another")]
    Listen {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// Raft cannot start, usually because its log cannot be opened.
    #[error(transparent)]
    Raft(#[from] raft::StartError),
    /// The TLS files are unreadable or do not suit this server.
    #[error(transparent)]
    Tls(#[from] annulus_security::Error),
    /// [`Server::start_on`] was given TLS settings.
    #[error("TLS is not supported on a custom transport; use `Server::start`")]
    TlsNeedsTcp,
}

/// How a server ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The server was asked to stop.
    Stopped,
    /// Raft, its storage or a core task failed permanently. The process must log this reason last and
    /// exit with a nonzero status, so that a supervisor restarts it.
    Failed(String),
}

/// One running control-plane server.
#[derive(Debug)]
pub struct Server {
    local_addr: SocketAddr,
    metrics_addr: Option<SocketAddr>,
    context: Arc<Context>,
    metrics: Arc<Metrics>,
    ended: watch::Receiver<Option<Ended>>,
    health: Health,
    tasks: Vec<JoinHandle<()>>,
}

impl Server {
    /// Starts a server on TCP. A server that belongs to no cluster yet waits to be initialized.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::listen(config).boxed()
    }

    async fn listen(config: Config) -> Result<Self, StartError> {
        config.validate()?;
        let address = config.listen;
        let listen = |source| StartError::Listen { address, source };
        let listener = TcpListener::bind(address).await.map_err(listen)?;
        let local_addr = listener.local_addr().map_err(listen)?;
        let incoming = annulus_publish::incoming(listener).map_err(listen)?;
        let gate = load_gate(&config, &config.endpoint(local_addr)?)?;
        let wiring = Wiring {
            dial: gate.tls().cloned().map_or_else(Dial::tcp, Dial::tls),
            ..Wiring::default()
        };
        let transport: Transport = Box::new(|mut services, context| {
            services.http = Some(json::service(services.grpc.clone(), context));
            annulus_publish::serve_gated(services, incoming, &context.gate, context.stop.clone())
        });
        Self::start_boxed(config, wiring, gate, transport, local_addr).await
    }

    /// Starts a server on connections that come from elsewhere, such as a simulated network.
    /// `local_addr` is the address that they were made to. TLS and JSON are not supported.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start_on<I, IO>(
        config: Config,
        wiring: Wiring,
        incoming: I,
        local_addr: SocketAddr,
    ) -> Result<Self, StartError>
    where
        I: Stream<Item = io::Result<IO>> + Send + 'static,
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        if config.tls_files()?.is_some() {
            return Err(StartError::TlsNeedsTcp);
        }
        let transport: Transport = Box::new(|services, context| {
            annulus_publish::serve(services, incoming, context.stop.clone()).boxed()
        });
        Self::start_boxed(config, wiring, Gate::default(), transport, local_addr).await
    }

    /// Boxed, so that callers of the generic [`Self::start_on`] do not compile the server again.
    #[inline(never)]
    fn start_boxed(
        config: Config,
        wiring: Wiring,
        gate: Gate,
        transport: Transport,
        local_addr: SocketAddr,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::assemble(config, wiring, gate, transport, local_addr).boxed()
    }

    async fn assemble(
        config: Config,
        wiring: Wiring,
        gate: Gate,
        transport: Transport,
        local_addr: SocketAddr,
    ) -> Result<Self, StartError> {
        config.validate()?;
        let endpoint = config.endpoint(local_addr)?;
        let storage = wiring
            .storage
            .unwrap_or_else(|| Storage::Directory(config.data_dir.clone()));
        let node = Node::start(NodeConfig {
            dial: wiring.dial.clone(),
            wall_clock: wiring.wall_clock,
            max_log_bytes: wiring.max_log_bytes,
            snapshot_every: config.log.snapshot_every.get(),
            keep_log: config.log.keep_entries.get(),
            timing: config.raft.timing(),
            ..NodeConfig::new(config.server_id.get(), storage)
        })
        .await?;
        if !node.standing().initialised()
            && let Err(error) = config.check_initial_address(&endpoint)
        {
            node.shutdown().await;
            return Err(error.into());
        }
        let stop = CancellationToken::new();
        let publisher = Publisher::new(config.publishing(), stop.clone());
        let context = Arc::new(Context {
            endpoint,
            node,
            dial: wiring.dial,
            clock: Clock::start(),
            streams: Arc::new(ControlStreams::new(config.link.fresh_ms.get().into())),
            manifests: Manifests::default(),
            totals: TotalsCache::default(),
            recoveries: Recoveries::default(),
            confirmer: Confirmer::default(),
            marks: Marks::default(),
            counters: Counters::default(),
            gate,
            publisher,
            stop,
            config,
        });
        let metrics = Arc::new(Metrics::new(&context));
        security::apply_revocations(&context);
        let (ending, ended) = watch::channel(None);
        let health = Health::new(context.stop.clone());
        let mut tasks = Vec::new();
        let metrics_addr = match context.config.metrics_listen {
            Some(address) => {
                let (metrics, context) = (Arc::clone(&metrics), Arc::clone(&context));
                let text = move || metrics.text(&context);
                let listen = |source| StartError::Listen { address, source };
                let listener = TcpListener::bind(address).await.map_err(listen)?;
                let bound = listener.local_addr().map_err(listen)?;
                tasks.push(annulus_daemon::http::serve(listener, &health, text));
                Some(bound)
            }
            None => None,
        };
        let readiness = health::run(context.clone(), health.clone());
        let listener = serve(context.clone(), health.clone(), transport);
        let comparing = raft::compare::run(context.node.clone()).boxed();
        let comparing = context.stop.clone().run_until_cancelled_owned(comparing);
        let membership = membership::run(context.clone()).boxed();
        let membership = context.stop.clone().run_until_cancelled_owned(membership);
        tasks.extend([
            health.spawn("readiness", readiness),
            health.spawn("gRPC listener", listener),
            health.spawn("publisher", publish::run(context.clone())),
            health.spawn("reconciler", reconcile::run(context.clone())),
            health.spawn("leadership confirmation", confirm::run(context.clone())),
            health.spawn("state comparison", comparing.map(drop)),
            health.spawn("Raft membership", membership.map(drop)),
            tokio::spawn(supervise(context.clone(), health.clone(), ending)),
        ]);
        tracing::info!(
            server = context.config.server_id, listen = %local_addr,
            endpoint = %context.endpoint, "server started"
        );
        Ok(Self {
            local_addr,
            metrics_addr,
            context,
            metrics,
            ended,
            health,
            tasks,
        })
    }

    /// The address that the gRPC listener is bound to.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// The address at which `/metrics` is served, if it is enabled.
    #[must_use]
    pub fn metrics_addr(&self) -> Option<SocketAddr> {
        self.metrics_addr
    }

    /// This server's Raft node, for tests and status reports.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.context.node
    }

    /// The text that `/metrics` would return.
    #[must_use]
    pub fn metrics(&self) -> String {
        self.metrics.text(&self.context)
    }

    /// Completes when the server has failed or was asked to stop.
    pub fn ended(&self) -> impl Future<Output = Ended> + Send + use<> {
        let mut ended = self.ended.clone();
        async move {
            match ended.wait_for(Option::is_some).await {
                Ok(how) => how.clone().unwrap_or(Ended::Stopped),
                Err(_) => Ended::Stopped,
            }
        }
    }

    /// Shuts down gracefully: reports not ready, transfers the leadership, ends streams with a redirect,
    /// waits briefly for open calls, and closes the log.
    ///
    /// Completes within ten seconds, and the data directory is then unlocked.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        self.leave().boxed()
    }

    async fn leave(mut self) {
        self.health.begin_stop();
        self.stop_leading().await;
        self.context.stop.cancel();
        for mut task in std::mem::take(&mut self.tasks) {
            if tokio::time::timeout(SHUTDOWN_TIMEOUT, &mut task)
                .await
                .is_err()
            {
                task.abort();
            }
        }
        self.context.node.shutdown().await;
        tracing::info!(server = self.context.config.server_id, "server stopped");
    }

    /// Transfers the leadership, so that the other servers need not wait for an election timeout.
    async fn stop_leading(&self) {
        let node = &self.context.node;
        let Some(next) = node.successor() else {
            return;
        };
        if node.transfer_leader(next).await.is_err() {
            return;
        }
        let mut standings = node.standings();
        let over = standings.wait_for(|standing| {
            let leader = standing.leader.as_ref();
            leader.is_some_and(|leader| leader.id != node.server_id())
        });
        match tokio::time::timeout(TRANSFER_TIMEOUT, over).await {
            Ok(_) => tracing::info!(to = next, "transferred leadership"),
            Err(_) => tracing::warn!(to = next, "leadership transfer timed out"),
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // A server that is dropped without `shutdown` must stop serving and voting too.
        self.context.stop.cancel();
        let dropped = !self.tasks.is_empty();
        if let (true, Ok(runtime)) = (dropped, tokio::runtime::Handle::try_current()) {
            let node = self.context.node.clone();
            runtime.spawn(async move { node.shutdown().await });
        }
    }
}

/// Loads the TLS files, if any, and checks that they suit a server at `advertised`.
fn load_gate(config: &Config, advertised: &Endpoint) -> Result<Gate, StartError> {
    let Some(files) = config.tls_files()? else {
        return Ok(Gate::default());
    };
    let tls = Tls::load_with_mode(files, config.tls_mode.unwrap_or_default())?;
    let host = advertised.as_str().rsplit_once(':').map(|(host, _)| host);
    tls.check_listener(&[Role::Server], host)?;
    Ok(Gate::with_http1(Some(tls), config.limits.gate()))
}

/// Serves every gRPC service until the server stops.
async fn serve(context: Arc<Context>, health: Health, transport: Transport) {
    macro_rules! bounded {
        ($service:expr) => {
            $service
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .max_encoding_message_size(MAX_MESSAGE_BYTES)
        };
    }
    let admin = bounded!(AdminServer::new(Admin {
        context: Arc::clone(&context),
        decoded: Arc::default(),
    }));
    let mover = bounded!(MoverServer::new(Mover::new(Arc::clone(&context))));
    let check_cluster = {
        let context = Arc::clone(&context);
        move |request: Request<()>| cluster_id::check(&context, request)
    };
    let routes = Routes::new(health.service())
        .add_service(InterceptedService::new(admin, check_cluster.clone()))
        .add_service(InterceptedService::new(mover, check_cluster))
        .add_service(annulus_publish::service(Arc::clone(&context)))
        .add_service(annulus_publish::lookup_service(Arc::clone(&context)))
        .add_service(bounded!(LinkServer::new(Link {
            context: Arc::clone(&context)
        })))
        .add_service(context.node.service());
    let services = [
        HEALTH_SERVICE,
        v1::admin_server::SERVICE_NAME,
        v1::mover_server::SERVICE_NAME,
        v1::watch_server::SERVICE_NAME,
        v1::lookup_server::SERVICE_NAME,
        v1::link_server::SERVICE_NAME,
    ];
    let routes = annulus_proto::grpc::standard(long_lists::checked(routes), &services, &[]);
    let services = Services {
        grpc: context.gate.routes(routes),
        max_streams: context.config.limits.streams_per_connection.get(),
        http: None,
    };
    transport(services, &context).await;
}

/// Ends the server when Raft or a core task has ended.
async fn supervise(context: Arc<Context>, health: Health, ending: Ending) {
    tokio::select! {
        biased;
        () = context.stop.cancelled() => end(&ending, Ended::Stopped),
        reason = context.node.fatal() => fail(&context, &ending, reason),
        reason = health.failed() => {
            let cause = tokio::time::timeout(ROOT_CAUSE_TIMEOUT, context.node.fatal()).await;
            fail(&context, &ending, cause.unwrap_or(reason));
        }
    }
    health.begin_stop();
    context.node.close_streams();
}

fn fail(context: &Context, ending: &Ending, reason: String) {
    tracing::error!(
        server = context.config.server_id,
        reason,
        "server is stopping"
    );
    end(ending, Ended::Failed(reason));
    context.stop.cancel();
}

/// Records how the server ended. Only the first call has an effect.
fn end(ending: &Ending, how: Ended) {
    ending.send_if_modified(|ended| {
        let first = ended.is_none();
        ended.get_or_insert(how);
        first
    });
}
