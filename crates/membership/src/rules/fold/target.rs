//! Computes the replica sets that carry out a set of combined changes.

use std::collections::BTreeSet;

use annulus_ring::{
    Handle, List, NodeId, Slot, SlotChange, SlotTable, Zone, place::Rules, placement::diff,
};

use super::Fold;
use crate::{
    model::{QuorumChange, Rejection, RingState},
    rules::{balancing, view},
};

impl Fold {
    /// Computes the replica sets that carry out the accepted changes. O(slots x rf) plus the cost of
    /// placement.
    ///
    /// # Errors
    /// Placement errors, which preflight should have ruled out.
    pub fn target(&self, ring: &RingState) -> Result<Vec<SlotChange>, Rejection> {
        if self.is_prescribed(ring) {
            return self.prescribed_target(ring);
        }
        let rules = self.rules(ring);
        let assign = |base: &SlotTable| balancing::assign(ring, base, &self.candidates, &rules);
        let mut table = assign(&self.base(ring))?.table;
        if !self.put_holders_first(ring, &rules, &mut table) {
            // Other changes left a replacement's slot with no current replica, so treat it as a join and
            // a drain.
            table = assign(&ring.slots)?.table;
            let all = self.put_holders_first(ring, &rules, &mut table);
            if !all && self.pins_yield() {
                self.put_holders_first(ring, &Rules::default(), &mut table);
            }
        }
        Ok(self.changes(ring, &table))
    }

    /// Puts a current replica first in every new set, preferring the owner. Placement may not have done
    /// so: it mistakes a replacement for a current replica, and may move a small set entirely. Returns
    /// whether this succeeded for every slot.
    fn put_holders_first(&self, ring: &RingState, rules: &Rules, table: &mut SlotTable) -> bool {
        let mut all = true;
        let may_replace_all = ring.may_replace_all(table.rf());
        for slot in ring.slots.slots() {
            let old = ring.slots.list(slot);
            let mut list = List::from(table.list(slot));
            let holder_is_first = match (old.first(), list.first()) {
                _ if may_replace_all && !old.iter().any(|held| list.contains(held)) => true,
                (Some(owner), Some(first)) if list.contains(owner) => first == owner,
                (Some(_), Some(first)) => old.contains(first),
                _ => true,
            };
            if holder_is_first {
                continue;
            }
            let place = |list: &List| {
                let place = |held: &Handle| list.iter().position(|handle| handle == held);
                old.iter().find_map(place)
            };
            let holder = place(&list).or_else(|| {
                list = self.with_current_replica(old, &list, rules, slot)?;
                place(&list)
            });
            match holder {
                Some(at) => {
                    list[..=at].rotate_right(1);
                    table.set(slot, &list);
                }
                None => all = false,
            }
        }
        all
    }

    /// `list` with one member swapped for a replica from `old`, keeping its zone spread at the cost of
    /// balance. `None` if pins or zones allow no swap.
    fn with_current_replica(
        &self,
        old: &[Handle],
        list: &List,
        rules: &Rules,
        slot: Slot,
    ) -> Option<List> {
        let candidate = |handle: Handle| {
            self.candidates
                .iter()
                .find(|candidate| candidate.handle == handle)
        };
        let spread = |list: &List| {
            let zones = list
                .iter()
                .filter_map(|handle| Some(&candidate(*handle)?.zone));
            zones.collect::<BTreeSet<&Zone>>().len()
        };
        let pins = rules.pins.iter().chain(&rules.owners);
        let pinned: BTreeSet<Handle> = pins
            .filter(|pin| pin.slot == slot)
            .map(|pin| pin.handle)
            .collect();
        let may_hold =
            |held: &&Handle| candidate(**held).is_some_and(|candidate| candidate.weight.get() > 0);
        old.iter().filter(may_hold).find_map(|held| {
            let places = (0..list.len())
                .rev()
                .filter(|at| !pinned.contains(&list[*at]));
            let mut lists = places.map(|at| {
                let mut changed = list.clone();
                changed[at] = *held;
                changed
            });
            lists.find(|changed| spread(changed) >= spread(list))
        })
    }

    /// Whether a pin may be left unsatisfied so that a slot keeps a current replica. It may not when a
    /// pin change is combined with other changes, because those can run separately instead.
    #[must_use]
    pub fn pins_yield(&self) -> bool {
        self.afterwards.pins.is_none() || self.accepted.len() == 1
    }

    /// The difference between the current replica sets and `table`. It lists every slot if the quorums
    /// change.
    fn changes(&self, ring: &RingState, table: &SlotTable) -> Vec<SlotChange> {
        if self.requorum(ring).is_none() {
            return diff(&ring.slots, table);
        }
        let change = |slot| SlotChange {
            slot,
            to: List::from(table.list(slot)),
        };
        table.slots().map(change).collect()
    }

    /// The published replication settings before and after the changes, if they differ.
    #[must_use]
    pub fn requorum(&self, ring: &RingState) -> Option<QuorumChange> {
        let configured = self
            .afterwards
            .replication
            .unwrap_or(ring.config.replication);
        let from = ring.replication();
        let to = view::with_nodes(configured, view::weighted(&self.candidates));
        (from != to).then_some(QuorumChange { from, to })
    }

    /// The pins and replication factor that the new replica sets must satisfy.
    #[must_use]
    pub fn rules(&self, ring: &RingState) -> Rules {
        let pins = self.afterwards.pins.as_ref().unwrap_or(&ring.pins);
        let joiner = |node: &NodeId| self.joiners.iter().find(|joiner| joiner.node_id == *node);
        let pins = pins.rules(|node| {
            let member = ring.members.get(node).or_else(|| joiner(node));
            member.map(|member| member.handle)
        });
        let rf = self.afterwards.replication.map(|to| to.rf);
        Rules { rf, ..pins }
    }

    /// The table that placement starts from, with each replaced node swapped for its replacement. Where
    /// the replaced node was the owner, the replacement goes last, because a new owner must already hold
    /// the slot.
    #[must_use]
    fn base(&self, ring: &RingState) -> SlotTable {
        let mut table = ring.slots.clone();
        for (node, by) in &self.replacements {
            let joiner = self.joiners.iter().find(|joiner| joiner.node_id == *by);
            let (Some(old), Some(new)) = (ring.members.get(node), joiner) else {
                continue;
            };
            for slot in ring.slots.slots() {
                let mut list = List::from(table.list(slot));
                let Some(at) = list.iter().position(|handle| *handle == old.handle) else {
                    continue;
                };
                if at == 0 {
                    list.remove(0);
                    list.push(new.handle);
                } else {
                    list[at] = new.handle;
                }
                table.set(slot, &list);
            }
        }
        table
    }
}
