//! An in-memory store that keeps every version, so that it can compute a digest at any cut.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
};

use annulus_agent::{
    Copy, Cut, DigestAt, Health, Holding, NodeView, RangeStore, Record, Records, SlotOf,
    StoreError, Stray, Versions, WarmUp, Watermark, digest,
    store::{CopyCursor, Finish, Finished, Page},
};
use annulus_ring::{Epoch, Position, SessionId, Slot};
use bytes::Bytes;
use tokio_util::sync::CancellationToken;

#[derive(Clone, Default)]
struct Area {
    versions: BTreeMap<Position, (Bytes, Option<Bytes>)>,
    /// Records from a repartition, which may share versions.
    staged: BTreeMap<Bytes, (Position, Option<Bytes>)>,
    floor: Option<Position>,
    watermark: Option<Position>,
    fork: Option<Position>,
    opened: Option<Epoch>,
    attempt: u32,
    complete: bool,
    cursor: Option<CopyCursor>,
}

impl Area {
    fn at(&self, cut: Option<Position>) -> BTreeMap<Bytes, (Position, Option<Bytes>)> {
        let versions = self
            .versions
            .iter()
            .filter(|(at, _)| cut.is_none_or(|cut| **at <= cut));
        let mut all = self.staged.clone();
        all.extend(versions.map(|(at, (key, value))| (key.clone(), (*at, value.clone()))));
        all.retain(|_, (at, value)| value.is_some() || Some(*at) > self.floor);
        all
    }

    fn insert(&mut self, record: Record) {
        let row = (record.key.clone(), record.value);
        if let Some((key, value)) = self.versions.insert(record.version, row)
            && key != record.key
        {
            self.staged.insert(key, (record.version, value));
        }
    }

    fn advance(&mut self, through: Option<Position>) {
        self.watermark = self.watermark.max(through);
        while let Some(held) = self.watermark {
            let next = Position::new(held.reign, held.seq + 1);
            if !self.versions.contains_key(&next) {
                return;
            }
            self.watermark = Some(next);
        }
    }

    fn pending(&self) -> bool {
        self.versions
            .keys()
            .next_back()
            .is_some_and(|last| Some(*last) > self.watermark)
    }
}

#[derive(Default)]
pub struct Hooks {
    pub health: Health,
    pub space: Option<annulus_agent::Space>,
    /// Canceled when the store's own warm-up ends.
    pub warm: Option<CancellationToken>,
    pub failing: Option<&'static str>,
    pub last: Option<(&'static str, u64)>,
}

impl Hooks {
    fn call(&mut self, hook: &'static str, view: &NodeView) -> Result<(), StoreError> {
        if self.failing == Some(hook) {
            return Err(StoreError::Backend {
                doing: hook,
                source: "refused".into(),
            });
        }
        self.last = Some((hook, view.epoch().0));
        Ok(())
    }
}

/// The optional methods for large slots, and what they were asked to do.
#[derive(Default)]
pub struct Large {
    pub enabled: bool,
    /// The cursor of each page that was read.
    pub pages: Vec<Option<Vec<u8>>>,
    /// Runs before each page that continues at a cursor.
    pub between_pages: Option<Box<dyn FnMut() + Send>>,
    /// How many more pages are stored before the disk counts as full.
    pub room: Option<usize>,
    pub read_backs: Vec<(Slot, Copy)>,
    /// Runs during each read-back.
    pub scanning: Option<Box<dyn FnMut() + Send>>,
    /// Whether the next read-back finds damage.
    pub is_damaged: bool,
    /// The replicas in which the store has met damage.
    pub damaged: Vec<(Slot, Copy)>,
    /// The replicas whose running digest is unknown.
    pub unknown: Vec<(Slot, Copy)>,
}

#[derive(Default)]
pub struct MemoryStore {
    pub large: Mutex<Large>,
    pub hooks: Mutex<Hooks>,
    areas: Mutex<BTreeMap<(Slot, Copy), Area>>,
    broken: Mutex<Option<Slot>>,
    /// The `bits` of the last split.
    slot_bits: Mutex<u8>,
    /// If set, `records` returns `None`, so the agent copies a differing slot again in full.
    lists_nothing: AtomicBool,
    /// If set, the store digests only at its watermark, as if a restart had lost its undo log.
    pub forgets_cuts: AtomicBool,
    /// A callback to run during the next digest.
    meanwhile: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    /// If set, the agent repairs the store on a cache ring.
    pub repairs_cache: AtomicBool,
    /// What the store reports as its acknowledged position.
    pub acknowledged: Mutex<Option<Position>>,
    /// If set, a new owner rewrites the earlier terms' records above this position. Otherwise all count as settled.
    pub doubted_above: Mutex<Option<Position>>,
    /// The owner's acknowledged position at the end of each completed copy.
    pub copied_acknowledged: Mutex<BTreeMap<Slot, Option<Position>>>,
    /// If set, the next count of foreign keys fails.
    pub fails_count: AtomicBool,
    /// The calls that measured the load, in order.
    pub measurements: Mutex<Vec<&'static str>>,
    /// A callback to run at the start of each merge. Concurrent merges run it concurrently.
    pub merging: std::sync::OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl MemoryStore {
    fn areas(&self) -> MutexGuard<'_, BTreeMap<(Slot, Copy), Area>> {
        self.areas.lock().unwrap()
    }

    fn with<T>(
        &self,
        slot: Slot,
        copy: Copy,
        run: impl FnOnce(&mut Area) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut areas = self.areas();
        run(areas
            .get_mut(&(slot, copy))
            .ok_or(StoreError::Missing { slot, copy })?)
    }

    pub fn page(
        &self,
        slot: Slot,
        after: Option<&[u8]>,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Page, StoreError> {
        let cut = self.read_cut(slot)?;
        let rest = cut
            .records
            .flatten()
            .filter(|record| Some(&record.key[..]) > after);
        let (mut records, mut bytes) = (Vec::<Record>::new(), 0);
        for record in rest {
            bytes += record.payload_bytes();
            if let Some(last) = records
                .last()
                .filter(|_| records.len() >= max_records || bytes > max_bytes)
            {
                let next = Some(last.key.clone());
                return Ok(Page::new(cut.position, records, next));
            }
            records.push(record);
        }
        Ok(Page::new(cut.position, records, None))
    }

    /// Stores a write as owner, at the next position of the term, and returns that position.
    pub fn assign(&self, slot: Slot, key: Bytes, value: Option<Bytes>) -> Position {
        self.with(slot, Copy::Live, |area| {
            let last = area.watermark.expect("an owner has begun its reign");
            let next = Position::new(last.reign, last.seq + 1);
            area.versions.insert(next, (key, value));
            area.advance(None);
            Ok(next)
        })
        .unwrap()
    }

    /// Gives new positions to the records from before `term` that are in doubt, by their version and whether they
    /// are tombstones. Only a term's first call does anything.
    pub fn rewrite(
        &self,
        slot: Slot,
        term: Epoch,
        is_in_doubt: impl Fn(Position, bool) -> bool,
    ) -> Result<(), StoreError> {
        self.with(slot, Copy::Live, |area| {
            if area.opened.replace(term) == Some(term) {
                return Ok(());
            }
            for (key, (version, value)) in area.at(None) {
                if version.reign < term && is_in_doubt(version, value.is_none()) {
                    let last = area.watermark.unwrap_or_default();
                    let next = Position::new(term, last.seq + 1);
                    area.versions.insert(next, (key, value));
                    area.advance(None);
                }
            }
            Ok(())
        })
    }

    pub fn newest(&self, slot: Slot, copy: Copy) -> BTreeMap<Bytes, (Position, Option<Bytes>)> {
        self.areas()
            .get(&(slot, copy))
            .map(|area| area.at(None))
            .unwrap_or_default()
    }

    /// Silently drops one record, which only a digest can detect.
    pub fn damage(&self, slot: Slot, copy: Copy) -> bool {
        let mut areas = self.areas();
        let Some(area) = areas.get_mut(&(slot, copy)) else {
            return false;
        };
        area.versions.pop_first().is_some()
    }

    /// Creates another store with the same replicas.
    #[allow(dead_code, reason = "the tests of the conformance kit fork stores")]
    pub fn image(&self) -> Self {
        Self {
            areas: Mutex::new(self.areas().clone()),
            slot_bits: Mutex::new(*self.slot_bits.lock().unwrap()),
            ..Self::default()
        }
    }

    /// Alters the value of one record and keeps its key and version.
    pub fn alter(&self, slot: Slot, copy: Copy) -> bool {
        let mut areas = self.areas();
        let first = areas
            .get_mut(&(slot, copy))
            .and_then(|area| area.versions.values_mut().next());
        first.is_some_and(|(_, value)| {
            *value = Some(Bytes::from_static(b"altered"));
            true
        })
    }

    /// Adds a record that the owner never had, with a version older than all others.
    pub fn add_extra_record(&self, slot: Slot, copy: Copy) -> bool {
        let mut areas = self.areas();
        let Some(area) = areas.get_mut(&(slot, copy)) else {
            return false;
        };
        let extra = (Bytes::from_static(b"extra"), Some(Bytes::new()));
        let oldest = Position::new(Epoch(1), 1);
        area.versions.insert(oldest, extra).is_none()
    }

    /// Makes every merge into this slot fail. `None` clears the fault.
    pub fn break_slot(&self, slot: Option<Slot>) {
        *self.broken.lock().unwrap() = slot;
    }

    pub fn list_nothing(&self) {
        self.lists_nothing.store(true, Ordering::SeqCst);
    }

    /// Runs `run` during the next digest.
    #[allow(
        dead_code,
        reason = "the tests of the conformance kit need no such digest"
    )]
    pub fn while_digesting(&self, run: impl FnOnce() + Send + 'static) {
        *self.meanwhile.lock().unwrap() = Some(Box::new(run));
    }

    pub fn forget_everything(&self) {
        self.areas().clear();
    }

    /// Forgets that the split into 2^`bits` slots has happened.
    #[allow(dead_code, reason = "the tests of the conformance kit break stores")]
    pub fn forget_slot_bits(&self, bits: u8) {
        let mut known = self.slot_bits.lock().unwrap();
        if *known == bits {
            *known = 0;
        }
    }

    pub fn copies(&self) -> Vec<(Slot, Copy)> {
        self.areas().keys().copied().collect()
    }
}

fn cut_of(area: &Area, from: Option<Position>) -> Cut {
    let position = area.watermark.unwrap_or_default();
    let records: Vec<_> = area
        .at(None)
        .into_iter()
        .filter(|(_, (at, _))| Some(*at) > from)
        .map(|(key, (version, value))| {
            Ok(Record {
                key,
                version,
                value,
            })
        })
        .collect();
    Cut {
        position,
        records: Box::new(records.into_iter()),
    }
}

impl RangeStore for MemoryStore {
    fn usage(&self) -> Option<annulus_agent::Usage> {
        self.measurements.lock().unwrap().push("usage");
        None
    }

    fn can_repair_cache(&self) -> bool {
        self.repairs_cache.load(Ordering::SeqCst)
    }

    fn clear_live(&self, slot: Slot) -> Result<(), StoreError> {
        let mut areas = self.areas();
        areas
            .entry((slot, Copy::Live))
            .and_modify(|area| *area = Area::default());
        Ok(())
    }

    fn acknowledged(&self, _: Slot) -> Option<Position> {
        *self.acknowledged.lock().unwrap()
    }

    fn foreign_keys(&self) -> Result<u64, StoreError> {
        self.measurements.lock().unwrap().push("foreign_keys");
        if self.fails_count.swap(false, Ordering::SeqCst) {
            return Err(StoreError::Backend {
                doing: "count",
                source: "not ready".into(),
            });
        }
        Ok(7)
    }

    fn read_page(
        &self,
        slot: Slot,
        after: Option<&[u8]>,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Option<Page>, StoreError> {
        let mut large = self.large.lock().unwrap();
        if !large.enabled {
            return Ok(None);
        }
        large.pages.push(after.map(<[u8]>::to_vec));
        if let Some(run) = large.between_pages.as_mut().filter(|_| after.is_some()) {
            run();
        }
        self.page(slot, after, max_records, max_bytes).map(Some)
    }

    fn merge_page(
        &self,
        slot: Slot,
        session: SessionId,
        records: Vec<Record>,
        cursor: CopyCursor,
    ) -> Result<(), StoreError> {
        if let Some(room) = &mut self.large.lock().unwrap().room {
            *room = room
                .checked_sub(1)
                .ok_or(StoreError::NoSpace { free_bytes: 0 })?;
        }
        self.merge(slot, Copy::Staging(session), records, None)?;
        self.with(slot, Copy::Staging(session), |area| {
            area.cursor = Some(cursor);
            Ok(())
        })
    }

    fn copy_cursor(
        &self,
        slot: Slot,
        session: SessionId,
    ) -> Result<Option<CopyCursor>, StoreError> {
        self.with(slot, Copy::Staging(session), |area| Ok(area.cursor.clone()))
    }

    fn running_digest(
        &self,
        slot: Slot,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<Option<DigestAt>, StoreError> {
        let is_known = {
            let large = self.large.lock().unwrap();
            large.enabled && !large.unknown.contains(&(slot, copy))
        };
        is_known.then(|| self.digest(slot, copy, cut)).transpose()
    }

    fn read_back(
        &self,
        slot: Slot,
        copy: Copy,
        on_damage: &mut dyn FnMut() -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        let mut large = self.large.lock().unwrap();
        large.read_backs.push((slot, copy));
        large.scanning.iter_mut().for_each(|run| run());
        if std::mem::take(&mut large.is_damaged) || large.damaged.contains(&(slot, copy)) {
            on_damage()?;
        }
        large.damaged.retain(|replica| *replica != (slot, copy));
        large.unknown.retain(|replica| *replica != (slot, copy));
        Ok(large.enabled)
    }

    fn unchecked(&self) -> Vec<(Slot, Copy)> {
        let large = self.large.lock().unwrap();
        [&large.damaged[..], &large.unknown[..]].concat()
    }

    fn space(&self) -> Option<annulus_agent::Space> {
        self.hooks.lock().unwrap().space
    }

    fn health(&self) -> Health {
        self.hooks.lock().unwrap().health.clone()
    }

    fn begin_epoch(&self, view: &NodeView) -> Result<(), StoreError> {
        self.hooks.lock().unwrap().call("begin", view)
    }

    fn commit_epoch(&self, view: &NodeView) -> Result<(), StoreError> {
        self.hooks.lock().unwrap().call("commit", view)
    }

    fn warm_up(&self, _: SessionId, _: Slot) -> Option<WarmUp> {
        let warm = self.hooks.lock().unwrap().warm.clone()?;
        Some(Box::pin(warm.cancelled_owned()))
    }

    fn holdings(&self) -> Result<Vec<Holding>, StoreError> {
        let holding = |((slot, copy), area): (&(Slot, Copy), &Area)| Holding {
            slot: *slot,
            copy: *copy,
            attempt: area.attempt,
            watermark: area.watermark,
            complete: area.complete || *copy == Copy::Live,
        };
        Ok(self.areas().iter().map(holding).collect())
    }

    fn open_live(&self, slots: &[Slot]) -> Result<(), StoreError> {
        let mut areas = self.areas();
        for slot in slots {
            areas.entry((*slot, Copy::Live)).or_default();
        }
        Ok(())
    }

    fn open_staging(
        &self,
        session: SessionId,
        attempt: u32,
        slots: &[Slot],
    ) -> Result<(), StoreError> {
        let is_replaced = |(slot, copy): &(Slot, Copy)| {
            attempt > 1 && slots.contains(slot) && *copy == Copy::Staging(session)
        };
        (self.large.lock().unwrap().damaged).retain(|replica| !is_replaced(replica));
        let mut areas = self.areas();
        for slot in slots {
            let staged = areas.iter().find_map(|((of, copy), area)| match copy {
                Copy::Staging(session) if of == slot => Some((*session, area.attempt)),
                _ => None,
            });
            if staged.is_some_and(|staged| staged >= (session, attempt)) {
                continue;
            }
            if let Some((older, _)) = staged {
                areas.remove(&(*slot, Copy::Staging(older)));
            }
            let area = Area {
                attempt,
                ..Area::default()
            };
            areas.insert((*slot, Copy::Staging(session)), area);
        }
        Ok(())
    }

    fn read_cut(&self, slot: Slot) -> Result<Cut, StoreError> {
        self.tail(slot, None)
    }

    fn tail(&self, slot: Slot, from: Option<Position>) -> Result<Cut, StoreError> {
        self.with(slot, Copy::Live, |area| Ok(cut_of(area, from)))
    }

    fn merge(
        &self,
        slot: Slot,
        copy: Copy,
        records: Vec<Record>,
        through: Option<Position>,
    ) -> Result<(), StoreError> {
        self.merging.get().inspect(|run| run());
        if *self.broken.lock().unwrap() == Some(slot) {
            return Err(StoreError::Backend {
                doing: "merging a record",
                source: "no space left on device".into(),
            });
        }
        self.with(slot, copy, |area| {
            let floor = area.floor;
            for record in records.into_iter().filter(|it| Some(it.version) > floor) {
                area.insert(record);
            }
            area.advance(through);
            Ok(())
        })
    }

    fn finish(&self, finish: Finish, done: Finished) {
        let (slot, copy, through) = (finish.slot, finish.copy, finish.through);
        let stored = match copy {
            Copy::Staging(session) if finish.completes => {
                let mut acknowledged = self.copied_acknowledged.lock().unwrap();
                acknowledged.insert(slot, finish.acknowledged);
                drop(acknowledged);
                let merged = match finish.records.is_empty() {
                    true => Ok(()),
                    false => self.merge(slot, copy, finish.records, None),
                };
                merged.and_then(|()| self.mark_complete(slot, session, through))
            }
            _ => self.merge(slot, copy, finish.records, Some(through)),
        };
        done(stored.and_then(|()| match finish.collected {
            Some(floor) => self.collect(copy, &[(slot, floor)]),
            None => Ok(()),
        }));
    }

    fn mark_complete(
        &self,
        slot: Slot,
        session: SessionId,
        cut: Position,
    ) -> Result<(), StoreError> {
        self.with(slot, Copy::Staging(session), |area| {
            area.complete = true;
            area.advance(Some(cut));
            Ok(())
        })
    }

    fn digest(
        &self,
        slot: Slot,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<DigestAt, StoreError> {
        let meanwhile = self.meanwhile.lock().unwrap().take();
        if let Some(run) = meanwhile {
            run();
        }
        self.with(slot, copy, |area| {
            if cut.is_none() && (area.pending() || area.watermark.is_none()) {
                return Err(StoreError::Pending {
                    slot,
                    held: area.watermark,
                });
            }
            let cut = cut.or(area.watermark).unwrap_or_default();
            if Some(cut) > area.watermark {
                return Err(StoreError::NotThere {
                    slot,
                    asked: cut,
                    held: area.watermark,
                });
            }
            if let Some(oldest) = area.watermark.filter(|held| cut < *held)
                && self.forgets_cuts.load(Ordering::SeqCst)
            {
                return Err(StoreError::CutTrimmed { slot, cut, oldest });
            }
            let mut sum = digest::Sum::new();
            for (key, (version, value)) in area.at(Some(cut)) {
                sum.add(digest::hash_parts(&key, version, value.as_deref()));
            }
            Ok(DigestAt {
                cut,
                digest: sum.to_bytes(),
                records: sum.records,
            })
        })
    }

    fn watermark(&self, slot: Slot, copy: Copy) -> Result<Watermark, StoreError> {
        self.with(slot, copy, |area| {
            Ok(Watermark {
                held: area.watermark,
                pending: area.pending(),
            })
        })
    }

    fn begin_reign(&self, slots: &[(Slot, Epoch)]) -> Result<(), StoreError> {
        for (slot, reign) in slots {
            self.with(*slot, Copy::Live, |area| {
                let begin = Position::new(*reign, 0);
                if area.watermark < Some(begin) {
                    area.fork = area.watermark;
                }
                area.advance(Some(begin));
                Ok(())
            })?;
        }
        Ok(())
    }

    fn split(&self, bits: u8, slot_of: SlotOf) -> Result<(), StoreError> {
        let mut known = self.slot_bits.lock().unwrap();
        if *known == bits {
            return Ok(());
        }
        *known = bits;
        let mut areas = self.areas();
        for ((slot, copy), area) in std::mem::take(&mut *areas) {
            if matches!(copy, Copy::Staging(_)) {
                continue;
            }
            for child in [Slot(2 * slot.0), Slot(2 * slot.0 + 1)] {
                let mut area = area.clone();
                area.versions.retain(|_, (key, _)| slot_of(key) == child);
                area.staged.retain(|key, _| slot_of(key) == child);
                areas.insert((child, copy), area);
            }
        }
        Ok(())
    }

    fn fork(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        self.with(slot, Copy::Live, |area| Ok(area.fork))
    }

    fn find(&self, slot: Slot, copy: Copy, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.with(slot, copy, |area| {
            let found = area.at(None).remove_entry(key);
            Ok(found.map(|(key, (version, value))| Record {
                key,
                version,
                value,
            }))
        })
    }

    fn versions(
        &self,
        slot: Slot,
        copy: Copy,
        from: Option<Position>,
    ) -> Result<Versions, StoreError> {
        self.with(slot, copy, |area| {
            let newest = area.at(None).into_iter().map(|(key, (at, _))| (key, at));
            let above: Vec<_> = newest.filter(|(_, at)| Some(*at) > from).map(Ok).collect();
            Ok(Box::new(above.into_iter()) as Versions)
        })
    }

    fn records(&self, slot: Slot, copy: Copy) -> Result<Option<Records>, StoreError> {
        let lists = !self.lists_nothing.load(Ordering::SeqCst);
        self.with(slot, copy, |area| {
            Ok(lists.then(|| cut_of(area, None).records))
        })
    }

    fn give_up(&self, slot: Slot, copy: Copy, strays: Vec<Stray>) -> Result<(), StoreError> {
        self.with(slot, copy, |area| {
            for stray in strays {
                let newest = area.at(None).get(&stray.key).map(|(at, _)| *at);
                if newest == Some(stray.version) {
                    area.versions.retain(|_, (key, _)| *key != stray.key);
                    if let Some(instead) = stray.instead {
                        area.versions
                            .insert(instead.version, (instead.key, instead.value));
                    }
                }
            }
            Ok(())
        })
    }

    fn give_up_through(
        &self,
        slot: Slot,
        copy: Copy,
        strays: Vec<Stray>,
        through: Position,
    ) -> Result<(), StoreError> {
        self.give_up(slot, copy, strays)?;
        self.with(slot, copy, |area| {
            area.advance(Some(through));
            Ok(())
        })
    }

    fn open_term(&self, slot: Slot, term: Epoch, may_rewrite: bool) -> Result<(), StoreError> {
        let doubted_above = *self.doubted_above.lock().unwrap();
        self.rewrite(slot, term, |version, _| {
            may_rewrite && doubted_above.is_some_and(|settled| settled < version)
        })
    }

    fn promote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        let mut areas = self.areas();
        for slot in slots {
            match areas.remove(&(*slot, Copy::Staging(session))) {
                Some(area) => {
                    areas.insert((*slot, Copy::Live), area);
                }
                None if areas.contains_key(&(*slot, Copy::Live)) => {}
                None => {
                    let copy = Copy::Staging(session);
                    return Err(StoreError::Missing { slot: *slot, copy });
                }
            }
        }
        Ok(())
    }

    fn demote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        let mut areas = self.areas();
        for slot in slots {
            if let Some(area) = areas.remove(&(*slot, Copy::Live)) {
                areas.insert((*slot, Copy::Staging(session)), area);
            }
        }
        Ok(())
    }

    fn retain(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        let mut areas = self.areas();
        for slot in slots {
            if let Some(area) = areas.remove(&(*slot, Copy::Live)) {
                areas.insert((*slot, Copy::Retained(session)), area);
            }
        }
        Ok(())
    }

    fn drop_staging(&self, session: SessionId) -> Result<(), StoreError> {
        self.areas()
            .retain(|(_, copy), _| *copy != Copy::Staging(session));
        Ok(())
    }

    fn drop_retained(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        let mut areas = self.areas();
        for slot in slots {
            areas.remove(&(*slot, Copy::Retained(session)));
        }
        Ok(())
    }

    fn last_position(&self, slot: Slot) -> Result<Position, StoreError> {
        self.with(slot, Copy::Live, |area| {
            Ok(area.watermark.unwrap_or_default())
        })
    }

    fn can_repartition(&self) -> bool {
        true
    }

    fn stage(&self, session: SessionId, records: Vec<(Slot, Record)>) -> Result<(), StoreError> {
        records.into_iter().try_for_each(|(slot, record)| {
            self.with(slot, Copy::Staging(session), |area| {
                if area.staged.get(&record.key).map(|(at, _)| *at) < Some(record.version) {
                    area.staged
                        .insert(record.key, (record.version, record.value));
                }
                Ok(())
            })
        })
    }

    fn cut_over(&self, session: SessionId, term: Epoch) -> Result<(), StoreError> {
        let mut areas = self.areas();
        if areas
            .keys()
            .all(|(_, copy)| *copy != Copy::Staging(session))
        {
            return Ok(());
        }
        for ((slot, copy), mut area) in std::mem::take(&mut *areas) {
            let copy = match copy {
                Copy::Live => Copy::Retained(session),
                Copy::Staging(of) if of == session => {
                    area.advance(Some(Position::new(term, 0)));
                    Copy::Live
                }
                other => other,
            };
            areas.insert((slot, copy), area);
        }
        Ok(())
    }

    fn can_collect(&self) -> bool {
        true
    }

    fn newest_tombstone(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        self.with(slot, Copy::Live, |area| {
            let tombstones = area
                .at(None)
                .into_values()
                .filter(|(_, value)| value.is_none());
            Ok(tombstones.map(|(at, _)| at).max())
        })
    }

    fn collect(&self, copy: Copy, floors: &[(Slot, Position)]) -> Result<(), StoreError> {
        for (slot, floor) in floors {
            if let Some(area) = self.areas().get_mut(&(*slot, copy)) {
                area.floor = area.floor.max(area.watermark.min(Some(*floor)));
                let remaining = area.at(None);
                area.versions
                    .retain(|_, (key, _)| remaining.contains_key(key));
            }
        }
        Ok(())
    }

    fn collected(&self, slot: Slot, copy: Copy) -> Option<Position> {
        self.areas().get(&(slot, copy))?.floor
    }

    fn restore(&self, slot: Slot, copy: Copy, records: Vec<Record>) -> Result<(), StoreError> {
        self.with(slot, copy, |area| {
            records.into_iter().for_each(|record| area.insert(record));
            Ok(())
        })
    }
}
