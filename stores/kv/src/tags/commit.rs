//! Commits a transaction by writing its tag's head, and *spills* a head into rows.
//!
//! A spill only moves changes that the head already shows, so one that fails needs no cleanup.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use annulus_agent::guard::{Intent, Place};
use annulus_ring::Position;
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    Caller, Txn,
    head::Head,
    locks::{Entry, Locked},
    records,
    run::Term,
};
use crate::{
    limits::{MAX_BATCH_ITEMS, MAX_VALUE_BYTES},
    refused::Refused,
    server::{
        backpressure::Reservation,
        full_peers::Kind,
        node::Node,
        service::DEFAULT_TIMEOUT,
        write::{Item, Write, cost_of},
    },
};

/// Every commit writes the whole head, so a head above this size is spilled.
const SPILL_BYTES: usize = 2 << 10;
/// The same while other transactions wait for the tag, because a spill stalls them for two round trips.
const BUSY_SPILL_BYTES: usize = 8 << 10;
/// A small head with a delete is spilled once its tag has been idle for the first time, and at the latest after the second.
/// The deleted value stays on disk until then.
const DELETE_DELAY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// A head that has its position.
#[derive(Clone)]
pub(super) struct Written {
    pub term: Term,
    head: Arc<Head>,
    pub write: Arc<Write>,
}

impl Written {
    /// The head, and its position unless it is deleted.
    pub fn seen(&self) -> (Arc<Head>, Option<Position>) {
        let record = &self.write.record;
        (
            self.head.clone(),
            record.value.is_some().then_some(record.version),
        )
    }
}

impl Node {
    /// Gives `head` its position, so that the next transaction builds on it. After an error, nothing was written. Without
    /// `room`, it does not wait for any.
    pub(super) async fn write_head(
        self: &Arc<Self>,
        locked: &mut Locked,
        term: Term,
        (head, room): (Arc<Head>, Option<Reservation>),
        kind: Kind,
        deadline: Instant,
    ) -> Result<Written, Refused> {
        let admission = self.admit_in(term, Intent::Write).await?;
        let items = vec![(records::head_key(&locked.entry.tag), head.encode())];
        // The entry keeps this head in memory until the store shows it, even if the caller leaves.
        let until_stored = locked.entry.clone();
        let room = room.unwrap_or_else(|| self.reserve_now(term.place.slot, cost_of(&items)));
        let started = self.start_writes(admission, items, kind, deadline, (room, until_stored));
        let write = started.await?.pop().expect("one write for one item");
        let written = Written { term, head, write };
        *locked.latest = Some(written.clone());
        Ok(written)
    }

    /// Makes room for a transaction's `head` if failed spills have left too much in the one `before` it.
    pub(super) async fn fit(
        self: &Arc<Self>,
        locked: &mut Locked,
        term: Term,
        mut head: Head,
        before: Arc<Head>,
        kind: Kind,
        deadline: Instant,
    ) -> Result<Arc<Head>, Refused> {
        if head.size() > MAX_VALUE_BYTES {
            head.changes
                .retain(|key, value| before.changes.get(key) != Some(value));
            let written = self
                .write_head(locked, term, (before, None), kind, deadline)
                .await?;
            self.spill(locked, &written)
                .await
                .map_err(Refused::without_effect)?;
        }
        Ok(Arc::new(head))
    }

    /// Spills a large head in the background, and keeps the lock until then.
    pub(super) fn spill_or_unlock(self: &Arc<Self>, locked: Locked, written: &Written) {
        let limit = if locked.is_wanted() {
            BUSY_SPILL_BYTES
        } else {
            SPILL_BYTES
        };
        if written.head.size() > limit {
            self.spawn(self.clone().spill_latest(locked));
        } else if written.head.has_delete() && !locked.entry.awaits_spill.swap(true, Relaxed) {
            let (node, entry, write) = (self.clone(), locked.entry.clone(), written.write.clone());
            self.spawn(node.spill_when_idle(entry, write));
        }
    }

    /// A spill after each delete would stall a busy tag for two round trips.
    async fn spill_when_idle(self: Arc<Self>, entry: Arc<Entry>, mut seen: Arc<Write>) {
        let give_up = Instant::now() + DELETE_DELAY.1;
        loop {
            drop(self.acknowledged(&seen, give_up).await);
            tokio::time::sleep(DELETE_DELAY.0).await;
            let locked = entry.clone().lock().await;
            let latest = locked.latest.clone().expect("a head was written");
            if !Arc::ptr_eq(&latest.write, &seen) && Instant::now() < give_up {
                seen = latest.write;
                continue;
            }
            entry.awaits_spill.store(false, Relaxed);
            if latest.head.has_delete() {
                self.spill_latest(locked).await;
            }
            return;
        }
    }

    /// Has the deletes of a stored head spilled, if a restart or a handover has kept its writer from that.
    pub(super) fn resume_spill(self: &Arc<Self>, place: Place, tag: &[u8]) {
        let (node, tag) = (self.clone(), Bytes::copy_from_slice(tag));
        let write_again = |txn: &mut Txn| {
            txn.kind = txn.head.has_delete().then_some(Kind::Delete);
            Ok(())
        };
        // An overloaded node leaves it to a later read.
        let caller = Caller {
            wait_limit: Some(DELETE_DELAY.1),
            ..Caller::default()
        };
        self.spawn(async move { drop(node.write_tag((place, &tag), caller, write_again).await) });
    }

    async fn spill_latest(self: Arc<Self>, mut locked: Locked) {
        let written = locked.latest.clone().expect("a head was written");
        if let Err(refused) = self.spill(&mut locked, &written).await {
            tracing::debug!(%refused, slot = %written.term.place.slot, "a head stays until its next commit");
        }
    }

    /// `written` must be the tag's latest head. A full disk admits its rows if it has admitted the head.
    async fn spill(
        self: &Arc<Self>,
        locked: &mut Locked,
        written: &Written,
    ) -> Result<(), Refused> {
        let Written { term, head, write } = written;
        let deadline = || Instant::now() + DEFAULT_TIMEOUT;
        // Otherwise a row could outlive the transaction that it is a part of.
        self.acknowledged(write, deadline()).await?;
        let tag = &locked.entry.tag;
        let rows = head
            .changes
            .iter()
            .map(|(key, value)| (records::row_key(tag, key), value.clone()));
        let rows: Vec<Item> = rows.collect();
        for rows in rows.chunks(MAX_BATCH_ITEMS) {
            let (admission, deadline) = (self.admit_in(*term, Intent::Write).await?, deadline());
            let room = self.reserve_now(term.place.slot, cost_of(rows));
            let rows =
                self.start_writes(admission, rows.to_vec(), write.kind, deadline, (room, ()));
            // Otherwise the head's deletion could outlive a row.
            for row in rows.await? {
                self.acknowledged(&row, deadline).await?;
            }
        }
        let empty = Arc::new(Head {
            import: head.import,
            ..Head::default()
        });
        self.write_head(locked, *term, (empty, None), write.kind, deadline())
            .await?;
        self.metrics.spills.inc();
        Ok(())
    }
}
