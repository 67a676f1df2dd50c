//! What became of a ring from one snapshot to the next: for caches that follow their keys, for logs and
//! for alarms.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use annulus_ring::{
    Lookup, NodeId, RangeSet, RingName, Slot, SlotTable, Step, TransitionId, placement,
};
use futures::{Stream, stream};
use tokio::{sync::watch, task::JoinHandle};

use crate::{client::Client, current::EpochRef};

/// Why there is a newer snapshot, in its most telling word. After several epochs at once it is the
/// difference between the first and the last that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// Nothing was held before.
    First,
    /// A backup was restored: nothing of the older generation is worth anything.
    Restored,
    /// Ranges move: the transition has come to this step.
    Moving(TransitionId, Step),
    /// Ranges were moving, and the lists of now hold until something else is wanted.
    Moved(TransitionId),
    /// Ranges have moved, in a transition of which nothing was seen: it came and went between the two.
    MovedUnseen,
    /// Some ranges have another owner, of the same members.
    HandOver,
    /// Members: their state, address, zone, weight or whether they are down.
    Members,
}

/// A newer snapshot, beside the one before.
#[derive(Clone, Debug)]
pub struct Change {
    /// What everything was routed by; none at first.
    pub from: Option<Arc<Lookup>>,
    /// What everything is routed by now.
    pub to: Arc<Lookup>,
}

/// Ranges that a node serves reads of, or does no more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges {
    /// Not before.
    pub gained: RangeSet,
    /// No more.
    pub lost: RangeSet,
}

impl Change {
    /// Why. O(slots).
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
        // Where the circle was cut anew, the finer table has the places of both.
        let bits = before.bits().max(now.bits());
        let mut reordered = before.bits() != now.bits();
        for slot in if now.bits() == bits { now } else { before }.slots() {
            let list =
                |table: &SlotTable| table.list(Slot(slot.0 >> (bits - table.bits()))).to_vec();
            let (was, is) = (list(before), list(now));
            if was == is {
                continue;
            }
            // A hand-over changes who is first, and nobody else: other members come by a transition.
            let moved = placement::movement(slot, &was, &is);
            if !moved.gainers.is_empty() || !moved.losers.is_empty() {
                return Reason::MovedUnseen;
            }
            reordered = true;
        }
        if reordered {
            return Reason::HandOver;
        }
        Reason::Members
    }

    /// What `node` serves reads of now and did not, and the other way round. O(slots).
    #[must_use]
    pub fn ranges(&self, node: &NodeId) -> Ranges {
        let before = self.from.as_deref().map(|from| read_by(from, node));
        let (before, now) = (before.unwrap_or_default(), read_by(&self.to, node));
        Ranges {
            gained: now.difference(&before),
            lost: before.difference(&now),
        }
    }
}

/// Everything that a node serves reads of.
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

/// Snapshots as they come; made by [`Client::changes`].
///
/// Whoever reads slowly gets one change over several epochs: the newest wins, and nothing queues up.
#[derive(Debug)]
pub struct Changes {
    client: Client,
    epochs: watch::Receiver<Option<EpochRef>>,
    last: Option<Arc<Lookup>>,
}

impl Changes {
    /// The next one. The first is what is held, as soon as anything is.
    pub async fn next(&mut self) -> Change {
        loop {
            // The sender lives in the client, which is held here.
            let _ = self.epochs.changed().await;
            self.epochs.mark_unchanged();
            // It may be newer than the epoch that woke us; then the next turn finds nothing new.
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

    /// The same as a stream, for whoever combines several; it has no end.
    pub fn into_stream(self) -> impl Stream<Item = Change> + Send + Unpin {
        Box::pin(stream::unfold(self, |mut changes| async {
            let change = changes.next().await;
            Some((change, changes))
        }))
    }
}

/// Calls back until it is dropped; made by [`Client::on_ranges`].
#[derive(Debug)]
#[must_use = "callbacks stop when this is dropped"]
pub struct Callback(JoinHandle<()>);

impl Drop for Callback {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Client {
    /// Every snapshot from now on beside the one before, the present one first.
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

    /// Calls `tell` whenever the reads that `node` serves are others: first with everything that it
    /// serves. For a program that keeps something per range: what is lost may be thrown away. Calls come
    /// one after the other, on the client's runtime: `tell` must not block. If it panics, the
    /// panic is reported in [`Client::status`] and later changes are still delivered.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn on_ranges(
        &self,
        node: NodeId,
        mut tell: impl FnMut(&RingName, Ranges) + Send + 'static,
    ) -> Callback {
        let mut changes = self.changes();
        Callback(tokio::spawn(async move {
            loop {
                let change = changes.next().await;
                let ranges = change.ranges(&node);
                if ranges != Ranges::default() {
                    let ring = &change.to.snapshot().ring;
                    if catch_unwind(AssertUnwindSafe(|| tell(ring, ranges))).is_err() {
                        let epoch = change.to.epoch();
                        let error = format!("the on_ranges callback panicked at epoch {epoch}");
                        changes.client.board().trouble(&error);
                        tracing::error!(%ring, %node, "{error}");
                    }
                }
            }
        }))
    }
}
