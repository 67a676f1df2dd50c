//! What the agent drives: copies of slots whose records are a Redis-protocol server's entries.
//!
//! The server has one key space, so a slot's copies here are one set of entries: what staging,
//! live and retained say is who may be told of them. Versions are all alike and digests are
//! refused: a cache ring asks for neither.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use annulus_agent::{
    Copy, Cut, DigestAt, EpochGuard, Health, Holding, NodeView, RangeStore, Record, SlotOf,
    StoreError, Stray, Usage, Versions, Watermark,
};
use annulus_ring::{Endpoint, Epoch, Position, SessionId, Slot, Step};
use bytes::Bytes;
use tracing::info;

use crate::{
    copies::{Copies, State},
    entry::Entry,
    fence::{Fence, FenceError},
    problems::Problems,
    request::Rejected,
    server::{Server, ServerError},
    tls::RedisTls,
};

mod transfer;

/// How long one pass over the key space answers the cuts of one session. Keys set since are with its
/// gainers already, as clients write to them too; a shorter time costs more passes.
const PASS_AGE: Duration = Duration::from_secs(30);
/// Fewer probes say too little about the hit ratio.
const MIN_PROBES: u64 = 100;

/// Why a store did not open.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory of the copies' file, or the file.
    #[error("directory {path}: {source}")]
    Copies {
        /// Which.
        path: String,
        /// What the system, or the parser, said.
        source: io::Error,
    },
    /// The server's address.
    #[error(transparent)]
    Server(#[from] ServerError),
}

/// A store over one server. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RedisStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    server: Server,
    copies: Mutex<Copies>,
    /// Says which slot a key is in; there from the agent's start on.
    guard: OnceLock<EpochGuard>,
    /// Of live copies that this node owns: what a cut is stamped with.
    reigns: Mutex<BTreeMap<Slot, Epoch>>,
    pass: Mutex<Option<Arc<Pass>>>,
    fence: Mutex<Fence>,
    problems: Mutex<Problems>,
    service: Option<Endpoint>,
}

/// The keys of one pass over the key space, by slot. Costs each key's bytes and some 40 more.
#[derive(Debug)]
struct Pass {
    at: Instant,
    /// The session whose cuts it answers: what was set after it is with the gainers of that one only.
    session: Option<SessionId>,
    /// By which conversion of the ring slots were named.
    converted: Epoch,
    keys: HashMap<Slot, Vec<Bytes>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> StoreError {
    StoreError::Backend {
        doing: "query the redis server",
        source: error.into(),
    }
}

fn unsynced(error: io::Error) -> StoreError {
    StoreError::Backend {
        doing: "sync copies.json",
        source: error.into(),
    }
}

impl RedisStore {
    /// Opens the file of copies in `dir`; `server` is `host:port` or a URL, and is
    /// connected to at the first call.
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
        let copies = Copies::open(dir).map_err(|source| OpenError::Copies {
            path: dir.display().to_string(),
            source,
        })?;
        let inner = Inner {
            server,
            copies: Mutex::new(copies),
            guard: OnceLock::new(),
            reigns: Mutex::default(),
            pass: Mutex::default(),
            fence: Mutex::new(Fence::new(dir)),
            problems: Mutex::default(),
            service,
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Checks that the server is usable, and notes which commands it rejects. Blocks.
    pub(crate) fn preflight(&self) -> Result<(), ServerError> {
        self.inner.server.run_id()?;
        let forbidden = self.inner.server.preflight()?;
        self.problems().forbidden = forbidden;
        Ok(())
    }

    /// Checks the server, updates the node's health and rebuilds a lost fence. Blocks.
    ///
    /// [`crate::RedisNode`] does this periodically. A program that starts its own agent must too.
    ///
    /// # Errors
    /// [`StoreError::Backend`] if the server is unavailable.
    pub fn check(&self) -> Result<(), StoreError> {
        let preflight = self.problems().forbidden.is_some();
        self.update_fence(preflight, Fence::check)
    }

    fn update_fence(
        &self,
        preflight: bool,
        update: impl FnOnce(&mut Fence, &Server) -> Result<(), FenceError>,
    ) -> Result<(), StoreError> {
        let mut fence = lock(&self.inner.fence);
        let mut result = update(&mut fence, &self.inner.server);
        if preflight && result.is_ok() {
            result = self.preflight().map_err(FenceError::from);
        }
        self.problems()
            .set_down(result.as_ref().err().map(ToString::to_string));
        result.map_err(failed)
    }

    fn problems(&self) -> MutexGuard<'_, Problems> {
        lock(&self.inner.problems)
    }

    fn view(&self) -> Option<Arc<NodeView>> {
        self.inner.guard.get().map(EpochGuard::view)
    }

    /// Tells the store by which ring keys belong to slots. Once, right after the agent's start:
    /// the agent asks nothing of keys before it has a view.
    pub fn follow(&self, guard: EpochGuard) {
        // A second guard would be of the same agent.
        let _ = self.inner.guard.set(guard);
    }

    fn copies(&self) -> MutexGuard<'_, Copies> {
        lock(&self.inner.copies)
    }

    fn change(
        &self,
        change: impl FnOnce(&mut BTreeMap<(Slot, Copy), State>),
    ) -> Result<(), StoreError> {
        self.copies().change(change).map_err(unsynced)
    }

    fn must_hold(&self, slot: Slot, copy: Copy) -> Result<(), StoreError> {
        match self.copies().get(slot, copy) {
            Some(_) => Ok(()),
            None => Err(StoreError::Missing { slot, copy }),
        }
    }

    /// The pass over all keys that answers the running session's cuts.
    fn pass(&self) -> Result<Arc<Pass>, StoreError> {
        // Held while it runs: whoever comes meanwhile wants the same.
        let mut kept = lock(&self.inner.pass);
        let view = self.view();
        let converted = view.as_ref().map_or(Epoch(0), |view| view.converted);
        let session = view.as_ref().and_then(|view| view.session());
        if let Some(pass) = &*kept
            && (pass.session, pass.converted) == (session, converted)
            && pass.at.elapsed() < PASS_AGE
        {
            return Ok(pass.clone());
        }
        let pass = Arc::new(self.scan(session)?);
        *kept = Some(pass.clone());
        Ok(pass)
    }

    /// One pass over all keys.
    fn scan(&self, session: Option<SessionId>) -> Result<Pass, StoreError> {
        let view = self.view();
        let converted = view.as_ref().map_or(Epoch(0), |view| view.converted);
        let mut keys: HashMap<Slot, Vec<Bytes>> = HashMap::new();
        let at = Instant::now();
        self.inner
            .server
            .scan(|key| {
                if let Some(slot) = view.as_ref().and_then(|view| view.slot(&key)) {
                    keys.entry(slot).or_default().push(key);
                }
            })
            .map_err(failed)?;
        Ok(Pass {
            at,
            session,
            converted,
            keys,
        })
    }

    /// Deletes the entries of slots of which no copy is held any more.
    fn purge(&self, slots: &[Slot]) -> Result<(), StoreError> {
        let orphaned: BTreeSet<Slot> = {
            let copies = self.copies();
            let unheld = slots.iter().filter(|slot| copies.of(**slot).is_empty());
            unheld.copied().collect()
        };
        self.delete_entries(&orphaned)
    }

    fn delete_entries(&self, slots: &BTreeSet<Slot>) -> Result<(), StoreError> {
        let Some(view) = self.view().filter(|_| !slots.is_empty()) else {
            return Ok(());
        };
        let matches = |key: &[u8]| view.slot(key).is_some_and(|slot| slots.contains(&slot));
        let count = self.inner.server.purge(matches).map_err(failed)?;
        info!(
            slots = slots.len(),
            count, "deleted the entries of unassigned slots"
        );
        Ok(())
    }
}

impl RangeStore for RedisStore {
    fn service(&self) -> Option<Endpoint> {
        self.inner.service.clone()
    }

    fn begin_epoch(&self, view: &NodeView) -> Result<(), StoreError> {
        self.problems().adopt(view);
        let preflight = matches!(view.step(), Some(Step::Prepared | Step::Writing));
        self.update_fence(preflight, |fence, server| fence.adopt(server, view))
    }

    fn usage(&self) -> Option<Usage> {
        // `health` reports an unreachable server.
        Some(self.inner.server.usage().unwrap_or_default())
    }

    fn health(&self) -> Health {
        let copies = self.inner.guard.get().is_some_and(EpochGuard::copies_slots);
        self.problems().health(copies)
    }

    fn holdings(&self) -> Result<Vec<Holding>, StoreError> {
        Ok(self.copies().holdings())
    }

    fn open_live(&self, slots: &[Slot]) -> Result<(), StoreError> {
        // A slot that restarts empty must not inherit the entries of an aborted transition.
        let is_staged =
            |slot: &Slot| matches!(self.copies().of(*slot)[..], [(Copy::Staging(_), _), ..]);
        self.delete_entries(&slots.iter().copied().filter(is_staged).collect())?;
        self.change(|held| {
            for slot in slots {
                held.entry((*slot, Copy::Live)).or_default();
            }
        })
    }

    /// Entries carry no versions, so there are no divergent records to find.
    fn find(&self, _slot: Slot, _copy: Copy, _key: &[u8]) -> Result<Option<Record>, StoreError> {
        Ok(None)
    }

    fn versions(
        &self,
        _slot: Slot,
        _copy: Copy,
        _from: Option<Position>,
    ) -> Result<Versions, StoreError> {
        Ok(Box::new(std::iter::empty()))
    }

    fn give_up(&self, _slot: Slot, _copy: Copy, _strays: Vec<Stray>) -> Result<(), StoreError> {
        Ok(())
    }

    /// Entries are found by their keys, wherever those are: names of copies are forgotten, and the
    /// agent opens them anew. What was retained must not come back as live, and is deleted.
    fn split(&self, _bits: u8, _slot_of: SlotOf) -> Result<(), StoreError> {
        let retained: Vec<Slot> = {
            let holdings = self.copies().holdings();
            let kept = |one: &Holding| matches!(one.copy, Copy::Retained(_));
            holdings
                .iter()
                .filter(|one| kept(one))
                .map(|one| one.slot)
                .collect()
        };
        self.change(|held| held.retain(|(_, copy), _| !matches!(copy, Copy::Retained(_))))?;
        self.purge(&retained)?;
        self.change(BTreeMap::clear)?;
        lock(&self.inner.reigns).clear();
        Ok(())
    }

    /// The fence has already purged the slots. Entries of an older attempt stay, because clients
    /// keep them current.
    fn open_staging(
        &self,
        session: SessionId,
        attempt: u32,
        slots: &[Slot],
    ) -> Result<(), StoreError> {
        let is_new = |slot: &&Slot| {
            let held = self.copies().of(**slot);
            !held
                .iter()
                .any(|(copy, _)| matches!(copy, Copy::Staging(of) if *of >= session))
        };
        let slots: BTreeSet<&Slot> = slots.iter().filter(is_new).collect();
        if slots.is_empty() {
            return Ok(());
        }
        self.change(|held| {
            held.retain(|(slot, copy), _| *copy == Copy::Live || !slots.contains(slot));
            for slot in slots {
                let complete = false;
                held.insert((*slot, Copy::Staging(session)), State { attempt, complete });
            }
        })
    }

    fn read_cut(&self, slot: Slot) -> Result<Cut, StoreError> {
        self.must_hold(slot, Copy::Live)?;
        let reign = lock(&self.inner.reigns).get(&slot).copied();
        let position = Position::new(reign.unwrap_or_default(), 0);
        let keys = self.pass()?.keys.get(&slot).cloned().unwrap_or_default();
        let lookup = self.view().and_then(|view| view.lookup.clone());
        let lookup = lookup.ok_or_else(|| failed(Rejected::Unready))?;
        let records = self.clone().dump(lookup, slot, keys, position);
        Ok(Cut {
            position,
            records: Box::new(records),
        })
    }

    /// The same as a cut: entries have no versions to be above anything.
    fn tail(&self, slot: Slot, _from: Option<Position>) -> Result<Cut, StoreError> {
        self.read_cut(slot)
    }

    fn merge(
        &self,
        slot: Slot,
        copy: Copy,
        records: Vec<Record>,
        _through: Option<Position>,
    ) -> Result<(), StoreError> {
        self.must_hold(slot, copy)?;
        let mut entries = Vec::with_capacity(records.len());
        for Record { key, value, .. } in records {
            let entry = value.as_ref().and_then(Entry::from_bytes);
            let Some(entry) = entry else {
                let key = key.escape_ascii();
                let what = format!("the entry received for key {key}");
                return Err(StoreError::Damaged { slot, what });
            };
            entries.push((key, entry));
        }
        // With the next transition's epoch, a late call would pass the fence.
        let view = self
            .view()
            .filter(|view| view.session().map(Copy::Staging) == Some(copy));
        let lookup = view.and_then(|view| view.lookup.clone());
        let lookup = lookup.ok_or(StoreError::Missing { slot, copy })?;
        self.restore(&lookup, slot, entries)
    }

    fn mark_complete(
        &self,
        slot: Slot,
        session: SessionId,
        _cut: Position,
    ) -> Result<(), StoreError> {
        let copy = Copy::Staging(session);
        self.must_hold(slot, copy)?;
        self.copies().complete(slot, copy);
        self.problems().succeed(slot);
        Ok(())
    }

    fn digest(
        &self,
        _slot: Slot,
        _copy: Copy,
        _cut: Option<Position>,
    ) -> Result<DigestAt, StoreError> {
        Err(StoreError::Backend {
            doing: "digest",
            source: "a redis server does not support digests; create the ring with --kind cache"
                .into(),
        })
    }

    fn watermark(&self, slot: Slot, copy: Copy) -> Result<Watermark, StoreError> {
        self.must_hold(slot, copy)?;
        Ok(Watermark::default())
    }

    fn begin_reign(&self, slots: &[(Slot, Epoch)]) -> Result<(), StoreError> {
        for (slot, _) in slots {
            self.must_hold(*slot, Copy::Live)?;
        }
        let mut reigns = lock(&self.inner.reigns);
        for (slot, reign) in slots {
            let known = reigns.entry(*slot).or_default();
            *known = (*known).max(*reign);
        }
        Ok(())
    }

    fn promote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        let copy = Copy::Staging(session);
        {
            let copies = self.copies();
            let neither = |slot: &&Slot| {
                copies.get(**slot, copy).is_none() && copies.get(**slot, Copy::Live).is_none()
            };
            if let Some(slot) = slots.iter().find(neither) {
                return Err(StoreError::Missing { slot: *slot, copy });
            }
        }
        self.change(|held| {
            for slot in slots {
                if let Some(state) = held.remove(&(*slot, copy)) {
                    held.entry((*slot, Copy::Live)).or_insert(state);
                }
            }
        })
    }

    fn demote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        self.rename(slots, Copy::Staging(session))
    }

    fn retain(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        self.rename(slots, Copy::Retained(session))
    }

    fn drop_staging(&self, session: SessionId) -> Result<(), StoreError> {
        let slots = self.copies().staging(session);
        self.give_up(&slots, Copy::Staging(session))
    }

    fn drop_retained(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        let copy = Copy::Retained(session);
        let kept: Vec<Slot> = {
            let copies = self.copies();
            let held = |slot: &&Slot| copies.get(**slot, copy).is_some();
            slots.iter().filter(held).copied().collect()
        };
        self.give_up(&kept, copy)
    }

    fn last_position(&self, slot: Slot) -> Result<Position, StoreError> {
        self.must_hold(slot, Copy::Live)?;
        let reign = lock(&self.inner.reigns).get(&slot).copied();
        Ok(Position::new(reign.unwrap_or_default(), 0))
    }

    fn hit_permille(&self, session: SessionId) -> Result<Option<u16>, StoreError> {
        if self.view().and_then(|view| view.session()) != Some(session) {
            return Ok(None);
        }
        let (hits, misses) = self.inner.server.probes().map_err(failed)?;
        let probes = hits + misses;
        let permille = (probes >= MIN_PROBES).then(|| hits * 1_000 / probes);
        Ok(permille.and_then(|permille| u16::try_from(permille).ok()))
    }
}

impl RedisStore {
    /// Live copies become `copy`.
    fn rename(&self, slots: &[Slot], copy: Copy) -> Result<(), StoreError> {
        self.change(|held| {
            for slot in slots {
                if let Some(state) = held.remove(&(*slot, Copy::Live)) {
                    let complete = true;
                    held.insert((*slot, copy), State { complete, ..state });
                }
            }
        })
    }

    /// Forgets copies, then deletes the entries that no other copy needs. Stopped in between, the
    /// entries stay, unserved, until their TTL or eviction.
    fn give_up(&self, slots: &[Slot], copy: Copy) -> Result<(), StoreError> {
        self.change(|held| {
            slots.iter().for_each(|slot| {
                held.remove(&(*slot, copy));
            });
        })?;
        self.purge(slots)
    }
}
