//! Checks the calls that find and discard the divergent records of a deposed owner.

use annulus_ring::{Epoch, Position};
use bytes::Bytes;

use super::{
    Subject,
    bench::{
        Bench, Done, SESSION, SLOT, STAGING, Stop, at, bytes, digest_of, missing, put, same,
        sorted, tombstone,
    },
};
use crate::store::{Copy, StoreError, Stray};

pub(super) fn find_the_newest(bench: &Bench<'_>) -> Done {
    let store = bench.live()?;
    let records = vec![put("k", at(1, 2), "new"), put("k", at(1, 1), "old")];
    store.merge(SLOT, Copy::Live, records, None)?;
    store.merge(SLOT, Copy::Live, vec![tombstone("gone", at(1, 3))], None)?;
    let newest = Some(put("k", at(1, 2), "new"));
    same("find of a key", newest, store.find(SLOT, Copy::Live, b"k")?)?;
    let gone = Some(tombstone("gone", at(1, 3)));
    same(
        "find of a deleted key",
        gone,
        store.find(SLOT, Copy::Live, b"gone")?,
    )?;
    same(
        "find of a missing key",
        None,
        store.find(SLOT, Copy::Live, b"other")?,
    )?;
    missing(
        "find without a live replica",
        bench.staged()?.find(SLOT, Copy::Live, b"k"),
    )
}

/// A replica's keys and versions, sorted by key.
fn versions(
    store: &dyn Subject,
    copy: Copy,
    from: Option<Position>,
) -> Result<Vec<(Bytes, Position)>, StoreError> {
    let mut found = store
        .versions(SLOT, copy, from)?
        .collect::<Result<Vec<_>, _>>()?;
    found.sort();
    Ok(found)
}

pub(super) fn versions_of_all(bench: &Bench<'_>) -> Done {
    let records = || {
        vec![
            put("a", at(1, 1), "v"),
            put("b", at(1, 2), "v"),
            tombstone("c", at(1, 3)),
        ]
    };
    let entry = |key: &'static str, seq| (Bytes::from_static(key.as_bytes()), at(1, seq));
    let live = bench.live()?;
    live.merge(SLOT, Copy::Live, records(), None)?;
    let staging = bench.staging()?;
    staging.merge(SLOT, STAGING, records(), None)?;
    let both: [(&dyn Subject, Copy); 2] = [(&*live, Copy::Live), (&*staging, STAGING)];
    for (store, copy) in both {
        let all = vec![entry("a", 1), entry("b", 2), entry("c", 3)];
        same("all versions", all, versions(store, copy, None)?)?;
        let above = vec![entry("b", 2), entry("c", 3)];
        let came = versions(store, copy, Some(at(1, 1)))?;
        same("versions above 1:1", above, came)?;
    }
    let absent = live.versions(SLOT, STAGING, None).map(drop);
    missing("versions of a missing replica", absent)
}

pub(super) fn records_of_all(bench: &Bench<'_>) -> Done {
    let store = bench.staging()?;
    let records = || {
        vec![
            put("a", at(1, 1), "old"),
            put("a", at(1, 2), "new"),
            tombstone("c", at(1, 3)),
        ]
    };
    store.merge(SLOT, STAGING, records(), None)?;
    store.mark_complete(SLOT, SESSION, at(1, 3))?;
    let expected = vec![put("a", at(1, 2), "new"), tombstone("c", at(1, 3))];
    let steps: [(Copy, &str); 3] = [
        (STAGING, "records of a staging replica"),
        (Copy::Live, "records of a live replica"),
        (Copy::Retained(SESSION), "records of a retained replica"),
    ];
    for (copy, what) in steps {
        match copy {
            Copy::Staging(_) => {}
            Copy::Live => store.promote(SESSION, &[SLOT])?,
            Copy::Retained(_) => store.retain(SESSION, &[SLOT])?,
        }
        // `records` is optional.
        if let Some(found) = store.records(SLOT, copy)? {
            same(what, expected.clone(), sorted(found)?)?;
        }
    }
    match store.records(SLOT, STAGING) {
        Ok(None) => Ok(()),
        other => missing("records of a missing replica", other.map(drop)),
    }
}

pub(super) fn fork_is_what_was_raised(bench: &Bench<'_>) -> Done {
    let store = bench.live()?;
    let records = vec![put("a", at(1, 1), "v"), put("b", at(1, 2), "v")];
    store.merge(SLOT, Copy::Live, records, None)?;
    for what in [
        "the fork of term 2",
        "the fork after a repeated begin_reign",
    ] {
        store.begin_reign(&[(SLOT, Epoch(2))])?;
        // `fork` is optional.
        if let Some(fork) = store.fork(SLOT)? {
            same(what, at(1, 2), fork)?;
        }
    }
    missing(
        "the fork of a missing live replica",
        bench.staged()?.fork(SLOT),
    )
}

fn stray(key: &str, version: Position) -> Stray {
    Stray {
        key: Bytes::copy_from_slice(key.as_bytes()),
        version,
        instead: None,
    }
}

pub(super) fn discards_only_given_versions(bench: &Bench<'_>) -> Done {
    let store = bench.live()?;
    let held = vec![
        put("older", at(1, 2), "stray"),
        put("none", at(1, 3), "stray"),
        put("newer", at(1, 4), "stays"),
    ];
    store.merge(SLOT, Copy::Live, held, Some(at(1, 4)))?;
    let kept = put("older", at(1, 1), "kept");
    let strays = || {
        let older = Stray {
            instead: Some(kept.clone()),
            ..stray("older", at(1, 2))
        };
        // The key "newer" has been overwritten since version 1:3, so it must stay.
        vec![older, stray("none", at(1, 3)), stray("newer", at(1, 3))]
    };
    store.give_up(SLOT, Copy::Live, strays())?;
    let (read, older) = (
        store.read(SLOT, b"older")?,
        store.find(SLOT, Copy::Live, b"older")?,
    );
    same("the replacement record", bytes("kept"), read)?;
    same("and its version", Some(kept.clone()), older)?;
    same(
        "a divergent record",
        None,
        store.find(SLOT, Copy::Live, b"none")?,
    )?;
    let newer = put("newer", at(1, 4), "stays");
    same(
        "a newer record",
        Some(newer.clone()),
        store.find(SLOT, Copy::Live, b"newer")?,
    )?;
    let never = bench.live()?;
    never.merge(SLOT, Copy::Live, vec![kept, newer], Some(at(1, 4)))?;
    let expected = digest_of(&*never, Copy::Live)?;
    same(
        "digest of store without divergent records",
        expected,
        digest_of(&*store, Copy::Live)?,
    )?;
    let absent = store.give_up(SLOT, STAGING, vec![stray("k", at(1, 1))]);
    missing("divergent records of a missing replica", absent)?;
    match store.read(SLOT, b"newer")? {
        Some(_) => Ok(()),
        None => Err(Stop::broken("the live replica as it was", "nothing")),
    }
}

pub(super) fn discards_and_enters_term(bench: &Bench<'_>) -> Done {
    let store = bench.live()?;
    store.merge(SLOT, Copy::Live, vec![put("k", at(1, 1), "v")], None)?;
    let stray = Stray {
        key: Bytes::from_static(b"k"),
        version: at(1, 1),
        instead: None,
    };
    store.give_up_through(SLOT, Copy::Live, vec![stray], at(2, 4))?;
    let found = store.find(SLOT, Copy::Live, b"k")?;
    same("the discarded record", None, found)?;
    let held = store.watermark(SLOT, Copy::Live)?.held;
    same("the watermark", Some(at(2, 4)), held)
}
