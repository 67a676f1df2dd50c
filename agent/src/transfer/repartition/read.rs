//! Reads owned slots once and sorts their records into one outbox per receiver.

use std::{collections::BTreeMap, sync::Arc};

use annulus_proto::v1;
use annulus_ring::{Handle, Position, Slot};
use bytes::Bytes;

use crate::{
    context::intake::Intake,
    guard::NodeView,
    store::{
        Copy, RangeStore, Record, Records, StoreError,
        digest::{self, Sum},
    },
};

/// What a record costs in memory besides its key and value.
const RECORD_OVERHEAD: usize = 96;

/// What one receiver lacks of one slot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Want {
    /// The records above this position.
    pub above: Option<Position>,
    /// Set if the receiver must also verify the slot, which takes a digest over all of its records.
    pub digest: Option<Sum>,
}

pub(super) type Wants = BTreeMap<Handle, Want>;

pub(super) struct Staged {
    /// The record's slot under the new hash.
    slot: Slot,
    pub record: Record,
    /// Whether it counts against the copy limits. New writes do not, or they could outrun the stream.
    pub is_copy: bool,
}

#[derive(Default)]
pub(super) struct Outbox {
    /// Sorted by slot, so that the receiver writes few pages.
    pub records: Vec<Staged>,
    pub cuts: Vec<v1::StagedCut>,
}

struct OpenSlot {
    slot: Slot,
    wants: Wants,
    cut: Position,
    records: Records,
}

/// One round's slots. A slot may span batches.
pub(super) struct Reader {
    view: Arc<NodeView>,
    intake: Arc<Intake>,
    waiting: std::vec::IntoIter<(Slot, Wants)>,
    open: Option<OpenSlot>,
    /// The memory size of all records read so far, in bytes.
    pub bytes: usize,
    /// Whether a slot was skipped because its term or collection floor changed during the round.
    pub skipped: bool,
}

impl Reader {
    pub(super) fn new(view: Arc<NodeView>, intake: Arc<Intake>, slots: Vec<(Slot, Wants)>) -> Self {
        Self {
            view,
            intake,
            waiting: slots.into_iter(),
            open: None,
            bytes: 0,
            skipped: false,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.open.is_none() && self.waiting.len() == 0
    }

    /// Reads about `limit` bytes. Blocks.
    pub(super) fn batch(
        &mut self,
        store: &dyn RangeStore,
        limit: usize,
    ) -> Result<BTreeMap<Handle, Outbox>, StoreError> {
        let mut outboxes: BTreeMap<Handle, Outbox> = BTreeMap::new();
        let end = self.bytes + limit.max(1);
        while self.bytes < end && !self.is_done() {
            let Some(open) = &mut self.open else {
                self.open_next(store)?;
                continue;
            };
            let Some(record) = open.records.next().transpose()? else {
                open.close(&mut outboxes);
                self.open = None;
                continue;
            };
            self.bytes += record.payload_bytes() + RECORD_OVERHEAD;
            let slot = self.intake.target.slot(&record.key);
            let mut hash = None;
            for receiver in self.view.sets(slot).old {
                let Some(want) = open.wants.get_mut(receiver) else {
                    continue;
                };
                if let Some(sum) = &mut want.digest {
                    sum.add(*hash.get_or_insert_with(|| digest::hash(&record)));
                }
                if Some(record.version) > want.above {
                    outboxes.entry(*receiver).or_default().records.push(Staged {
                        slot,
                        record: record.clone(),
                        is_copy: want.digest.is_some(),
                    });
                }
            }
        }
        for outbox in outboxes.values_mut() {
            outbox.records.sort_by_key(|staged| staged.slot);
        }
        Ok(outboxes)
    }

    fn open_next(&mut self, store: &dyn RangeStore) -> Result<(), StoreError> {
        let Some((slot, wants)) = self.waiting.next() else {
            return Ok(());
        };
        let tails = || wants.values().filter(|want| want.digest.is_none());
        let cut = match tails().map(|want| want.above).min() {
            Some(from) if tails().count() == wants.len() => store.tail(slot, from)?,
            _ => store.read_cut(slot)?,
        };
        // A tail from below the floor would lack deletes. The next round verifies the slot instead.
        let floor = store.collected(slot, Copy::Live);
        if cut.position.reign != self.view.reign(slot) || tails().any(|want| want.above < floor) {
            self.skipped = true;
            return Ok(());
        }
        self.open = Some(OpenSlot {
            slot,
            wants,
            cut: cut.position,
            records: cut.records,
        });
        Ok(())
    }
}

impl OpenSlot {
    fn close(&self, outboxes: &mut BTreeMap<Handle, Outbox>) {
        for (receiver, want) in &self.wants {
            outboxes
                .entry(*receiver)
                .or_default()
                .cuts
                .push(v1::StagedCut {
                    slot: self.slot.0,
                    position: Some(self.cut.into()),
                    digest: want.digest.map(|sum| v1::DigestResponse {
                        digest: Bytes::copy_from_slice(&sum.to_bytes()),
                        records: sum.records,
                    }),
                });
        }
    }
}
