//! Weighs the stores' records against the elections that the servers have recorded. An owner that was cut off
//! before an election goes on recording that it owns the slot.

use annulus_ring::{NodeId, Slot};

use super::survey::{Record, SlotState, Surveys};

impl<'a> Surveys<'a> {
    /// The record of a node that has a current copy of the slot.
    fn holder(&self, slot: Slot, node: &NodeId) -> Option<&'a Record> {
        let record = self.by_slot[slot.index()].get(node).copied();
        record.filter(|one| one.state >= SlotState::Fenced)
    }

    /// The replica that was elected in place of the owner that `record` names, if the record can be older than that.
    fn elected_since(&self, slot: Slot, record: &Record) -> Option<&'a NodeId> {
        let mut deposed = self.known.external.deposed.get(&slot)?.iter();
        let election = deposed.find(|one| record.replicas.first() == Some(&one.node))?;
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

    /// Follows the recorded elections from `record` to the newest record that the stores have. Also returns whether
    /// its owner is certain. The store may have elected a deposed owner again, but only its successor can confirm that.
    pub(super) fn follow_elections(
        &self,
        slot: Slot,
        mut record: &'a Record,
    ) -> (&'a Record, bool) {
        for _ in 0..=self.known.slots.rf() {
            let Some(successor) = self.elected_since(slot, record) else {
                return (record, !self.stands_alone(slot, record));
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

    /// Whether the servers know another owner, which is gone, and no follower supports the record's owner. This covers
    /// elections that the servers recorded without the deposed owner, below feature level 6.
    fn stands_alone(&self, slot: Slot, record: &Record) -> bool {
        let (known, owner) = (self.known_set(slot), &record.replicas[0]);
        let supports = |node| {
            self.holder(slot, node)
                .is_some_and(|one| one.replicas[0] == *owner)
        };
        record.replicas.len() > 2
            && record.activated() <= Some(self.known.newest_token())
            && known
                .first()
                .is_some_and(|it| *it != owner && self.absent.contains(it))
            && !record.replicas[1..].iter().any(supports)
    }
}
