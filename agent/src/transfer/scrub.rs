//! Reads replicas back in the background, so that damage is found before the other replicas have any.
//!
//! One loop reads back the replicas that the store lists as unchecked, and otherwise all live replicas in
//! turn. A scan cannot be interrupted and may take long, so a second loop takes only those in which the
//! store has met damage.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use annulus_ring::Slot;
use annulus_util::Backoff;
use futures::future::join;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::{
    context::{
        NumberingGuard, Shared,
        board::LIVE,
        read_back::{Scan, Subject},
    },
    guard::NodeView,
    identity::integrity::{DAY_SECONDS, Pass, ScrubProgress, now_seconds},
    store::{Copy, RangeStore, StoreError},
    types::simulated,
};

/// The file that an operator creates in the agent's directory to begin a pass now.
const START_FILE: &str = "scrub-now";
/// The file that ends the report of past damage.
const CLEAR_FILE: &str = "clear-damage";
/// The least time between the beginnings of two passes.
const PASS_INTERVAL_SECONDS: u64 = DAY_SECONDS;
/// The delay of a directory's first pass. Nodes that start together add up to 59 minutes to it.
const FIRST_PASS_DELAY_SECONDS: u64 = 600;
/// A pass rests for this many times the duration of each scan. At 50 MB/s, 600 GiB then take 4.6 days.
const REST_FACTOR: u32 = 30;
/// The most replicas that a pass scans per tick, however small they are.
const SCANS_PER_TICK: usize = 8;
/// The backoff range for a replica that stays unchecked after a scan.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

type Replica = (Slot, Copy);

/// Runs until the agent stops, and then waits for the scans in progress.
pub(crate) async fn scrub(shared: Arc<Shared>) {
    let scrub = Scrub {
        shared,
        tried: Mutex::default(),
    };
    join(scrub.watch_for_damage(), scrub.read_everything()).await;
    let is_in_pass = scrub.shared.marks.get().scrub.pass.is_some();
    if is_in_pass && let Err(error) = scrub.shared.save_marks().await {
        warn!(%error, "cannot save the scrub's position");
    }
}

struct Scrub {
    shared: Arc<Shared>,
    /// When each unchecked replica may be scanned again; `None` during its scan.
    tried: Mutex<BTreeMap<Replica, (Option<Instant>, Backoff)>>,
}

/// Begins a pass if one is due. `stagger` separates the first passes of nodes that start together.
fn schedule(progress: &mut ScrubProgress, now: u64, stagger: u16, is_requested: bool) {
    if progress.since.is_none() {
        progress.since = Some(now);
        progress.due = now + FIRST_PASS_DELAY_SECONDS + u64::from(stagger % 60) * 60;
    }
    // A time beyond the interval means that the clock was set back.
    let is_due = now >= progress.due || progress.due > now + 2 * PASS_INTERVAL_SECONDS;
    if is_requested || (is_due && progress.pass.is_none()) {
        progress.pass = Some(Pass::default());
        progress.due = now + PASS_INTERVAL_SECONDS;
    }
}

/// The first slot with a live replica that the pass has not reached.
fn next_slot(view: &NodeView, pass: Pass) -> Option<Slot> {
    let (own, count) = (view.own?, view.slot_count() as u64);
    let slots = (pass.next(count)..count).filter_map(|slot| u32::try_from(slot).ok());
    slots
        .map(Slot)
        .find(|slot| view.sets(*slot).read_set().contains(&own) && !view.unheld.contains(slot))
}

impl Scrub {
    /// Waits for the next tick at which replicas can be scanned. Returns `None` once the agent stops.
    async fn tick(&self) -> Option<NumberingGuard> {
        let shared = &self.shared;
        let next = async {
            loop {
                sleep(shared.config.tend).await;
                let held = shared.numbering.hold().await;
                if self.may_scan(&held) {
                    return held;
                }
            }
        };
        shared.stop.run_until_cancelled(next).await
    }

    /// A conversion stops the ring and waits for running scans, so none begins once it is announced.
    fn may_scan(&self, held: &NumberingGuard) -> bool {
        let (shared, view) = (&self.shared, self.shared.guard.view());
        let is_ending = shared.stop.is_cancelled() || held.over.is_cancelled() || view.converting;
        view.own.is_some() && shared.guard.terms().verifies_copies() && !is_ending
    }

    async fn watch_for_damage(&self) {
        while let Some(held) = self.tick().await {
            for replica in self.shared.unscanned_damage().await {
                self.check(&held, replica).await;
            }
        }
    }

    async fn read_everything(&self) {
        let (mut rest_until, lacks_digests) = (Instant::now(), &self.shared.damage.lacks_digests);
        while let Some(held) = self.tick().await {
            if self.take_file(CLEAR_FILE).await {
                self.shared.clear_damage();
            }
            self.check_unchecked(&held).await;
            if !lacks_digests.load(Relaxed) && self.go_on(&held, &mut rest_until).await.is_break() {
                lacks_digests.store(true, Relaxed);
            }
            let (marks, metrics) = (self.shared.marks.get(), &self.shared.damage);
            let completed = marks.scrub.completed.unwrap_or(0);
            (metrics.completed).set(i64::try_from(completed).unwrap_or(i64::MAX));
            (metrics.lost).set(i64::try_from(marks.damage.lost.len()).unwrap_or(i64::MAX));
        }
    }

    /// Removes an operator's request from the agent's directory, and returns whether there was one.
    async fn take_file(&self, name: &str) -> bool {
        let path = self.shared.config.dir.join(name);
        let removed = simulated::blocking(move || std::fs::remove_file(path)).await;
        matches!(removed, Ok(Ok(())))
    }

    /// Reads back the store's unchecked replicas without a rest, because verifications wait for them.
    async fn check_unchecked(&self, held: &NumberingGuard) {
        loop {
            let listed = self.shared.store.call(|store| Ok(store.unchecked())).await;
            let listed = listed.unwrap_or_default();
            let known = BTreeSet::from_iter(listed.iter().copied());
            self.tried
                .lock()
                .retain(|replica, (at, _)| at.is_none() || known.contains(replica));
            let (began, mut is_outdated) = (Instant::now(), false);
            for replica in listed {
                if self.check(held, replica).await && began.elapsed() >= self.shared.config.tend {
                    is_outdated = true;
                    break;
                }
            }
            if !is_outdated {
                return;
            }
        }
    }

    /// Scans an unchecked replica, unless that is running or was tried recently. Returns whether it did.
    async fn check(&self, held: &NumberingGuard, replica: Replica) -> bool {
        if !self.may_scan(held) || !self.claim(replica) {
            return false;
        }
        let scanned = self.scan(held, replica).await;
        let took = scanned.as_ref().map_or(Duration::ZERO, |(_, took)| *took);
        if let Some((at, pauses)) = self.tried.lock().get_mut(&replica) {
            *at = Some(Instant::now() + pauses.next_ceiling().max(took));
        }
        scanned.is_some()
    }

    fn claim(&self, replica: Replica) -> bool {
        let (mut tried, now) = (self.tried.lock(), Instant::now());
        let fresh = || (Some(now), Backoff::new(RETRY.0, RETRY.1));
        let (at, _) = tried.entry(replica).or_insert_with(fresh);
        at.take_if(|at| *at <= now).is_some()
    }

    /// One tick's share of the pass. Breaks if the store keeps no running digests.
    async fn go_on(&self, held: &NumberingGuard, rest_until: &mut Instant) -> ControlFlow<()> {
        let (marks, view) = (&self.shared.marks, self.shared.guard.view());
        let is_requested = self.take_file(START_FILE).await
            | self.shared.damage.is_scrub_requested.swap(false, Relaxed);
        let stagger = view.own.map_or(0, |own| own.0);
        schedule(&mut marks.get().scrub, now_seconds(), stagger, is_requested);
        *rest_until = Instant::now().max(*rest_until);
        for _ in 0..SCANS_PER_TICK {
            // Short rests add up until they fill a tick.
            let is_resting = *rest_until >= Instant::now() + self.shared.config.tend;
            let pass = marks.get().scrub.pass;
            let Some(mut pass) = pass.filter(|_| !is_resting && view.own.is_some()) else {
                break;
            };
            let Some(slot) = next_slot(&view, pass) else {
                self.end_pass(pass);
                break;
            };
            let Some((scanned, took)) = self.scan(held, (slot, Copy::Live)).await else {
                break;
            };
            *rest_until += took * (REST_FACTOR + 1);
            let mut marks = marks.get();
            match scanned {
                Ok(Scan::Unsupported) => {
                    marks.scrub = ScrubProgress::default();
                    return ControlFlow::Break(());
                }
                Ok(Scan::Intact | Scan::Damaged) | Err(StoreError::Missing { .. }) => {}
                // One unreadable replica must not keep the others from being read.
                Err(_) => (pass.has_skipped, marks.scrub.unread) = (true, Some(slot)),
            }
            (pass.done, pass.slot_count) = (u64::from(slot.0) + 1, view.slot_count() as u64);
            marks.scrub.pass = Some(pass);
        }
        ControlFlow::Continue(())
    }

    fn end_pass(&self, pass: Pass) {
        let mut marks = self.shared.marks.get();
        marks.scrub.pass = None;
        if !pass.has_skipped {
            (marks.scrub.completed, marks.scrub.unread) = (Some(now_seconds()), None);
            info!("the scrub has read back all replicas");
        }
    }

    /// Returns the result and the duration of a scan, or `None` if it may not begin.
    async fn scan(
        &self,
        held: &NumberingGuard,
        (slot, copy): Replica,
    ) -> Option<(Result<Scan, StoreError>, Duration)> {
        let turn = held.over.run_until_cancelled(self.shared.scans.acquire());
        let _permit = self.shared.stop.run_until_cancelled(turn).await??.ok()?;
        if !self.may_scan(held) {
            return None;
        }
        let subject = Subject {
            copy,
            ..Subject::live(slot, LIVE)
        };
        let (shared, began) = (self.shared.clone(), Instant::now());
        let scan = move |store: &dyn RangeStore| shared.scan(store, subject);
        let scanned = self.shared.store.call(scan).await;
        match &scanned {
            Ok(Scan::Unsupported) => {}
            Ok(Scan::Intact | Scan::Damaged) => {
                self.shared.damage.scrubbed.inc();
            }
            Err(StoreError::Missing { .. }) => debug!(%slot, %copy, "the replica has moved"),
            Err(error) => warn!(%error, %slot, %copy, "cannot read the replica back"),
        }
        Some((scanned, began.elapsed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_begins_once_a_day_on_request_or_after_the_clock_was_set_back() {
        let mut progress = ScrubProgress::default();
        let mut begins = |now, is_requested| {
            schedule(&mut progress, now, 1, is_requested);
            progress.pass.take().is_some()
        };
        let start = 10 * DAY_SECONDS;
        assert!(!begins(start, false));
        assert!(!begins(start + 659, false));
        assert!(begins(start + 660, false));
        assert!(!begins(start + DAY_SECONDS, false));
        assert!(begins(start + DAY_SECONDS + 660, false));
        assert!(begins(start + DAY_SECONDS + 661, true));
        assert!(begins(DAY_SECONDS, false));
    }
}
