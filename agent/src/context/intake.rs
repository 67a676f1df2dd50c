//! What this node has received in a repartition, by slot under the old hash.
//!
//! ```text
//!   Open --a cut with a digest--> Claimed --the stored records match--> Verified --tails--.
//!    ^                               | they differ: delete them            |  ^-----------'
//!    '-------------------------------'<-- a new owner, or a restart -------'
//! ```
//!
//! Only `Verified` proves that the data is complete, and it is never persisted. The saved position of
//! each slot only avoids resending records after a restart.

use std::{collections::BTreeMap, sync::Arc};

use annulus_proto::v1::{self, staged_slot};
use annulus_ring::{Epoch, Handle, Lookup, Position, SessionId, Slot, admission::NodeView};
use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock};

use crate::{store::DigestAt, types::simulated};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Check {
    #[default]
    Open,
    Claimed(DigestAt),
    Verified,
}

#[derive(Clone, Copy, Debug, Default)]
struct Received {
    /// The owner has sent every record up to here.
    through: Option<Position>,
    check: Check,
}

impl Received {
    /// The state in `term`. A new term resets it: the new owner may lack records sent by the old one.
    fn check_in(&self, term: Epoch) -> Check {
        match self.through {
            Some(through) if through.reign == term => self.check,
            _ => Check::Open,
        }
    }
}

#[derive(Debug, Default)]
struct State {
    revision: u64,
    slots: Vec<Received>,
    /// The slots of each owner, in the view with this sequence number.
    owners: Option<(u64, BTreeMap<Handle, Vec<Slot>>)>,
    /// How many slots are copied and verified, in the view with this sequence number.
    counts: Option<(u64, u32, u32)>,
    positions_changed: bool,
    copied_bytes: u64,
    /// The epoch under which this node's outgoing streams have caught up.
    sent: Epoch,
    send_error: String,
    verify_error: String,
}

impl State {
    /// The slots that `owner` owns. O(slots) once per view, instead of once per sender.
    fn slots_of(&mut self, view: &NodeView, owner: Handle) -> Vec<Slot> {
        self.owners.take_if(|(seq, _)| *seq != view.seq);
        let count = self.slots.len();
        let (_, owners) = self.owners.get_or_insert_with(|| {
            let mut owners: BTreeMap<Handle, Vec<Slot>> = BTreeMap::new();
            for slot in (0..).map(Slot).take(count) {
                if let Some(owner) = view.sets(slot).owner() {
                    owners.entry(owner).or_default().push(slot);
                }
            }
            (view.seq, owners)
        });
        owners.get(&owner).cloned().unwrap_or_default()
    }
}

#[derive(Debug)]
pub(crate) struct Intake {
    pub session: SessionId,
    /// Locates keys under the new hash.
    pub target: Lookup,
    /// This node's slots, which are the same under both hashes.
    pub hosted: Vec<Slot>,
    /// Read-locked from the admission of records until they are stored. A verification briefly takes the
    /// write lock, to wait for records of a former owner that are still being stored.
    pub writes: Arc<RwLock<()>>,
    pub claimed: Notify,
    state: Mutex<State>,
}

impl Intake {
    /// `positions` holds, for each slot, the position up to which it was already received.
    pub(crate) fn new(
        session: SessionId,
        target: Lookup,
        hosted: Vec<Slot>,
        positions: Vec<Option<Position>>,
    ) -> Self {
        let received = |through| Received {
            through,
            check: Check::Open,
        };
        let state = State {
            // The revision is random, so that senders notice a restart. It is never 0.
            revision: (simulated::unique() as u64 >> 1) + 1,
            slots: positions.into_iter().map(received).collect(),
            ..State::default()
        };
        Self {
            session,
            target,
            hosted,
            writes: Arc::default(),
            claimed: Notify::new(),
            state: Mutex::new(state),
        }
    }

    /// The progress of the slots that `sender` owns, unless its `revision` shows that it already knows
    /// it.
    pub(crate) fn news(
        &self,
        view: &NodeView,
        sender: Handle,
        revision: u64,
    ) -> Option<v1::StageResponse> {
        let mut state = self.state.lock();
        if revision == state.revision {
            return None;
        }
        let slots = state.slots_of(view, sender).into_iter();
        let slots = slots.filter_map(|slot| {
            let received = state.slots[slot.index()];
            let state = match received.check {
                Check::Open => staged_slot::State::Unspecified,
                Check::Claimed(_) => staged_slot::State::Verifying,
                Check::Verified => staged_slot::State::Verified,
            };
            Some(v1::StagedSlot {
                slot: slot.0,
                mark: Some(received.through?.into()),
                state: state.into(),
            })
        });
        Some(v1::StageResponse {
            revision: state.revision,
            slots: slots.collect(),
        })
    }

    /// Records that a request is durably stored. Its cuts are ignored if the sender's `revision`, its
    /// version of this node's progress, is outdated.
    pub(crate) fn stored(
        &self,
        revision: u64,
        bytes: u64,
        cuts: Vec<(Slot, Position, Option<DigestAt>)>,
    ) {
        let mut state = self.state.lock();
        state.copied_bytes += bytes;
        if revision != state.revision {
            return;
        }
        state.positions_changed |= !cuts.is_empty();
        if cuts.iter().any(|(_, _, digest)| digest.is_some()) {
            state.counts = None;
        }
        for (slot, position, digest) in cuts {
            let received = &mut state.slots[slot.index()];
            if let Some(digest) = digest {
                (received.through, received.check) = (Some(position), Check::Claimed(digest));
                self.claimed.notify_one();
            } else if received.check_in(position.reign) == Check::Verified {
                received.through = received.through.max(Some(position));
            }
        }
    }

    /// The digests to verify. Empty until every slot has been received, because a verification scans
    /// all staged records.
    pub(crate) fn claims(&self, view: &NodeView) -> BTreeMap<Slot, DigestAt> {
        let state = self.state.lock();
        let slots = (0..).map(Slot).zip(&state.slots);
        let checks = slots.map(|(slot, received)| (slot, received.check_in(view.reign(slot))));
        if checks.clone().any(|(_, check)| check == Check::Open) {
            return BTreeMap::new();
        }
        let claims = checks.filter_map(|(slot, check)| match check {
            Check::Claimed(digest) => Some((slot, digest)),
            Check::Open | Check::Verified => None,
        });
        claims.collect()
    }

    /// Ends a verification. The records of slots that did not match have been deleted.
    pub(crate) fn conclude(
        &self,
        claims: BTreeMap<Slot, DigestAt>,
        matched: impl Fn(Slot) -> bool,
    ) {
        let mut state = self.state.lock();
        for (slot, digest) in claims {
            let received = &mut state.slots[slot.index()];
            if !matched(slot) {
                *received = Received::default();
            } else if received.check == Check::Claimed(digest) {
                received.check = Check::Verified;
            }
        }
        state.revision += 1;
        state.counts = None;
        state.positions_changed = true;
    }

    /// Each slot's received position, if any changed since the last call.
    pub(crate) fn changed_positions(&self) -> Option<Vec<Option<Position>>> {
        let mut state = self.state.lock();
        let changed = std::mem::take(&mut state.positions_changed);
        changed.then(|| state.slots.iter().map(|staged| staged.through).collect())
    }

    /// Notes the epoch under which this node's streams are current (0 if they are not), and any error.
    pub(crate) fn sent(&self, epoch: Epoch, error: String) {
        let mut state = self.state.lock();
        (state.sent, state.send_error) = (epoch, error);
    }

    pub(crate) fn verify_failed(&self, error: String) {
        self.state.lock().verify_error = error;
    }

    /// How many slots are copied, and how many are verified.
    fn count(&self, view: &NodeView, slots: &[Received]) -> (u32, u32) {
        let (mut copied_slots, mut verified_slots) = (0, 0);
        for (slot, received) in (0..).map(Slot).zip(slots) {
            // A member without slots receives nothing.
            let verified =
                self.hosted.is_empty() || received.check_in(view.reign(slot)) == Check::Verified;
            copied_slots += u32::from(verified || received.through.is_some());
            verified_slots += u32::from(verified);
        }
        (copied_slots, verified_slots)
    }

    /// Passes the current progress to `report`, under a lock that keeps reports in order. O(slots) after
    /// a new view, digest or verification.
    pub(crate) fn report(&self, view: &NodeView, report: impl FnOnce(v1::RepartitionProgress)) {
        let mut state = self.state.lock();
        let (copied_slots, verified_slots) = match state.counts {
            Some((seq, copied, verified)) if seq == view.seq => (copied, verified),
            _ => self.count(view, &state.slots),
        };
        state.counts = Some((view.seq, copied_slots, verified_slots));
        let synced = state.sent == view.epoch() && verified_slots as usize == state.slots.len();
        let errors = [&state.verify_error, &state.send_error];
        let error = errors.into_iter().find(|error| !error.is_empty());
        report(v1::RepartitionProgress {
            session: self.session.0,
            copied_slots,
            verified_slots,
            copied_bytes: state.copied_bytes,
            synced_epoch: if synced { state.sent.0 } else { 0 },
            error: error.cloned().unwrap_or_default(),
        });
    }
}
