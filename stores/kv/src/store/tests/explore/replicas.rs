//! Every state of a real store that the exploration has met, and the result of each call on it.
//!
//! Millions of histories share a few thousand states of one store, so each call runs only once on each.

use std::{
    collections::HashMap,
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use annulus_agent::store::{
    Copy, Cut, Finish, RangeStore, Record, SealedTail, StoreError, Stray,
    exchange::{self, Header},
};
use annulus_ring::{Epoch, Position};
use bytes::Bytes;

use super::{
    super::{SESSION, SLOT, STAGING},
    disk::{Disk, Rows},
};
use crate::store::{
    Acknowledged, Store,
    catalog::{Area, Catalog},
    handle::Handle,
    in_place::InPlace,
    merge::Merge,
    rows,
    writer::{Committer, Work, Writer},
};

/// A state of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Id(u32);

/// A list of records with its header, as one replica sends it to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TailId(u32);

/// A record. Its value is the number of the write, or 0 for a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    pub key: u8,
    pub value: u8,
    pub version: Position,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tail {
    pub records: Vec<Entry>,
    pub cut: Position,
    pub header: Header,
}

/// A call that may change a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Call {
    /// The owner's commit of a write, with its acknowledged position.
    Commit(Entry, Option<Position>),
    FailCommit(Entry),
    Replicate(Epoch, Entry, Option<Position>),
    Acknowledge(Epoch, Position),
    BeginTerm(Epoch),
    /// One commit of up to this many records, or of none below feature level 9.
    Rewrite(Epoch, u8, bool),
    /// Stores all records of the owner's tail, or the one with this index.
    Merge(TailId, Option<u8>),
    /// The same for a replica that has sealed this term.
    MergeSealed(Epoch, TailId, Option<u8>),
    /// Replaces the divergent records with those of this owner. The tail was fetched at this watermark.
    Sift(Id, TailId, Option<Position>),
    Finish(TailId),
    FinishCopy(TailId),
    Promote,
    Collect(Position),
    EndLineage,
    Restart,
    /// A restart that loses the commits since the last sync.
    CutPower,
}

/// Which records one replica asks another for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// The owner's tail for this replica, in this term.
    Repair(Id, Epoch),
    /// A sealed tail from this watermark.
    Sealed(Option<Position>),
    Copy,
}

pub struct Replica {
    rows: Rows,
    synced: Rows,
    catalog: Catalog,
    has_lineage: bool,
    copy: Copy,
    pub area: Area,
    pub records: Vec<Entry>,
    /// What the store would send again as the owner.
    pub in_doubt: Vec<Entry>,
    pub settled: Vec<Entry>,
}

impl Replica {
    /// Whether it holds this record or a newer one of its key, or has collected the tombstone.
    pub fn covers(&self, entry: Entry) -> bool {
        let is_newer = |held: &Entry| held.key == entry.key && held.version >= entry.version;
        self.records.iter().any(is_newer) || self.area.collected >= Some(entry.version)
    }
}

#[derive(Default)]
pub struct Replicas {
    /// Whether states that differ only in what is synced count as different.
    pub tracks_syncs: bool,
    states: Vec<Replica>,
    ids: HashMap<(Vec<(Bytes, Bytes)>, String), Id>,
    tails: Vec<Tail>,
    tail_ids: HashMap<Tail, TailId>,
    calls: HashMap<(Id, Call), (Id, bool)>,
    requests: HashMap<(Id, Request), (Id, TailId)>,
    witnesses: HashMap<(Id, Id), bool>,
}

impl Entry {
    fn of(record: &Record) -> Self {
        Self {
            key: record.key[0],
            value: record.value.as_ref().map_or(0, |value| value[0]),
            version: record.version,
        }
    }

    fn record(self) -> Record {
        Record {
            key: vec![self.key].into(),
            version: self.version,
            value: (self.value > 0).then(|| vec![self.value].into()),
        }
    }
}

fn entries(cut: Cut) -> Vec<Entry> {
    let records = cut.records;
    records.map(|record| Entry::of(&record.unwrap())).collect()
}

/// Opens a store on these rows. Without a `catalog`, it reads that from the rows, as at a restart.
fn open(rows: &Rows, synced: &Rows, catalog: Option<&Catalog>) -> (Store, Arc<Disk>) {
    let disk = Arc::new(Disk::default());
    *disk.rows.lock() = rows.clone();
    *disk.synced.lock() = synced.clone();
    let engine = Handle::new(Box::new(disk.clone()), None);
    let store = Store::on(Path::new("memory"), engine, None, |mut committer| {
        if let Some(catalog) = catalog {
            *committer.shared.catalog.write() = catalog.clone();
            committer = Committer::new(catalog.clone(), committer.shared);
        }
        let pace = Box::new(|| Duration::ZERO);
        Ok(Writer::InPlace(InPlace::new(committer, pace)))
    });
    (store.unwrap(), disk)
}

/// The rows that are not the store's counters or catalog.
fn data(rows: &Rows) -> impl Iterator<Item = (Bytes, Bytes)> {
    let rows = rows.iter().filter(|(key, _)| &key[..] >= rows::AREAS.end);
    rows.map(|(key, value)| (key.clone(), value.clone()))
}

impl Replicas {
    pub fn get(&self, id: Id) -> &Replica {
        &self.states[id.0 as usize]
    }

    pub fn tail(&self, id: TailId) -> &Tail {
        &self.tails[id.0 as usize]
    }

    pub fn count(&self) -> usize {
        self.states.len()
    }

    /// A store with an empty replica.
    pub fn empty(&mut self, copy: Copy, has_lineage: bool) -> Id {
        let (store, disk) = open(&Rows::default(), &Rows::default(), None);
        store.keep_lineage(has_lineage);
        match copy {
            Copy::Live => store.open_live(&[SLOT]).unwrap(),
            _ => store.open_staging(SESSION, 1, &[SLOT]).unwrap(),
        }
        self.note(&store, &disk)
    }

    fn open(&self, id: Id) -> (Store, Arc<Disk>) {
        let replica = self.get(id);
        let (store, disk) = open(&replica.rows, &replica.synced, Some(&replica.catalog));
        let has_lineage = replica.has_lineage;
        store.keep_lineage(has_lineage);
        (store, disk)
    }

    /// The ID of the store's present state.
    fn note(&mut self, store: &Store, disk: &Disk) -> Id {
        while !store.shared().catalog().unswept.is_empty() {
            store.update(|_| {}).unwrap();
        }
        let mut catalog = store.shared().catalog().clone();
        let has_lineage = store.shared().has_lineage.load(Relaxed);
        let (id, _) = catalog.areas().next().unwrap();
        if !has_lineage {
            // The store drops it at the next change, and never reads it.
            catalog.area_mut(id).unwrap().lineage = None;
        }
        let area = catalog.area(id).unwrap().clone();
        let rows = disk.rows.lock().clone();
        let mut synced = rows.clone();
        let mut key = (data(&rows).collect::<Vec<_>>(), format!("{area:?}"));
        if self.tracks_syncs {
            synced = disk.synced.lock().clone();
            // A commit without a sync changes only the catalog.
            key.0
                .push((Bytes::new(), synced[&rows::area_key(id)].clone()));
        }
        if let Some(known) = self.ids.get(&key) {
            return *known;
        }
        let copy = area.role.copy().unwrap();
        let records = entries(store.reading(SLOT, copy).unwrap().cut(None));
        let mut settled = records.clone();
        settled.retain(|entry| !area.is_in_doubt(entry.version));
        let in_doubt = store.unconfirmed(SLOT).unwrap_or_default();
        let id = Id(self.states.len() as u32);
        self.ids.insert(key, id);
        self.states.push(Replica {
            rows,
            synced,
            catalog,
            has_lineage,
            copy,
            area,
            records,
            settled,
            in_doubt: in_doubt.iter().map(Entry::of).collect(),
        });
        id
    }

    /// The state after `call`, and whether it has succeeded.
    pub fn call(&mut self, id: Id, call: Call) -> (Id, bool) {
        if let Some(known) = self.calls.get(&(id, call)) {
            return *known;
        }
        let replica = self.get(id);
        let (store, disk) = match call {
            Call::Restart => open(&replica.rows, &replica.synced, None),
            Call::CutPower => open(&replica.synced, &replica.synced, None),
            _ => self.open(id),
        };
        let has_lineage = replica.has_lineage;
        store.keep_lineage(has_lineage);
        let is_ok = self.run(&store, &disk, replica.copy, call).is_ok();
        let result = (self.note(&store, &disk), is_ok);
        self.calls.insert((id, call), result);
        result
    }

    fn run(&self, store: &Store, disk: &Disk, copy: Copy, call: Call) -> Result<(), StoreError> {
        let records = |tail: TailId, only: Option<u8>| -> Vec<Record> {
            let all = (0..).zip(&self.tail(tail).records);
            let wanted = all.filter(|(index, _)| only.is_none_or(|only| only == *index));
            wanted.map(|(_, entry)| entry.record()).collect()
        };
        let merge = |merge: Merge| store.writer().wait(Work::Merge(merge));
        match call {
            Call::Commit(entry, known) => merge(Merge::own(SLOT, vec![entry.record()], known)),
            Call::FailCommit(entry) => {
                disk.fails_reads.store(true, Relaxed);
                let failed = merge(Merge::own(SLOT, vec![entry.record()], None));
                disk.fails_reads.store(false, Relaxed);
                failed
            }
            Call::Replicate(term, entry, known) => {
                let record = entry.record();
                if copy == Copy::Live && store.watermark(SLOT, copy)?.held >= Some(entry.version) {
                    let (slot, version) = (SLOT, entry.version);
                    let holds = store.holds(SLOT, &record)?;
                    if holds.ok_or(crate::store::PositionTaken { slot, version })? {
                        return Ok(());
                    }
                }
                merge(Merge::replicated(SLOT, copy, term, vec![record], known))
            }
            Call::Acknowledge(term, position) => {
                let slot = SLOT;
                let known = Acknowledged {
                    slot,
                    copy,
                    term,
                    position,
                };
                store.writer().wait(Work::acknowledge(0, vec![known]))
            }
            Call::BeginTerm(term) => store.begin_reign(&[(SLOT, term)]),
            Call::Rewrite(term, limit, is_finalized) => {
                match store.begin_rewrite(SLOT, term, is_finalized)? {
                    Some(mut left) => store
                        .rewrite_some(SLOT, term, &mut left, limit.into())
                        .map(drop),
                    None => Ok(()),
                }
            }
            Call::Merge(tail, only) => store.merge(SLOT, copy, records(tail, only), None),
            Call::MergeSealed(term, tail, only) => {
                let known = self.tail(tail).header.acknowledged;
                store.merge_sealed(SealedTail::new(SLOT, term, records(tail, only), known))
            }
            Call::Sift(owner, tail, from) => self.sift(store, copy, owner, self.tail(tail), from),
            Call::Finish(tail) | Call::FinishCopy(tail) => {
                let Tail { cut, header, .. } = *self.tail(tail);
                let mut finish = Finish::new(SLOT, copy, cut);
                (finish.collected, finish.acknowledged) = (header.collected, header.acknowledged);
                if call == Call::FinishCopy(tail) {
                    (finish.records, finish.completes) = (records(tail, None), true);
                }
                store.finish(finish, Box::new(Result::unwrap));
                // This also runs the queued job.
                store.update(|_| {})
            }
            Call::Promote => store.promote(SESSION, &[SLOT]),
            Call::Collect(floor) => store.collect(Copy::Live, &[(SLOT, floor)]),
            Call::EndLineage => {
                store.keep_lineage(false);
                Ok(())
            }
            Call::Restart | Call::CutPower => Ok(()),
        }
    }

    fn sift(
        &self,
        store: &Store,
        copy: Copy,
        owner: Id,
        tail: &Tail,
        from: Option<Position>,
    ) -> Result<(), StoreError> {
        let (owner, _) = self.open(owner);
        let above = exchange::sift_start(store, SLOT, copy, from, tail.header.fork);
        let mut strays = Vec::new();
        for held in store.versions(SLOT, copy, above)? {
            let (key, version) = held?;
            let instead = owner.find(SLOT, Copy::Live, &key)?;
            let differs = instead.as_ref().map(|record| record.version) != Some(version);
            if version.reign < tail.cut.reign && differs {
                strays.push(Stray {
                    key,
                    version,
                    instead,
                });
            }
        }
        if strays.is_empty() {
            return Ok(());
        }
        store.give_up_through(SLOT, copy, strays, tail.cut)
    }

    /// The source's state afterward, and its response.
    pub fn request(&mut self, source: Id, request: Request) -> (Id, TailId) {
        if let Some(known) = self.requests.get(&(source, request)) {
            return *known;
        }
        let (store, disk) = self.open(source);
        let opened = match request {
            Request::Repair(caller, term) => {
                let Replica { copy, area, .. } = self.get(caller);
                let (own, _) = self.open(caller);
                let from = exchange::repair_start(&own, SLOT, *copy, area.held, term).unwrap();
                exchange::tail(&store, SLOT, from, area.collected)
            }
            Request::Sealed(from) => exchange::lacking(&store, SLOT, from),
            Request::Copy => exchange::whole(&store, SLOT),
        };
        let (cut, header) = opened.unwrap();
        let tail = Tail {
            cut: cut.position,
            records: entries(cut),
            header,
        };
        let id = *self.tail_ids.entry(tail.clone()).or_insert_with(|| {
            self.tails.push(tail);
            TailId(self.tails.len() as u32 - 1)
        });
        let result = (self.note(&store, &disk), id);
        self.requests.insert((source, request), result);
        result
    }

    /// Whether the owner would conclude from this peer's records that its directory was restored.
    pub fn is_judged_old(&mut self, owner: Id, peer: Id) -> bool {
        if let Some(known) = self.witnesses.get(&(owner, peer)) {
            return *known;
        }
        let term = self.get(owner).area.held.unwrap().reign;
        let ((own, _), (witness, _)) = (self.open(owner), self.open(peer));
        let from = exchange::witnessed_position(&own, SLOT, Epoch(0)).unwrap();
        let newest = exchange::newest_above(&witness, SLOT, term, from, |scan| scan).unwrap();
        let is_old = newest
            .is_some_and(|(version, key)| exchange::has_lost(&own, SLOT, &key, version).unwrap());
        self.witnesses.insert((owner, peer), is_old);
        is_old
    }

    pub fn is_staging(&self, id: Id) -> bool {
        self.get(id).copy == STAGING
    }
}
