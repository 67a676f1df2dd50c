//! Checks the optional methods for large slots. A store that lacks them passes.

use std::sync::Arc;

use annulus_ring::Slot;
use bytes::Bytes;

use super::{
    Subject,
    bench::{Bench, Done, SESSION, SLOT, STAGING, at, opened, put, records, same, tombstone},
};
use crate::store::{Copy, CopyCursor, Record};

fn some_records() -> Vec<Record> {
    let puts = (1..8).map(|seq| put(&format!("k{seq}"), at(1, seq), "value"));
    puts.chain([tombstone("gone", at(1, 8))]).collect()
}

pub(super) fn pages_cover_the_replica(bench: &Bench<'_>) -> Done {
    let store = bench.live()?;
    if store.read_page(SLOT, None, 1, 1)?.is_none() {
        return Ok(());
    }
    store.merge(SLOT, Copy::Live, some_records(), Some(at(1, 8)))?;
    let all = records(store.read_cut(SLOT)?)?;
    for (max_records, max_bytes, per_page) in [(3, 1_000, 3), (1_000, 1, 1)] {
        let (mut read, mut after) = (Vec::new(), None::<Bytes>);
        while let Some(page) = store.read_page(SLOT, after.as_deref(), max_records, max_bytes)? {
            same("a page's position", at(1, 8), page.position)?;
            same(
                "a page is within its limits",
                true,
                page.records.len() <= per_page,
            )?;
            let is_stuck = page.records.is_empty() || read.len() > all.len();
            read.extend(page.records);
            after = page.next;
            if after.is_none() || is_stuck {
                break;
            }
        }
        read.sort_by(|a, b| a.key.cmp(&b.key));
        same("the records of all pages", &all, &read)?;
    }
    Ok(())
}

pub(super) fn cursor_goes_with_its_records(bench: &Bench<'_>) -> Done {
    let dir = bench.fresh_dir()?;
    let store = opened(bench.lab().open(&dir))?;
    store.open_staging(SESSION, 1, &[SLOT])?;
    let cursor = CopyCursor {
        cut: at(1, 9),
        after: Bytes::from_static(b"\0any bytes"),
    };
    store.merge_page(SLOT, SESSION, some_records(), cursor.clone())?;
    let Some(stored) = store.copy_cursor(SLOT, SESSION)? else {
        return Ok(());
    };
    same("the cursor", &cursor, &stored)?;
    let store = opened(bench.lab().crash(store, &dir))?;
    if store.copy_cursor(SLOT, SESSION)?.is_some() {
        let held = store.versions(SLOT, STAGING, None)?.count();
        same("records under a cursor", some_records().len(), held)?;
    }
    store.open_staging(SESSION, 2, &[SLOT])?;
    same(
        "a new attempt's cursor",
        None,
        store.copy_cursor(SLOT, SESSION)?,
    )
}

pub(super) fn running_digest_follows_the_records(bench: &Bench<'_>) -> Done {
    let dir = bench.fresh_dir()?;
    let store = opened(bench.lab().open(&dir))?;
    store.open_live(&[SLOT])?;
    store.merge(SLOT, Copy::Live, some_records(), Some(at(1, 8)))?;
    if !store.read_back(SLOT, Copy::Live, &mut || Ok(()))? {
        return Ok(());
    }
    let agrees = |what: &str, store: &dyn Subject, slot: Slot| -> Done {
        let mut is_damaged = false;
        store.read_back(slot, Copy::Live, &mut || {
            is_damaged = true;
            Ok(())
        })?;
        same(&format!("damage {what}"), false, is_damaged)?;
        let scanned = store.digest(slot, Copy::Live, None)?;
        let running = store.running_digest(slot, Copy::Live, None)?;
        same(
            &format!("the running digest {what}"),
            scanned,
            running.unwrap_or(scanned),
        )
    };
    let changes = vec![put("k1", at(1, 9), "other"), tombstone("k2", at(1, 10))];
    store.merge(SLOT, Copy::Live, changes, Some(at(1, 10)))?;
    agrees("after overwrites", &*store, SLOT)?;
    store.collect(Copy::Live, &[(SLOT, at(1, 8))])?;
    agrees("after a collection", &*store, SLOT)?;
    let store = opened(bench.lab().crash(store, &dir))?;
    agrees("after a crash", &*store, SLOT)?;
    let halves = [Slot(2 * SLOT.0), Slot(2 * SLOT.0 + 1)];
    store.split(
        8,
        Arc::new(move |key| halves[usize::from(key > &b"k4"[..])]),
    )?;
    halves
        .into_iter()
        .try_for_each(|half| agrees("after a split", &*store, half))
}
