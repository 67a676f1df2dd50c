//! A test suite for a [`CacheStore`](super::CacheStore) that moves entries through `scan` and `restore`.
//!
//! Each check opens two empty stores and moves one slot between them, as two agents would.

use std::{collections::BTreeSet, sync::Arc};

use annulus_ring::{
    Availability, Checksum, ClusterId, Epoch, Generation, Handle, HashName, Incarnation, Layout,
    Lookup, Member, MemberState, Replication, SessionId, Slot, SlotChange, SlotTable, Snapshot,
    Step, Transition, TransitionId, Weight,
};

use crate::{
    guard::{EpochGuard, NodeView},
    store::{
        Copy, RangeStore, Record, StoreError,
        conformance::{Failure, Report},
    },
};

/// The store under test, and its clients' access to it.
pub trait Subject {
    /// The store's type.
    type Store: super::CacheStore;

    /// The store.
    fn store(&self) -> &Self::Store;

    /// Writes an entry as a client would, whichever node owns the key.
    fn put(&self, key: &str, value: &str);

    /// Reads an entry, whichever node owns the key.
    fn get(&self, key: &str) -> Option<String>;
}

/// Runs every check. `open` must return a new, empty store each time.
pub fn run<S: Subject>(open: impl Fn() -> S) -> Report {
    let checks: [(_, _, Check<S>); 7] = [
        (
            "scan",
            "scan returns every key of its slot and no other",
            Move::scan,
        ),
        (
            "restore",
            "restored entries have the source's values, also when restored twice",
            Move::restore,
        ),
        (
            "newer_write",
            "restore does not overwrite a client's write",
            Move::newer_write,
        ),
        (
            "leftovers",
            "an incoming slot starts without the entries of an earlier assignment",
            Move::leftovers,
        ),
        (
            "abort",
            "an aborted move leaves no entries at its target",
            Move::abort,
        ),
        (
            "release",
            "releasing a slot deletes its entries and no others",
            Move::release,
        ),
        (
            "doubling",
            "with FOLLOWS_DOUBLING, entries outlive a doubling of the slots",
            Move::doubling,
        ),
    ];
    let mut report = Report::default();
    for (check, promise, run) in checks {
        match run(&Move::new(open(), open())) {
            Ok(()) => report.passed.push(check),
            Err(Mismatch(expected, came)) => report.failed.push(Failure {
                check,
                promise,
                expected,
                came,
            }),
        }
    }
    report
}

/// What a check expected, and what it found.
struct Mismatch(String, String);

impl From<StoreError> for Mismatch {
    fn from(error: StoreError) -> Self {
        Self("success".to_owned(), error.to_string())
    }
}

type Outcome<T = ()> = Result<T, Mismatch>;
type Check<S> = fn(&Move<S>) -> Outcome;

const SOURCE: Handle = Handle(0);
const TARGET: Handle = Handle(1);
const SLOT_BITS: u8 = 2;
const MOVING: Slot = Slot(0);
const SESSION: SessionId = SessionId(2);
/// Enough that a store which scans in pages needs several.
const KEYS: usize = 1_200;

/// A move of [`MOVING`] from a source that owns every slot. Each entry's value is its key.
struct Move<S> {
    source: S,
    target: S,
    moving: Vec<String>,
    staying: Vec<String>,
}

impl<S: Subject> Move<S> {
    fn new(source: S, target: S) -> Self {
        let view = view(SOURCE, 1, None);
        let keys = (0..KEYS).map(|n| format!("key:{n}"));
        let (moving, staying) = keys.partition(|key| view.slot(key.as_bytes()) == Some(MOVING));
        Self {
            source,
            target,
            moving,
            staying,
        }
    }

    fn adopt(&self, epoch: u64, step: Option<Step>) -> Outcome {
        for (subject, own) in [(&self.source, SOURCE), (&self.target, TARGET)] {
            let (store, view) = (subject.store(), view(own, epoch, step));
            let catalog = super::CacheStore::catalog(store);
            catalog.follow(EpochGuard::detached(view.clone()));
            store.begin_epoch(&view)?;
            let view = catalog.guard().expect("set above").adopt(view);
            store.commit_epoch(&view)?;
        }
        Ok(())
    }

    fn bootstrap(&self) -> Outcome {
        self.adopt(1, None)?;
        let slots = Vec::from_iter((0..1 << SLOT_BITS).map(Slot));
        self.source.store().open_live(&slots)?;
        for key in self.moving.iter().chain(&self.staying) {
            self.source.put(key, key);
        }
        Ok(())
    }

    /// Advances to the copying step, and returns the source's records.
    fn start(&self) -> Outcome<Vec<Record>> {
        self.adopt(2, Some(Step::Prepared))?;
        self.target.store().open_staging(SESSION, 1, &[MOVING])?;
        self.adopt(3, Some(Step::Writing))?;
        self.adopt(4, Some(Step::Copying))?;
        let records = self.source.store().read_cut(MOVING)?.records;
        Ok(records.collect::<Result<_, _>>()?)
    }

    fn copy(&self, records: &[Record]) -> Outcome {
        let (store, staging) = (self.target.store(), Copy::Staging(SESSION));
        Ok(store.merge(MOVING, staging, records.to_vec(), None)?)
    }

    fn scan(&self) -> Outcome {
        self.bootstrap()?;
        let keys = self.start()?.into_iter();
        let found = BTreeSet::from_iter(keys.map(|record| record.key.escape_ascii().to_string()));
        let expected = BTreeSet::from_iter(self.moving.clone());
        match expected.symmetric_difference(&found).next() {
            Some(key) => Err(Mismatch(
                format!("the {} keys of slot {MOVING}", expected.len()),
                format!("{} keys, which differ in {key}", found.len()),
            )),
            None => Ok(()),
        }
    }

    fn restore(&self) -> Outcome {
        self.bootstrap()?;
        let records = self.start()?;
        self.copy(&records)?;
        self.copy(&records)?;
        expect(&self.target, &self.moving, |key| Some(key))
    }

    fn newer_write(&self) -> Outcome {
        self.bootstrap()?;
        let records = self.start()?;
        self.target.put(&self.moving[0], "newer");
        self.copy(&records)?;
        expect(&self.target, &self.moving[..1], |_| Some("newer"))
    }

    fn leftovers(&self) -> Outcome {
        self.bootstrap()?;
        self.target.put(&self.moving[0], "stale");
        self.start()?;
        expect(&self.target, &self.moving, |_| None)
    }

    fn abort(&self) -> Outcome {
        self.bootstrap()?;
        self.copy(&self.start()?)?;
        self.adopt(5, None)?;
        self.target.store().drop_staging(SESSION)?;
        expect(&self.target, &self.moving, |_| None)
    }

    fn release(&self) -> Outcome {
        self.bootstrap()?;
        self.source.store().retain(SESSION, &[MOVING])?;
        self.source.store().drop_retained(SESSION, &[MOVING])?;
        expect(&self.source, &self.moving, |_| None)?;
        expect(&self.source, &self.staying, |key| Some(key))
    }

    fn doubling(&self) -> Outcome {
        if !self.source.store().follows_doubling() {
            return Ok(());
        }
        self.bootstrap()?;
        let (store, bits) = (self.source.store(), SLOT_BITS + 1);
        let doubled = NodeView {
            converted: Epoch(2),
            ..view_with_slots(bits, SOURCE, 2, None)
        };
        store.begin_epoch(&doubled)?;
        let numbering = doubled.clone();
        let slot_of = move |key: &[u8]| numbering.slot(key).unwrap_or(MOVING);
        store.split(bits, Arc::new(slot_of))?;
        store.open_live(&(0..1 << bits).map(Slot).collect::<Vec<_>>())?;
        let guard = super::CacheStore::catalog(store).guard();
        store.commit_epoch(&guard.expect("set at the bootstrap").adopt(doubled))?;
        expect(&self.source, &self.staying, |key| Some(key))
    }
}

fn expect(subject: &impl Subject, keys: &[String], value: fn(&str) -> Option<&str>) -> Outcome {
    for key in keys {
        let (expected, found) = (value(key), subject.get(key));
        if found.as_deref() != expected {
            return Err(Mismatch(
                format!("{key} = {expected:?}"),
                format!("{found:?}"),
            ));
        }
    }
    Ok(())
}

/// The view of node `own` in which the move is at `step`, or is not running.
fn view(own: Handle, epoch: u64, step: Option<Step>) -> NodeView {
    view_with_slots(SLOT_BITS, own, epoch, step)
}

fn view_with_slots(bits: u8, own: Handle, epoch: u64, step: Option<Step>) -> NodeView {
    let members = [(SOURCE, "source"), (TARGET, "target")].map(|(handle, name)| Member {
        node_id: name.parse().expect("a valid name"),
        incarnation: Incarnation(1),
        handle,
        zone: "z".parse().expect("a valid name"),
        weight: Weight::new(1).expect("a valid weight"),
        endpoint: "127.0.0.1:1".parse().expect("a valid address"),
        state: MemberState::Active,
        availability: Availability::Up,
    });
    let node = members[usize::from(own.0)].node_id.clone();
    let unknown = NodeView::unknown("cache".parse().expect("a valid name"), node);
    let mut slots = SlotTable::empty(bits, 1);
    slots.slots().for_each(|slot| slots.set(slot, &[SOURCE]));
    let change = SlotChange {
        slot: MOVING,
        to: [TARGET][..].into(),
    };
    let snapshot = Snapshot {
        format: annulus_ring::snapshot::FORMAT,
        cluster_id: ClusterId(1),
        ring: unknown.ring.clone(),
        generation: Generation(1),
        epoch: Epoch(epoch),
        previous_checksum: Checksum::default(),
        created_at_ms: 0,
        layout: Layout {
            placement_version: 1,
            hash: HashName::Xxh3_64,
            seed: 0,
            replication: Replication { rf: 1, w: 1, r: 1 },
            slots,
        },
        members: members.into(),
        transition: step.map(|step| Transition {
            id: TransitionId(SESSION.0),
            step,
            target: [change].into_iter().collect(),
            replication: None,
        }),
    };
    let lookup = Lookup::compile(snapshot.into()).expect("a valid snapshot");
    NodeView {
        lookup: Some(Arc::new(lookup)),
        reigns: vec![Epoch(1); 1 << bits].into(),
        last_changes: vec![Epoch(epoch); 1 << bits].into(),
        own: Some(own),
        ..unknown
    }
}
