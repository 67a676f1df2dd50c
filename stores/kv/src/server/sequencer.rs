//! Gives out the positions of one slot's writes, and knows which of them are acknowledged. No I/O.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Position};

/// The owner's order of one slot's writes. `W` is what it keeps of a pending write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Sequencer<W> {
    /// The last position that was given out. Within a term it never falls.
    last: Position,
    /// False before the first opening, and after a write has failed.
    is_open: bool,
    /// The commits that the store has yet to finish.
    queued: usize,
    pending: BTreeMap<Position, W>,
    /// Set until the writes that were in doubt at the opening are acknowledged.
    resent: Option<Resent>,
}

/// The store keeps only a key's newest record, so the resent writes also stand for the ones that they replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Resent {
    /// The acknowledged position at the opening. It stays until all of them are acknowledged.
    above: Position,
    through: Position,
}

impl<W> Default for Sequencer<W> {
    fn default() -> Self {
        Self {
            last: Position::default(),
            is_open: false,
            queued: 0,
            pending: BTreeMap::new(),
            resent: None,
        }
    }
}

impl<W> Sequencer<W> {
    /// Whether the slot accepts writes in this ownership term.
    pub fn is_open(&self, term: Epoch) -> bool {
        self.is_open && self.last.reign == term
    }

    /// Whether the store shows every write of `term`, so that [`Self::open`] can start from what it holds. The store
    /// refuses the queued commits of an earlier term.
    pub fn can_open(&self, term: Epoch) -> bool {
        self.last.reign != term || self.queued == 0
    }

    /// Accepts writes in the term of the store's `watermark`. Its records `in_doubt` wait for a quorum again.
    /// Returns the writes that were pending before, which the caller must fail.
    pub fn open(
        &mut self,
        watermark: Position,
        acknowledged: Position,
        in_doubt: impl IntoIterator<Item = (Position, W)>,
    ) -> Vec<W> {
        if self.last.reign != watermark.reign || self.last < watermark {
            self.last = watermark;
        }
        self.is_open = true;
        let former = std::mem::replace(&mut self.pending, in_doubt.into_iter().collect());
        self.resent = self.pending.last_key_value().map(|(through, _)| Resent {
            above: acknowledged,
            through: *through,
        });
        former.into_values().collect()
    }

    /// Accepts no more writes, and forgets the pending ones.
    pub fn close(&mut self) {
        self.is_open = false;
        self.pending.clear();
    }

    /// The positions of the next writes, unless the slot is closed in `term`.
    pub fn next_positions(&self, term: Epoch) -> Option<impl Iterator<Item = Position> + use<W>> {
        let numbers = self.last.seq + 1..;
        self.is_open(term)
            .then(|| numbers.map(move |seq| Position::new(term, seq)))
    }

    /// Registers writes with the next positions, whose commit the caller has queued.
    pub fn submitted(&mut self, writes: impl IntoIterator<Item = (Position, W)>) {
        self.queued += 1;
        for (position, write) in writes {
            self.last = position;
            self.pending.insert(position, write);
        }
    }

    /// Notes that a queued commit has ended, whatever its result.
    pub fn commit_ended(&mut self) {
        self.queued -= 1;
    }

    /// Removes a write that was acknowledged or has failed. A failure closes the slot.
    pub fn settle(&mut self, position: Position, has_failed: bool) {
        self.pending.remove(&position);
        self.is_open &= !has_failed;
        let first = self.pending.keys().next();
        self.resent
            .take_if(|resent| first.is_none_or(|first| resent.through < *first));
    }

    /// The position up to which every write is acknowledged. `None` while the slot is closed.
    pub fn acknowledged(&self) -> Option<Position> {
        self.is_open
            .then(|| match (self.resent, self.pending.keys().next()) {
                (Some(resent), _) => resent.above,
                (None, Some(first)) => Position::new(first.reign, first.seq - 1),
                (None, None) => self.last,
            })
    }

    /// The writes that must be acknowledged before a read in `term` may return the record with this version. A write
    /// is pending before it is readable. `None` if the slot has closed, so that the record's status is unknown.
    pub fn awaited_by(&self, term: Epoch, version: Position) -> Option<Vec<&W>> {
        if !self.is_open(term) {
            return None;
        }
        Some(match (self.pending.get(&version), self.resent) {
            (Some(write), _) => vec![write],
            // The read may have found a failed write, which a resent one has replaced since.
            (None, Some(resent)) if version.reign == term && resent.above < version => {
                let later = self.pending.range(version..);
                let resent = later.take_while(|(position, _)| **position <= resent.through);
                resent.map(|(_, write)| write).collect()
            }
            (None, _) => Vec::new(),
        })
    }

    pub fn pending(&self) -> &BTreeMap<Position, W> {
        &self.pending
    }
}
