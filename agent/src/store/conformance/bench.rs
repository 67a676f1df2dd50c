//! Helpers shared by the checks: fresh stores, sample records and assertions.

use std::{
    cell::Cell,
    fmt::Debug,
    path::{Path, PathBuf},
};

use annulus_ring::{Epoch, Position, SessionId, Slot};
use bytes::Bytes;

use super::{Lab, Subject};
use crate::store::{Copy, Cut, Record, Records, StoreError, digest::Sum};

pub(super) const SLOT: Slot = Slot(3);
pub(super) const OTHER: Slot = Slot(4);
pub(super) const SESSION: SessionId = SessionId(7);
pub(super) const STAGING: Copy = Copy::Staging(SESSION);
/// An upper bound on the disk writes of one store call in these checks.
pub(super) const MAX_WRITES: u64 = 10_000;

/// Why a check ended early.
pub(super) enum Stop {
    Broken { expected: String, came: String },
    Skipped(&'static str),
}

impl Stop {
    pub(super) fn broken(expected: impl Into<String>, came: impl Into<String>) -> Self {
        Self::Broken {
            expected: expected.into(),
            came: came.into(),
        }
    }

    /// The failure of a call that needed more than [`MAX_WRITES`] disk writes.
    pub(super) fn never_completes(call: &str) -> Self {
        let expected = format!("{call} completes within {MAX_WRITES} writes");
        Self::broken(expected, "it was stopped each time")
    }
}

/// An unexpected store error fails the check.
impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Self {
        Self::broken(
            "no error, because all previous calls were valid",
            format!("{error} ({error:?})"),
        )
    }
}

pub(super) type Done = Result<(), Stop>;

/// Opens stores for one check.
pub(super) struct Bench<'a> {
    lab: &'a dyn Lab,
    dir: PathBuf,
    opened: Cell<u32>,
}

impl<'a> Bench<'a> {
    pub(super) fn new(lab: &'a dyn Lab, dir: PathBuf) -> Self {
        Self {
            lab,
            dir,
            opened: Cell::new(0),
        }
    }

    pub(super) fn lab(&self) -> &'a dyn Lab {
        self.lab
    }

    /// Creates an unused directory.
    pub(super) fn fresh_dir(&self) -> Result<PathBuf, Stop> {
        self.opened.set(self.opened.get() + 1);
        let dir = self.dir.join(self.opened.get().to_string());
        std::fs::create_dir_all(&dir)
            .map_err(|error| Stop::broken("a scratch directory", format!("{dir:?}: {error}")))?;
        Ok(dir)
    }

    /// Opens a store whose disk fails after `writes` writes. Skips the check if that is unsupported.
    pub(super) fn failing(&self, dir: &Path, writes: u64) -> Result<Box<dyn Subject>, Stop> {
        let skipped = Stop::Skipped("the lab cannot stop this store inside a call");
        opened(self.lab.open_failing(dir, writes).ok_or(skipped)?)
    }

    /// An empty store.
    pub(super) fn empty(&self) -> Result<Box<dyn Subject>, Stop> {
        opened(self.lab.open(&self.fresh_dir()?))
    }

    /// A store in which `SLOT` is live and in ownership term 1.
    pub(super) fn live(&self) -> Result<Box<dyn Subject>, Stop> {
        let store = self.empty()?;
        store.open_live(&[SLOT])?;
        store.begin_reign(&[(SLOT, Epoch(1))])?;
        Ok(store)
    }

    /// A store with an empty staging replica of `SLOT`, in attempt 1.
    pub(super) fn staging(&self) -> Result<Box<dyn Subject>, Stop> {
        let store = self.empty()?;
        store.open_staging(SESSION, 1, &[SLOT])?;
        Ok(store)
    }

    /// A store with a complete staging replica of `SLOT` that holds k = v at position 1:1.
    pub(super) fn staged(&self) -> Result<Box<dyn Subject>, Stop> {
        let store = self.staging()?;
        store.merge(SLOT, STAGING, vec![put("k", at(1, 1), "v")], None)?;
        store.mark_complete(SLOT, SESSION, at(1, 1))?;
        Ok(store)
    }
}

pub(super) fn opened(
    store: Result<Box<dyn Subject>, super::OpenError>,
) -> Result<Box<dyn Subject>, Stop> {
    store.map_err(|error| Stop::broken("the store opens", error.to_string()))
}

pub(super) fn at(term: u64, seq: u64) -> Position {
    Position::new(Epoch(term), seq)
}

pub(super) fn put(key: &str, version: Position, value: &str) -> Record {
    Record {
        key: Bytes::copy_from_slice(key.as_bytes()),
        version,
        value: Some(Bytes::copy_from_slice(value.as_bytes())),
    }
}

pub(super) fn tombstone(key: &str, version: Position) -> Record {
    Record {
        key: Bytes::copy_from_slice(key.as_bytes()),
        version,
        value: None,
    }
}

/// All records of a cut, sorted by key.
pub(super) fn records(cut: Cut) -> Result<Vec<Record>, StoreError> {
    sorted(cut.records)
}

/// Collects records and sorts them by key.
pub(super) fn sorted(records: Records) -> Result<Vec<Record>, StoreError> {
    let mut records = records.collect::<Result<Vec<_>, _>>()?;
    records.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(records)
}

/// The expected digest and count of these records.
pub(super) fn sum(records: &[Record]) -> ([u8; 32], u64) {
    let sum: Sum = records.iter().collect();
    (sum.to_bytes(), sum.records)
}

/// The digest and record count of the given replica of `SLOT`, at its watermark.
pub(super) fn digest_of(store: &dyn Subject, copy: Copy) -> Result<([u8; 32], u64), StoreError> {
    let result = store.digest(SLOT, copy, None)?;
    Ok((result.digest, result.records))
}

/// Fails unless the two are equal.
pub(super) fn same<T: PartialEq + Debug>(what: &str, expected: T, came: T) -> Done {
    if expected == came {
        return Ok(());
    }
    Err(Stop::broken(
        format!("{what}: {expected:?}"),
        format!("{came:?}"),
    ))
}

/// Fails unless the store returned [`StoreError::Missing`].
pub(super) fn missing<T: Debug>(what: &str, came: Result<T, StoreError>) -> Done {
    match came {
        Err(StoreError::Missing { .. }) => Ok(()),
        other => Err(Stop::broken(
            format!("{what}: StoreError::Missing"),
            format!("{other:?}"),
        )),
    }
}

/// Fails unless the result is empty or [`StoreError::Missing`].
pub(super) fn nothing<T: Debug + Default + PartialEq>(
    what: &str,
    came: Result<T, StoreError>,
) -> Done {
    match came {
        Err(StoreError::Missing { .. }) => Ok(()),
        Ok(shown) if shown == T::default() => Ok(()),
        other => Err(Stop::broken(
            format!("{what}: nothing, or StoreError::Missing"),
            format!("{other:?}"),
        )),
    }
}

/// The store's replicas of `slot`, sorted.
pub(super) fn held(store: &dyn Subject, slot: Slot) -> Result<Vec<Copy>, StoreError> {
    let holdings = store.holdings()?;
    let mut copies: Vec<Copy> = holdings
        .iter()
        .filter(|holding| holding.slot == slot)
        .map(|holding| holding.copy)
        .collect();
    copies.sort();
    Ok(copies)
}

/// The watermark of the given replica of `SLOT`.
pub(super) fn watermark(store: &dyn Subject, copy: Copy) -> Result<Option<Position>, StoreError> {
    Ok(store.watermark(SLOT, copy)?.held)
}

pub(super) fn bytes(text: &str) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(text.as_bytes()))
}
