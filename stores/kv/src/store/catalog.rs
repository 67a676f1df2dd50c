//! The in-memory catalog of replicas (areas), with each one's role and watermark. No I/O.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use annulus_agent::{
    digest::{self, RecordHash, Sum},
    store::{Copy, CopyCursor, Held, Holding, Watermark},
};
use annulus_ring::{Epoch, Position, SessionId, Slot};
use bytes::Bytes;

use super::{
    lineage::Lineage,
    rows::{Body, Extent, Summary},
};

/// The most ranges of positions that a replica tracks above its watermark. A copy delivers positions in
/// no order. Forgetting the lowest ones only leaves a gap, which the copy's end or a repair closes.
const MAX_RANGES_ABOVE: usize = 1_024;

/// What a record takes on disk at most, besides its value and its key.
const RECORD_OVERHEAD: usize = 100;
const AREA_ROW_BYTES: u64 = 300;

/// A replica's number in the catalog. It is never reused.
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
    /// A half that a split is filling. It is dropped if the node restarts.
    Building,
    /// No longer visible. Its records are deleted incrementally.
    Dropped,
}

impl Role {
    pub fn copy(self) -> Option<Copy> {
        match self {
            Self::Live => Some(Copy::Live),
            Self::Staging(session) => Some(Copy::Staging(session)),
            Self::Retained(session) => Some(Copy::Retained(session)),
            Self::Building | Self::Dropped => None,
        }
    }
}

/// The sum over a replica's records, including collected tombstones that are still on disk. Every change
/// of a record adjusts it in the same commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Running {
    pub sum: Sum,
    /// False from a split until the next read-back. The sum then covers only the changes since.
    pub known: bool,
    /// Rises whenever the sum is corrected or put in doubt, which voids a read-back that began before.
    pub basis: u64,
}

/// The totals of a replica's records. They are estimates, and may be negative, until [`Running::known`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    /// Keys and values.
    pub bytes: i64,
    /// Keys that have a value.
    pub keys: i64,
    /// An upper estimate of the bytes on disk.
    pub footprint: i64,
}

impl Size {
    pub fn of(key: &[u8], value: Option<&[u8]>) -> Self {
        let bytes = key.len() + value.map_or(0, <[u8]>::len);
        Self {
            bytes: bytes as i64,
            keys: value.is_some().into(),
            // Both indexes may repeat the key.
            footprint: (bytes + 2 * key.len() + RECORD_OVERHEAD) as i64,
        }
    }

    /// Adds `other` this many `times`.
    pub fn add(&mut self, times: i64, other: Self) {
        self.bytes += times * other.bytes;
        self.keys += times * other.keys;
        self.footprint += times * other.footprint;
    }

    /// Two sizes that add up to this one.
    pub fn halves(mut self) -> [Self; 2] {
        let half = Self {
            bytes: self.bytes / 2,
            keys: self.keys / 2,
            footprint: self.footprint / 2,
        };
        self.add(-1, half);
        [self, half]
    }
}

/// The metadata of one replica of one slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Area {
    pub slot: Slot,
    pub role: Role,
    pub attempt: u32,
    pub complete: bool,
    /// The watermark: the replica holds every write up to this position.
    pub held: Option<Position>,
    /// The watermark at the time when this node began its current ownership term.
    pub fork: Option<Position>,
    /// This replica's records up to here are settled. It is set whenever the watermark is.
    pub acknowledged: Option<Position>,
    /// For later terms, in order: the position up to which a failover has found each term's records settled.
    pub settled: Vec<Position>,
    /// The term for which this process has dealt with the records in doubt. It is not stored.
    pub rewritten: Option<Epoch>,
    pub lineage: Option<Lineage>,
    pub extent: Extent,
    /// The version index covers only the records above this position. A tail from below it scans the
    /// replica.
    pub unindexed: Option<Position>,
    pub size: Size,
    /// Whether the engine has discarded unreadable rows. Reads fail until a read-back has reported that.
    pub damaged: bool,
    /// The collection floor: tombstones up to here are hidden, and deleted in the background.
    pub collected: Option<Position>,
    /// Whether tombstones below the collection floor may still be on disk.
    pub unswept: bool,
    pub running: Running,
    /// Where the copy into this staging replica continues.
    pub cursor: Option<CopyCursor>,
    /// No tombstone of the replica is newer.
    pub newest_tombstone: Option<Position>,
    /// The positions received above the watermark, as ranges of consecutive ones. Each entry maps the
    /// first position of a range to its last sequence number.
    above: BTreeMap<Position, u64>,
}

impl Area {
    pub fn new(slot: Slot, role: Role, attempt: u32, extent: Extent) -> Self {
        let complete = matches!(role, Role::Live);
        Self {
            slot,
            role,
            attempt,
            complete,
            held: None,
            fork: None,
            acknowledged: None,
            settled: Vec::new(),
            rewritten: None,
            lineage: Some(Lineage::default()),
            extent,
            unindexed: None,
            size: Size::default(),
            damaged: false,
            collected: None,
            unswept: false,
            running: Running {
                known: true,
                ..Running::default()
            },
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
    pub fn highest(&self) -> Option<Position> {
        let last = self.above.last_key_value();
        let above = last.map(|(first, last)| Position::new(first.reign, *last));
        self.held.max(above)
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
        if self.held.is_none_or(|held| held.reign < through.reign) {
            self.note_leap(through.reign);
            self.acknowledged.get_or_insert_default();
        }
        self.held = self.held.max(Some(through));
        self.absorb();
    }

    /// Adds a stored record to the replica's size and digest. Returns its hash.
    pub fn count(&mut self, key: &[u8], (version, value): Body<'_>) -> RecordHash {
        let hash = digest::hash_parts(key, version, value);
        self.running.sum.add(hash);
        self.size.add(1, Size::of(key, value));
        hash
    }

    /// Reverses [`Self::count`] for a replaced or deleted record.
    pub fn discount(&mut self, key: &[u8], (version, value): Body<'_>) -> RecordHash {
        let hash = digest::hash_parts(key, version, value);
        self.running.sum.remove(hash);
        self.size.add(-1, Size::of(key, value));
        hash
    }

    /// A position that is `margin` writes before `at`, and not after the last acknowledged one. The replica
    /// is seldom asked for a tail from below it.
    pub fn settled_before(&self, at: Position, margin: u64) -> Position {
        let before = Position::new(at.reign, at.seq.saturating_sub(margin));
        self.acknowledged.map_or(before, |known| known.min(before))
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

/// Whether a record is a tombstone that the collection floor `collected` hides.
pub(super) fn is_collected(collected: Option<Position>, (version, value): Body<'_>) -> bool {
    value.is_none() && Some(version) <= collected
}

/// All replicas on this node, indexed by slot and role.
#[derive(Clone, Debug, Default)]
pub(super) struct Catalog {
    pub summary: Summary,
    /// The writer's catalog and the readers' share each entry until it changes.
    areas: BTreeMap<AreaId, Arc<Area>>,
    by_copy: HashMap<(Slot, Copy), AreaId>,
    staging: HashMap<Slot, SessionId>,
    /// The replicas that await deletion, each with the row key at which that resumes. It is empty until
    /// the engine has dropped what it can.
    pub dropped: BTreeMap<AreaId, Bytes>,
    /// Likewise, the replicas that still have collected tombstones on disk.
    pub unswept: BTreeMap<AreaId, Bytes>,
    /// Rises whenever a replica's metadata may have changed.
    revision: u64,
    /// Computed on first use after a change, so that an idle node's timers cost nothing per replica.
    totals: OnceLock<Totals>,
}

#[derive(Clone, Debug, Default)]
struct Totals {
    live: Size,
    footprint: u64,
    /// The replicas that are damaged or have no known digest.
    unchecked: Vec<AreaId>,
}

impl Catalog {
    fn note_change(&mut self) {
        self.revision += 1;
        self.totals.take();
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    fn totals(&self) -> &Totals {
        self.totals.get_or_init(|| {
            let mut totals = Totals::default();
            for (id, area) in self.areas() {
                if area.role == Role::Live {
                    totals.live.add(1, area.size);
                }
                if area.role != Role::Dropped {
                    totals.footprint += area.size.footprint.max(0) as u64 + AREA_ROW_BYTES;
                }
                if area.damaged || !area.running.known {
                    totals.unchecked.push(id);
                }
            }
            totals
        })
    }

    /// The replicas that are damaged or have no known digest, ordered by ID.
    pub fn unchecked(&self) -> &[AreaId] {
        &self.totals().unchecked
    }

    /// Inserts or replaces a replica's metadata, and updates the indexes.
    pub fn put(&mut self, id: AreaId, area: impl Into<Arc<Area>>) {
        let area: Arc<Area> = area.into();
        self.note_change();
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
            self.dropped.entry(id).or_default();
        }
        self.areas.insert(id, area);
    }

    /// Forgets a replica whose records are all deleted.
    pub fn remove(&mut self, id: AreaId) {
        self.note_change();
        self.areas.remove(&id);
        self.dropped.remove(&id);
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
        self.areas.get(&id).map(Arc::as_ref)
    }

    /// As [`Self::area`], for another catalog.
    pub fn shared_area(&self, id: AreaId) -> Option<Arc<Area>> {
        self.areas.get(&id).cloned()
    }

    pub fn area_mut(&mut self, id: AreaId) -> Option<&mut Area> {
        self.note_change();
        self.areas.get_mut(&id).map(Arc::make_mut)
    }

    /// Every replica's metadata, ordered by ID.
    pub fn areas(&self) -> impl Iterator<Item = (AreaId, &Area)> {
        self.areas.iter().map(|(id, area)| (*id, &**area))
    }

    /// The metadata of a slot's replica.
    pub fn replica(&self, slot: Slot, copy: Copy) -> Option<&Area> {
        self.area(self.find(slot, copy)?)
    }

    /// The replicas that have this role and session, ordered by ID.
    pub fn with_role(&self, role: Role) -> impl Iterator<Item = AreaId> + '_ {
        self.areas
            .iter()
            .filter(move |(_, area)| area.role == role)
            .map(|(id, _)| *id)
    }

    pub fn watermark(&self, slot: Slot, copy: Copy) -> Option<Watermark> {
        let area = self.replica(slot, copy)?;
        Some(Watermark {
            held: area.held,
            pending: area.pending(),
        })
    }

    pub fn is_complete(&self, slot: Slot, copy: Copy) -> bool {
        self.replica(slot, copy).is_some_and(|area| area.complete)
    }

    /// The total size of the live replicas.
    pub fn held(&self) -> Held {
        let size = self.totals().live;
        Held {
            bytes: size.bytes.max(0) as u64,
            keys: size.keys.max(0) as u64,
        }
    }

    /// An upper estimate of the disk space that the replicas need, without dropped ones.
    pub fn footprint(&self) -> u64 {
        self.totals().footprint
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
        let mut holdings = Vec::with_capacity(self.areas.len());
        holdings.extend(self.areas.values().map(Arc::as_ref).filter_map(holding));
        holdings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty(role: Role) -> Area {
        Area::new(Slot(0), role, 1, Extent::new(AreaId(1), Default::default()))
    }

    fn at(reign: u64, seq: u64) -> Position {
        Position::new(Epoch(reign), seq)
    }

    #[test]
    fn every_change_of_a_replica_changes_the_revision_and_the_totals() {
        let (mut catalog, id) = (Catalog::default(), AreaId(1));
        let mut revisions = Vec::new();
        let mut figures = |catalog: &Catalog| {
            revisions.push(catalog.revision());
            (catalog.held().keys, catalog.unchecked().len())
        };
        assert_eq!(figures(&catalog), (0, 0));
        let mut area = empty(Role::Live);
        area.size.keys = 2;
        catalog.put(id, area);
        assert_eq!(figures(&catalog), (2, 0));
        catalog.area_mut(id).unwrap().damaged = true;
        assert_eq!(figures(&catalog), (2, 1));
        catalog.remove(id);
        assert_eq!(figures(&catalog), (0, 0));
        assert!(revisions.is_sorted_by(|earlier, later| earlier < later));
    }

    #[test]
    fn watermark_stops_at_a_gap_and_advances_when_it_is_filled() {
        let mut area = empty(Role::Live);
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
        let mut area = empty(Role::Live);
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
        let mut area = empty(Role::Staging(SessionId(1)));
        area.took(at(1, 1));
        assert_eq!((area.held, area.pending()), (None, true));
        area.took_through(at(1, 4));
        assert_eq!((area.held, area.pending()), (Some(at(1, 4)), false));
    }

    #[test]
    fn scattered_positions_take_bounded_memory_and_never_move_the_watermark_too_far() {
        let mut area = empty(Role::Staging(SessionId(1)));
        (1..=5_000).for_each(|seq| area.took(at(1, 2 * seq)));
        assert_eq!(
            (area.above.len(), area.highest()),
            (MAX_RANGES_ABOVE, Some(at(1, 10_000)))
        );
        area.took_through(at(1, 101));
        assert_eq!((area.held, area.pending()), (Some(at(1, 101)), true));
        area.took_through(at(1, 9_999));
        assert_eq!((area.held, area.pending()), (Some(at(1, 10_000)), false));
    }

    #[test]
    fn duplicate_and_reordered_writes_give_the_same_watermark() {
        let mut area = empty(Role::Live);
        area.took_through(at(1, 0));
        for seq in [5, 3, 5, 2, 2, 4, 1] {
            area.took(at(1, seq));
        }
        assert_eq!((area.held, area.pending()), (Some(at(1, 5)), false));
    }
}
