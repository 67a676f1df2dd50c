//! A relay fans one watch stream out to many clients, so that they add no load to the control plane.
//!
//! ```text
//!   servers --- watch ---> relay --- watch ---> relay --- watch ---> programs
//!                          one verified copy    relays can be chained
//! ```
//!
//! A relay watches like any client, and serves the snapshots through the same API. It is not a Raft
//! member and needs no durable state, so any number of relays can run side by side. It forwards the
//! server's bytes unchanged, with their checksum and the previous epoch's checksum, so readers detect
//! corruption. They cannot detect a forged snapshot, because snapshots are not signed.
//!
//! A relay starts to watch a ring when a reader first asks for it.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::SocketAddr,
    path::PathBuf,
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use annulus_client::{Client, ConfigError, Dial, EpochRef, revocations::Saved};
use annulus_daemon::{HEALTH_SERVICE, Health, Readiness};
use annulus_proto::{
    convert::{self, grpc_timeout},
    v1,
};
use annulus_publish::{Publisher, Refusal, Settings, Source};
use annulus_ring::{Checksum, Endpoint, Epoch, Generation, RingName};
use annulus_security::{Gate, Limits, Role, Tls};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::{encoding::text, registry::Registry};
use prost::Message as _;
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::{Code, Status, metadata::MetadataMap, service::Routes};

mod cached;

/// The limit on watched rings, which equals the control plane's limit on rings.
const MAX_RINGS: usize = 256;
/// Limits on the snapshots stored per ring as delta bases: their number and their total size.
const MAX_STORED_EPOCHS: usize = 256;
const MAX_STORED_BYTES: usize = 32 << 20;
/// How long a request waits for a ring's first snapshot. It is shorter than the client's timeout. If
/// upstream takes longer, the client retries and then finds the snapshot.
const FIRST_SNAPSHOT_TIMEOUT: Duration = Duration::from_millis(700);
/// How often the epochs that readers have applied are collected for the report to upstream.
const READER_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The default limit on open streams.
pub const STREAMS: u32 = 100_000;
/// The limit on concurrent calls per connection, the same as on a server.
const STREAMS_PER_CONNECTION: u32 = 1_000;
/// How long shutdown waits for open streams to end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Settings of a relay.
#[derive(Clone, Debug)]
pub struct Config {
    /// The servers or relays to watch.
    pub upstream: Vec<Endpoint>,
    /// The address on which to serve watch streams.
    pub listen: SocketAddr,
    /// Rings to watch from startup. Other rings are added when a reader asks for them.
    pub rings: Vec<RingName>,
    /// A directory that caches the last verified snapshots and the revocations, for use after a restart.
    pub cache_dir: Option<PathBuf>,
    /// The address on which to serve `/metrics`, `/livez` and `/readyz`.
    pub metrics_listen: Option<SocketAddr>,
    /// Timeouts and limits of the streams that the relay serves.
    pub streams: Settings,
}

impl Config {
    /// The default settings. Upstream confirms its epoch every 5 s, and that delay adds up along a chain
    /// of relays, so readers are redirected only after 30 s without a confirmation.
    #[must_use]
    pub fn new(upstream: Vec<Endpoint>, listen: SocketAddr) -> Self {
        Self {
            upstream,
            listen,
            rings: Vec::new(),
            cache_dir: None,
            metrics_listen: None,
            streams: Settings {
                progress: Duration::from_secs(5),
                behind: Duration::from_secs(30),
                ahead: Duration::from_secs(5),
                streams: STREAMS,
                streams_per_address: 0,
            },
        }
    }
}

/// Why a relay did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The upstream endpoints or a configured ring are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {source}; free the address or choose another")]
    Listen {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The certificate does not suit a relay.
    #[error(transparent)]
    Tls(#[from] annulus_security::Error),
}

/// One running relay.
#[derive(Debug)]
pub struct Relay {
    local_addr: SocketAddr,
    metrics_addr: Option<SocketAddr>,
    inner: Arc<Inner>,
    serving: JoinHandle<()>,
}

#[derive(Debug)]
struct Inner {
    config: Config,
    gate: Gate,
    /// Shared by all rings, so that a lagging upstream cannot undo a revocation.
    dial: Dial,
    health: Health,
    publisher: Publisher,
    rings: Mutex<BTreeMap<RingName, Ring>>,
}

/// A ring that is watched upstream.
#[derive(Debug)]
struct Ring {
    client: Client,
    _follows: AbortOnDropHandle<()>,
    /// Recent snapshots, stored as delta bases. The newest is last.
    kept: VecDeque<(EpochRef, v1::SnapshotBytes)>,
}

impl Relay {
    /// Binds the listener, and starts to watch the configured rings.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Self::start_boxed(config, Gate::default()).await
    }

    /// As [`Self::start`], with mutual TLS in both directions. The certificate must have role
    /// `relay` or `server`. Revocations arrive with the watched rings.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start_secure(
        config: Config,
        tls: Tls,
        limits: Limits,
    ) -> Result<Self, StartError> {
        tls.check_listener(&[Role::Relay, Role::Server], None)?;
        Self::start_boxed(config, Gate::new(Some(tls), limits)).await
    }

    /// Boxed, so that the server is compiled and optimized here rather than in each caller.
    #[inline(never)]
    fn start_boxed(
        config: Config,
        gate: Gate,
    ) -> Pin<Box<dyn Future<Output = Result<Self, StartError>> + Send>> {
        Box::pin(Self::listen(config, gate))
    }

    async fn listen(config: Config, gate: Gate) -> Result<Self, StartError> {
        let address = config.listen;
        let listen = |source| StartError::Listen { address, source };
        let listener = TcpListener::bind(address).await.map_err(listen)?;
        let local_addr = listener.local_addr().map_err(listen)?;
        let incoming = annulus_publish::incoming(listener).map_err(listen)?;
        let publisher = Publisher::new(config.streams, CancellationToken::new());
        let inner = Arc::new(Inner {
            config,
            dial: Dial::from(gate.tls().cloned()),
            gate,
            health: Health::new(publisher.stop.clone()),
            publisher,
            rings: Mutex::default(),
        });
        inner.load_revocations();
        for ring in &inner.config.rings {
            let _client = inner.watch_ring(ring)?;
        }
        let mut metrics_addr = None;
        if let Some(address) = inner.config.metrics_listen {
            let listener = TcpListener::bind(address).await;
            let listener = listener.map_err(|source| StartError::Listen { address, source })?;
            metrics_addr = listener.local_addr().ok();
            let read = Arc::clone(&inner);
            annulus_daemon::http::serve(listener, &inner.health, move || read.metrics());
        }
        let read = Arc::clone(&inner);
        inner
            .health
            .poll_ready(move || std::future::ready(read.readiness()));
        inner
            .health
            .spawn("revocations", Arc::clone(&inner).forward_revocations());
        let relay_source = Arc::new(RelaySource(Arc::clone(&inner)));
        let routes = Routes::new(inner.health.service())
            .add_service(annulus_publish::service(Arc::clone(&relay_source)))
            .add_service(annulus_publish::lookup_service(relay_source));
        let services = [
            HEALTH_SERVICE,
            v1::watch_server::SERVICE_NAME,
            v1::lookup_server::SERVICE_NAME,
        ];
        let routes = annulus_proto::grpc::standard(routes, &services, &[]);
        let services = annulus_publish::Services {
            grpc: inner.gate.routes(routes),
            max_streams: STREAMS_PER_CONNECTION,
            http: None,
        };
        let stop = inner.publisher.stop.clone();
        let served = annulus_publish::serve_gated(services, incoming, &inner.gate, stop);
        let serving = inner.health.spawn("gRPC listener", served);
        tracing::info!(listen = %local_addr, "relay started");
        Ok(Self {
            local_addr,
            metrics_addr,
            inner,
            serving,
        })
    }

    /// The address on which the relay serves watch streams.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// The address of `/metrics`, if it is served.
    #[must_use]
    pub fn metrics_addr(&self) -> Option<SocketAddr> {
        self.metrics_addr
    }

    /// Completes if the relay fails, for example because one of its tasks panicked.
    pub async fn ended(&mut self) {
        let reason = self.inner.health.failed().await;
        tracing::error!(reason, "relay failed");
    }

    /// Stops the relay. Each stream ends with a `Bye` that has its own reconnect delay.
    pub async fn shutdown(mut self) {
        self.inner.health.begin_stop();
        self.inner.publisher.stop.cancel();
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, &mut self.serving)
            .await
            .is_err()
        {
            self.serving.abort();
        }
    }
}

impl Inner {
    fn rings(&self) -> MutexGuard<'_, BTreeMap<RingName, Ring>> {
        self.rings.lock()
    }

    /// Enforces the saved revocations before the first request, by watching one cached ring. Its snapshot
    /// selects the cluster's list, and its stream lifts a revocation even if no reader can connect.
    fn load_revocations(self: &Arc<Self>) {
        let Some(dir) = &self.config.cache_dir else {
            return;
        };
        if Saved::read(dir, &self.dial).is_ok_and(|saved| !saved.is_empty()) {
            for ring in cached::rings(dir, &self.config.rings) {
                if self
                    .watch_ring(&ring)
                    .is_ok_and(|client| client.held().is_some())
                {
                    break;
                }
            }
        }
    }

    /// Ready once every configured ring has a snapshot. An old one is enough, because a relay must keep
    /// serving through a control-plane outage.
    fn readiness(&self) -> Readiness {
        let rings = self.rings();
        let is_held = |name| {
            rings
                .get(name)
                .is_some_and(|ring| ring.client.held().is_some())
        };
        let ready = self.config.rings.iter().all(is_held);
        ready
            .then_some(())
            .ok_or("a configured ring has no snapshot yet")
    }

    /// The upstream clients whose metrics are exported. Omits deleted rings and names that never existed,
    /// unless they are configured. Their snapshot age would otherwise raise alerts forever.
    fn monitored_clients(&self) -> Vec<Client> {
        let is_monitored = |client: &&Client| {
            let exists = client.held().is_some() && !client.status().ring_unknown;
            exists || self.config.rings.contains(client.ring())
        };
        let rings = self.rings();
        rings
            .values()
            .map(|ring| &ring.client)
            .filter(is_monitored)
            .cloned()
            .collect()
    }

    /// The relay's metrics in the OpenMetrics text format.
    fn metrics(&self) -> String {
        let clients = self.monitored_clients();
        let mut registry = Registry::with_prefix("annulus");
        self.publisher.metrics.register(&mut registry);
        self.gate.register(&mut registry);
        annulus_client::Metrics::new(move || clients.clone()).register(&mut registry);
        let mut out = String::new();
        // Writing to a string cannot fail.
        let _ = text::encode(&mut out, &registry);
        out
    }

    /// The client that watches `ring` upstream. It is created on first use.
    fn watch_ring(self: &Arc<Self>, ring: &RingName) -> Result<Client, ConfigError> {
        if self
            .gate
            .tls()
            .is_some_and(|tls| !tls.identity().covers(ring.as_str()))
        {
            return Err(ConfigError::Setting {
                setting: "rings",
                why: "this relay's certificate does not cover the ring",
            });
        }
        let mut rings = self.rings();
        // The configured upstream may have been replaced, even by another cluster. A ring without
        // a snapshot therefore takes its servers and cluster ID from the most up-to-date ring.
        let established = rings
            .values()
            .map(|known| &known.client)
            .filter(|client| client.held().is_some())
            .min_by_key(|client| client.age().unwrap_or(Duration::MAX))
            .cloned();
        if let Some(known) = rings.get(ring) {
            if let Some(established) = established.filter(|_| known.client.held().is_none()) {
                known.client.learn_servers_from(&established);
            }
            return Ok(known.client.clone());
        }
        if rings.len() >= MAX_RINGS {
            // Evict rings that a reader asked for but that upstream never delivered.
            rings.retain(|_, ring| ring.client.held().is_some());
        }
        if rings.len() >= MAX_RINGS {
            return Err(ConfigError::Setting {
                setting: "rings",
                why: "this relay has reached its limit of 256 rings; use another relay",
            });
        }
        let mut builder = Client::builder(ring)
            .endpoints(&self.config.upstream)
            .dial(self.dial.clone())
            .name(format!("relay at {}", self.config.listen));
        if let Some(dir) = &self.config.cache_dir {
            builder = builder.cache_dir(dir);
        }
        if let Some(table) = established.as_ref().and_then(Client::current) {
            builder = builder.cluster_id(table.snapshot().cluster_id);
        }
        let (readers, reported) = watch::channel(BTreeMap::new());
        let client = builder.readers(reported).connect_lazy()?;
        if let Some(established) = &established {
            client.learn_servers_from(established);
        }
        let follows = Arc::clone(self).follow(ring.clone(), client.clone(), readers);
        let follows = self.health.spawn("ring publisher", follows);
        let known = Ring {
            client: client.clone(),
            _follows: AbortOnDropHandle::new(follows),
            kept: VecDeque::new(),
        };
        rings.insert(ring.clone(), known);
        Ok(client)
    }

    /// Publishes each new epoch, and reports the readers' epochs upstream, until the relay stops.
    async fn follow(
        self: Arc<Self>,
        ring: RingName,
        client: Client,
        readers: watch::Sender<BTreeMap<Epoch, u32>>,
    ) {
        let mut epochs = client.epochs();
        epochs.mark_changed();
        let stop = self.publisher.stop.clone();
        let mut report_timer = tokio::time::interval(READER_REPORT_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                changed = epochs.changed() => match changed {
                    Ok(()) => {
                        epochs.mark_unchanged();
                        self.publish(&ring, &client);
                    }
                    Err(_) => return,
                },
                _ = report_timer.tick() => {
                    let problems = self.publisher.watchers.problems(&ring);
                    client.report_problem((!problems.is_empty()).then(|| problems.join("; ")));
                    let now = self.publisher.watchers.by_epoch(&ring);
                    readers.send_if_modified(|reported| {
                        let moved = *reported != now;
                        *reported = now;
                        moved
                    });
                }
            }
        }
    }

    /// Passes revocations on to watchers and further relays.
    async fn forward_revocations(self: Arc<Self>) {
        let mut lists = self.dial.revocations();
        lists.mark_changed();
        while let Some(Ok(())) = self
            .publisher
            .stop
            .run_until_cancelled(lists.changed())
            .await
        {
            let newest = lists.borrow_and_update().clone();
            if let Some(list) = newest {
                self.publisher.hub.announce_revocations(list);
            }
        }
    }

    fn publish(&self, ring: &RingName, client: &Client) {
        let Some(snapshot) = client.snapshot() else {
            return;
        };
        let (held, bytes) = (snapshot.id(), snapshot.bytes().clone());
        if let Some(known) = self.rings().get_mut(ring)
            && known
                .kept
                .back()
                .is_none_or(|(newest, _)| newest.order() < held.order())
        {
            known.kept.push_back((held, bytes.clone()));
            let size = |(_, bytes): &(EpochRef, v1::SnapshotBytes)| bytes.encoded_len();
            let mut total: usize = known.kept.iter().map(size).sum();
            while known.kept.len() > MAX_STORED_EPOCHS
                || (total > MAX_STORED_BYTES && known.kept.len() > 1)
            {
                total -= known.kept.pop_front().as_ref().map_or(0, size);
            }
        }
        let decoded = Arc::clone(snapshot.table().snapshot());
        let hub = &self.publisher.hub;
        hub.announce(decoded.cluster_id, Vec::new(), 0);
        hub.offer(ring, held.order(), bytes, Some(decoded));
    }
}

/// The [`Source`] of a relay's streams.
#[derive(Debug)]
struct RelaySource(Arc<Inner>);

impl Source for RelaySource {
    fn publisher(&self) -> &Publisher {
        &self.0.publisher
    }

    fn kept(&self, ring: &RingName, at: convert::EpochRef) -> Option<v1::SnapshotBytes> {
        let rings = self.0.rings();
        let mut kept = rings.get(ring)?.kept.iter();
        let base = (at.generation, at.epoch, at.checksum);
        let found = kept.find(|(held, _)| (held.generation, held.epoch, held.checksum) == base)?;
        Some(found.1.clone())
    }

    fn checksum(&self, ring: &RingName, at: (Generation, Epoch)) -> Option<Checksum> {
        let rings = self.0.rings();
        let mut kept = rings.get(ring)?.kept.iter();
        let found = kept.find(|(held, _)| held.order() == at)?;
        Some(found.0.checksum)
    }

    fn behind(&self, ring: &RingName) -> Duration {
        let rings = self.0.rings();
        let age = rings.get(ring).and_then(|known| known.client.age());
        age.unwrap_or(Duration::MAX)
    }

    fn others(&self) -> Vec<String> {
        // Never redirect readers upstream: the relay exists to keep their load away from it.
        Vec::new()
    }

    async fn find(&self, ring: &RingName, metadata: &MetadataMap) -> Result<(), Status> {
        let asked = metadata.get("grpc-timeout");
        let asked = asked.and_then(|asked| grpc_timeout(asked.to_str().ok()?));
        let wait_limit = asked.map_or(FIRST_SNAPSHOT_TIMEOUT, |asked| {
            annulus_proto::grpc::working_time(asked).min(FIRST_SNAPSHOT_TIMEOUT)
        });
        let client = self.0.watch_ring(ring);
        let client = client.map_err(|error| Status::resource_exhausted(error.to_string()))?;
        let ready = client.ready(wait_limit).await;
        ready.map_err(|error| Status::unavailable(format!("upstream: {error}")))?;
        self.0.publish(ring, &client);
        Ok(())
    }

    fn is_unknown_upstream(&self, ring: &RingName) -> bool {
        let rings = self.0.rings();
        rings
            .get(ring)
            .is_some_and(|known| known.client.status().ring_unknown)
    }

    fn refuse(&self, refusal: Refusal) -> Status {
        let (code, name) = match &refusal {
            Refusal::Convert(_) | Refusal::Field { .. } => (Code::InvalidArgument, "BadField"),
            Refusal::TooMany(_) => (Code::ResourceExhausted, "TooManyStreams"),
            Refusal::UnknownRing(_) => (Code::NotFound, "UnknownRing"),
        };
        annulus_proto::grpc::error(code, name, &refusal.to_string(), [].into())
    }
}
