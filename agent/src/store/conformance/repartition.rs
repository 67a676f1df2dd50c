//! Checks the calls that change a ring's hash. A store that does not support them passes.

use annulus_ring::{Epoch, Slot};

use super::{
    Subject,
    bench::{
        Bench, Done, MAX_WRITES, OTHER, SESSION, SLOT, STAGING, Stop, at, bytes, held, missing,
        opened, put, records, same, sorted, tombstone, watermark,
    },
};
use crate::store::{Copy, Record, StoreError};

const TERM: Epoch = Epoch(9);
const RETAINED: Copy = Copy::Retained(SESSION);

/// One key, live in `SLOT` and staged in `OTHER`. Both slots have both replicas.
fn fill(store: &dyn Subject) -> Result<(), StoreError> {
    store.open_live(&[SLOT, OTHER])?;
    store.begin_reign(&[(SLOT, Epoch(1)), (OTHER, Epoch(1))])?;
    store.write(SLOT, b"k", Some(b"v"))?;
    store.open_staging(SESSION, 1, &[SLOT, OTHER])?;
    store.stage(SESSION, vec![(OTHER, put("k", at(1, 1), "v"))])
}

/// The records of any replica, sorted by key.
fn listed(store: &dyn Subject, slot: Slot, copy: Copy) -> Result<Vec<Record>, Stop> {
    let all = store.records(slot, copy)?;
    let all = all.ok_or_else(|| Stop::broken("`records` is implemented", "None"))?;
    Ok(sorted(all)?)
}

pub(super) fn shares_versions(bench: &Bench<'_>) -> Done {
    let store = bench.staging()?;
    if !store.can_repartition() {
        return Ok(());
    }
    let newest = vec![
        put("i", at(1, 5), "i"),
        tombstone("j", at(1, 5)),
        put("k", at(1, 5), "k"),
    ];
    let late = vec![put("j", at(1, 2), "old"), put("k", at(1, 2), "old")];
    for batch in [newest.clone(), late] {
        let batch = batch.into_iter().map(|record| (SLOT, record));
        store.stage(SESSION, batch.collect())?;
    }
    same("staged records", &newest, &listed(&*store, SLOT, STAGING)?)?;
    // A later transition copies records that share a version, so `merge` must accept them too.
    let copy = bench.staging()?;
    copy.merge(SLOT, STAGING, newest.clone(), None)?;
    same("merged records", newest, listed(&*copy, SLOT, STAGING)?)?;
    let stray = vec![(OTHER, put("k", at(1, 1), "v"))];
    missing("a slot without staging", store.stage(SESSION, stray))
}

pub(super) fn swaps_replicas(bench: &Bench<'_>) -> Done {
    let store = bench.empty()?;
    if !store.can_repartition() {
        return Ok(());
    }
    fill(&*store)?;
    store.cut_over(SESSION, TERM)?;
    let record = vec![put("k", at(1, 1), "v")];
    same("the old slot", Vec::new(), records(store.read_cut(SLOT)?)?)?;
    same("the new slot", &record, &records(store.read_cut(OTHER)?)?)?;
    same("its cut", at(TERM.0, 0), store.read_cut(OTHER)?.position)?;
    same("the key", bytes("v"), store.read(OTHER, b"k")?)?;
    same(
        "the retained replica",
        record,
        listed(&*store, SLOT, RETAINED)?,
    )?;
    same(
        "the watermark",
        Some(at(TERM.0, 0)),
        watermark(&*store, Copy::Live)?,
    )
}

pub(super) fn only_once(bench: &Bench<'_>) -> Done {
    let dir = bench.fresh_dir()?;
    let store = opened(bench.lab().open(&dir))?;
    if !store.can_repartition() {
        return Ok(());
    }
    fill(&*store)?;
    store.cut_over(SESSION, TERM)?;
    let before = held(&*store, OTHER)?;
    let store = opened(bench.lab().crash(store, &dir))?;
    store.cut_over(SESSION, TERM)?;
    same(
        "replicas after a repeated cutover",
        before,
        held(&*store, OTHER)?,
    )
}

pub(super) fn is_atomic(bench: &Bench<'_>) -> Done {
    if !bench.empty()?.can_repartition() {
        return Ok(());
    }
    let lab = bench.lab();
    for writes in 0..MAX_WRITES {
        let dir = bench.fresh_dir()?;
        fill(&*opened(lab.open(&dir))?)?;
        let result = bench.failing(&dir, writes)?.cut_over(SESSION, TERM);
        let store = opened(lab.open(&dir))?;
        let found = [held(&*store, SLOT)?, held(&*store, OTHER)?];
        drop(store);
        drop(std::fs::remove_dir_all(&dir));
        let done = found.iter().all(|copies| !copies.contains(&STAGING));
        if !done {
            let untouched = [[Copy::Live, STAGING]; 2].map(Vec::from);
            same("replicas after an interrupted cutover", untouched, found)?;
        }
        if result.is_ok() {
            return same("a cutover that returned Ok survives a crash", true, done);
        }
    }
    Err(Stop::never_completes("a cutover"))
}
