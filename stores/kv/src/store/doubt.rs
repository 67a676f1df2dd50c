//! Which of a replica's records are *settled*, that is, known to be acknowledged. No I/O.
//!
//! A settled record is on a write quorum, so every later owner has it or a newer one of its key. Any other record
//! is *in doubt*, and a new owner writes it again in its own term; see [`super::rewrite`].

use annulus_ring::{Epoch, Position};

use super::catalog::Area;

/// For how many terms a replica keeps [`Area::settled`]. Forgetting one only causes more rewriting.
const MAX_SETTLED_TERMS: usize = 64;

pub(super) fn just_before(at: Position) -> Position {
    Position::new(at.reign, at.seq.saturating_sub(1))
}

impl Area {
    /// Records that the owner of `term` has had all its records up to `at` acknowledged. That says nothing
    /// about this replica's divergent records, which remain until the watermark is in that term.
    pub fn acknowledge(&mut self, term: Epoch, at: Position) {
        if !self.is_in_term(term) || !self.lineage_admits(at) {
            return;
        }
        self.acknowledged = self.acknowledged.max(Some(at));
        self.settled.retain(|settled| at < *settled);
    }

    /// Whether the watermark is in `term`.
    pub fn is_in_term(&self, term: Epoch) -> bool {
        self.held.is_some_and(|held| held.reign == term)
    }

    /// Whether this replica's record with this version may be on too few replicas.
    pub fn is_in_doubt(&self, version: Position) -> bool {
        let covers = |settled: &Position| settled.reign == version.reign && version <= *settled;
        Some(version) > self.acknowledged && !self.settled.iter().any(covers)
    }

    /// Notes a record that a peer calls settled. An owner's acknowledged position never skips a write, so all
    /// earlier records of the same term are settled too.
    pub fn note_settled(&mut self, version: Position) {
        if !self.is_in_doubt(version) {
            return;
        }
        self.settled.retain(|known| known.reign != version.reign);
        let place = self.settled.partition_point(|known| *known < version);
        self.settled.insert(place, version);
        if self.settled.len() > MAX_SETTLED_TERMS {
            self.settled.remove(0);
        }
    }

    /// Notes a newly stored record that no peer calls settled. One from before the watermark's term is in doubt
    /// whatever its position, so the acknowledged position falls below it.
    pub fn note_unsettled(&mut self, version: Position) {
        let Some(known) = self.acknowledged.filter(|known| version <= *known) else {
            return;
        };
        if self.is_in_term(version.reign) {
            return;
        }
        self.acknowledged = Some(just_before(version));
        if self.is_in_term(known.reign) {
            self.note_settled(known);
        }
    }

    /// Begins `term` on its owner, which holds every acknowledged write of the earlier terms. Returns whether
    /// the watermark has risen.
    pub fn begin_term(&mut self, term: Epoch) -> bool {
        let start = Position::new(term, 0);
        if self.held >= Some(start) {
            return false;
        }
        let is_settled = self.highest() <= self.acknowledged;
        self.fork = self.held;
        self.took_through(start);
        if is_settled {
            self.acknowledge(term, start);
        }
        true
    }

    /// Whether the owner of `term` has no gap, and no record that it has yet to rewrite.
    pub fn is_open(&self, term: Epoch) -> bool {
        let is_rewritten =
            self.rewritten == Some(term) || self.acknowledged >= Some(Position::new(term, 0));
        self.is_in_term(term) && !self.pending() && is_rewritten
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
    fn a_newer_owners_position_counts_only_once_the_replica_has_entered_its_term() {
        let mut area = former_owner();
        area.acknowledge(Epoch(2), at(2, 3));
        assert!(area.is_in_doubt(at(1, 6)));
        area.took_through(at(2, 4));
        area.acknowledge(Epoch(2), at(2, 3));
        assert!(!area.is_in_doubt(at(1, 6)) && area.is_in_doubt(at(2, 4)));
    }

    #[test]
    fn a_peers_settled_record_settles_only_its_own_term() {
        let mut area = former_owner();
        area.note_settled(at(2, 9));
        let doubted = [at(1, 6), at(2, 3), at(2, 9), at(2, 10)].map(|at| area.is_in_doubt(at));
        assert_eq!(doubted, [true, false, false, true]);
    }

    #[test]
    fn an_old_record_below_the_acknowledged_position_leaves_the_later_ones_settled() {
        let mut area = former_owner();
        area.took_through(at(2, 900));
        area.acknowledge(Epoch(2), at(2, 899));
        area.note_unsettled(at(1, 6));
        let doubted = [at(1, 5), at(1, 6), at(2, 899), at(2, 900)].map(|at| area.is_in_doubt(at));
        assert_eq!(doubted, [false, true, false, true]);
    }
}
