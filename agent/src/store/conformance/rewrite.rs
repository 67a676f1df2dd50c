//! Checks that a new owner writes the records that are in doubt again, in its own term.

use annulus_ring::Epoch;

use super::{
    Subject,
    bench::{Bench, Done, SLOT, Stop, at, bytes, opened, put, same, tombstone},
    finish::{submit, wait},
};
use crate::store::{Copy, Finish, SealedTail, StoreError};

/// The term and the value of a key's record.
fn found(store: &dyn Subject, key: &str) -> Result<Option<(Epoch, Option<bytes::Bytes>)>, Stop> {
    let record = store.find(SLOT, Copy::Live, key.as_bytes())?;
    Ok(record.map(|record| (record.version.reign, record.value)))
}

pub(super) fn own_and_fetched_records(bench: &Bench<'_>) -> Done {
    let store = bench.live()?;
    store.write(SLOT, b"own", Some(b"v"))?;
    let tail = vec![tombstone("fetched", at(1, 2))];
    store.merge_sealed(SealedTail::new(SLOT, Epoch(1), tail, None))?;
    store.begin_reign(&[(SLOT, Epoch(2))])?;
    let own = found(&*store, "own")?;
    same("after begin_reign alone", Some((Epoch(1), bytes("v"))), own)?;
    for _ in 0..2 {
        store.open_term(SLOT, Epoch(2), true)?;
        let own = found(&*store, "own")?;
        same("the owner's own write", Some((Epoch(2), bytes("v"))), own)?;
        same("the deleted key", None, store.read(SLOT, b"fetched")?)?;
        same(
            "the position after a value and a tombstone",
            at(2, 2),
            store.last_position(SLOT)?,
        )?;
    }
    Ok(())
}

pub(super) fn records_below_the_acknowledged_position(bench: &Bench<'_>) -> Done {
    let dir = bench.fresh_dir()?;
    let store = opened(bench.lab().open(&dir))?;
    store.open_live(&[SLOT])?;
    let finish = Finish {
        acknowledged: Some(at(2, 9)),
        ..Finish::new(SLOT, Copy::Live, at(2, 9))
    };
    wait(&submit(&*store, finish))??;
    let tail = vec![put("k", at(1, 5), "v")];
    store.merge_sealed(SealedTail::new(SLOT, Epoch(2), tail, None))?;
    let store = opened(bench.lab().crash(store, &dir))?;
    store.begin_reign(&[(SLOT, Epoch(3))])?;
    store.open_term(SLOT, Epoch(3), true)?;
    // Whether the record itself survives the crash is another check's subject.
    let old = found(&*store, "k")?.filter(|(term, _)| *term < Epoch(3));
    same("a fetched record at its old position", None, old)
}

pub(super) fn only_if_allowed(bench: &Bench<'_>) -> Done {
    let store = bench.live()?;
    store.write(SLOT, b"own", Some(b"v"))?;
    store.begin_reign(&[(SLOT, Epoch(2))])?;
    // The cluster is finalized after the term has opened.
    for may_rewrite in [false, true] {
        store.open_term(SLOT, Epoch(2), may_rewrite)?;
        same(
            "the record",
            Some((Epoch(1), bytes("v"))),
            found(&*store, "own")?,
        )?;
    }
    Ok(())
}

pub(super) fn refuses_late_tails(bench: &Bench<'_>) -> Done {
    let store = bench.live()?;
    store.begin_reign(&[(SLOT, Epoch(2))])?;
    let tail = vec![put("k", at(1, 1), "v")];
    match store.merge_sealed(SealedTail::new(SLOT, Epoch(1), tail, None)) {
        Err(StoreError::NotThere { .. }) => same("the late record", None, found(&*store, "k")?),
        other => Err(Stop::broken("StoreError::NotThere", format!("{other:?}"))),
    }
}
