//! The one path by which records enter a replica: writes, tails, repairs, copies and restores.

use annulus_agent::store::{Record, StoreError};
use annulus_ring::{Epoch, Position, Slot};

use super::{Batch, Fault};
use crate::store::{
    catalog::{Area, AreaId, Role},
    doubt::just_before,
    rows,
};

/// Where records come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// This node has given out their positions, in order.
    Own,
    /// The owner of this term has sent them, and counts this replica toward their quorum.
    Owner(Epoch),
    /// A replica that has sealed `term` has supplied them. Those up to `acknowledged` are settled.
    Sealed {
        term: Epoch,
        acknowledged: Option<Position>,
    },
    /// A copy or a repair has supplied them.
    Fetched,
    /// The replica held them in an older format, and its metadata already describes them.
    Converted,
}

/// A write was refused, because its position already stands for another one.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node has a different record at position {version} of slot {slot}: the sender's data \
     directory is older than what it acknowledged"
)]
pub(crate) struct PositionTaken {
    pub slot: Slot,
    pub version: Position,
}

impl PositionTaken {
    pub(crate) fn is_cause_of(error: &StoreError) -> bool {
        matches!(error, StoreError::Backend { source, .. } if source.is::<Self>())
    }
}

impl From<PositionTaken> for StoreError {
    fn from(taken: PositionTaken) -> Self {
        Self::Backend {
            doing: "store a write",
            source: taken.into(),
        }
    }
}

impl Area {
    pub fn not_in_term(&self, term: Epoch) -> Fault {
        Fault::Refused(StoreError::NotThere {
            slot: self.slot,
            asked: Position::new(term, 0),
            held: self.held,
        })
    }

    fn position_taken(&self, version: Position) -> Fault {
        let slot = self.slot;
        Fault::Refused(PositionTaken { slot, version }.into())
    }

    /// Notes whether a record is in doubt. `is_new` is false if the replica had it, or a newer one.
    fn note_arrival(&mut self, version: Position, origin: Origin, is_new: bool) {
        if let Origin::Sealed { term, acknowledged } = origin
            && Some(version) <= acknowledged
            && self.lineage_trusts(version, term)
        {
            self.note_settled(version);
        } else if is_new && origin != Origin::Converted {
            self.note_unsettled(version);
            self.note_revival(version, matches!(origin, Origin::Sealed { .. }));
        }
    }
}

impl Batch<'_> {
    /// Stores records. A key's newest version wins. Those up to `old` are left out of the version index.
    pub fn take_in(
        &mut self,
        id: AreaId,
        records: &[Record],
        origin: Origin,
        old: Option<Position>,
    ) -> Result<(), Fault> {
        self.admit(id, records, origin)?;
        let is_live = self.touch(id).role == Role::Live;
        let versions = records.iter().map(|record| Some(record.version));
        let unindexed = versions.filter(|version| *version <= old).max().flatten();
        let are_new = old.is_some() && self.engine_lacks(id, records)?;
        for record in records {
            let version = record.version;
            let is_old = Some(version) <= old;
            let delta = self.store_row_if(id, record, are_new)?;
            if delta.is_some() && !is_old {
                self.index(id, version, &record.key);
            }
            let area = self.touch(id);
            area.note_arrival(version, origin, delta.is_some());
            // Old positions are scattered, and only the highest matters before the copy ends.
            if !is_old || Some(version) == unindexed {
                area.took(version);
            }
            if is_old {
                area.unindexed = area.unindexed.max(Some(version));
            }
            if is_live {
                let touched = self.touched.get_mut(&id).expect("touched above");
                touched.deltas.push((version, delta.unwrap_or_default()));
            }
        }
        Ok(())
    }

    /// Refuses records from a term that the replica has left, and writes whose positions are taken.
    fn admit(&mut self, id: AreaId, records: &[Record], origin: Origin) -> Result<(), Fault> {
        let area = self.touch(id);
        match origin {
            Origin::Own => self.take_positions(id, records),
            Origin::Owner(term) | Origin::Sealed { term, .. }
                if area.held.is_some_and(|held| held.reign > term) =>
            {
                Err(area.not_in_term(term))
            }
            Origin::Owner(term) => records
                .iter()
                .filter(|record| record.version.reign == term)
                .try_for_each(|record| self.check_position(id, record)),
            Origin::Sealed { .. } | Origin::Fetched | Origin::Converted => Ok(()),
        }
    }

    /// Moves an owner's watermark over the positions of its writes, even if storing them then fails. The owner
    /// therefore has no gap, and its watermark is the last position that it has given out.
    fn take_positions(&mut self, id: AreaId, records: &[Record]) -> Result<(), Fault> {
        let Some(first) = records.first().map(|record| record.version) else {
            return Ok(());
        };
        let area = self.touch(id);
        if !area.is_in_term(first.reign) {
            return Err(area.not_in_term(first.reign));
        }
        if Some(first) <= area.held {
            return Err(area.position_taken(first));
        }
        self.jump(id, just_before(first));
        let area = self.touch(id);
        records.iter().for_each(|record| area.took(record.version));
        Ok(())
    }

    /// Fails if the replica holds a different record at the position of `record`.
    fn check_position(&mut self, id: AreaId, record: &Record) -> Result<(), Fault> {
        let version = record.version;
        let area = self.touch(id);
        if Some(version) > area.highest() {
            return Ok(());
        }
        let row_key = area.extent.record_key(&record.key);
        let mut differs = false;
        if let Some(row) = self.row(id, &row_key)? {
            let held = rows::parse_row(&row_key, &row).ok_or_else(|| self.damaged(id))?;
            differs = held.0 == version && held.1 != record.value.as_deref();
        }
        let index_key = rows::version_key(id, version);
        if let Some(row) = self.row(id, &index_key)? {
            let (_, key) = rows::parse_version(&index_key, &row).ok_or_else(|| self.damaged(id))?;
            differs |= key != record.key;
        }
        if differs {
            return Err(self.touch(id).position_taken(version));
        }
        Ok(())
    }
}
