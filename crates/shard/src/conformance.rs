//! Tests a [`Storage`] against what moves need from it.
//!
//! ```no_run
//! # use annulus_shard::{BoxError, Storage, conformance};
//! # fn test<S: Storage>(open: fn(&str) -> Result<S, BoxError>) -> Result<(), BoxError> {
//! conformance::check(|| open("scratch.db"), |number| number.to_string().into())?;
//! # Ok(())
//! # }
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    thread,
};

use annulus_ring::{HashName, Slot};
use bytes::Bytes;

use crate::{BoxError, Change, Storage, records::Hashing, storage::printable, wire};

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
/// Enough for some slot to have several rows.
const MIN_KEYS: usize = 10;
/// How many of a slot's keys a scan begins at.
const STARTS: usize = 20;

type Rows = BTreeMap<Bytes, Bytes>;

/// The rows that a check writes.
struct Sample<'a> {
    keys: BTreeMap<Slot, BTreeSet<Bytes>>,
    /// Keys without a row, at which scans also begin.
    gaps: &'a [&'a [u8]],
    value: &'a (dyn Fn(&[u8], u64) -> Bytes + Sync),
}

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
/// storage accepts, and a different one for each number. The keys are arbitrary bytes. If your storage treats its
/// own keys differently, as by keeping them in tables, use [`check_keys`].
///
/// # Errors
/// The first [`Violation`].
pub fn check<S: Storage>(
    open: impl FnMut() -> Result<S, BoxError>,
    value: impl Fn(u64) -> Bytes + Sync,
) -> Result<(), Violation> {
    let mut keys =
        BTreeMap::from(SLOTS.map(|slot| (slot, BTreeSet::from(KEYS.map(Bytes::from_static)))));
    let many = (0..MANY_ROWS).map(|number| Bytes::from(number.to_string()));
    keys.entry(SLOTS[1]).or_default().extend(many);
    let sample = Sample {
        keys,
        gaps: &[b"B", b"absent", &[0xff; 200]],
        value: &|_, number| value(number),
    };
    check_sample(open, &sample)
}

/// As [`check`], with your own keys, so that it reaches the tables that your service uses.
///
/// Give at least 10 keys, of every kind that the service stores. Most of them share one slot, so more than a
/// page of keys also tests a scan that reads in pages. Keys with the same `{tag}` are in the same slot. `value` returns a valid value for a key, and a
/// different one for each number.
///
/// # Errors
/// The first [`Violation`].
pub fn check_keys<S: Storage>(
    open: impl FnMut() -> Result<S, BoxError>,
    keys: impl IntoIterator<Item: Into<Bytes>>,
    value: impl Fn(&[u8], u64) -> Bytes + Sync,
) -> Result<(), Violation> {
    let invalid = |found: String| Violation {
        rule: "the check gets enough keys",
        found: found.into(),
    };
    let keys: BTreeSet<Bytes> = keys.into_iter().map(Into::into).collect();
    if keys.len() < MIN_KEYS {
        let found = keys.len();
        return Err(invalid(format!(
            "{found} distinct keys, expected at least {MIN_KEYS}"
        )));
    }
    let hashing = Hashing::new(wire::Layout {
        slot_bits: 8,
        hash: HashName::default().to_string(),
        seed: 0,
        hash_tags: true,
    });
    let hashing = hashing.map_err(invalid)?;
    let mut by_tag = BTreeMap::<Slot, BTreeSet<Bytes>>::new();
    for key in keys {
        by_tag.entry(hashing.slot(&key)).or_default().insert(key);
    }
    // The smallest groups get a slot each. All others share one, so that its scan is long.
    let mut groups: Vec<BTreeSet<Bytes>> = by_tag.into_values().collect();
    groups.sort_by_key(BTreeSet::len);
    let rest = groups.split_off((groups.len() - 1).min(SLOTS.len() - 1));
    groups.push(rest.into_iter().flatten().collect());
    let sample = Sample {
        keys: SLOTS.into_iter().zip(groups).collect(),
        gaps: &[],
        value: &value,
    };
    check_sample(open, &sample)
}

fn check_sample<S: Storage>(
    mut open: impl FnMut() -> Result<S, BoxError>,
    sample: &Sample<'_>,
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
        model.insert(sample),
    )?;
    rule(
        "a scan begins at its key, and stops when asked",
        model.seek(sample),
    )?;
    rule("a batch replaces and deletes rows", model.change(sample))?;
    rule(
        "records are replaced whole, and are not rows",
        model.save_records(),
    )?;
    rule(
        "concurrent scans see every completed write",
        model.overlap(sample),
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

    fn insert(&mut self, sample: &Sample<'_>) -> Result<(), BoxError> {
        let mut numbers = 0..;
        for (slot, keys) in &sample.keys {
            let rows = keys.iter().zip(&mut numbers);
            let rows = rows.map(|(key, number)| (key.clone(), Some((sample.value)(key, number))));
            self.apply(*slot, rows.collect())?;
        }
        self.compare()
    }

    fn seek(&self, sample: &Sample<'_>) -> Result<(), BoxError> {
        for (slot, keys) in &sample.keys {
            let spread = keys.iter().step_by(keys.len().div_ceil(STARTS));
            for from in spread
                .map(|key| &key[..])
                .chain(sample.gaps.iter().copied())
            {
                self.compare_scan(*slot, from, 1)?;
                self.compare_scan(*slot, from, 20)?;
            }
        }
        Ok(())
    }

    /// Deletes every other row and replaces the rest. Then it swaps the two halves, and empties one slot, which also
    /// deletes absent rows.
    fn change(&mut self, sample: &Sample<'_>) -> Result<(), BoxError> {
        let mut number = sample.keys.values().map(|keys| keys.len() as u64).sum();
        for half in 0..2 {
            for (slot, keys) in &sample.keys {
                let changes = keys.iter().enumerate().map(|(position, key)| {
                    number += 1;
                    let value = (position % 2 == half).then(|| (sample.value)(key, number));
                    (key.clone(), value)
                });
                self.apply(*slot, changes.collect())?;
            }
            self.compare()?;
            self.seek(sample)?;
        }
        if let Some((slot, keys)) = sample.keys.first_key_value() {
            self.apply(*slot, keys.iter().map(|key| (key.clone(), None)).collect())?;
        }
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

    fn overlap(&mut self, sample: &Sample<'_>) -> Result<(), BoxError> {
        const ROUNDS: u64 = 30;
        const WRITERS: usize = 4;
        let storage = &self.storage;
        let write = |slot: Slot, key: &Bytes| -> Result<(), BoxError> {
            for number in 0..ROUNDS {
                let row = (key.clone(), (sample.value)(key, number));
                storage.apply(slot, &[(row.0.clone(), Some(row.1.clone()))])?;
                if !scan(storage, slot, &[], WRITERS)?.contains(&row) {
                    return Err(
                        format!("slot {slot} lacks the last write of {}", printable(key)).into(),
                    );
                }
            }
            Ok(())
        };
        let rows = sample.keys.iter();
        let rows = rows.flat_map(|(slot, keys)| keys.iter().map(move |key| (*slot, key)));
        let rows: Vec<(Slot, &Bytes)> = rows.take(WRITERS).collect();
        thread::scope(|scope| {
            let spawn = |(slot, key)| scope.spawn(move || write(slot, key));
            let writers: Vec<_> = rows.iter().copied().map(spawn).collect();
            let results: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
            results
                .into_iter()
                .try_for_each(|result| result.unwrap_or_else(|_| Err("it panicked".into())))
        })?;
        for (slot, key) in rows {
            let value = (sample.value)(key, ROUNDS - 1);
            self.slots
                .entry(slot)
                .or_default()
                .insert(key.clone(), value);
        }
        self.compare()
    }
}
