//! The in-memory catalog of replicas (areas), with each one's role and watermark. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use annulus_agent::store::{Copy, CopyCursor, Held, Holding, Record, Watermark};
use annulus_ring::{Position, SessionId, Slot};

use super::running::Running;

/// The most ranges of positions that a replica tracks above its watermark. A copy delivers positions in
/// no order. Forgetting the lowest ones only leaves a gap, which the copy's end or a repair closes.
const MAX_RANGES_ABOVE: usize = 1_024;

/// The number that prefixes a replica's rows on disk. It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct AreaId(pub u64);

/// A replica's role. Promoting or retaining a replica changes only this, and moves no records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Serves requests. A slot has at most one live replica on a node.
    Live,
    /// Being filled by a transition or repartition. A slot has at most one staging replica on a node.
    Staging(SessionId),
    /// Kept, but not served, after a move or cutover. A slot may have several retained replicas.
    Retained(SessionId),
    /// No longer visible. Its records are deleted incrementally.
    Dropped,
}

impl Role {
    fn copy(self) -> Option<Copy> {
        match self {
            Self::Live => Some(Copy::Live),
            Self::Staging(session) => Some(Copy::Staging(session)),
            Self::Retained(session) => Some(Copy::Retained(session)),
            Self::Dropped => None,
        }
    }
}

/// The metadata of one replica of one slot.
#[derive(Clone, Debug)]
pub(super) struct Area {
    pub slot: Slot,
    pub role: Role,
    pub attempt: u32,
    pub complete: bool,
    /// The watermark: the replica holds every write up to this position.
    pub held: Option<Position>,
    /// The watermark at the time when this node began its current ownership term.
    pub fork: Option<Position>,
    /// Every write up to here is known to be acknowledged.
    pub acknowledged: Option<Position>,
    /// The bytes and keys in the replica. `None` if the version that created it did not count them.
    pub size: Option<Held>,
    /// The collection floor: tombstones up to here are hidden, and deleted in the background.
    pub collected: Option<Position>,
    /// Whether tombstones below the collection floor may still be on disk.
    pub unswept: bool,
    pub running: Running,
    /// Where the copy into this staging replica continues.
    pub cursor: Option<CopyCursor>,
    /// The newest tombstone stored since the file was opened.
    pub newest_tombstone: Option<Position>,
    /// The positions received above the watermark, as ranges of consecutive ones. Each entry maps the
    /// first position of a range to its last sequence number.
    above: BTreeMap<Position, u64>,
}

impl Area {
    pub fn new(slot: Slot, role: Role, attempt: u32) -> Self {
        let complete = matches!(role, Role::Live);
        Self {
            slot,
            role,
            attempt,
            complete,
            held: None,
            fork: None,
            acknowledged: None,
            size: Some(Held::default()),
            collected: None,
            unswept: false,
            running: Running::empty(),
            cursor: None,
            newest_tombstone: None,
            above: BTreeMap::new(),
        }
    }

    /// Whether the replica holds records beyond a gap.
    pub fn pending(&self) -> bool {
        !self.above.is_empty()
    }

    /// The highest position received.
    pub fn highest(&self) -> Position {
        let last = self.above.last_key_value();
        let above = last.map(|(first, last)| Position::new(first.reign, *last));
        self.held.max(above).unwrap_or_default()
    }

    /// Marks a position as received, whether its record was stored or already superseded.
    pub fn took(&mut self, at: Position) {
        if self.held.is_some_and(|held| at <= held) {
            return;
        }
        let run = self.above.range_mut(..=at).next_back();
        match run {
            Some((first, last)) if first.reign == at.reign && at.seq <= *last + 1 => {
                *last = at.seq.max(*last);
            }
            _ => {
                self.above.insert(at, at.seq);
            }
        }
        self.absorb();
        if self.above.len() > MAX_RANGES_ABOVE {
            self.above.pop_first();
        }
    }

    /// Raises the watermark to at least `through`.
    pub fn took_through(&mut self, through: Position) {
        if self.held.is_none_or(|held| held < through) {
            self.held = Some(through);
        }
        self.absorb();
    }

    /// Adds a stored record to the replica's size.
    pub fn count(&mut self, key: &[u8], value: Option<&[u8]>) {
        if let Some(size) = &mut self.size {
            size.bytes += payload(key, value);
            size.keys += u64::from(value.is_some());
        }
    }

    /// Subtracts a replaced or deleted record from the replica's size.
    pub fn discount(&mut self, key: &[u8], value: Option<&[u8]>) {
        if let Some(size) = &mut self.size {
            size.bytes = size.bytes.saturating_sub(payload(key, value));
            size.keys = size.keys.saturating_sub(u64::from(value.is_some()));
        }
    }

    /// Records that every write up to `at` is acknowledged.
    pub fn acknowledge(&mut self, at: Position) {
        if self.acknowledged.is_none_or(|known| known < at) {
            self.acknowledged = Some(at);
        }
    }

    /// Advances the watermark over the received positions that follow it without a gap. Sequence
    /// numbers restart in each ownership term, so positions of a newer term wait until the watermark is
    /// in that term.
    fn absorb(&mut self) {
        while let Some((&first, &last)) = self.above.first_key_value() {
            let Some(held) = self.held else { return };
            let end = Position::new(first.reign, last);
            if end <= held {
                self.above.pop_first();
            } else if first.reign == held.reign && first.seq <= held.seq + 1 {
                self.held = Some(end);
                self.above.pop_first();
            } else {
                return;
            }
        }
    }
}

fn payload(key: &[u8], value: Option<&[u8]>) -> u64 {
    (key.len() + value.map_or(0, <[u8]>::len)) as u64
}

/// Whether a record is a tombstone that the collection floor `collected` hides.
pub(super) fn is_collected(collected: Option<Position>, record: &Record) -> bool {
    record.value.is_none() && Some(record.version) <= collected
}

/// All replicas on this node, indexed by slot and role.
#[derive(Clone, Debug, Default)]
pub(super) struct Catalog {
    areas: BTreeMap<AreaId, Area>,
    by_copy: HashMap<(Slot, Copy), AreaId>,
    staging: HashMap<Slot, SessionId>,
    /// The replicas that await deletion. They have an index because every commit looks for them.
    dropped: BTreeSet<AreaId>,
    /// Replicas that still have collected tombstones on disk, each with the key at which deletion
    /// resumes.
    pub unswept: BTreeMap<AreaId, Vec<u8>>,
}

impl Catalog {
    pub fn has_staging(&self) -> bool {
        !self.staging.is_empty()
    }

    /// Inserts or replaces a replica's metadata, and updates the indexes.
    pub fn put(&mut self, id: AreaId, area: Area) {
        if area.unswept && area.role != Role::Dropped {
            self.unswept.entry(id).or_default();
        } else {
            self.unswept.remove(&id);
        }
        // Most updates only move the watermark, which no index depends on.
        if let Some(known) = self.areas.get_mut(&id)
            && (known.slot, known.role) == (area.slot, area.role)
        {
            *known = area;
            return;
        }
        let former = self
            .areas
            .get(&id)
            .and_then(|former| Some((former.slot, former.role.copy()?)));
        if let Some(former) = former
            && self.by_copy.get(&former) == Some(&id)
        {
            self.by_copy.remove(&former);
            if let Copy::Staging(_) = former.1 {
                self.staging.remove(&former.0);
            }
        }
        if let Some(copy) = area.role.copy() {
            self.by_copy.insert((area.slot, copy), id);
            if let Copy::Staging(session) = copy {
                self.staging.insert(area.slot, session);
            }
        }
        if area.role == Role::Dropped {
            self.dropped.insert(id);
        }
        self.areas.insert(id, area);
    }

    /// Forgets a replica whose records are all deleted.
    pub fn remove(&mut self, id: AreaId) {
        self.areas.remove(&id);
        self.dropped.remove(&id);
    }

    /// The dropped replicas whose records are still to be deleted, ordered by ID.
    pub fn dropped(&self) -> impl Iterator<Item = AreaId> {
        self.dropped.iter().copied()
    }

    pub fn find(&self, slot: Slot, copy: Copy) -> Option<AreaId> {
        self.by_copy.get(&(slot, copy)).copied()
    }

    /// The slot's staging replica, regardless of its session.
    pub fn staging(&self, slot: Slot) -> Option<(AreaId, &Area)> {
        let session = *self.staging.get(&slot)?;
        let id = self.find(slot, Copy::Staging(session))?;
        Some((id, &self.areas[&id]))
    }

    pub fn area(&self, id: AreaId) -> Option<&Area> {
        self.areas.get(&id)
    }

    pub fn area_mut(&mut self, id: AreaId) -> Option<&mut Area> {
        self.areas.get_mut(&id)
    }

    /// A clone of every replica's metadata, ordered by ID.
    pub fn areas(&self) -> impl Iterator<Item = (AreaId, Area)> + '_ {
        let areas = self.areas.iter();
        areas.map(|(id, area)| (*id, area.clone()))
    }

    /// The replicas that have this role and session, ordered by ID.
    pub fn with_role(&self, role: Role) -> impl Iterator<Item = AreaId> + '_ {
        self.areas
            .iter()
            .filter(move |(_, area)| area.role == role)
            .map(|(id, _)| *id)
    }

    pub fn watermark(&self, slot: Slot, copy: Copy) -> Option<Watermark> {
        let area = self.areas.get(&self.find(slot, copy)?)?;
        Some(Watermark {
            held: area.held,
            pending: area.pending(),
        })
    }

    pub fn is_complete(&self, slot: Slot, copy: Copy) -> bool {
        let area = self.find(slot, copy).and_then(|id| self.areas.get(&id));
        area.is_some_and(|area| area.complete)
    }

    /// The total size of the live replicas. `None` if the size of any of them is unknown.
    pub fn held(&self) -> Option<Held> {
        let live = self.areas.values().filter(|area| area.role == Role::Live);
        live.map(|area| area.size)
            .try_fold(Held::default(), |sum, size| {
                let size = size?;
                Some(Held {
                    bytes: sum.bytes + size.bytes,
                    keys: sum.keys + size.keys,
                })
            })
    }

    /// The total bytes of keys and values, and the number of replicas. `None` while dropped replicas
    /// await deletion, or if a replica's size is unknown.
    pub fn footprint(&self) -> Option<(u64, u64)> {
        let bytes = self.areas.values().map(|area| Some(area.size?.bytes));
        let bytes = bytes
            .sum::<Option<u64>>()
            .filter(|_| self.dropped.is_empty())?;
        Some((bytes, self.areas.len() as u64))
    }

    pub fn holdings(&self) -> Vec<Holding> {
        let holding = |area: &Area| {
            Some(Holding {
                slot: area.slot,
                copy: area.role.copy()?,
                attempt: area.attempt,
                watermark: area.held,
                complete: area.complete,
            })
        };
        self.areas.values().filter_map(holding).collect()
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::Epoch;

    use super::*;

    fn at(reign: u64, seq: u64) -> Position {
        Position::new(Epoch(reign), seq)
    }

    #[test]
    fn watermark_stops_at_a_gap_and_advances_when_it_is_filled() {
        let mut area = Area::new(Slot(0), Role::Live, 0);
        area.took_through(at(1, 0));
        area.took(at(1, 1));
        assert_eq!((area.held, area.pending()), (Some(at(1, 1)), false));
        for seq in [3, 4, 6] {
            area.took(at(1, seq));
        }
        assert_eq!((area.held, area.pending()), (Some(at(1, 1)), true));
        area.took(at(1, 2));
        assert_eq!((area.held, area.pending()), (Some(at(1, 4)), true));
        area.took(at(1, 5));
        assert_eq!((area.held, area.pending()), (Some(at(1, 6)), false));
    }

    #[test]
    fn watermark_enters_a_new_ownership_term_only_after_the_replica_catches_up() {
        let mut area = Area::new(Slot(0), Role::Live, 0);
        area.took_through(at(1, 5));
        area.took(at(2, 1));
        area.took(at(2, 2));
        assert_eq!((area.held, area.pending()), (Some(at(1, 5)), true));
        area.took_through(at(2, 1));
        assert_eq!((area.held, area.pending()), (Some(at(2, 2)), false));
        // A position from an older ownership term is ignored.
        area.took(at(1, 6));
        assert_eq!((area.held, area.pending()), (Some(at(2, 2)), false));
    }

    #[test]
    fn a_staging_replica_has_no_watermark_until_its_copy_completes() {
        let mut area = Area::new(Slot(0), Role::Staging(SessionId(1)), 1);
        area.took(at(1, 1));
        assert_eq!((area.held, area.pending()), (None, true));
        area.took_through(at(1, 4));
        assert_eq!((area.held, area.pending()), (Some(at(1, 4)), false));
    }

    #[test]
    fn scattered_positions_take_bounded_memory_and_never_move_the_watermark_too_far() {
        let mut area = Area::new(Slot(0), Role::Staging(SessionId(1)), 1);
        (1..=5_000).for_each(|seq| area.took(at(1, 2 * seq)));
        assert_eq!(
            (area.above.len(), area.highest()),
            (MAX_RANGES_ABOVE, at(1, 10_000))
        );
        area.took_through(at(1, 101));
        assert_eq!((area.held, area.pending()), (Some(at(1, 101)), true));
        area.took_through(at(1, 9_999));
        assert_eq!((area.held, area.pending()), (Some(at(1, 10_000)), false));
    }

    #[test]
    fn duplicate_and_reordered_writes_give_the_same_watermark() {
        let mut area = Area::new(Slot(0), Role::Live, 0);
        area.took_through(at(1, 0));
        for seq in [5, 3, 5, 2, 2, 4, 1] {
            area.took(at(1, seq));
        }
        assert_eq!((area.held, area.pending()), (Some(at(1, 5)), false));
    }
}
