//! What a replica knows about how its records can differ from those of other replicas. No I/O.
//!
//! An owner can die with records that the next owner never receives. If their holder takes part in a later
//! failover, they are *revived*: they return with their old versions, below the watermarks of the replicas
//! that were in the terms between. A watermark therefore proves equal records only within its own term.

use annulus_ring::{Epoch, Position};

use super::catalog::Area;

/// How many changes of term a replica tells apart. A peer that has missed more gets a longer tail.
const MAX_LEAPS: usize = 4;

/// A change of the watermark's term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leap {
    /// A peer whose watermark is in a term strictly between these two may lack records above `base`.
    pub between: (Epoch, Epoch),
    pub base: Position,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lineage {
    /// The lowest and highest version of the revived records that are not known to be acknowledged.
    pub revived: Option<(Position, Position)>,
    /// Oldest first.
    pub leaps: Vec<Leap>,
    /// The acknowledged position of a term that the watermark has yet to reach. It is not stored.
    pub deferred: Option<(Epoch, Position)>,
}

pub(super) fn just_before(at: Position) -> Position {
    Position::new(at.reign, at.seq.saturating_sub(1))
}

impl Area {
    /// Records that the owner of `term` has had all its records up to `at` acknowledged. That says nothing
    /// about this replica's divergent records, which remain until the watermark is in that term.
    pub fn acknowledge(&mut self, term: Epoch, at: Position) {
        if self.held.is_some_and(|held| held.reign == term) {
            self.acknowledged = self.acknowledged.max(Some(at));
            self.lineage.revived.take_if(|(_, highest)| *highest <= at);
        } else {
            self.lineage.deferred = self.lineage.deferred.max(Some((term, at)));
            // Without any position, the records that follow would count as acknowledged.
            let known = self.held.map_or(at, |held| held.min(at));
            self.acknowledged.get_or_insert(known);
        }
    }

    /// A replica without an acknowledged position is a copy that a write quorum holds. Call this before its
    /// watermark rises, because the records that follow are in doubt.
    pub fn pin_acknowledged(&mut self) {
        self.acknowledged = self.acknowledged.or(self.held);
    }

    /// See [`annulus_agent::RangeStore::acknowledged`].
    pub fn confirmed(&self) -> Option<Position> {
        if self.began_with_unreached_position() {
            return Some(Position::default());
        }
        let known = self.acknowledged.or(self.held)?;
        let revived = self.lineage.revived;
        Some(revived.map_or(known, |(lowest, _)| known.min(just_before(lowest))))
    }

    /// Notes a newly stored record, if it is a revived one.
    pub fn note_revival(&mut self, version: Position) {
        if self.held.is_some_and(|held| version.reign < held.reign) {
            let (lowest, highest) = self.lineage.revived.unwrap_or((version, version));
            self.lineage.revived = Some((lowest.min(version), highest.max(version)));
        }
    }

    /// Moves the watermark to `through`, which is in a newer term.
    pub fn enter_term(&mut self, through: Position) {
        let held = self.held.unwrap_or_default();
        let lowest = self
            .lineage
            .revived
            .map_or(held, |(lowest, _)| just_before(lowest));
        let leaps = &mut self.lineage.leaps;
        leaps.push(Leap {
            between: (lowest.reign.min(held.reign), through.reign),
            base: held.min(lowest).min(self.acknowledged.unwrap_or(held)),
        });
        if leaps.len() > MAX_LEAPS {
            let oldest = leaps.remove(0);
            leaps[0].between.0 = leaps[0].between.0.min(oldest.between.0);
            leaps[0].base = leaps[0].base.min(oldest.base);
        }
        self.held = Some(through);
        let deferred = &mut self.lineage.deferred;
        if let Some((term, at)) = deferred.take_if(|(term, _)| *term == through.reign) {
            self.acknowledge(term, at);
        }
    }

    /// See [`annulus_agent::RangeStore::common_position`].
    pub fn common_position(&self, watermark: Position) -> Position {
        let (held, term) = (self.held.unwrap_or_default(), watermark.reign);
        let leaps = self.lineage.leaps.iter();
        let skipped = leaps.filter(|leap| leap.between.0 < term && term < leap.between.1);
        let unreached = (held.reign < term).then(|| held.min(self.acknowledged.unwrap_or(held)));
        let revived = self.lineage.revived.map(|(lowest, _)| just_before(lowest));
        let bases = skipped
            .map(|leap| leap.base)
            .chain(unreached)
            .chain(revived);
        // Every replica was verified before the floor rose.
        let floor = self.collected.unwrap_or_default();
        bases.fold(watermark, |common, base| common.min(base.max(floor)))
    }

    /// Completes a replica that a release before 0.7.0 has written. Those kept no lineage, and accepted
    /// the acknowledged position of a term that the watermark had not reached.
    pub fn assume_lineage(&mut self) {
        let Some(held) = self.held.filter(|_| self.lineage.leaps.is_empty()) else {
            return;
        };
        self.lineage.leaps.push(Leap {
            between: (Epoch(0), held.reign),
            base: Position::default(),
        });
        if let Some(at) = self.acknowledged.filter(|at| at.reign > held.reign) {
            self.lineage.deferred = Some((at.reign, at));
            self.acknowledged = Some(Position::default());
        }
    }

    /// Whether a release before 0.7.0 began the watermark's term with such a position. Ask only the
    /// term's owner, because another replica's fork is that of an earlier term.
    pub fn began_with_unreached_position(&self) -> bool {
        let (Some(fork), Some(known), Some(held)) = (self.fork, self.acknowledged, self.held)
        else {
            return false;
        };
        held.seq == 0 && fork.reign < known.reign && known.reign < held.reign
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{
        catalog::{AreaId, Role},
        rows::Extent,
    };

    fn at(term: u64, seq: u64) -> Position {
        Position::new(Epoch(term), seq)
    }

    /// The owner of term 1, whose last two writes are unacknowledged.
    fn former_owner() -> Area {
        let extent = Extent::new(AreaId(1), Default::default());
        let mut area = Area::new(annulus_ring::Slot(0), Role::Live, 0, extent);
        area.took_through(at(1, 7));
        area.acknowledge(Epoch(1), at(1, 5));
        area
    }

    #[test]
    fn a_newer_owners_position_counts_once_the_replica_has_entered_its_term() {
        // The second position is that of an owner that resends what it has inherited.
        for position in [at(2, 3), at(1, 6)] {
            let mut area = former_owner();
            area.acknowledge(Epoch(2), position);
            assert_eq!(area.acknowledged, Some(at(1, 5)));
            let mut successor = area.clone();
            successor.took_through(at(3, 0));
            assert_eq!(successor.acknowledged, Some(at(1, 5)));
            area.took_through(at(2, 4));
            assert_eq!(area.acknowledged, Some(position));
        }
    }

    #[test]
    fn only_a_peer_in_a_term_that_the_replica_never_entered_gets_a_longer_tail() {
        let mut area = former_owner();
        assert_eq!(area.common_position(at(2, 9)), at(1, 5));
        area.took_through(at(3, 2));
        assert_eq!(area.common_position(at(2, 9)), at(1, 5));
        for watermark in [at(1, 6), at(3, 1)] {
            assert_eq!(area.common_position(watermark), watermark);
        }
        (4..20).for_each(|term| area.took_through(at(term, 0)));
        assert_eq!(area.lineage.leaps.len(), MAX_LEAPS);
        assert!(area.common_position(at(2, 9)) <= at(1, 5));
        assert_eq!(area.common_position(at(18, 0)), at(18, 0));
    }

    #[test]
    fn a_revived_record_stays_in_the_tails_of_the_terms_that_lacked_it() {
        let mut area = former_owner();
        area.took_through(at(2, 9));
        area.acknowledge(Epoch(2), at(2, 8));
        area.note_revival(at(1, 6));
        assert_eq!(area.common_position(at(2, 9)), at(1, 5));
        area.took_through(at(3, 0));
        area.acknowledge(Epoch(3), at(3, 0));
        assert_eq!(area.lineage.revived, None);
        assert_eq!(area.common_position(at(2, 9)), at(1, 5));
        assert_eq!(area.common_position(at(3, 0)), at(3, 0));
    }
}
