//! The positions that reveal an old copy of the store beside a current agent directory.
//!
//! A live replica's watermark never falls. An old copy lacks the store's latest writes, so the few replicas
//! that advanced last are enough to recognize it.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Position, Slot};
use serde::{Deserialize, Serialize};

const MAX_POSITIONS: usize = 16;

/// The watermarks of the live replicas.
pub(crate) type Watermarks = BTreeMap<Slot, Position>;

/// Positions that the store has held durably.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StorePositions {
    /// The epoch in which the numbering of the slots took effect.
    pub converted: Epoch,
    /// The replicas that advanced last come first.
    pub recent: Vec<(Slot, Position)>,
    /// Whether this process has compared its store with them. They must not change until then.
    #[serde(skip)]
    pub is_checked: bool,
}

impl StorePositions {
    /// Records what has changed between two readings of the store. A replica that `awaits_repair` keeps the position
    /// that it has lost, because its repair may end in a term without writes, which leaves nothing newer to record.
    pub(crate) fn update(
        &mut self,
        before: &Watermarks,
        now: &Watermarks,
        awaits_repair: impl Fn(Slot) -> bool,
    ) {
        // The start of a term need not be durable until its first write is.
        let written = (now.iter().map(|(slot, at)| (*slot, *at))).filter(|(_, at)| at.seq > 0);
        let advanced =
            (written.clone()).filter(|(slot, at)| before.get(slot).is_some_and(|was| was < at));
        let mut kept = std::mem::take(&mut self.recent);
        kept.retain(|(slot, at)| {
            now.get(slot).is_some_and(|held| held >= at) || awaits_repair(*slot)
        });
        for (slot, at) in advanced.chain(kept).chain(written) {
            if self.recent.len() == MAX_POSITIONS {
                break;
            }
            if self.recent.iter().all(|(other, _)| *other != slot) {
                self.recent.push((slot, at));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_write_stays_recorded_through_a_restart_a_repair_and_a_new_term() {
        let all = |at: Position| Watermarks::from_iter((0..100).map(|slot| (Slot(slot), at)));
        let before = all(Position::new(Epoch(1), 1));
        let (mut now, latest) = (before.clone(), Position::new(Epoch(1), 2));
        now.insert(Slot(70), latest);
        let mut positions = StorePositions::default();
        positions.update(&before, &now, |_| false);
        positions.update(&Watermarks::new(), &now, |_| false);
        positions.update(&now, &Watermarks::new(), |_| true);
        positions.update(&now, &all(Position::new(Epoch(2), 0)), |_| false);
        assert_eq!(positions.recent[0], (Slot(70), latest));
        assert_eq!(positions.recent.len(), MAX_POSITIONS);
    }
}
