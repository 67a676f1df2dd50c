//! Damages records on one node's disk at random times, during the short faults and the incident alike.
//!
//! Damage can stay hidden for long, and two damaged replicas of a slot could lose a write. A run therefore
//! damages only one node, and has no other fault that costs a replica its data.

use std::{ops::Range, time::Duration};

use annulus_agent::StoreError;
use annulus_kv::Server;
use annulus_ring::Slot;
use bytes::Bytes;

use crate::process::NodePlan;

const ON_OWNER: &str = "damaged record on an owner";
const ON_REPLICA: &str = "damaged record on a non-owner replica";
const UNREADABLE: &str = "replica that loses all its records";
const FOUND: &str = "read of a damaged record";
/// The names of this fault's variations in the coverage statistics.
pub const KINDS: [&str; 4] = [ON_OWNER, ON_REPLICA, UNREADABLE, FOUND];

/// The time from the damage until its key is read.
const HIDDEN_MS: Range<u64> = 0..4_000;
/// The time from that read until the next damage.
const PAUSE_MS: Range<u64> = 0..8_000;

/// The schedule of one run's damage. It survives restarts of the node.
#[derive(Clone, Debug)]
pub struct Damage {
    /// The node whose records are damaged.
    pub node: String,
    random: fastrand::Rng,
    /// The key of the last damaged record, until it is read.
    unread: Option<Bytes>,
    /// When that key is read, or else when the next record is damaged.
    due: Duration,
}

impl Damage {
    /// Creates the schedule for a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed ^ 0xda3a);
        Self {
            // The first three nodes are initial members of every ring.
            node: format!("n{}", random.u8(1..=3)),
            unread: None,
            due: Duration::from_millis(random.u64(PAUSE_MS)),
            random,
        }
    }

    /// Returns the variation that occurred, and a line for the event log.
    fn advance(&mut self, server: &Server, now: Duration) -> Option<(&'static str, String)> {
        let (view, store) = (server.guard().view(), server.store());
        if let Some(key) = self.unread.clone() {
            // The scrub's full passes are too rare for a run, so this read stands in for one.
            let read = store.get(view.slot(&key)?, &key);
            self.unread = None;
            self.due = now + Duration::from_millis(self.random.u64(PAUSE_MS));
            return matches!(read, Err(StoreError::Damaged { .. }))
                .then(|| (FOUND, format!("{FOUND}: {key:?}")));
        }
        let (own, on_owner) = (view.own?, self.random.bool());
        let fits = |slot: &Slot| {
            view.sets(*slot).read_set().contains(&own)
                && view.owns(*slot) == on_owner
                && view.confirmations(*slot) > 1
        };
        let mut slots = Vec::from_iter((0..).map(Slot).take(view.slot_count()).filter(fits));
        self.random.shuffle(&mut slots);
        let (slot, key) = slots
            .into_iter()
            .find_map(|slot| Some((slot, store.damage_record(slot)?)))?;
        let kind = match (self.random.u8(..4) == 0, on_owner) {
            // As when the engine gives up a table that it cannot read.
            (true, _) if store.lose_records(slot).is_some() => UNREADABLE,
            (_, true) => ON_OWNER,
            (_, false) => ON_REPLICA,
        };
        let line = format!("FAULT {kind}: {key:?} in slot {slot}");
        self.unread = Some(key);
        self.due = now + Duration::from_millis(self.random.u64(HIDDEN_MS));
        Some((kind, line))
    }
}

/// Damages or reads one of this node's records, if that is due.
pub(crate) fn step(node: &NodePlan, server: &Server) {
    let now = turmoil::sim_elapsed().unwrap_or_default();
    node.shared.with(|state| {
        if let Some(damage) = &mut state.damage
            && damage.node == node.name.as_str()
            && damage.due <= now
            && let Some((kind, line)) = damage.advance(server, now)
        {
            node.record.say(node.name.as_str(), &line);
            state.drawn.insert(kind);
        }
    });
}
