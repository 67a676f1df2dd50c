//! Weighs the stores' records against each other, and against the elections that the servers have recorded. An owner
//! that was cut off before an election goes on recording that it owns the slot.

use annulus_ring::{NodeId, Slot};

use super::survey::{Record, SlotState, Surveys};

impl<'a> Surveys<'a> {
    /// The record of a node that has a current copy of the slot.
    fn holder(&self, slot: Slot, node: &NodeId) -> Option<&'a Record> {
        let record = self.by_slot[slot.index()].get(node).copied();
        record.filter(|record| record.state >= SlotState::Fenced)
    }

    /// The replica that was elected in place of the owner that `record` names, if the record can be older than that.
    fn elected_since(&self, slot: Slot, record: &Record) -> Option<&'a NodeId> {
        let mut deposed = self.known.external.deposed.get(&slot)?.iter();
        let election = deposed.find(|former| record.replicas.first() == Some(&former.node))?;
        let is_older =
            record.activated() <= Some(election.token) && record.replicas.contains(&election.by);
        is_older.then_some(&election.by)
    }

    /// Whether `node` claims a slot that it has lost in a recorded election.
    pub(super) fn is_deposed(&self, slot: Slot, node: &NodeId) -> bool {
        self.holder(slot, node).is_some_and(|record| {
            record.replicas.first() == Some(node) && self.elected_since(slot, record).is_some()
        })
    }

    /// Follows the elections from `record` to the newest record that the stores have. Also returns whether
    /// its owner is certain. The store may have elected a deposed owner again, but only its successor can confirm that.
    pub(super) fn follow_elections(
        &self,
        slot: Slot,
        mut record: &'a Record,
    ) -> (&'a Record, bool) {
        for _ in 0..=self.known.slots.rf() {
            let successor = self.elected_since(slot, record);
            let Some(successor) = successor.or_else(|| self.outvoted_by(slot, record)) else {
                return (record, self.is_confirmed(slot, record));
            };
            match self.holder(slot, successor) {
                Some(theirs) if theirs.replicas.first() == record.replicas.first() => {
                    return (record, true);
                }
                Some(theirs) => record = theirs,
                None => break,
            }
        }
        (record, false)
    }

    /// Whether `node` serves the slot as its owner, and has not lost it in a recorded election.
    fn claims(&self, slot: Slot, node: &NodeId) -> bool {
        let record = self.holder(slot, node);
        record
            .is_some_and(|record| record.state == SlotState::Serving && record.replicas[0] == *node)
            && !self.is_deposed(slot, node)
    }

    /// The follower in `record` that a majority of its replicas have made the owner, without a report.
    fn outvoted_by(&self, slot: Slot, record: &'a Record) -> Option<&'a NodeId> {
        let set = &record.replicas;
        set[1..].iter().find(|rival| {
            let records = set.iter().filter_map(|node| self.holder(slot, node));
            let votes = records
                .filter(|record| record.replicas[0] == **rival)
                .count();
            self.claims(slot, rival) && votes * 2 > set.len()
        })
    }

    /// Whether a majority of the record's replicas rule out an election that its owner has missed. The servers may
    /// never have had the report of one.
    fn is_confirmed(&self, slot: Slot, record: &Record) -> bool {
        let (owner, followers) = (&record.replicas[0], &record.replicas[1..]);
        let doubters = followers.iter().filter(|node| {
            let named = self.holder(slot, node).map(|record| &record.replicas[0]);
            let is_recorded = self.by_slot[slot.index()].contains_key(node);
            named.is_some_and(|named| {
                named != owner && followers.contains(named) && self.claims(slot, named)
            }) || !(is_recorded || self.unactivated.contains(node))
        });
        doubters.count() * 2 < record.replicas.len()
    }
}
