//! Protects the records that owners have *revived* below feature level 9. No I/O.
//!
//! Such an owner served an earlier term's unacknowledged record at its old position, below the watermarks of the
//! replicas that were in the terms between. While such records may exist, a watermark proves equal records only
//! within its own term, and tails begin earlier. The comparison at feature level 9 makes all replicas equal. After
//! it, replicas have no lineage, and nothing here has an effect. A cache is never compared, and keeps its longer tails.

use std::sync::atomic::Ordering::Relaxed;

use annulus_ring::{Epoch, Position};

use super::{Store, catalog::Area, doubt::just_before};

/// How many changes of term a replica tells apart. A peer that has missed more gets a longer tail.
const MAX_LEAPS: usize = 4;

/// A change of the watermark's term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Leap {
    /// A peer whose watermark is in a term strictly between these two may lack records above `base`.
    pub between: (Epoch, Epoch),
    pub base: Position,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Lineage {
    /// The lowest and highest version of the revived records that are not known to be acknowledged.
    pub revived: Option<(Position, Position)>,
    /// Whether a failover has supplied one of them. It may be aborted, and the term's owner may lack the record.
    pub is_from_failover: bool,
    /// Oldest first.
    pub leaps: Vec<Leap>,
}

impl Store {
    /// Sets whether the ring may hold revived records. If not, each replica drops its lineage at its next change.
    pub(crate) fn keep_lineage(&self, is_kept: bool) {
        self.shared().has_lineage.store(is_kept, Relaxed);
    }

    /// Whether a tag's head from an earlier term may be a revived one. The owner must then write it again before it
    /// answers, because another disk may hold an unacknowledged head with a higher position.
    pub(crate) fn may_be_revived(&self, head: Position, term: Epoch) -> bool {
        head.reign != term && self.shared().has_lineage.load(Relaxed)
    }

    /// See [`annulus_agent::RangeStore::common_position`].
    pub(super) fn tail_start(&self, area: &Area, watermark: Position) -> Position {
        if self.shared().has_lineage.load(Relaxed) {
            area.common_position(watermark)
        } else {
            watermark
        }
    }
}

impl Area {
    /// Notes a newly stored record, if it is a revived one.
    pub fn note_revival(&mut self, version: Position, is_from_failover: bool) {
        let is_older = self.held.is_some_and(|held| version.reign < held.reign);
        if let Some(lineage) = self.lineage.as_mut().filter(|_| is_older) {
            let (lowest, highest) = lineage.revived.unwrap_or((version, version));
            lineage.revived = Some((lowest.min(version), highest.max(version)));
            lineage.is_from_failover |= is_from_failover;
        }
    }

    /// Applies the acknowledged position of the watermark's term. Returns false if it may not cover this replica's records.
    pub fn lineage_admits(&mut self, acknowledged: Position) -> bool {
        let Some(lineage) = &mut self.lineage else {
            return true;
        };
        if lineage.is_from_failover {
            return false;
        }
        lineage
            .revived
            .take_if(|(_, highest)| *highest <= acknowledged);
        true
    }

    /// Whether a settled record proves that the earlier ones of its term are settled. A revived one does not.
    pub fn lineage_trusts(&self, settled: Position, sealed_term: Epoch) -> bool {
        self.lineage.is_none() || settled.reign == sealed_term
    }

    /// Call before the watermark moves to the newer `term`.
    pub fn note_leap(&mut self, term: Epoch) {
        let held = self.held.unwrap_or_default();
        let acknowledged = self.acknowledged.unwrap_or(held);
        let Some(lineage) = &mut self.lineage else {
            return;
        };
        lineage.is_from_failover = false;
        let lowest = lineage
            .revived
            .map_or(held, |(lowest, _)| just_before(lowest));
        let leaps = &mut lineage.leaps;
        leaps.push(Leap {
            between: (lowest.reign.min(held.reign), term),
            base: held.min(lowest).min(acknowledged),
        });
        if leaps.len() > MAX_LEAPS {
            let oldest = leaps.remove(0);
            leaps[0].between.0 = leaps[0].between.0.min(oldest.between.0);
            leaps[0].base = leaps[0].base.min(oldest.base);
        }
    }

    fn common_position(&self, watermark: Position) -> Position {
        let lineage = self.lineage.clone().unwrap_or_default();
        let (held, term) = (self.held.unwrap_or_default(), watermark.reign);
        let leaps = lineage.leaps.iter();
        let skipped = leaps.filter(|leap| leap.between.0 < term && term < leap.between.1);
        let unreached = (held.reign < term).then(|| held.min(self.acknowledged.unwrap_or(held)));
        let revived = lineage.revived.map(|(lowest, _)| just_before(lowest));
        let bases = skipped
            .map(|leap| leap.base)
            .chain(unreached)
            .chain(revived);
        // Every replica was verified before the floor rose.
        let floor = self.collected.unwrap_or_default();
        bases.fold(watermark, |common, base| common.min(base.max(floor)))
    }

    /// Completes a replica that was read from disk, where an earlier release may have written it.
    pub fn assume_lineage(&mut self) {
        let Some(held) = self.held else { return };
        // Those releases stored no position for a copy that a write quorum held.
        let acknowledged = self.acknowledged.get_or_insert(held);
        let lineage = self.lineage.get_or_insert_default();
        // Releases before 0.7.0 kept no lineage, and accepted the position of a term that they had not reached.
        if lineage.leaps.is_empty() {
            lineage.leaps.push(Leap {
                between: (Epoch(0), held.reign),
                base: Position::default(),
            });
            if acknowledged.reign > held.reign {
                *acknowledged = Position::default();
            }
        }
        if let Some((lowest, _)) = lineage.revived {
            self.note_unsettled(lowest);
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
    fn only_a_peer_in_a_term_that_the_replica_never_entered_gets_a_longer_tail() {
        let mut area = former_owner();
        assert_eq!(area.common_position(at(2, 9)), at(1, 5));
        area.took_through(at(3, 2));
        assert_eq!(area.common_position(at(2, 9)), at(1, 5));
        for watermark in [at(1, 6), at(3, 1)] {
            assert_eq!(area.common_position(watermark), watermark);
        }
        (4..20).for_each(|term| area.took_through(at(term, 0)));
        assert_eq!(area.lineage.as_ref().unwrap().leaps.len(), MAX_LEAPS);
        assert!(area.common_position(at(2, 9)) <= at(1, 5));
        assert_eq!(area.common_position(at(18, 0)), at(18, 0));
    }

    #[test]
    fn a_revived_record_stays_in_the_tails_of_the_terms_that_lacked_it() {
        let mut area = former_owner();
        area.took_through(at(2, 9));
        area.acknowledge(Epoch(2), at(2, 8));
        area.note_revival(at(1, 6), false);
        assert_eq!(area.common_position(at(2, 9)), at(1, 5));
        area.took_through(at(3, 0));
        area.acknowledge(Epoch(3), at(3, 0));
        assert_eq!(area.lineage.as_ref().unwrap().revived, None);
        assert_eq!(area.common_position(at(2, 9)), at(1, 5));
        assert_eq!(area.common_position(at(3, 0)), at(3, 0));
    }
}
