//! The [`CacheStore`] that moves a Redis server's entries, and records in Redis which slots it serves.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use annulus_agent::{
    EpochGuard, Health, NodeView, SlotLoad, SlotSizes, StoreError, Usage,
    cache::{CacheStore, Catalog, DeadlineTranslator, Entries},
};
use annulus_ring::{Endpoint, SessionId, Slot, Step};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tracing::{info, warn};

use self::{dump::Scan, pace::Paced};
use crate::{
    drops::{Counts, Drops},
    entry::Entry,
    fence::{self, Fence, FenceError},
    load::Collector,
    problems::{Problems, Skip},
    request::Rejected,
    server::{Server, ServerError},
    tls::RedisTls,
};

mod dump;
mod keys;
mod pace;
mod restore;
mod sizes;
mod unserved;

/// The most entries in one call, which then keeps the server busy for about 2 ms.
const CALL_ENTRIES: usize = 200;
/// The hit ratio of incoming slots is reported only after this many lookups.
const MIN_PROBES: u64 = 100;
/// How long a write to a large replicated key normally waits for its transfer, at most.
const SLOW_WRITE_TIME: std::time::Duration = std::time::Duration::from_secs(1);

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
    /// For health checks and the fence, which must not wait for `bulk`.
    server: Server,
    bulk: Paced,
    dir: PathBuf,
    catalog: Catalog,
    /// The scan of the running transition.
    scan: Mutex<Option<Arc<Scan>>>,
    fence: Mutex<Fence>,
    /// Read-locked while the entries of unassigned slots are deleted.
    purging: RwLock<()>,
    is_stopping: AtomicBool,
    /// Repeats the fence's setting for the handshake, which must not wait for that lock.
    keeps_on_restart: AtomicBool,
    problems: Mutex<Problems>,
    collector: Collector,
    sizes: Mutex<sizes::Sampler>,
    unserved: Mutex<unserved::Unserved>,
    service: Option<Endpoint>,
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> StoreError {
    StoreError::Backend {
        doing: "query the redis server",
        source: error.into(),
    }
}

/// Whether the node of `now` has been given the slot of `key` since `before`.
fn holds(now: &NodeView, key: &[u8], before: &NodeView) -> bool {
    now.slot(key).zip(now.own).is_some_and(|(slot, own)| {
        let sets = now.sets(slot);
        let is_new = now.session() != before.session() || now.last_change(slot) > before.epoch();
        is_new && (sets.old.contains(&own) || sets.new.contains(&own))
    })
}

impl RedisStore {
    /// Opens the replica catalog in `dir`. `server` is `host:port` or a URL, and is dialed on first use.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(dir: &Path, server: &str) -> Result<Self, OpenError> {
        Self::with_server(dir, Server::new(server, &RedisTls::default())?, None, true)
    }

    /// `pauses` is whether copies yield to clients.
    pub(crate) fn with_server(
        dir: &Path,
        server: Server,
        service: Option<Endpoint>,
        pauses: bool,
    ) -> Result<Self, OpenError> {
        let catalog = Catalog::open(dir).map_err(|source| OpenError::Copies {
            path: dir.display().to_string(),
            source,
        })?;
        let fence = Fence::new(dir);
        let inner = Arc::new(Inner {
            unserved: Mutex::new(unserved::Unserved::open(dir, fence.has_served())),
            bulk: Paced::new(&server, pauses),
            server,
            dir: dir.to_owned(),
            catalog,
            scan: Mutex::default(),
            fence: Mutex::new(fence),
            purging: RwLock::default(),
            is_stopping: AtomicBool::new(false),
            keeps_on_restart: AtomicBool::new(false),
            problems: Mutex::new(Problems::new(Drops::open(dir))),
            collector: Collector::default(),
            sizes: Mutex::default(),
            service,
        });
        Ok(Self { inner })
    }

    /// Checks that the server is usable, and notes which commands it rejects. Blocks.
    pub(crate) fn preflight(&self) -> Result<(), ServerError> {
        let inspection = self.inner.server.inspect()?;
        self.problems().observe(&inspection);
        let forbidden = self.inner.server.preflight()?;
        let mut problems = self.problems();
        (problems.forbidden, problems.awaits_preflight) = (forbidden, false);
        Ok(())
    }

    /// As [`Self::preflight`], but only reports a server that is busy or loading, or that rejects an agent
    /// that has used it before. Without a running agent, its node would look dead.
    pub(crate) fn first_check(&self) -> Result<(), ServerError> {
        let is_locked_out =
            |error: &ServerError| error.is_access_denied() && self.fence().has_served();
        match self.preflight() {
            Err(error) if error.is_busy() || error.is_loading() || is_locked_out(&error) => {
                let mut problems = self.problems();
                problems.awaits_preflight = true;
                problems.set_down(Some(&error.into()));
                Ok(())
            }
            result => result,
        }
    }

    /// Whether the server has an append-only file, and has never been in a ring. Blocks.
    pub(crate) fn adopts_saved_keys(&self) -> bool {
        // Unlike other commands, `INFO` answers while the server loads that file.
        let saves_keys = self
            .inner
            .server
            .with("read its persistence", |connection| {
                let info: redis::InfoDict =
                    redis::cmd("INFO").arg("persistence").query(connection)?;
                Ok(info.get::<u8>("aof_enabled") == Some(1))
            });
        !self.fence().has_served() && saves_keys.unwrap_or(false)
    }

    /// See [`crate::RedisNodeOptions::keep_on_restart`].
    pub(crate) fn set_keep_on_restart(&self, keeps: bool) {
        self.fence().reload.is_enabled = keeps;
        self.inner.keeps_on_restart.store(keeps, Ordering::Relaxed);
    }

    /// Notes that the agent is about to stop.
    pub(crate) fn begin_stop(&self) {
        self.inner.is_stopping.store(true, Ordering::Relaxed);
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
        self.update_fence(preflight, None)?;
        // A failure keeps the last count. The next check finds out whether the server is unavailable.
        if let Ok(found) = self.inner.server.unfinished_renames() {
            self.problems().set_unfinished_renames(found);
        }
        Ok(())
    }

    fn update_fence(&self, preflight: bool, view: Option<&NodeView>) -> Result<(), StoreError> {
        let (mut fence, server) = (self.inner.fence.lock(), &self.inner.server);
        if let Some(view) = view {
            fence.refill.terms = self.catalog().guard().and_then(EpochGuard::refill_terms);
            fence.adopt(
                view,
                self.catalog().guard().and_then(|guard| guard.down_epoch()),
            );
            fence.kept_generation = self.catalog().guard().and_then(EpochGuard::kept_generation);
        }
        fence.is_stopping = self.inner.is_stopping.load(Ordering::Relaxed);
        let purges = fence.purges;
        let inspected = server.inspect().map_err(FenceError::from);
        let mut result = inspected.and_then(|inspection| {
            self.problems().observe(&inspection);
            match fence.check(server, &inspection) {
                Err(FenceError::Server(_)) if inspection.is_starved => Err(FenceError::Starved),
                checked => checked,
            }
        });
        if let Some(scan) = self
            .inner
            .scan
            .lock()
            .as_ref()
            .filter(|_| fence.purges > purges)
        {
            scan.note_purge();
        }
        if let Some(view) = fence.take_spoiled_copy() {
            warn!("the incoming slots were purged during their warm-up");
            self.catalog().report_purged(view);
            self.problems().has_spoiled_copy = true;
        }
        self.problems().has_spoiled_rollback = fence.spoiled_rollback().is_some();
        if let Some(view) = fence.spoiled_rollback() {
            self.catalog().report_purged(view);
        }
        self.catalog().report_lost(fence.lost_slots());
        if let Some((guard, reset)) = self.catalog().guard().zip(fence.reset()) {
            guard.report_reset(&reset.message, reset.is_loss, Some(reset.at_seconds));
        }
        let readings = std::mem::take(&mut fence.drops);
        if let Some(view) = fence.view() {
            self.problems()
                .drops
                .count_purged(view, fence.purged.take());
            self.count_drops(view, &readings);
        }
        if (preflight || self.problems().awaits_preflight) && result.is_ok() {
            result = self.preflight().map_err(FenceError::from);
        }
        self.problems().set_down(result.as_ref().err());
        result.map_err(failed)
    }

    fn count_drops(&self, view: &NodeView, readings: &[Counts]) {
        let mut problems = self.problems();
        problems.drops.update(view, readings);
        if problems.drops.spoil_rollback(view) {
            self.catalog().report_purged(view);
        }
        let unsaved = problems.drops.take_unsaved();
        drop(problems);
        self.report_drops();
        if let Some(tally) = unsaved {
            tally.save(&self.inner.dir);
        }
    }

    fn report_drops(&self) {
        // The lock keeps an older report from replacing a newer one.
        let problems = self.problems();
        if let Some((session, dropped, rollback)) = problems.drops.report() {
            self.catalog().report_drops(session, dropped, rollback);
        }
    }

    pub(crate) fn server(&self) -> &Server {
        &self.inner.server
    }

    pub(crate) fn fence(&self) -> MutexGuard<'_, Fence> {
        self.inner.fence.lock()
    }

    pub(crate) fn problems(&self) -> MutexGuard<'_, Problems> {
        self.inner.problems.lock()
    }

    /// Gives the store the guard whose view maps keys to slots. Call it right after the agent starts.
    pub fn follow(&self, guard: EpochGuard) {
        self.follow_locked(guard, &self.fence());
    }

    /// [`Self::follow`] for a caller that holds the fence's lock.
    pub(crate) fn follow_locked(&self, guard: EpochGuard, fence: &Fence) {
        self.catalog().follow(guard);
        self.catalog().report_lost(fence.lost_slots());
        // The agent's first report may acknowledge an epoch from before its restart.
        self.report_drops();
    }

    /// Deletes the fence and all entries of the node `holder`, which has left its ring. Blocks.
    pub(crate) fn clear(&self, holder: &str) -> Result<(), StoreError> {
        let cleared = self.inner.fence.lock().clear(&self.inner.server, holder);
        info!(
            count = cleared.map_err(failed)?,
            "deleted the entries of the removed node"
        );
        Ok(())
    }

    fn skip(&self, view: &NodeView, skip: Skip, key: &[u8]) {
        self.fence().gaps.note_skip(view, key);
        self.problems().drops.skip(view, skip, key);
        self.report_drops();
    }

    /// Converts the error. If a retry is unlikely to help, also reports it in the node's health, which
    /// blocks the switch.
    fn rejected(&self, slot: Slot, error: Rejected) -> StoreError {
        if let Rejected::Server(error) = &error
            && !error.is_transient()
        {
            self.problems().fail(slot, error.to_string());
        }
        failed(error)
    }
}

impl CacheStore for RedisStore {
    /// The fence does so in `begin_epoch`, because clients reach Redis without the agent.
    const PURGES_ITSELF: bool = true;
    const FOLLOWS_DOUBLING: bool = true;

    fn catalog(&self) -> &Catalog {
        &self.inner.catalog
    }

    fn scan(&self, view: &NodeView, slot: Slot) -> Result<Entries, StoreError> {
        Ok(Box::new(self.dump(view, slot)?))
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
        self.load(view, slot, &decoded)
    }

    fn purge(&self, view: &NodeView, slots: &BTreeSet<Slot>) -> Result<(), StoreError> {
        let _purging = self.inner.purging.read();
        let (mut cursor, mut count) = (Some(0), 0);
        while let Some(from) = cursor {
            let page = self.inner.bulk.run(|server| {
                // This takes long, and a later transition may bring a slot back meanwhile.
                let later = self.catalog().view().filter(|now| now.seq > view.seq);
                let is_back = |key: &[u8]| later.as_ref().is_some_and(|now| holds(now, key, view));
                let is_listed =
                    |key: &[u8]| view.slot(key).is_some_and(|slot| slots.contains(&slot));
                server.purge_page(from, |key| is_listed(key) && !is_back(key))
            });
            let (next, deleted) = page.map_err(failed)?;
            (cursor, count) = (Some(next).filter(|next| *next != 0), count + deleted);
        }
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

    fn deadline_translator(&self) -> Option<DeadlineTranslator> {
        Some(Entry::translate)
    }

    fn filled(&self, slot: Slot) {
        self.fence().gaps.note_copied(slot);
        self.problems().succeed(slot);
    }

    fn service(&self) -> Option<Endpoint> {
        self.inner.service.clone()
    }

    fn outlives_agent(&self) -> bool {
        true
    }

    fn keeps_on_restart(&self) -> bool {
        self.inner.keeps_on_restart.load(Ordering::Relaxed)
    }

    fn begin_epoch(&self, view: &NodeView) -> Result<(), StoreError> {
        self.problems().adopt(view);
        self.inner.collector.adopt(view);
        let copying = view
            .session()
            .filter(|_| view.step() < Some(Step::Switched));
        self.inner
            .scan
            .lock()
            .take_if(|scan| scan.session != copying);
        let preflight = matches!(view.step(), Some(Step::Prepared | Step::Writing));
        self.update_fence(preflight, Some(view))?;
        // A gateway cannot tell whether the copy has brought a write, so such writes should end before the switch.
        if view.step() == Some(Step::CatchingUp) && fence::take_slow_writes(self.server()) {
            std::thread::sleep(SLOW_WRITE_TIME);
        }
        Ok(())
    }

    fn usage(&self) -> Option<Usage> {
        // `health` reports an unreachable server.
        let (mut usage, calls) = self.inner.server.usage_and_calls().unwrap_or_default();
        // The agent calls this once per sample, and unlike `take_slot_load` it may block.
        let uncounted = self.inner.collector.collect(&self.inner.server, calls);
        usage.requests = usage.requests.map(|counted| counted + uncounted);
        usage.unserved_keys = self.unserved_keys();
        Some(usage)
    }

    fn sample_sizes(&self) -> Option<Result<SlotSizes, StoreError>> {
        let view = self.catalog().view()?;
        Some(
            self.inner
                .sizes
                .lock()
                .advance(&self.inner.bulk, &view)
                .map_err(failed),
        )
    }

    fn take_slot_load(&self) -> Option<SlotLoad> {
        Some(self.inner.collector.take())
    }

    fn refresh_reports(&self, may_refill: bool) -> Result<(), StoreError> {
        self.check()?;
        // The leader asks before a restart, which is when a gap would lose keys.
        let mut fence = self.fence();
        if may_refill {
            fence.request_refill();
        }
        self.catalog().report_lost(fence.lost_slots());
        Ok(())
    }

    fn foreign_keys(&self) -> Result<u64, StoreError> {
        // This needs no view, so the agent's handshake already has the count, and a bootstrap need not wait for it.
        if self.inner.server.usage().map_err(failed)?.keys == Some(0) {
            return Ok(0);
        }
        // While any of these holds, the keys may be left from this node's membership or aborted join.
        let (_fence, server) = (self.inner.fence.lock(), &self.inner.server);
        let view = self
            .catalog()
            .view()
            .ok_or_else(|| failed(Rejected::Unready))?;
        if !annulus_agent::RangeStore::holdings(self)?.is_empty()
            || self.inner.purging.try_write().is_none()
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
