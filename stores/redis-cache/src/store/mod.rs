//! The [`CacheStore`] that moves a Redis server's entries, and records in Redis which slots it serves.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, RwLock},
    time::{Duration, Instant},
};

use annulus_agent::{
    EpochGuard, Health, NodeView, SlotLoad, StoreError, Usage,
    cache::{CacheStore, Catalog, Entries},
};
use annulus_ring::{Endpoint, Epoch, SessionId, Slot, Step};
use bytes::Bytes;
use tracing::info;

use crate::{
    entry::{Entry, Recency},
    fence::{self, Fence, FenceError},
    load::Collector,
    lock,
    problems::Problems,
    request::Rejected,
    server::{Server, ServerError},
    tls::RedisTls,
};

mod transfer;

/// How long a transition reuses one scan of the key space. Keys set after the scan are not lost, because
/// clients also write them to the incoming replicas. A shorter time costs more scans.
const MAX_SCAN_AGE: Duration = Duration::from_secs(30);
/// The hit ratio of incoming slots is reported only after this many lookups.
const MIN_PROBES: u64 = 100;

/// Why a store did not open.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory or the replica catalog in it is unusable.
    #[error("directory {path}: {source}")]
    Copies {
        /// The directory.
        path: String,
        /// The I/O or parse error.
        source: io::Error,
    },
    /// The server's address is invalid, or the server is unusable.
    #[error(transparent)]
    Server(#[from] ServerError),
}

/// A cache store backed by one Redis server. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RedisStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    server: Server,
    catalog: Catalog,
    pass: Mutex<Option<Arc<Pass>>>,
    /// The recency that the first entries of each moving slot had before their first dump. The agent reads
    /// them twice if the slot exceeds one chunk, and Redis 7.0 counts a dump as a use.
    first_dumps: Mutex<HashMap<Slot, HashMap<Bytes, Option<Recency>>>>,
    fence: Mutex<Fence>,
    /// Read-locked while the entries of unassigned slots are deleted.
    purging: RwLock<()>,
    problems: Mutex<Problems>,
    collector: Collector,
    service: Option<Endpoint>,
}

/// The keys found by one scan of the key space, by slot. Uses about 40 bytes per key, plus the key.
#[derive(Debug)]
struct Pass {
    at: Instant,
    /// The transition that may reuse the scan. Later writes reach only its incoming replicas.
    session: Option<SessionId>,
    /// The epoch at which the ring's hash or slot count last changed, which determines the slot
    /// numbers.
    converted: Epoch,
    keys: HashMap<Slot, Vec<Bytes>>,
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> StoreError {
    StoreError::Backend {
        doing: "query the redis server",
        source: error.into(),
    }
}

impl RedisStore {
    /// Opens the replica catalog in `dir`. `server` is `host:port` or a URL, and is dialed on first use.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(dir: &Path, server: &str) -> Result<Self, OpenError> {
        Self::with_server(dir, Server::new(server, &RedisTls::default())?, None)
    }

    pub(crate) fn with_server(
        dir: &Path,
        server: Server,
        service: Option<Endpoint>,
    ) -> Result<Self, OpenError> {
        let catalog = Catalog::open(dir).map_err(|source| OpenError::Copies {
            path: dir.display().to_string(),
            source,
        })?;
        let inner = Arc::new(Inner {
            server,
            catalog,
            pass: Mutex::default(),
            fence: Mutex::new(Fence::new(dir)),
            first_dumps: Mutex::default(),
            purging: RwLock::default(),
            problems: Mutex::default(),
            collector: Collector::default(),
            service,
        });
        Ok(Self { inner })
    }

    /// Checks that the server is usable, and notes which commands it rejects. Blocks.
    pub(crate) fn preflight(&self) -> Result<(), ServerError> {
        let inspection = self.inner.server.inspect()?;
        self.problems().observe(&inspection);
        let forbidden = self.inner.server.preflight()?;
        self.problems().forbidden = forbidden;
        Ok(())
    }

    /// Checks the server and updates the node's health. If Redis has lost its list of served slots,
    /// writes it again. Blocks.
    ///
    /// [`crate::RedisNode`] does this periodically. A program that starts its own agent must too.
    ///
    /// # Errors
    /// [`StoreError::Backend`] if the server is unavailable.
    pub fn check(&self) -> Result<(), StoreError> {
        let preflight = self.problems().forbidden.is_some();
        self.update_fence(preflight, None)
    }

    fn update_fence(&self, preflight: bool, view: Option<&NodeView>) -> Result<(), StoreError> {
        let (mut fence, server) = (lock(&self.inner.fence), &self.inner.server);
        if let Some(view) = view {
            fence.adopt(view);
        }
        let inspected = server.inspect().map_err(FenceError::from);
        let mut result = inspected.and_then(|inspection| {
            self.problems().observe(&inspection);
            fence.check(server, &inspection)
        });
        if preflight && result.is_ok() {
            result = self.preflight().map_err(FenceError::from);
        }
        self.problems()
            .set_down(result.as_ref().err().map(ToString::to_string));
        result.map_err(failed)
    }

    pub(crate) fn server(&self) -> &Server {
        &self.inner.server
    }

    pub(crate) fn problems(&self) -> MutexGuard<'_, Problems> {
        lock(&self.inner.problems)
    }

    /// Gives the store the guard whose view maps keys to slots. Call it right after the agent starts.
    pub fn follow(&self, guard: EpochGuard) {
        self.catalog().follow(guard);
    }

    /// Scans all keys, or reuses a recent scan of the running transition.
    fn pass(&self) -> Result<Arc<Pass>, StoreError> {
        // The lock is held during the scan, so that concurrent callers share its result.
        let mut kept = lock(&self.inner.pass);
        let view = self.catalog().view();
        let converted = view.as_ref().map_or(Epoch(0), |view| view.converted);
        let session = view.as_ref().and_then(|view| view.session());
        if let Some(pass) = &*kept
            && (pass.session, pass.converted) == (session, converted)
            && pass.at.elapsed() < MAX_SCAN_AGE
        {
            return Ok(pass.clone());
        }
        let mut keys: HashMap<Slot, Vec<Bytes>> = HashMap::new();
        let at = Instant::now();
        let add = |key: Bytes| {
            if let Some(slot) = view.as_ref().and_then(|view| view.slot(&key)) {
                keys.entry(slot).or_default().push(key);
            }
        };
        self.inner.server.scan(add).map_err(failed)?;
        let pass = Pass {
            at,
            session,
            converted,
            keys,
        };
        Ok(kept.insert(Arc::new(pass)).clone())
    }
}

impl CacheStore for RedisStore {
    fn catalog(&self) -> &Catalog {
        &self.inner.catalog
    }

    fn scan(&self, _: &NodeView, slot: Slot) -> Result<Entries, StoreError> {
        let keys = self.pass()?.keys.get(&slot).cloned().unwrap_or_default();
        // Read the view again: the scan can take long, and Redis rejects an outdated epoch.
        let lookup = self.catalog().view().and_then(|view| view.lookup.clone());
        let lookup = lookup.ok_or_else(|| failed(Rejected::Unready))?;
        Ok(Box::new(self.clone().dump(lookup, slot, keys)))
    }

    fn restore(
        &self,
        view: &NodeView,
        slot: Slot,
        entries: Vec<(Bytes, Bytes)>,
    ) -> Result<(), StoreError> {
        let mut decoded = Vec::with_capacity(entries.len());
        for (key, value) in entries {
            let Some(entry) = Entry::from_bytes(&value) else {
                let what = format!("the entry received for key {}", key.escape_ascii());
                return Err(StoreError::Damaged { slot, what });
            };
            decoded.push((key, entry));
        }
        let unready = || failed(Rejected::Unready);
        self.load(view.lookup.as_ref().ok_or_else(unready)?, slot, decoded)
    }

    fn purge(&self, view: &NodeView, slots: &BTreeSet<Slot>) -> Result<(), StoreError> {
        let _purging = self.inner.purging.read();
        let matches = |key: &[u8]| view.slot(key).is_some_and(|slot| slots.contains(&slot));
        let count = self.inner.server.purge(matches).map_err(failed)?;
        info!(
            slots = slots.len(),
            count, "deleted the entries of unassigned slots"
        );
        Ok(())
    }

    /// Does nothing, because `begin_epoch` has already deleted the slots' entries.
    fn reset(&self, _: &NodeView, _: &BTreeSet<Slot>) -> Result<(), StoreError> {
        Ok(())
    }

    fn filled(&self, slot: Slot) {
        self.problems().succeed(slot);
    }

    fn service(&self) -> Option<Endpoint> {
        self.inner.service.clone()
    }

    fn begin_epoch(&self, view: &NodeView) -> Result<(), StoreError> {
        self.problems().adopt(view);
        self.inner.collector.adopt(view);
        if view.step() != Some(Step::Copying) {
            lock(&self.inner.first_dumps).clear();
        }
        let preflight = matches!(view.step(), Some(Step::Prepared | Step::Writing));
        self.update_fence(preflight, Some(view))
    }

    fn usage(&self) -> Option<Usage> {
        // `health` reports an unreachable server.
        let (usage, calls) = self.inner.server.usage_and_calls().unwrap_or_default();
        // The agent calls this once per sample, and unlike `take_slot_load` it may block.
        self.inner.collector.collect(&self.inner.server, calls);
        Some(usage)
    }

    fn take_slot_load(&self) -> Option<SlotLoad> {
        Some(self.inner.collector.take())
    }

    fn foreign_keys(&self) -> Result<u64, StoreError> {
        // While any of these holds, the keys may be left from this node's membership or aborted join.
        let (_fence, server) = (lock(&self.inner.fence), &self.inner.server);
        let view = self
            .catalog()
            .view()
            .ok_or_else(|| failed(Rejected::Unready))?;
        if !annulus_agent::RangeStore::holdings(self)?.is_empty()
            || self.inner.purging.try_write().is_err()
            || fence::serves_slots(server, &view).map_err(failed)?
        {
            return Ok(0);
        }
        Ok(server.usage().map_err(failed)?.keys.unwrap_or(0))
    }

    fn health(&self) -> Health {
        let copies = self.catalog().guard().is_some_and(EpochGuard::copies_slots);
        self.problems().health(copies)
    }

    fn hit_permille(&self, session: SessionId) -> Result<Option<u16>, StoreError> {
        if self.catalog().view().and_then(|view| view.session()) != Some(session) {
            return Ok(None);
        }
        let (hits, misses) = self.inner.server.probes().map_err(failed)?;
        let probes = hits + misses;
        let permille = (probes >= MIN_PROBES).then(|| hits * 1_000 / probes);
        Ok(permille.and_then(|permille| u16::try_from(permille).ok()))
    }
}
