//! Tests a [`Storage`] against what moves need from it.
//!
//! ```no_run
//! # use annulus_shard::{BoxError, Storage, conformance};
//! # fn test<S: Storage>(open: fn(&str) -> Result<S, BoxError>) -> Result<(), BoxError> {
//! conformance::check(|| open("scratch.db"), |number| number.to_string().into())?;
//! # Ok(())
//! # }
//! ```

use std::{collections::BTreeMap, ops::ControlFlow, thread};

use annulus_ring::Slot;
use bytes::Bytes;

use crate::{BoxError, Change, Storage, storage::printable};

/// Neighbors, and slots that a narrow or little-endian prefix would confuse.
const SLOTS: [Slot; 5] = [
    Slot(0),
    Slot(1),
    Slot(256),
    Slot(65_536),
    Slot((1 << 20) - 1),
];
/// Keys that a text column, a signed comparison or a separator would change or reorder.
const KEYS: [&[u8]; 12] = [
    b"",
    b"\0",
    b"\0\0",
    b"/",
    b"A",
    b"a",
    b"a\0",
    b"a ",
    b"aa",
    b"\x7f",
    b"\x80",
    b"\xff\xff",
];
/// More than the pages in which storages tend to read.
const MANY_ROWS: u64 = 2_500;

type Rows = BTreeMap<Bytes, Bytes>;

/// The first rule that a storage breaks.
#[derive(Debug, thiserror::Error)]
#[error("{rule}: {found}")]
#[non_exhaustive]
pub struct Violation {
    /// The rule.
    pub rule: &'static str,
    /// What the storage did.
    pub found: BoxError,
}

/// Checks order, slot isolation, deletions, records, concurrent use and reopening. It blocks, makes a few hundred
/// durable writes, and leaves its rows behind. It cannot cut the power, so it does not notice a missing sync.
///
/// `open` opens the same storage each time, which must be empty at first. `value` returns a value that the
/// storage accepts, and a different one for each number.
///
/// # Errors
/// The first [`Violation`].
pub fn check<S: Storage>(
    mut open: impl FnMut() -> Result<S, BoxError>,
    value: impl Fn(u64) -> Bytes + Sync,
) -> Result<(), Violation> {
    let rule =
        |rule, result: Result<(), BoxError>| result.map_err(|found| Violation { rule, found });
    let mut open = || {
        open().map_err(|found| Violation {
            rule: "the storage opens",
            found,
        })
    };
    let mut model = Model {
        storage: open()?,
        slots: SLOTS.map(|slot| (slot, Rows::new())).into(),
        records: None,
    };
    rule("a new storage has no rows and no records", model.compare())?;
    rule(
        "a scan returns its slot's rows in byte order",
        model.insert(&value),
    )?;
    rule(
        "a scan begins at its key, and stops when asked",
        model.seek(),
    )?;
    rule("a batch replaces and deletes rows", model.change(&value))?;
    rule(
        "records are replaced whole, and are not rows",
        model.save_records(),
    )?;
    rule(
        "concurrent scans see every completed write",
        model.overlap(&value),
    )?;
    let Model {
        storage,
        slots,
        records,
    } = model;
    drop(storage);
    let storage = open()?;
    rule(
        "rows and records survive a restart",
        Model {
            storage,
            slots,
            records,
        }
        .compare(),
    )
}

/// A storage, and what it must hold.
struct Model<S> {
    storage: S,
    slots: BTreeMap<Slot, Rows>,
    records: Option<Bytes>,
}

/// Returns up to `limit` rows, and any that the storage visits after it was asked to stop.
fn scan(
    storage: &impl Storage,
    slot: Slot,
    from: &[u8],
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, BoxError> {
    let mut rows = Vec::new();
    storage.scan(slot, from, &mut |key, value| {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        match rows.len() < limit {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    })?;
    Ok(rows)
}

impl<S: Storage> Model<S> {
    fn apply(
        &mut self,
        slot: Slot,
        changes: BTreeMap<Bytes, Option<Bytes>>,
    ) -> Result<(), BoxError> {
        let changes: Vec<Change> = changes.into_iter().collect();
        self.storage.apply(slot, &changes)?;
        let rows = self.slots.entry(slot).or_default();
        for (key, value) in changes {
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
        Ok(())
    }

    fn compare_scan(&self, slot: Slot, from: &[u8], limit: usize) -> Result<(), BoxError> {
        let mut found = scan(&self.storage, slot, from, limit)?.into_iter();
        let rows = self.slots[&slot].range(Bytes::copy_from_slice(from)..);
        let mut expected = rows
            .take(limit)
            .map(|(key, value)| (key.clone(), value.clone()));
        let describe = |row: Option<(Bytes, Bytes)>| match row {
            Some((key, value)) => format!("{} = {}", printable(&key), printable(&value)),
            None => "no further row".to_owned(),
        };
        loop {
            match (found.next(), expected.next()) {
                (None, None) => return Ok(()),
                (found, expected) if found == expected => {}
                (found, expected) => {
                    let (from, found, expected) =
                        (printable(from), describe(found), describe(expected));
                    return Err(format!(
                        "slot {slot} from {from} has {found}, expected {expected}"
                    )
                    .into());
                }
            }
        }
    }

    fn compare(&self) -> Result<(), BoxError> {
        for slot in SLOTS {
            self.compare_scan(slot, &[], usize::MAX)?;
        }
        let found = self.storage.load_records()?;
        if found != self.records {
            let describe = |records: &Option<Bytes>| match records {
                Some(bytes) => format!("{} bytes", bytes.len()),
                None => "none".to_owned(),
            };
            let (found, expected) = (describe(&found), describe(&self.records));
            return Err(format!(
                "the loaded records ({found}) differ from the saved ones ({expected})"
            )
            .into());
        }
        Ok(())
    }

    fn insert(&mut self, value: impl Fn(u64) -> Bytes) -> Result<(), BoxError> {
        let mut values = (0..).map(|number| Some(value(number)));
        for slot in SLOTS {
            let keys = KEYS.map(Bytes::from_static).into_iter();
            self.apply(slot, keys.zip(&mut values).collect())?;
        }
        let keys = (0..MANY_ROWS).map(|number| Bytes::from(number.to_string()));
        self.apply(SLOTS[1], keys.zip(&mut values).collect())?;
        self.compare()
    }

    fn seek(&self) -> Result<(), BoxError> {
        let beyond_all = [0xff; 200];
        for slot in SLOTS {
            for from in KEYS
                .into_iter()
                .chain([b"B".as_slice(), b"1000", &beyond_all])
            {
                self.compare_scan(slot, from, 1)?;
                self.compare_scan(slot, from, 20)?;
            }
        }
        Ok(())
    }

    fn change(&mut self, value: impl Fn(u64) -> Bytes) -> Result<(), BoxError> {
        let keys = KEYS
            .into_iter()
            .chain([b"absent".as_slice()])
            .map(Bytes::from_static);
        let values = (2 * MANY_ROWS..).map(|number| (number % 2 == 1).then(|| value(number)));
        self.apply(SLOTS[2], keys.zip(values).collect())?;
        self.apply(
            SLOTS[0],
            KEYS.map(|key| (Bytes::from_static(key), None)).into(),
        )?;
        self.compare()
    }

    fn save_records(&mut self) -> Result<(), BoxError> {
        // A ring with many slots has large records, and they can shrink.
        for length in [300, 1 << 20, 40] {
            let records: Bytes = (0..=u8::MAX).cycle().take(length).collect();
            self.storage.save_records(&records)?;
            self.records = Some(records);
            self.compare()?;
        }
        Ok(())
    }

    fn overlap(&mut self, value: impl Fn(u64) -> Bytes + Sync) -> Result<(), BoxError> {
        const ROUNDS: u64 = 30;
        let (storage, slot) = (&self.storage, SLOTS[3]);
        let write = |key: &Bytes| -> Result<(), BoxError> {
            for number in 0..ROUNDS {
                let row = (key.clone(), value(number));
                storage.apply(slot, &[(row.0.clone(), Some(row.1.clone()))])?;
                if !scan(storage, slot, &[], usize::MAX)?.contains(&row) {
                    return Err(
                        format!("slot {slot} lacks the last write of {}", printable(key)).into(),
                    );
                }
            }
            Ok(())
        };
        let keys = ["w1", "w2", "w3", "w4"].map(Bytes::from);
        thread::scope(|scope| {
            let writers = keys.each_ref().map(|key| scope.spawn(|| write(key)));
            let results =
                writers.map(|writer| writer.join().unwrap_or_else(|_| Err("it panicked".into())));
            results.into_iter().collect::<Result<(), BoxError>>()
        })?;
        let written = keys.map(|key| (key, value(ROUNDS - 1)));
        self.slots.entry(slot).or_default().extend(written);
        self.compare()
    }
}
