//! Checks tombstone collection. A store that does not support it passes.

use std::sync::Arc;

use annulus_ring::{Epoch, Position, Slot};

use super::{
    Subject,
    bench::{
        Bench, Done, SESSION, SLOT, Stop, at, bytes, opened, put, records, same, sum, tombstone,
    },
};
use crate::store::{Copy, Record, StoreError};

fn floor() -> Position {
    at(1, 3)
}

/// The records that outlive the collection in [`fill`].
fn survivors() -> Vec<Record> {
    vec![put("kept", at(1, 2), "v"), tombstone("recent", at(1, 4))]
}

/// Stores tombstones at and above the floor, and collects.
fn fill(store: &dyn Subject) -> Result<(), StoreError> {
    store.open_live(&[SLOT])?;
    store.begin_reign(&[(SLOT, Epoch(1))])?;
    let mut all = survivors();
    all.insert(1, tombstone("gone", floor()));
    store.merge(SLOT, Copy::Live, all, Some(at(1, 4)))?;
    store.collect(Copy::Live, &[(SLOT, floor())])
}

fn filled(bench: &Bench<'_>) -> Result<Option<Box<dyn Subject>>, Stop> {
    let store = bench.empty()?;
    if !store.can_collect() {
        return Ok(None);
    }
    fill(&*store)?;
    Ok(Some(store))
}

pub(super) fn hides_tombstones(bench: &Bench<'_>) -> Done {
    let Some(store) = filled(bench)? else {
        return Ok(());
    };
    let cut = records(store.read_cut(SLOT)?)?;
    same("the cut", survivors(), cut)?;
    same(
        "the collected key",
        None,
        store.find(SLOT, Copy::Live, b"gone")?,
    )?;
    let digest = store.digest(SLOT, Copy::Live, Some(at(1, 4)))?;
    same(
        "the digest",
        sum(&survivors()),
        (digest.digest, digest.records),
    )?;
    same(
        "the newest tombstone",
        Some(at(1, 4)),
        store.newest_tombstone(SLOT)?,
    )
}

pub(super) fn ignores_late_puts(bench: &Bench<'_>) -> Done {
    let Some(store) = filled(bench)? else {
        return Ok(());
    };
    store.merge(SLOT, Copy::Live, vec![put("gone", at(1, 1), "back")], None)?;
    same(
        "a key whose tombstone was collected",
        None,
        store.read(SLOT, b"gone")?,
    )?;
    store.restore(SLOT, Copy::Live, vec![put("lost", at(1, 1), "v")])?;
    same("a restored key", bytes("v"), store.read(SLOT, b"lost")?)
}

pub(super) fn stops_at_the_watermark(bench: &Bench<'_>) -> Done {
    let Some(store) = filled(bench)? else {
        return Ok(());
    };
    store.collect(Copy::Live, &[(SLOT, at(1, 9))])?;
    store.collect(Copy::Live, &[(SLOT, at(1, 1))])?;
    same(
        "the floor",
        Some(at(1, 4)),
        store.collected(SLOT, Copy::Live),
    )
}

pub(super) fn floor_is_kept(bench: &Bench<'_>) -> Done {
    let dir = bench.fresh_dir()?;
    let store = opened(bench.lab().open(&dir))?;
    if !store.can_collect() {
        return Ok(());
    }
    fill(&*store)?;
    let store = opened(bench.lab().crash(store, &dir))?;
    let floor = Some(floor());
    same(
        "the floor after a crash",
        floor,
        store.collected(SLOT, Copy::Live),
    )?;
    store.demote(SESSION, &[SLOT])?;
    store.promote(SESSION, &[SLOT])?;
    same(
        "the floor after a promotion",
        floor,
        store.collected(SLOT, Copy::Live),
    )?;
    let half = Slot(2 * SLOT.0);
    store.split(3, Arc::new(move |_| half))?;
    store.retain(SESSION, &[half])?;
    let retained = store.collected(half, Copy::Retained(SESSION));
    same("the floor after a split and retention", floor, retained)
}
