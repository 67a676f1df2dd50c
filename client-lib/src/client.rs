//! The [`Client`] handle: lookups, epoch notifications and status.

use std::{sync::Arc, time::Duration};

use annulus_proto::{snapshot::DecodeError, v1};
use annulus_ring::{Epoch, Lookup, RingName, Slot};
use annulus_security::Expect;
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::watch, time::timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    admin::AdminClient,
    cache::{self, Cache},
    config::{Builder, Config},
    current::{Current, EpochRef},
    deadline::Deadline,
    dial::Dial,
    endpoints::Endpoints,
    error::{ConfigError, Error, LookupError},
    file::SnapshotFile,
    metrics::Counters,
    placement::PlacedTable,
    random::Random,
    revocations::Saver,
    route::{Reader, Route},
    slot_keys::SlotKeys,
    snapshot::RingSnapshot,
    stale,
    status::{Status, StatusCell},
    thread_cache::{Claim, ThreadCache},
    watch::Watcher,
};

/// Looks up the keys of one ring in the latest verified snapshot.
///
/// Cheap to clone. The background watch stops when the last clone and the last [`Reader`] are dropped.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
    /// Outside `shared`, which saves each lookup a dependent load.
    thread_cache: ThreadCache,
}

// A caller may catch a panic of its closure and go on: no lock is held while the closure runs.
impl std::panic::UnwindSafe for Shared {}
impl std::panic::RefUnwindSafe for Shared {}

#[derive(Debug)]
struct Shared {
    current: Arc<Current>,
    status_cell: Arc<StatusCell>,
    random: Arc<Random>,
    endpoints: Endpoints,
    dial: Dial,
    /// Boxed, so that counting does not write to a cache line that lookups read.
    counters: Box<Counters>,
    /// Boxed for the same reason.
    slot_keys: Box<Mutex<SlotKeys>>,
    /// The highest epoch requested through [`Client::refresh`].
    requested: watch::Sender<Epoch>,
    claim: Claim,
    _stop: DropGuard,
}

impl Client {
    /// Returns a builder for a client of `ring`.
    pub fn builder(ring: impl std::fmt::Display) -> Builder {
        Builder::new(ring)
    }

    /// Starts a client from `config`. See [`Builder::connect_lazy`].
    ///
    /// # Errors
    /// [`ConfigError`] from [`Config::validate`], or when called outside a tokio runtime.
    pub fn start(config: Config) -> Result<Self, ConfigError> {
        config.validate()?;
        let runtime = Handle::try_current().map_err(|_| ConfigError::NoRuntime)?;
        let current = Arc::new(Current::new(config.ring.clone(), config.cluster_id));
        let status_cell = Arc::new(StatusCell::default());
        let random = Arc::new(Random::new(config.seed));
        let endpoints = Endpoints::new(config.endpoints.clone(), Arc::clone(&random));
        let dial = config.dial.clone();
        let requested = watch::Sender::new(Epoch(0));
        let stop = CancellationToken::new();

        let keep = config.cache_dir.clone().map(|dir| {
            let cache = Cache::new(dir, config.ring.clone());
            cache.load_into(&current, &status_cell, &dial);
            let (keep, newest) = watch::channel(None);
            runtime.spawn(cache::keep(cache, Arc::clone(&status_cell), newest));
            keep
        });
        if let Some(longest) = config.max_age {
            let (current, status_cell) = (Arc::clone(&current), Arc::clone(&status_cell));
            let task = stale::refuse(current, status_cell, longest);
            runtime.spawn(stop.clone().run_until_cancelled_owned(task));
        }
        if let Some(path) = config.file.clone() {
            let file = SnapshotFile::begin(path, Arc::clone(&current), Arc::clone(&status_cell))
                .map_err(|error| ConfigError::File(error.to_string()))?;
            runtime.spawn(stop.clone().run_until_cancelled_owned(file.follow()));
        } else {
            let watcher = Watcher {
                endpoints: endpoints.clone(),
                revocations: config
                    .cache_dir
                    .as_ref()
                    .map(|dir| Saver::start(dir, &dial)),
                config,
                current: Arc::clone(&current),
                status_cell: Arc::clone(&status_cell),
                random: Arc::clone(&random),
                requested: requested.clone(),
                keep,
            };
            runtime.spawn(stop.clone().run_until_cancelled_owned(watcher.run()));
        }
        let shared = Shared {
            current,
            status_cell,
            random,
            endpoints,
            dial,
            counters: Box::default(),
            slot_keys: Box::default(),
            requested,
            claim: Claim::new(),
            _stop: stop.drop_guard(),
        };
        Ok(Self::from_shared(shared))
    }

    /// A client whose snapshots the caller offers to `current`. It starts no task.
    pub(crate) fn without_watch(current: Arc<Current>) -> Self {
        let random = Arc::new(Random::new(Some(0)));
        let shared = Shared {
            current,
            status_cell: Arc::default(),
            endpoints: Endpoints::new(Vec::new(), Arc::clone(&random)),
            random,
            dial: Dial::default(),
            counters: Box::default(),
            slot_keys: Box::default(),
            requested: watch::Sender::new(Epoch(0)),
            claim: Claim::new(),
            _stop: CancellationToken::new().drop_guard(),
        };
        Self::from_shared(shared)
    }

    fn from_shared(shared: Shared) -> Self {
        Self {
            thread_cache: ThreadCache::new(Arc::clone(shared.current.swap()), &shared.claim),
            shared: Arc::new(shared),
        }
    }

    /// The ring that this client routes by.
    #[must_use]
    pub fn ring(&self) -> &RingName {
        self.shared.current.ring()
    }

    /// Adapts `dial` to this ring's data nodes. If this client uses TLS, a [`Dial::tcp`] does too.
    #[must_use]
    pub fn node_dial(&self, dial: Dial) -> Dial {
        dial.inherit_tls(&self.shared.dial).for_nodes(self.ring())
    }

    /// The newest list of revoked identities, from a server or the cache directory.
    #[must_use]
    pub fn revocations(&self) -> watch::Receiver<Option<annulus_proto::v1::Revocations>> {
        self.shared.dial.revocations()
    }

    /// Copies the servers that another client of the same cluster has learned. A new client can
    /// then connect even if all its configured servers have been replaced.
    pub fn learn_servers_from(&self, other: &Self) {
        self.shared.endpoints.learn_from(&other.shared.endpoints);
    }

    /// Waits for the first verified snapshot, from disk or from a server.
    ///
    /// # Errors
    /// [`Error::NoSnapshot`] at the deadline, with the watch's last error.
    pub async fn ready(&self, deadline: impl Into<Deadline>) -> Result<EpochRef, Error> {
        let mut epochs = self.epochs();
        let first = epochs.wait_for(Option::is_some);
        match timeout_at(deadline.into().at(), first).await {
            Ok(Ok(held)) => Ok(held.expect("waited for one")),
            Ok(Err(_)) | Err(_) => Err(Error::NoSnapshot {
                ring: self.ring().clone(),
                last_error: self
                    .status()
                    .last_error
                    .unwrap_or_else(|| "none".to_owned()),
            }),
        }
    }

    /// Looks up the slot and replicas of `key`, and returns what `read` makes of them. Synchronous,
    /// lock-free and allocation-free after a thread's first call. It makes no network call, so it keeps
    /// working while the control plane is unavailable.
    ///
    /// ```
    /// # let client = annulus_client::testing::TestRing::new(["a"]).client();
    /// let owner = client.with_route(b"user:42", |route| route.owner().node_id.clone())?;
    /// assert_eq!(owner.as_str(), "a");
    /// # Ok::<(), annulus_client::LookupError>(())
    /// ```
    ///
    /// The route is never older than an epoch that the caller has seen from this client. `read` may
    /// panic, and may call any client. A nested call on the same client is slower, and may see a newer
    /// epoch.
    ///
    /// # Memory
    /// Each thread keeps the last table that it used of each client, and at most 64 in all. It releases
    /// an old table at its next call on that client, and a dropped client's table when it next loads a
    /// table of any client, as it does for a new epoch. The thread that drops the client releases it at
    /// once. A thread that makes no further call keeps its tables until it exits.
    ///
    /// # Errors
    /// As [`Self::lookup`]; `read` is not called then.
    #[inline(always)]
    pub fn with_route<T>(
        &self,
        key: &[u8],
        read: impl FnOnce(annulus_ring::Route<'_>) -> T,
    ) -> Result<T, LookupError> {
        let routed = self.thread_cache.with(
            #[inline(always)]
            move |table| table.route(key).map(read),
        );
        match routed {
            Some(result) => result.map_err(LookupError::NoOwner),
            None => Err(self.no_table()),
        }
    }

    /// Like [`Self::with_route`], but returns a [`Route`] that the caller can keep, also across an
    /// `await`. That costs two atomic writes, and leaves no table cached in the thread.
    ///
    /// A thread's first lookup allocates once, to register the thread with arc-swap.
    ///
    /// # Errors
    /// [`LookupError::NoSnapshot`] before the first snapshot; [`LookupError::TooOld`] if the snapshot is
    /// older than `max_age`; [`LookupError::NoOwner`] if the slot has no owner.
    #[inline(always)]
    pub fn lookup(&self, key: &[u8]) -> Result<Route, LookupError> {
        Route::find(&self.shared.current, key)
    }

    /// Returns a key that hashes to `slot`, for applications that compute slots themselves. Finding one
    /// costs about one hash per slot of the ring, and the client caches it until the ring's hash or slot
    /// count changes.
    ///
    /// # Errors
    /// [`LookupError::NoSnapshot`], [`LookupError::TooOld`] or [`LookupError::NoSuchSlot`].
    pub fn slot_key(&self, slot: u32) -> Result<String, LookupError> {
        let table = self.current().ok_or_else(|| self.no_table())?;
        let mut keys = self.shared.slot_keys.lock();
        let number = keys.find(&table, Slot(slot))?;
        Ok(number.to_string())
    }

    /// The error for a lookup that finds no table.
    #[cold]
    #[inline]
    pub(crate) fn no_table(&self) -> LookupError {
        self.shared.current.no_table()
    }

    /// Returns a handle for one thread's hot loop, which caches its own table and can look up batches.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader::new(self.clone(), Arc::clone(self.shared.current.swap()))
    }

    /// Returns the current snapshot as one value, so that its checksum, members and tokens are of the same
    /// epoch. `None` before the first snapshot. Unlike a lookup, it ignores `max_age`, and takes a lock that
    /// is held while a new snapshot is compiled.
    #[must_use]
    pub fn snapshot(&self) -> Option<RingSnapshot> {
        self.shared.current.snapshot()
    }

    /// Returns the compiled snapshot, which the caller may keep indefinitely. `None` before the first
    /// snapshot, or if it is older than `max_age`.
    #[must_use]
    pub fn current(&self) -> Option<Arc<Lookup>> {
        self.shared.current.swap().load_full()
    }

    /// The ring's strategy and tokens, with the table of the same epoch. None when
    /// [`Client::current`] is. Each call decodes all tokens, so keep the result for many keys.
    ///
    /// # Errors
    /// The strategy is unknown to this version, or the tokens are malformed. Lookups still work.
    pub fn placement(&self) -> Result<Option<PlacedTable>, DecodeError> {
        self.shared.current.placement()
    }

    /// Returns the current snapshot's generation, epoch and checksum.
    #[must_use]
    pub fn held(&self) -> Option<EpochRef> {
        self.shared.current.held()
    }

    /// Returns the current snapshot's identity, like [`Self::held`], and its encoded bytes, for storing or
    /// forwarding.
    #[must_use]
    pub fn held_bytes(&self) -> Option<(EpochRef, v1::SnapshotBytes)> {
        self.shared.current.held_bytes()
    }

    /// Returns the current snapshot, even if it is older than `max_age`.
    pub(crate) fn held_lookup(&self) -> Option<Arc<Lookup>> {
        self.shared.current.held_lookup()
    }

    /// Returns the time since the snapshot was last confirmed as current. See [`Status::age`].
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.shared.status_cell.age()
    }

    /// Subscribes to applied epochs. A slow receiver sees only the latest; see [`Self::history`].
    #[must_use]
    pub fn epochs(&self) -> watch::Receiver<Option<EpochRef>> {
        self.shared.current.epochs()
    }

    /// Returns the client's state and counters.
    #[must_use]
    pub fn status(&self) -> Status {
        self.shared.status_cell.read()
    }

    /// Tells the operator what keeps this program from using the ring. `annulus check` warns with the first
    /// 512 characters until you pass `None` or the client stops, so include no secret.
    ///
    /// A change is sent within a second, if the client has a snapshot.
    pub fn report_problem(&self, problem: Option<String>) {
        self.shared.status_cell.set_problem(problem);
    }

    /// Signals that a node has an epoch above `newer_than`. If the watch stream does not deliver it soon,
    /// the client switches to another server. Concurrent requests for the same epoch count as one
    /// refresh.
    pub fn refresh(&self, newer_than: Epoch) {
        let held = self.shared.current.epoch();
        if held > newer_than || newer_than.0 == u64::MAX {
            return;
        }
        let begun = self.shared.requested.send_if_modified(|requested| {
            let raised = *requested < newer_than.next();
            *requested = newer_than.next().max(*requested);
            raised
        });
        if begun {
            self.shared
                .status_cell
                .update(|status| status.refresh_count += 1);
        }
    }

    /// Calls [`Self::refresh`] and waits for an epoch above `newer_than`.
    ///
    /// # Errors
    /// [`Error::NoNewer`] at the deadline.
    pub async fn wait_newer_than(
        &self,
        newer_than: Epoch,
        deadline: impl Into<Deadline>,
    ) -> Result<EpochRef, Error> {
        let mut epochs = self.epochs();
        let generation = self.held().map(|held| held.generation);
        self.refresh(newer_than);
        // A restored backup may restart at a lower epoch, so a higher generation also counts as newer.
        let newer = epochs.wait_for(|held| {
            held.is_some_and(|held| {
                held.epoch > newer_than || generation.is_some_and(|was| held.generation > was)
            })
        });
        match timeout_at(deadline.into().at(), newer).await {
            Ok(Ok(held)) => Ok(held.expect("waited for one")),
            Ok(Err(_)) | Err(_) => Err(Error::NoNewer {
                ring: self.ring().clone(),
                held: self.shared.current.epoch(),
                after: newer_than,
            }),
        }
    }

    /// An admin client for this client's cluster, which shares its endpoints and credentials. `None` if
    /// the client has no endpoints, or does not know the cluster yet.
    pub(crate) fn admin(&self) -> Option<AdminClient> {
        let shared = &self.shared;
        let cluster_id = shared.current.cluster_id()?;
        // Accept the peers that the watch accepts, so that a relay can answer that it has no admin API.
        let dial = shared.dial.clone().or_expecting(Expect::ServerOrRelay);
        let admin = AdminClient::sharing(&shared.endpoints, dial, &shared.random)?;
        Some(admin.with_cluster_id(cluster_id))
    }

    pub(crate) fn status_cell(&self) -> &StatusCell {
        &self.shared.status_cell
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    pub(crate) fn random(&self) -> &Arc<Random> {
        &self.shared.random
    }
}
