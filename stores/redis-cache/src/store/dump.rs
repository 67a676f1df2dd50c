//! Reads the entries of moving slots, from one scan of the server per transition.

use std::{
    collections::{HashMap, VecDeque},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use annulus_agent::{
    NodeView, StoreError,
    peer::{CHUNK_BYTES, CHUNK_RECORDS},
};
use annulus_ring::{SessionId, Slot, Step};
use bytes::Bytes;
use parking_lot::Mutex;

use super::{CALL_ENTRIES, RedisStore, failed, keys::Keys};
use crate::{
    problems::Skip,
    request::{Dumped, Rejected},
};

/// One scan of the key space. Keys that are set after it began are not lost, because clients also write them to
/// the transition's incoming replicas.
#[derive(Debug)]
pub(super) struct Scan {
    pub session: Option<SessionId>,
    /// The keys so far, and the cursor from which the scan continues, unless it is complete.
    progress: Mutex<(Keys, Option<u64>)>,
    /// The recency that the first entries of each slot had before their first dump. The agent reads them twice
    /// if the slot exceeds one chunk, and Redis 7.0 counts a dump as a use.
    first_dumps: Mutex<HashMap<Slot, Vec<u32>>>,
    /// Whether the server was purged since, so that an absent key was lost rather than deleted.
    is_purged: AtomicBool,
}

impl Scan {
    fn new(session: Option<SessionId>, dir: &Path) -> Arc<Self> {
        Arc::new(Self {
            session,
            progress: Mutex::new((Keys::new(dir), Some(0))),
            first_dumps: Mutex::default(),
            is_purged: AtomicBool::new(false),
        })
    }

    pub(super) fn note_purge(&self) {
        self.is_purged.store(true, Ordering::Relaxed);
    }
}

impl RedisStore {
    /// The entries of `slot`, which are dumped as the iterator advances.
    pub(super) fn dump(&self, view: &NodeView, slot: Slot) -> Result<Dumps, StoreError> {
        let is_moving = |slot| view.sets(slot).gainers().next().is_some();
        let session = view.session().filter(|_| is_moving(slot));
        let scan = match &mut *self.inner.scan.lock() {
            Some(scan) if session.is_some() && scan.session == session => scan.clone(),
            // A late call of an earlier transition must not replace the running one's scan.
            kept if session > kept.as_ref().and_then(|scan| scan.session) => {
                kept.insert(Scan::new(session, &self.inner.dir)).clone()
            }
            _ => Scan::new(session, &self.inner.dir),
        };
        // Concurrent callers wait here. After an error, the next one continues from the cursor.
        let mut progress = scan.progress.lock();
        while let (keys, Some(cursor)) = &mut *progress {
            if self.inner.catalog.view().and_then(|now| now.session()) != view.session() {
                return Err(failed(Rejected::Stale));
            }
            let page = self.inner.bulk.run(|server| server.scan(*cursor));
            let (next, page) = page.map_err(failed)?;
            for key in page {
                let is_wanted = |of: &Slot| *of == slot || (session.is_some() && is_moving(*of));
                if let Some(of) = view.slot(&key).filter(is_wanted) {
                    keys.add(of, &key);
                }
            }
            progress.1 = Some(next).filter(|next| *next != 0);
        }
        let left = progress.0.count(slot);
        drop(progress);
        Ok(Dumps {
            store: self.clone(),
            scan,
            slot,
            next_block: 0,
            keys: VecDeque::new(),
            left,
            dumped: 0,
            sent: (0, 0),
            ready: VecDeque::new(),
        })
    }
}

/// The entries of one slot. Ends after an error.
pub(super) struct Dumps {
    store: RedisStore,
    scan: Arc<Scan>,
    slot: Slot,
    next_block: usize,
    keys: VecDeque<Bytes>,
    /// The number of keys that are yet to be dumped, and of those that were.
    left: usize,
    dumped: usize,
    /// The number and size of the entries so far.
    sent: (usize, usize),
    ready: VecDeque<(Bytes, Bytes)>,
}

impl Dumps {
    /// Makes one call to the server.
    fn advance(&mut self) -> Result<(), StoreError> {
        let (store, slot) = (&self.store, self.slot);
        while self.keys.len() < CALL_ENTRIES.min(self.left) {
            let block = self.scan.progress.lock().0.block(slot, self.next_block);
            let block =
                block.and_then(|block| block.ok_or(std::io::ErrorKind::UnexpectedEof.into()));
            self.keys.extend(block.map_err(|error| StoreError::Backend {
                doing: "read the file of moving keys",
                source: error.into(),
            })?);
            self.next_block += 1;
        }
        let keys = Vec::from_iter(self.keys.iter().take(CALL_ENTRIES));
        // The view is read for each call: the wait can be long, and Redis rejects an outdated epoch.
        let (view, dumps) = store
            .inner
            .bulk
            .run(|server| {
                let view = store.inner.catalog.view().ok_or(Rejected::Unready)?;
                // After the copying step, a gateway repeats a write on a new owner that has no image of it. A
                // dump must not have brought the write there too.
                let has_ended =
                    (self.scan.session).is_some_and(|session| view.session() != Some(session));
                if has_ended || view.step() > Some(Step::Copying) {
                    return Err(Rejected::Stale);
                }
                let dumps = server
                    .at(view.lookup.as_ref().ok_or(Rejected::Unready)?)
                    .dump(&keys)?;
                Ok((view, dumps))
            })
            .map_err(|error| store.rejected(slot, error))?;

        let has_unsent = dumps.iter().any(|dump| matches!(dump, Dumped::TooLarge));
        let is_first = self.sent.0 <= CHUNK_RECORDS && self.sent.1 <= CHUNK_BYTES;
        let mut first_dumps = self.scan.first_dumps.lock();
        let first_dumps = first_dumps.entry(slot).or_default();
        for (mut dump, key) in dumps
            .into_iter()
            .zip(std::iter::from_fn(|| self.keys.pop_front()))
        {
            let earlier = first_dumps.get(self.dumped).copied();
            let mut value = 0;
            if let Dumped::Entry(entry) = &mut dump
                && let Some(recency) = &mut entry.recency
            {
                value = earlier.map_or(recency.option().1, u64::from);
                *recency = recency.with_value(value);
            }
            if is_first && first_dumps.len() == self.dumped {
                first_dumps.push(u32::try_from(value).unwrap_or(u32::MAX));
            }
            (self.dumped, self.left) = (self.dumped + 1, self.left - 1);
            match dump {
                Dumped::Entry(entry) => {
                    self.sent = (self.sent.0 + 1, self.sent.1 + key.len() + entry.dump.len());
                    self.ready.push_back((key, entry.to_bytes()));
                }
                Dumped::TooLarge if earlier.is_none() => store.skip(&view, Skip::TooLarge, &key),
                Dumped::Absent if self.scan.is_purged.load(Ordering::Relaxed) => {
                    store.skip(&view, Skip::Purged, &key)
                }
                Dumped::TooLarge | Dumped::Absent => {}
            }
        }
        // Only this node knows of the gap, so it must be saved before the receiver can finish its copy.
        if has_unsent {
            store.fence().save_gaps(store.server()).map_err(failed)?;
        }
        Ok(())
    }
}

impl Iterator for Dumps {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.ready.is_empty() && self.left > 0 {
            if let Err(error) = self.advance() {
                (self.left, self.dumped) = (0, 0);
                return Some(Err(error));
            }
        }
        if self.ready.is_empty() && std::mem::take(&mut self.dumped) > 0 {
            self.store.problems().succeed(self.slot);
            self.scan.first_dumps.lock().remove(&self.slot);
        }
        self.ready.pop_front().map(Ok)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.ready.len(), Some(self.ready.len() + self.left))
    }
}
