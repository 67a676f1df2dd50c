//! The replicated slots in which this server lacks keys that its peers have, or has keys that they lack.
//!
//! The marks are a field of the fence. They need no other home, because a server that loses its fence is purged.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use annulus_agent::NodeView;
use annulus_proto::v1::ReplicaGaps;
use annulus_ring::{Handle, Slot, Step};
use redis::cmd;
use serde::{Deserialize, Serialize};

use super::{FENCE_KEY, Fence, Fields, Refill, State};
use crate::{
    client::is_down,
    server::{Inspection, Server, ServerError},
};

/// The fence's field for the marks.
pub(super) const GAPS: &str = "gaps";
/// The fence's field to which clients' scripts append ` SLOT ` when they drop a write, or ` +SLOT ` to announce that
/// they would like to drop a large key.
pub(super) const DROPPED: &str = "dropped";
/// The fence's field that lists, as ` SLOT `, the slots whose dropped writes the leader knows of. At rest, gateways drop
/// large keys only there.
pub(super) const LACKING: &str = "lacking";
/// A slot is listed once this many checks, at least this far apart, have reported it. Time alone would also pass while
/// the agent is stalled.
const REPORTS: (u8, Duration) = (6, Duration::from_millis(400));
/// No check counts, and no announcement is reported, for this long after a refill, while the leader changes the owner.
const AFTER_REFILL: Duration = Duration::from_secs(12);
/// How long the ring must go without a refill before a node asks for another. A gap that keeps reopening would
/// otherwise cause a refill for each restart check, and no check would pass.
const REQUEST_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Mark {
    /// The server lacks keys, and asks for a refill.
    Wanted,
    /// Its peers lack keys, and it asks for their refill.
    Offered,
    /// The copy to this server has not finished.
    Uncopied,
    /// The server could not store a key of that copy.
    Skipped,
    /// The server could not send a key.
    Unsent,
    /// The server has dropped a write.
    Dropped,
}

impl Mark {
    /// Whether it is the peers that lack keys.
    fn is_surplus(self) -> bool {
        matches!(self, Self::Offered | Self::Unsent)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Gaps {
    marks: BTreeMap<Mark, BTreeSet<Slot>>,
    /// The ring's slot bits, once the stored marks have been read.
    bits: Option<u8>,
    is_unsaved: bool,
    /// How often each slot with [`Mark::Dropped`] has been reported, and when those counts may next rise.
    reported: BTreeMap<Slot, u8>,
    next_count: Option<Instant>,
    is_refilling: bool,
    /// Until when announcements are discarded. The next costly write repeats them.
    quiet_until: Option<Instant>,
    /// When the node last asked for a refill on demand, or saw one running soon after.
    requested: Option<Instant>,
}

/// Whether the node of `view` is one of several replicas of `slot`, before or after the running transition.
fn is_replicated(view: &NodeView, slot: Slot) -> bool {
    slot.index() < view.slot_count() && {
        let sets = view.sets(slot);
        let is_listed = |own| sets.old.contains(&own) || sets.new.contains(&own);
        sets.old.len().max(sets.new.len()) > 1 && view.own.is_some_and(is_listed)
    }
}

fn is_incoming(view: &NodeView, slot: Slot) -> bool {
    view.sets(slot)
        .gainers()
        .any(|handle| Some(handle) == view.own)
}

fn parse_dropped(text: &str) -> impl Iterator<Item = Slot> {
    text.split(' ')
        .filter_map(|number| number.parse().ok().map(Slot))
}

impl Fence {
    /// Saves any new marks now, instead of at the next check.
    pub(crate) fn save_gaps(&mut self, server: &Server) -> Result<(), ServerError> {
        match &self.written {
            Some(written) => self.gaps.save(server, written, ""),
            None => Ok(()),
        }
    }
}

impl Gaps {
    fn slots(&self, mark: Mark) -> impl Iterator<Item = Slot> {
        self.marks.get(&mark).into_iter().flatten().copied()
    }

    fn mark(&mut self, mark: Mark, slots: impl IntoIterator<Item = Slot>) {
        for slot in slots {
            self.is_unsaved |= self.marks.entry(mark).or_default().insert(slot);
        }
    }

    fn clear(&mut self, slot: Slot, is_cleared: impl Fn(Mark) -> bool) {
        for (mark, slots) in &mut self.marks {
            self.is_unsaved |= is_cleared(*mark) && slots.remove(&slot);
        }
        if is_cleared(Mark::Dropped) {
            self.reported.remove(&slot);
        }
    }

    fn count_report(&mut self) {
        if self.next_count.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let count = |slot| self.reported.get(&slot).copied().unwrap_or(0);
        let counts = Vec::from_iter(self.slots(Mark::Dropped).map(|slot| (slot, count(slot))));
        self.is_unsaved |= counts.iter().any(|(_, count)| count + 1 == REPORTS.0);
        let raise = |(slot, count): (Slot, u8)| (slot, REPORTS.0.min(count + 1));
        self.reported = counts.into_iter().map(raise).collect();
        self.next_count = Some(Instant::now() + REPORTS.1);
    }

    /// The value of [`LACKING`]. It is never empty.
    pub(super) fn lacking(&self) -> String {
        let known =
            (self.slots(Mark::Dropped)).filter(|slot| self.reported.get(slot) == Some(&REPORTS.0));
        known.fold(" ".into(), |text, slot| text + &slot.0.to_string() + " ")
    }

    pub(super) fn encode(&self) -> String {
        serde_json::to_string(&self.marks).unwrap_or_default()
    }

    /// Reads the `stored` marks on the first call, and renumbers the marks for a ring of `bits` slot bits.
    pub(super) fn load(&mut self, stored: &Fields, bits: u8) {
        if self.bits.is_none()
            && let Some(state) = State::decode(stored)
        {
            self.bits = Some(state.bits);
            match stored.get(GAPS).map(|text| serde_json::from_str(text)) {
                Some(Ok(marks)) => self.marks = marks,
                // An agent of 0.3.0 kept no record, so any slot may lack keys.
                _ => self.mark(Mark::Dropped, state.slots.into_keys()),
            }
            let dropped = stored.get(DROPPED).map_or("", String::as_str);
            self.mark(Mark::Dropped, parse_dropped(dropped));
            let lacking = parse_dropped(stored.get(LACKING).map_or("", String::as_str));
            self.reported = lacking.map(|slot| (slot, REPORTS.0)).collect();
            // The former agent may just have seen a refill.
            self.next_count = Some(Instant::now() + AFTER_REFILL);
        }
        let doublings = bits.saturating_sub(self.bits.replace(bits).unwrap_or(bits));
        self.reported.retain(|_, _| doublings == 0);
        let parts = |slot: &Slot| ((slot.0 << doublings)..((slot.0 + 1) << doublings)).map(Slot);
        for slots in self.marks.values_mut() {
            *slots = slots.iter().flat_map(parts).collect();
        }
    }

    /// Follows a new fence, whose `state` lists only the slots that keep their entries. `is_unreported` tells the
    /// slots that lose them without the leader's knowledge.
    pub(super) fn adopt(
        &mut self,
        view: &NodeView,
        state: &State,
        is_unreported: impl Fn(Slot) -> bool,
    ) {
        for slots in self.marks.values_mut() {
            slots.retain(|slot| state.slots.contains_key(slot) && is_replicated(view, *slot));
        }
        let slots = (0..1 << state.bits).map(Slot);
        for slot in slots.filter(|slot| is_replicated(view, *slot)) {
            if is_incoming(view, slot) && !state.slots.contains_key(&slot) {
                self.mark(Mark::Uncopied, [slot]);
                // One refill follows a move that ends before its copy.
                self.mark(Mark::Wanted, [slot]);
            } else if is_unreported(slot) {
                self.mark(Mark::Wanted, [slot]);
            }
        }
    }

    /// Offers the keys that the server had before its first fence, `state`.
    pub(super) fn offer_existing(
        &mut self,
        server: &Server,
        view: &NodeView,
        state: &State,
    ) -> Result<(), ServerError> {
        let kept = state.slots.keys().copied();
        let shared = Vec::from_iter(kept.filter(|slot| is_replicated(view, *slot)));
        if !shared.is_empty() && server.usage()?.keys != Some(0) {
            self.mark(Mark::Offered, shared);
        }
        Ok(())
    }

    /// Clears the marks that the new refill in `view` answers. Whatever it leaves out is marked again.
    pub(super) fn begin_refill(&mut self, view: &NodeView, state: &State) {
        let Some(lookup) = &view.lookup else { return };
        let is_peer = |node: &Handle| Some(*node) != view.own && !is_down(lookup, *node);
        for slot in state.slots.keys().copied() {
            let sets = view.sets(slot);
            if is_incoming(view, slot) {
                self.clear(slot, |mark| !mark.is_surplus());
                self.mark(Mark::Uncopied, [slot]);
            } else if sets.gainers().next().is_some() && !sets.old.iter().any(is_peer) {
                self.clear(slot, Mark::is_surplus);
            }
        }
    }

    /// Notes that a copy to or from this server has left out `key`.
    pub(crate) fn note_skip(&mut self, view: &NodeView, key: &[u8]) {
        if let Some(slot) = view.slot(key).filter(|slot| is_replicated(view, *slot)) {
            match is_incoming(view, slot) {
                true => self.mark(Mark::Skipped, [slot]),
                false => self.mark(Mark::Unsent, [slot]),
            }
        }
    }

    pub(crate) fn note_copied(&mut self, slot: Slot) {
        self.clear(slot, |mark| matches!(mark, Mark::Uncopied | Mark::Wanted));
    }

    /// Marks the slots in `dropped`, the value of [`DROPPED`], and saves any change to the fence `written`.
    pub(super) fn save(
        &mut self,
        server: &Server,
        written: &State,
        dropped: &str,
    ) -> Result<(), ServerError> {
        self.count_report();
        let is_quiet = self.quiet_until.is_some_and(|at| Instant::now() < at);
        let items = dropped.split(' ');
        let items = items.filter(|item| !(is_quiet && item.starts_with('+')));
        self.mark(Mark::Dropped, items.flat_map(parse_dropped));
        if self.is_unsaved || !dropped.is_empty() {
            let save = cmd("EVAL")
                .arg((include_str!("../../lua/gaps.lua"), 1, FENCE_KEY))
                .arg((&written.holder, self.encode(), dropped, self.lacking()))
                .take();
            server.with("write the fence", |connection| save.exec(connection))?;
            self.is_unsaved = false;
        }
        Ok(())
    }

    fn has_requested(&self) -> bool {
        (self.requested).is_some_and(|at| at.elapsed() < REQUEST_INTERVAL)
    }

    /// Keeps a running refill from using up the [`REQUEST_INTERVAL`] and [`AFTER_REFILL`].
    pub(super) fn follow(&mut self, refill: &Refill) {
        // The last call during a refill can be long before its end, if the agent stalls.
        if std::mem::replace(&mut self.is_refilling, refill.is_running()) || refill.is_running() {
            self.quiet_until = Some(Instant::now() + AFTER_REFILL);
            self.next_count = self.quiet_until;
        }
        if refill.is_running() && self.has_requested() {
            self.requested = Some(Instant::now());
        }
    }

    /// Asks for a refill of every marked slot, unless the node has done so recently.
    pub(super) fn request_refill(&mut self) {
        if self.has_requested() {
            return;
        }
        for mark in [Mark::Uncopied, Mark::Skipped, Mark::Dropped, Mark::Unsent] {
            let slots = Vec::from_iter(self.slots(mark));
            if !slots.is_empty() {
                self.requested = Some(Instant::now());
            }
            match mark.is_surplus() {
                true => self.mark(Mark::Offered, slots),
                false => self.mark(Mark::Wanted, slots),
            }
        }
    }

    pub(super) fn report(&self, view: &NodeView, server: Option<&Inspection>) -> ReplicaGaps {
        let is_copying = |slot| view.step() < Some(Step::CatchingUp) && is_incoming(view, slot);
        let is_final = |slot: &Slot| is_replicated(view, *slot) && !is_copying(*slot);
        let slots = |mark| self.slots(mark).filter(is_final);
        let numbers = |mark| Vec::from_iter(slots(mark).map(|slot| slot.0));
        let skipped = slots(Mark::Skipped).chain(slots(Mark::Uncopied));
        ReplicaGaps {
            wanted: numbers(Mark::Wanted),
            offered: numbers(Mark::Offered),
            skipped: skipped.map(|slot| slot.0).collect(),
            unsent: numbers(Mark::Unsent),
            dropped: numbers(Mark::Dropped),
            has_evicted: server.is_some_and(|server| server.evicted_keys > 0),
            memory_limit_bytes: server.map_or(0, |server| server.memory_limit),
        }
    }
}
