//! `finish`, the one call that may return before its work is done.

use std::{
    sync::mpsc::{self, Receiver},
    time::Duration,
};

use super::{
    Subject,
    bench::{
        Bench, Done, SESSION, SLOT, STAGING, Stop, at, bytes, missing, opened, put, same, watermark,
    },
};
use crate::store::{Copy, Finish, Record, StoreError};

/// Keeps the suite from hanging on a store that never calls back.
const TIMEOUT: Duration = Duration::from_secs(60);

type Outcome = Result<(), StoreError>;

/// Calls `finish` on a replica of `SLOT`, through position 1:5, without waiting for the result.
fn start(
    store: &dyn Subject,
    copy: Copy,
    records: Vec<Record>,
    completes: bool,
) -> Receiver<Outcome> {
    let finish = Finish {
        records,
        completes,
        ..Finish::new(SLOT, copy, at(1, 5))
    };
    submit(store, finish)
}

pub(super) fn submit(store: &dyn Subject, finish: Finish) -> Receiver<Outcome> {
    let (done, outcome) = mpsc::channel();
    store.finish(finish, Box::new(move |result| drop(done.send(result))));
    outcome
}

pub(super) fn wait(outcome: &Receiver<Outcome>) -> Result<Outcome, Stop> {
    outcome
        .recv_timeout(TIMEOUT)
        .map_err(|error| Stop::broken("finish calls `done`", error.to_string()))
}

fn one_record() -> Vec<Record> {
    vec![put("k", at(1, 1), "v")]
}

pub(super) fn merges_and_marks(bench: &Bench<'_>) -> Done {
    for completes in [false, true] {
        for (records, value) in [(Vec::new(), None), (one_record(), bytes("v"))] {
            let store = bench.staging()?;
            wait(&start(&*store, STAGING, records, completes))??;
            same(
                "the watermark",
                Some(at(1, 5)),
                watermark(&*store, STAGING)?,
            )?;
            same("the marker", completes, store.holdings()?[0].complete)?;
            if completes {
                store.promote(SESSION, &[SLOT])?;
                same("the staged key", value, store.read(SLOT, b"k")?)?;
            }
        }
    }
    let store = bench.live()?;
    wait(&start(&*store, Copy::Live, one_record(), false))??;
    same(
        "the live watermark",
        Some(at(1, 5)),
        watermark(&*store, Copy::Live)?,
    )?;
    same("the live key", bytes("v"), store.read(SLOT, b"k")?)
}

pub(super) fn needs_a_replica(bench: &Bench<'_>) -> Done {
    let store = bench.empty()?;
    let outcome = wait(&start(&*store, STAGING, one_record(), true))?;
    missing("finish of a replica that was never opened", outcome)
}

pub(super) fn is_not_overtaken(bench: &Bench<'_>) -> Done {
    let store = bench.staging()?;
    let records = vec![put("j", at(1, 1), "v"), put("k", at(1, 2), "v")];
    let outcome = start(&*store, STAGING, records, true);
    store.promote(SESSION, &[SLOT])?;
    same(
        "a key queued before promote",
        bytes("v"),
        store.read(SLOT, b"k")?,
    )?;
    Ok(wait(&outcome)??)
}

pub(super) fn is_durable(bench: &Bench<'_>) -> Done {
    let dir = bench.fresh_dir()?;
    let store = opened(bench.lab().open(&dir))?;
    store.open_staging(SESSION, 1, &[SLOT])?;
    wait(&start(&*store, STAGING, one_record(), true))??;
    let store = opened(bench.lab().crash(store, &dir))?;
    same(
        "the watermark after a crash",
        Some(at(1, 5)),
        watermark(&*store, STAGING)?,
    )?;
    store.promote(SESSION, &[SLOT])?;
    same("the key after a crash", bytes("v"), store.read(SLOT, b"k")?)
}
