//! The target's side of a move: erases, copies, verifies and completes its staged slots.

use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc, time::Duration};

use annulus_mover::TaskError;
use annulus_ring::Slot;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::Instant;
use tracing::warn;

use super::digest::{Digest, row_hash};
use crate::{
    Change, Storage,
    driver::Remote,
    error::{StepResult, at_node, at_row, copy_again, fail, storage_failed},
    locks::Locked,
    node::{Node, Order},
    storage::{self, BATCH_BYTES, row_cost},
    wire::{self, ReadResponse, State, read_request::Page},
};

/// How often a long step fetches the changes of its complete slots, so that they fit the source's memory.
const CHANGES_INTERVAL: Duration = Duration::from_millis(500);
/// After this many bytes of changes, a slot may take much longer to compare than its verification did.
const MAX_UNMEASURED_BYTES: usize = 16 << 20;
/// How many slots fetch their changes, or are compared in a pause, at once.
const CONCURRENT_SLOTS: usize = 8;
/// The longest that comparing one slot may add to a pause.
const MAX_SLOT_COMPARISON: Duration = Duration::from_secs(2);
/// The same for all slots of a move, which must end within a mover's default fence timeout.
const MAX_MOVE_COMPARISON: Duration = Duration::from_secs(20);

/// Which of the source's changes a copy has.
#[derive(Clone, Copy, Default)]
pub(crate) struct Progress {
    tracking: u64,
    acknowledged: u64,
    /// How long its verification took, without the waits for throttles.
    comparison: Duration,
    /// The changes that it has received since.
    unmeasured_bytes: usize,
}

/// One compared page.
struct Compared {
    next: Option<Bytes>,
    bytes: usize,
    took: Duration,
}

/// The right to write the rows of one step's slots.
pub(crate) struct Pull {
    node: Arc<Node>,
    order: Arc<Order>,
    /// Each batch shares the lock, so an interrupted step's last batch ends before another step's first.
    rows: Arc<Locked<Slot>>,
}

impl Pull {
    pub(crate) async fn lock(node: &Arc<Node>, order: &Arc<Order>) -> Self {
        Self {
            rows: Arc::new(node.row_locks.lock(&order.slots).await),
            node: Arc::clone(node),
            order: Arc::clone(order),
        }
    }

    /// Erases the staged slots.
    pub(crate) async fn erase(&self) -> StepResult {
        self.node.wait_idle(&self.order.slots).await;
        let records = self.node.records();
        self.order.check_token(&records)?;
        for &slot in &self.order.slots {
            self.node.live().copies.remove(&slot);
            let mut next = (records.get(slot).state() == State::Staged).then(Bytes::new);
            while let Some(from) = next {
                let erase = move |storage: &dyn Storage| {
                    storage::erase_page(storage, slot, &from).map_err(storage_failed)
                };
                self.node.throttle.yield_to_pause().await;
                next = self.on_staged(slot, erase).await?;
            }
        }
        Ok(())
    }

    /// Replaces the slots' rows by the source's.
    pub(crate) async fn copy(&self) -> StepResult {
        self.erase().await?;
        let mut synced_at = Instant::now();
        for (complete, &slot) in self.order.slots.iter().enumerate() {
            let mut progress = Progress {
                tracking: self.order.tracking,
                ..Progress::default()
            };
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let began = Instant::now();
                let (asked, limit) = (Page::RowsFrom(from), self.node.throttle.page_bytes());
                let page = self.read(slot, progress, Some((asked, limit))).await?;
                (next, progress.acknowledged) = (page.next, page.sequence);
                self.node.throttle.yield_to_pause().await;
                let bytes = self.store(slot, page.rows, false).await?;
                self.node.throttle.pay(bytes, began).await;
                self.sync_if_due(&self.order.slots[..complete], &mut synced_at)
                    .await?;
            }
            self.node.live().copies.insert(slot, progress);
        }
        Ok(())
    }

    /// Compares every row with the source's, page by page.
    pub(crate) async fn verify(&self) -> StepResult {
        self.catch_up().await?;
        let mut synced_at = Instant::now();
        for &slot in &self.order.slots {
            let (mut next, mut took) = (Some(Bytes::new()), Duration::ZERO);
            while let Some(from) = next.take() {
                let began = Instant::now();
                self.node.throttle.yield_to_pause().await;
                let limit = self.node.throttle.page_bytes();
                let page = self.compare_page(slot, from, limit).await?;
                next = page.next;
                took += page.took;
                self.node.throttle.pay(page.bytes, began).await;
                self.sync_if_due(&self.order.slots, &mut synced_at).await?;
            }
            let mut live = self.node.live();
            live.copies
                .entry(slot)
                .and_modify(|copy| (copy.comparison, copy.unmeasured_bytes) = (took, 0));
        }
        Ok(())
    }

    /// Applies the changes so far, and fails if [`Self::finish`] would make the pause too long.
    pub(crate) async fn prepare_fence(&self) -> StepResult {
        self.catch_up().await?;
        if self.node.config.trust_named_keys {
            return Ok(());
        }
        let mut total = Duration::ZERO;
        for &slot in &self.order.slots {
            let took = self.predict_comparison(slot).await?;
            if took > MAX_SLOT_COMPARISON {
                return pause_too_long(&format!("slot {slot}"), took, MAX_SLOT_COMPARISON);
            }
            total += took;
            if total > MAX_MOVE_COMPARISON {
                return pause_too_long("the move's slots", total, MAX_MOVE_COMPARISON);
            }
        }
        Ok(())
    }

    /// Applies the last changes of the fenced source. Those cover only the keys that writes have named, and the
    /// source cannot know which slots were changed in other ways, so it then compares them all at full speed.
    pub(crate) async fn finish(&self) -> StepResult {
        self.fetch_changes(&self.order.slots, true).await?;
        if self.node.config.trust_named_keys {
            return Ok(());
        }
        let slots = stream::iter(self.order.slots.clone()).map(Ok);
        let compare = |slot| self.compare_fenced(slot);
        slots
            .try_for_each_concurrent(CONCURRENT_SLOTS, compare)
            .await
    }

    async fn predict_comparison(&self, slot: Slot) -> StepResult<Duration> {
        let progress = self.progress(slot)?;
        if progress.unmeasured_bytes <= MAX_UNMEASURED_BYTES {
            return Ok(progress.comparison);
        }
        // A comparison reads the rows on both nodes.
        let read = self.on_staged(slot, move |storage| time_scan(storage, slot));
        Ok(progress.comparison.max(read.await? * 2))
    }

    async fn compare_fenced(&self, slot: Slot) -> StepResult {
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            self.node.throttle.begin_pause();
            next = self.compare_page(slot, from, BATCH_BYTES).await?.next;
        }
        Ok(())
    }

    /// Repairs a page that differs. A new copy would differ again for as long as the unnamed changes go on.
    async fn compare_page(&self, slot: Slot, from: Bytes, limit: usize) -> StepResult<Compared> {
        let (began, progress) = (Instant::now(), self.progress(slot)?);
        let asked = Page::DigestFrom(from.clone());
        let page = self.read(slot, progress, Some((asked, limit))).await?;
        let (mut next, mut throttled) = (page.next.clone(), page.throttled_micros);
        let first = from.clone();
        let compare = move |storage: &dyn Storage| compare(storage, slot, &first, &page);
        let (bytes, is_equal) = self.on_staged(slot, compare).await?;
        if !is_equal {
            self.node.metrics.mismatches.inc();
            if self.node.config.trust_named_keys {
                return self.forget_bad_copy(copy_again(format!(
                    "its copy of slot {slot} differs from the source; check that every `write` names all keys \
                     that it changes, or unset `Config::trust_named_keys`"
                )));
            }
            warn!(%slot, "repairing a copy that differs from its source, as after a change that no `write` named");
            let asked = Page::RowsFrom(from.clone());
            let page = self.read(slot, progress, Some((asked, limit))).await?;
            next.clone_from(&page.next);
            throttled = throttled.saturating_add(page.throttled_micros);
            let rows = self.on_staged(slot, move |storage| differences(storage, slot, &from, page));
            self.forget_bad_copy(self.store(slot, rows.await?, true).await)?;
        }
        Ok(Compared {
            next,
            bytes,
            took: began
                .elapsed()
                .saturating_sub(Duration::from_micros(throttled)),
        })
    }

    async fn sync_if_due(&self, slots: &[Slot], synced_at: &mut Instant) -> StepResult {
        if synced_at.elapsed() >= CHANGES_INTERVAL {
            self.fetch_changes(slots, false).await?;
            *synced_at = Instant::now();
        }
        Ok(())
    }

    /// Fetches the backlog of changes for as long as it shrinks. If writes outrun that, the rest waits for the fence.
    async fn catch_up(&self) -> StepResult {
        let mut previous = usize::MAX;
        loop {
            let backlog = self.fetch_changes(&self.order.slots, false).await?;
            if backlog <= BATCH_BYTES || backlog >= previous {
                return Ok(());
            }
            previous = backlog;
        }
    }

    /// Fetches the changes that each slot has so far, and returns their bytes.
    async fn fetch_changes(&self, slots: &[Slot], is_last: bool) -> StepResult<usize> {
        let fetch = |slot| self.fetch_slot_changes(slot, is_last);
        let fetched = stream::iter(slots.to_vec()).map(fetch);
        let fetched: Vec<usize> = fetched
            .buffer_unordered(CONCURRENT_SLOTS)
            .try_collect()
            .await?;
        Ok(fetched.iter().sum())
    }

    async fn fetch_slot_changes(&self, slot: Slot, is_last: bool) -> StepResult<usize> {
        let (mut progress, mut goal, mut total) = (self.progress(slot)?, None, 0);
        loop {
            let changes = self.read(slot, progress, None).await?;
            if is_last && !changes.is_quiet {
                return fail(format!("the source has not fenced slot {slot}"));
            }
            let bytes: usize = changes.rows.iter().map(cost).sum();
            self.forget_bad_copy(self.store(slot, changes.rows, true).await)?;
            total += bytes;
            progress.acknowledged = changes.sequence;
            progress.unmeasured_bytes += bytes;
            self.node
                .live()
                .copies
                .entry(slot)
                .and_modify(|copy| *copy = progress);
            let has_reached_goal = changes.sequence >= *goal.get_or_insert(changes.newest_change);
            if !changes.has_more_changes || (!is_last && has_reached_goal) {
                return Ok(total);
            }
        }
    }

    fn progress(&self, slot: Slot) -> StepResult<Progress> {
        match self.node.live().copies.get(&slot) {
            Some(progress) => Ok(*progress),
            None => copy_again(format!(
                "its copy of slot {slot} is not known to be complete, as after a restart"
            )),
        }
    }

    /// A copy that differs must not pass a later step.
    fn forget_bad_copy<T>(&self, result: StepResult<T>) -> StepResult<T> {
        if result.as_ref().is_err_and(|error| error.copy_again) {
            let mut live = self.node.live();
            live.copies
                .retain(|slot, _| self.order.slots.binary_search(slot).is_err());
        }
        result
    }

    /// Asks for the changes, or for a page of about that many bytes.
    async fn read(
        &self,
        slot: Slot,
        progress: Progress,
        page: Option<(Page, usize)>,
    ) -> StepResult<ReadResponse> {
        let (page, page_bytes) = page.unzip();
        let Some(source) = &self.order.peer else {
            return fail("the step names no source");
        };
        let request = wire::ReadRequest {
            address: Some(wire::Address {
                node: source.node.clone(),
                ..self.order.address.clone()
            }),
            token: Some(self.order.token.into()),
            slot: slot.0,
            tracking: progress.tracking,
            acknowledged: progress.acknowledged,
            page,
            page_bytes: page_bytes.unwrap_or_default() as u64,
        };
        let remote = Remote::new(&self.node.peers, source)?;
        let mut response = remote.answer(remote.client()?.read(request).await)?;
        match response.failure.take() {
            None => Ok(response),
            Some(failure) => Err(remote.refused(at_node(&source.node, failure.into()))),
        }
    }

    /// Stores rows, and returns their bytes. No page follows the last changes, so `read_back` verifies those.
    async fn store(&self, slot: Slot, rows: Vec<wire::Row>, read_back: bool) -> StepResult<usize> {
        if rows.is_empty() {
            return Ok(0);
        }
        let records = self.node.records();
        let bytes = self.on_staged(slot, move |storage| {
            for row in &rows {
                records.check_filing(slot, &row.key)?;
            }
            let mut newest = BTreeMap::new();
            newest.extend(rows.into_iter().map(|row| (row.key, row.value)));
            let changes: Vec<Change> = newest.into_iter().collect();
            storage.apply(slot, &changes).map_err(storage_failed)?;
            let mut bytes = 0;
            for (key, value) in &changes {
                bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
                if read_back && storage::get(storage, slot, key).map_err(storage_failed)? != *value
                {
                    let problem = format!(
                        "a row of slot {slot} reads back differently from how it was stored"
                    );
                    return Err(TaskError {
                        copy_again: true,
                        ..at_row(key, problem)
                    });
                }
            }
            Ok(bytes)
        });
        let bytes = bytes.await?;
        self.node.metrics.received_bytes.inc_by(bytes as u64);
        Ok(bytes)
    }

    /// Runs `work` on a blocking thread, if no later task has taken over the slot and it is still staged.
    async fn on_staged<T: Send + 'static>(
        &self,
        slot: Slot,
        work: impl FnOnce(&dyn Storage) -> StepResult<T> + Send + 'static,
    ) -> StepResult<T> {
        let (order, rows) = (Arc::clone(&self.order), Arc::clone(&self.rows));
        self.node
            .blocking(move |node| {
                let (_rows, records) = (rows, node.records());
                order.check_token(&records)?;
                let record = records.get(slot);
                if record.state() != State::Staged {
                    return fail(format!(
                        "slot {slot} is {}, expected staged",
                        record.describe()
                    ));
                }
                work(&*node.storage)
            })
            .await
    }
}

fn cost(row: &wire::Row) -> usize {
    row_cost(&row.key, row.value.as_deref().unwrap_or_default())
}

fn pause_too_long<T>(slots: &str, took: Duration, limit: Duration) -> StepResult<T> {
    fail(format!(
        "comparing {slots} would pause requests for at least {took:.1?}, and the limit is {limit:?}; if rows \
         change only in a `write` that names their keys, set `Config::trust_named_keys` on the nodes"
    ))
}

/// How long it takes to hash the rows of `slot`. Stops once that is too long for a pause.
fn time_scan(storage: &dyn Storage, slot: Slot) -> StepResult<Duration> {
    let began = Instant::now();
    let scanned = storage::scan(storage, slot, &[], &mut |key, value| {
        std::hint::black_box(row_hash(key, value));
        match began.elapsed() > MAX_SLOT_COMPARISON {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    });
    scanned.map_err(storage_failed)?;
    Ok(began.elapsed())
}

/// The changes that make the rows from `from` equal to the source's `page`.
fn differences(
    storage: &dyn Storage,
    slot: Slot,
    from: &[u8],
    page: ReadResponse,
) -> StepResult<Vec<wire::Row>> {
    let ReadResponse { rows, next, .. } = page;
    let mut changes: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
    changes.extend(rows.into_iter().map(|row| (row.key, row.value)));
    let scanned = storage::scan(storage, slot, from, &mut |key, value| {
        if next.as_deref().is_some_and(|next| key >= next) {
            return ControlFlow::Break(());
        }
        let wanted = changes.remove(key).flatten();
        if wanted.as_deref() != Some(value) {
            changes.insert(Bytes::copy_from_slice(key), wanted);
        }
        ControlFlow::Continue(())
    });
    scanned.map_err(storage_failed)?;
    let rows = changes.into_iter();
    Ok(rows.map(|(key, value)| wire::Row { key, value }).collect())
}

/// Returns the bytes of the rows from `from`, and whether they have the source's digest.
fn compare(
    storage: &dyn Storage,
    slot: Slot,
    from: &[u8],
    page: &ReadResponse,
) -> StepResult<(usize, bool)> {
    let (mut digest, mut bytes) = (Digest::default(), 0);
    let scanned = storage::scan(storage, slot, from, &mut |key, value| {
        if page.next.as_deref().is_some_and(|next| key >= next) {
            return ControlFlow::Break(());
        }
        bytes += key.len() + value.len();
        if page
            .unsettled
            .binary_search_by(|other| other[..].cmp(key))
            .is_err()
        {
            digest.add(row_hash(key, value));
        }
        ControlFlow::Continue(())
    });
    scanned.map_err(storage_failed)?;
    Ok((bytes, digest.bytes() == page.digest))
}
