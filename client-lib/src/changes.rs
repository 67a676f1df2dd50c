//! Differences between successive snapshots, for cache invalidation, logging and alerts.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use annulus_ring::{
    Layout, Lookup, NodeId, RangeSet, RingName, Slot, SlotTable, Step, TransitionId, placement,
};
use futures::{Stream, stream};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, timeout_at},
};

use crate::{client::Client, current::EpochRef, history::Event};

/// How long [`Client::on_ranges`] fetches skipped epochs. Lookups already use the newest one meanwhile, so
/// a loss must not wait for a server.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);

/// The most significant difference between two snapshots. If epochs were skipped, only the first and last
/// snapshots are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// This is the client's first snapshot.
    First,
    /// The generation changed, for example after a restore. Discard state from the older generation.
    Restored,
    /// A transition has reached this step.
    Moving(TransitionId, Step),
    /// This transition has ended, and the replica sets are stable again.
    Moved(TransitionId),
    /// Replica sets changed in a transition that started and ended between the two snapshots.
    MovedUnseen,
    /// Some slots have a new owner within the same replica set.
    HandOver,
    /// Only member details changed: state, address, zone, weight or liveness.
    Members,
}

/// A snapshot and the one that it replaced.
#[derive(Clone, Debug)]
pub struct Change {
    /// The previous snapshot, or `None` for the first change.
    pub from: Option<Arc<Lookup>>,
    /// The new snapshot.
    pub to: Arc<Lookup>,
}

/// The hash ranges for which a node started or stopped serving reads. Apply `lost` first, because
/// [`Change::ranges`] puts a range in both sets if the node may have lost and regained it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges {
    /// Ranges that the node now serves and did not serve before.
    pub gained: RangeSet,
    /// Ranges that the node no longer serves.
    pub lost: RangeSet,
}

impl Change {
    /// Classifies the change. O(slots).
    #[must_use]
    pub fn reason(&self) -> Reason {
        let Some(from) = &self.from else {
            return Reason::First;
        };
        let (old, new) = (from.snapshot(), self.to.snapshot());
        if old.generation != new.generation {
            return Reason::Restored;
        }
        match (&old.transition, &new.transition) {
            (Some(before), None) => return Reason::Moved(before.id),
            (before, Some(now)) if before.as_ref() != Some(now) => {
                return Reason::Moving(now.id, now.step);
            }
            _ => {}
        }
        let (before, now) = (&old.layout.slots, &new.layout.slots);
        // If the slot count changed, compare at the resolution of the finer table.
        let bits = before.bits().max(now.bits());
        let mut reordered = before.bits() != now.bits();
        for slot in if now.bits() == bits { now } else { before }.slots() {
            let list =
                |table: &SlotTable| table.list(Slot(slot.0 >> (bits - table.bits()))).to_vec();
            let (was, is) = (list(before), list(now));
            if was == is {
                continue;
            }
            // A handover only reorders a replica set. Only a transition changes its members.
            let moved = placement::movement(slot, &was, &is);
            let has_other_members = !moved.gainers.is_empty() || !moved.losers.is_empty();
            // An external ring may switch a slot and leave it in the target.
            let sets = (now.bits() == bits).then(|| new.sets(slot));
            if let Some((running, sets)) = new.transition.as_ref().zip(sets)
                && sets.step.is_some()
                && (has_other_members || sets.new == is)
            {
                return Reason::Moving(running.id, running.step);
            }
            if has_other_members {
                return Reason::MovedUnseen;
            }
            reordered = true;
        }
        if reordered {
            return Reason::HandOver;
        }
        Reason::Members
    }

    /// Returns the ranges for which `node` started or stopped serving reads. O(slots).
    ///
    /// If epochs were skipped, or the generation or hash changed, all its old ranges are lost and all its
    /// new ones gained. [`Client::on_ranges`] fetches skipped epochs, and so reports less.
    #[must_use]
    pub fn ranges(&self, node: &NodeId) -> Ranges {
        let before = self.from.as_deref().map(|from| read_by(from, node));
        let (before, now) = (before.unwrap_or_default(), read_by(&self.to, node));
        if !self.is_continuous() {
            return Ranges {
                gained: now,
                lost: before,
            };
        }
        Ranges {
            gained: now.difference(&before),
            lost: before.difference(&now),
        }
    }

    /// Whether a range that a node has in both snapshots kept its keys and never left that node.
    fn is_continuous(&self) -> bool {
        let hashing = |layout: &Layout| (layout.hash, layout.seed, layout.hash_tags());
        self.from.as_ref().is_some_and(|from| {
            let (old, new) = (from.snapshot(), self.to.snapshot());
            old.generation == new.generation
                && new.epoch.0.saturating_sub(old.epoch.0) <= 1
                && hashing(&old.layout) == hashing(&new.layout)
        })
    }

    /// Reports this change as one step per epoch. The last step spans the epochs that are unavailable.
    async fn replay(mut self, client: &Client, mut report: impl FnMut(&Self)) {
        let (generation, last) = (self.to.snapshot().generation, self.to.epoch());
        let in_generation = |table: &Lookup| table.snapshot().generation == generation;
        if let Some(mut from) = self.from.clone().filter(|from| in_generation(from)) {
            let (mut history, deadline) = (None, Instant::now() + REPLAY_TIMEOUT);
            while from.epoch().next() < last {
                let history = history.get_or_insert_with(|| client.history(from.epoch().next()));
                let to = match timeout_at(deadline, history.next()).await {
                    Ok(Ok(Event::Snapshot(next))) if in_generation(next.table()) => {
                        Arc::clone(next.table())
                    }
                    Ok(_) | Err(_) => break,
                };
                let from = Some(std::mem::replace(&mut from, Arc::clone(&to)));
                report(&Self { from, to });
            }
            self.from = Some(from);
        }
        report(&self);
    }
}

/// Returns every range for which `node` serves reads.
fn read_by(lookup: &Lookup, node: &NodeId) -> RangeSet {
    let snapshot = lookup.snapshot();
    let Some(member) = snapshot.member(node) else {
        return RangeSet::empty();
    };
    let table = &snapshot.layout.slots;
    let holds = |slot: &Slot| lookup.read_list(*slot).contains(&member.handle);
    let slots = table.slots().filter(holds);
    slots.map(|slot| slot.range(table.bits())).collect()
}

/// A sequence of snapshot changes, created by [`Client::changes`].
///
/// Changes are not queued. A slow consumer gets one change that spans several epochs.
#[derive(Debug)]
pub struct Changes {
    client: Client,
    epochs: watch::Receiver<Option<EpochRef>>,
    last: Option<Arc<Lookup>>,
}

impl Changes {
    /// Waits for the next change. The first call returns the current snapshot as soon as there is one.
    pub async fn next(&mut self) -> Change {
        loop {
            // This cannot fail, because `self.client` keeps the sender alive.
            let _ = self.epochs.changed().await;
            self.epochs.mark_unchanged();
            // This snapshot may be newer than the notification. The next wakeup then finds no change.
            let Some(to) = self.client.held_lookup() else {
                continue;
            };
            if self
                .last
                .as_ref()
                .is_some_and(|last| Arc::ptr_eq(last, &to))
            {
                continue;
            }
            let from = self.last.replace(Arc::clone(&to));
            return Change { from, to };
        }
    }

    /// Converts this into an endless stream.
    pub fn into_stream(self) -> impl Stream<Item = Change> + Send + Unpin {
        Box::pin(stream::unfold(self, |mut changes| async {
            let change = changes.next().await;
            Some((change, changes))
        }))
    }
}

/// A handle that keeps a [`Client::on_ranges`] callback running until it is dropped.
#[derive(Debug)]
#[must_use = "callbacks stop when this is dropped"]
pub struct Callback(JoinHandle<()>);

impl Drop for Callback {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Client {
    /// Subscribes to snapshot changes, starting with the current snapshot.
    #[must_use]
    pub fn changes(&self) -> Changes {
        let mut epochs = self.epochs();
        if epochs.borrow().is_some() {
            epochs.mark_changed();
        }
        Changes {
            client: self.clone(),
            epochs,
            last: None,
        }
    }

    /// Calls `callback` whenever the ranges that `node` serves change, starting with its current ranges.
    /// Use this to discard local state for lost ranges.
    ///
    /// It reports every loss, even of a range that has since returned, because it fetches the epochs that
    /// the client skipped. If it cannot get them within 2 s, or the generation or hash changed, one call
    /// reports all old ranges as lost, and the next all new ones as gained. No call has a range in both.
    ///
    /// Calls run one at a time on the client's runtime, so `callback` must not block. If it panics, the
    /// panic is reported in [`Client::status`] and later changes are still delivered.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn on_ranges(
        &self,
        node: NodeId,
        mut callback: impl FnMut(&RingName, Ranges) + Send + 'static,
    ) -> Callback {
        let (client, mut changes) = (self.clone(), self.changes());
        Callback(tokio::spawn(async move {
            let mut report = |change: &Change| {
                let (mut first, mut second) = (change.ranges(&node), Ranges::default());
                if !change.is_continuous() {
                    second.gained = std::mem::take(&mut first.gained);
                }
                for ranges in [first, second] {
                    if ranges == Ranges::default() {
                        continue;
                    }
                    let ring = &change.to.snapshot().ring;
                    if catch_unwind(AssertUnwindSafe(|| callback(ring, ranges))).is_err() {
                        let epoch = change.to.epoch();
                        let error = format!("the on_ranges callback panicked at epoch {epoch}");
                        client.status_cell().record_error(&error);
                        tracing::error!(%ring, %node, "{error}");
                    }
                }
            };
            loop {
                changes.next().await.replay(&client, &mut report).await;
            }
        }))
    }
}
