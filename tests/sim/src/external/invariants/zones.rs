//! No replica set on a slot's way spans fewer zones than both its start and its end.

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::RingState;
use annulus_ring::{Handle, Slot, TransitionId};

#[derive(Default)]
pub(super) struct ZoneRule {
    transition: Option<TransitionId>,
    /// For each slot that the transition moves, the fewest zones of its first set and of its goals so far.
    floors: BTreeMap<Slot, usize>,
}

fn zone_count(ring: &RingState, set: &[Handle]) -> usize {
    let members = set.iter().filter_map(|handle| ring.by_handle(*handle));
    let zones: BTreeSet<_> = members.map(|member| &member.zone).collect();
    zones.len()
}

impl ZoneRule {
    pub fn check(&mut self, ring: &RingState, drawn: &mut BTreeSet<&str>) -> Result<(), String> {
        let id = ring.transition.as_ref().map(|transition| transition.id);
        if std::mem::replace(&mut self.transition, id) != id {
            self.floors.clear();
        }
        let Some(transition) = &ring.transition else {
            return Ok(());
        };
        for (&slot, goal) in &transition.target {
            let set = ring.slots.list(slot);
            let zones = zone_count(ring, set);
            let floor = self.floors.entry(slot).or_insert(zones);
            *floor = zone_count(ring, goal).min(*floor);
            if goal.iter().filter(|handle| !set.contains(handle)).count() > 1 {
                drawn.insert("intermediate replica set");
            }
            if zones < *floor {
                let names = |set: &[Handle]| -> Vec<String> {
                    let members = set.iter().filter_map(|handle| ring.by_handle(*handle));
                    members.map(|member| member.node_id.to_string()).collect()
                };
                return Err(format!(
                    "ZONE-SPREAD: at epoch {}, slot {slot} is on {:?} on its way to {:?}, but its start and \
                     its end span at least {floor} zones",
                    ring.epoch,
                    names(set),
                    names(goal),
                ));
            }
        }
        Ok(())
    }
}
