//! The on-disk format: four redb tables and the encoding of their rows.
//!
//! ```text
//!   records   (area, key)        -> term, seq, tombstone?, value
//!   versions  (area, term, seq)  -> key          for tails; superseded rows are removed
//!   areas     area               -> slot, role, watermark, complete, acknowledged, collection floor,
//!                                   running digest, copy cursor
//!   meta      name               -> number
//! ```
//!
//! Records that came through a repartition may share a version, so `versions` may lack them. They
//! are older than every watermark of their area, so no tail needs them.
//!
//! Numbers are big-endian, so that the order of bytes is the order of areas and positions.

use annulus_agent::{
    digest::Sum,
    store::{CopyCursor, Held, Record},
};
use annulus_ring::{Epoch, Position, SessionId, Slot};
use bytes::Bytes;
use redb::TableDefinition;

use super::{
    catalog::{Area, AreaId, Role},
    running::Running,
};

/// The newest record of each key in each replica.
pub(super) const RECORDS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("records");
/// An index from position to key, used to read a replica's tail.
pub(super) const VERSIONS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("versions");
/// The catalog: one row of metadata per replica.
pub(super) const AREAS: TableDefinition<u64, &[u8]> = TableDefinition::new("areas");
/// The format version, the next area ID and the number of slot bits.
pub(super) const META: TableDefinition<&str, u64> = TableDefinition::new("meta");

/// The file's format version. Increase it when the meaning of a row's bytes changes.
pub(super) const FORMAT: u64 = 1;
pub(super) const FORMAT_KEY: &str = "format";
pub(super) const NEXT_AREA_KEY: &str = "next_area";
/// The key for log2 of the slot count after the last split. Absent if the slots were never split.
pub(super) const SLOT_BITS_KEY: &str = "slot_bits";

const PUT: u8 = 0;
const TOMBSTONE: u8 = 1;
/// The length of a catalog row written before the `fork` field was added.
const FORKLESS_ROW_BYTES: usize = 52;
/// The length of a catalog row without the replica's size.
const UNCOUNTED_ROW_BYTES: usize = 69;
/// The length of a catalog row without a collection floor.
const UNCOLLECTED_ROW_BYTES: usize = 85;
/// The length of a catalog row without a running digest.
const UNDIGESTED_ROW_BYTES: usize = 103;
/// The placeholder for an unknown size in a catalog row.
const UNCOUNTED: Held = Held {
    bytes: u64::MAX,
    keys: u64::MAX,
};
/// A record row's header: ownership term (8 bytes), sequence number (8) and tombstone flag (1).
const ROW_HEADER_BYTES: usize = 17;

/// Encodes a key of the record table.
pub(super) fn record_key(area: AreaId, key: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(8 + key.len());
    row.extend_from_slice(&area.0.to_be_bytes());
    row.extend_from_slice(key);
    row
}

/// Encodes a key of the version index.
pub(super) fn version_key(area: AreaId, at: Position) -> [u8; 24] {
    let mut row = [0; 24];
    row[..8].copy_from_slice(&area.0.to_be_bytes());
    row[8..16].copy_from_slice(&at.reign.0.to_be_bytes());
    row[16..].copy_from_slice(&at.seq.to_be_bytes());
    row
}

/// The key at which to start scanning the version index for positions above `from`.
pub(super) fn first_version_above(area: AreaId, from: Option<Position>) -> Vec<u8> {
    match from {
        Some(from) => version_key(area, Position::new(from.reign, from.seq + 1)).to_vec(),
        None => area_bounds(area).0.to_vec(),
    }
}

/// The half-open range of row keys that belong to one replica.
pub(super) fn area_bounds(area: AreaId) -> ([u8; 8], [u8; 8]) {
    (area.0.to_be_bytes(), (area.0 + 1).to_be_bytes())
}

/// Encodes a record's version and value.
pub(super) fn record_row(record: &Record) -> Vec<u8> {
    let value = record.value.as_deref().unwrap_or_default();
    let mut row = Vec::with_capacity(ROW_HEADER_BYTES + value.len());
    row.extend_from_slice(&record.version.reign.0.to_be_bytes());
    row.extend_from_slice(&record.version.seq.to_be_bytes());
    row.push(if record.value.is_some() {
        PUT
    } else {
        TOMBSTONE
    });
    row.extend_from_slice(value);
    row
}

/// Decodes a record row into its version and value. `None` if it is malformed.
pub(super) fn parse_row(row: &[u8]) -> Option<(Position, Option<&[u8]>)> {
    let (header, value) = row.split_at_checked(ROW_HEADER_BYTES)?;
    let version = Position::new(Epoch(be64(header, 0)?), be64(header, 8)?);
    match (header[16], value.is_empty()) {
        (PUT, _) => Some((version, Some(value))),
        (TOMBSTONE, true) => Some((version, None)),
        _ => None,
    }
}

/// Decodes a record from its row key and row. `None` if either is malformed.
pub(super) fn parse_record(row_key: &[u8], row: &[u8]) -> Option<Record> {
    let (version, value) = parse_row(row)?;
    Some(Record {
        key: Bytes::copy_from_slice(row_key.get(8..)?),
        version,
        value: value.map(Bytes::copy_from_slice),
    })
}

/// Decodes the position in a key of the version index.
pub(super) fn parse_version_key(row_key: &[u8]) -> Option<Position> {
    Some(Position::new(Epoch(be64(row_key, 8)?), be64(row_key, 16)?))
}

fn be64(bytes: &[u8], at: usize) -> Option<u64> {
    let part = bytes.get(at..at + 8)?;
    Some(u64::from_be_bytes(part.try_into().ok()?))
}

fn push_position(row: &mut Vec<u8>, position: Option<Position>) {
    row.push(u8::from(position.is_some()));
    let position = position.unwrap_or_default();
    row.extend_from_slice(&position.reign.0.to_be_bytes());
    row.extend_from_slice(&position.seq.to_be_bytes());
}

fn parse_position(row: &[u8], at: usize) -> Option<Option<Position>> {
    let position = Position::new(Epoch(be64(row, at + 1)?), be64(row, at + 9)?);
    match row.get(at)? {
        0 => Some(None),
        1 => Some(Some(position)),
        _ => None,
    }
}

/// Encodes a catalog row. The fields and their lengths in bytes are: slot 4, role 1, session 8, attempt
/// 4, complete 1, watermark 17, acknowledged 17 and fork 17, bytes 8, keys 8, floor 17, unswept 1,
/// the running digest's basis 8, sum 32 and count 8, and the cursor's cut 17 followed by its bytes.
///
/// Released versions ignore the fields after `unswept`, and drop them when they change the replica.
pub(super) fn area_row(area: &Area) -> Vec<u8> {
    let (role, session) = match area.role {
        Role::Live => (0, 0),
        Role::Staging(session) => (1, session.0),
        Role::Retained(session) => (2, session.0),
        Role::Dropped => (3, 0),
    };
    let mut row = Vec::with_capacity(2 * UNDIGESTED_ROW_BYTES);
    row.extend_from_slice(&area.slot.0.to_be_bytes());
    row.push(role);
    row.extend_from_slice(&u64::to_be_bytes(session));
    row.extend_from_slice(&area.attempt.to_be_bytes());
    row.push(u8::from(area.complete));
    push_position(&mut row, area.held);
    push_position(&mut row, area.acknowledged);
    push_position(&mut row, area.fork);
    let size = area.size.unwrap_or(UNCOUNTED);
    row.extend_from_slice(&size.bytes.to_be_bytes());
    row.extend_from_slice(&size.keys.to_be_bytes());
    push_position(&mut row, area.collected);
    row.push(u8::from(area.unswept));
    row.extend_from_slice(&area.running.basis.to_be_bytes());
    row.extend_from_slice(&area.running.sum.to_bytes());
    row.extend_from_slice(&area.running.sum.records.to_be_bytes());
    push_position(&mut row, area.cursor.as_ref().map(|cursor| cursor.cut));
    row.extend(area.cursor.iter().flat_map(|cursor| &cursor.after));
    row
}

/// Decodes a catalog row, leaving the in-memory fields empty. `None` if it is malformed.
pub(super) fn parse_area(row: &[u8]) -> Option<Area> {
    let be32 = |at: usize| Some(u32::from_be_bytes(row.get(at..at + 4)?.try_into().ok()?));
    let session = SessionId(be64(row, 5)?);
    let role = match row.get(4)? {
        0 => Role::Live,
        1 => Role::Staging(session),
        2 => Role::Retained(session),
        3 => Role::Dropped,
        _ => return None,
    };
    let mut area = Area::new(Slot(be32(0)?), role, be32(13)?);
    area.complete = *row.get(17)? != 0;
    area.held = parse_position(row, 18)?;
    area.acknowledged = parse_position(row, 35)?;
    if row.len() > FORKLESS_ROW_BYTES {
        area.fork = parse_position(row, FORKLESS_ROW_BYTES)?;
    }
    area.size = if row.len() > UNCOUNTED_ROW_BYTES {
        Some(Held {
            bytes: be64(row, UNCOUNTED_ROW_BYTES)?,
            keys: be64(row, UNCOUNTED_ROW_BYTES + 8)?,
        })
    } else {
        None
    };
    if row.len() > UNCOLLECTED_ROW_BYTES {
        area.size = area.size.filter(|size| *size != UNCOUNTED);
        area.collected = parse_position(row, UNCOLLECTED_ROW_BYTES)?;
        area.unswept = *row.get(UNCOLLECTED_ROW_BYTES + 17)? != 0;
    }
    area.running = Running::default();
    if let Some(rest) = row
        .get(UNDIGESTED_ROW_BYTES..)
        .filter(|rest| !rest.is_empty())
    {
        area.running = Running {
            basis: be64(rest, 0)?,
            sum: Sum::from_bytes(rest.get(8..40)?.try_into().ok()?, be64(rest, 40)?),
        };
        let after = Bytes::copy_from_slice(rest.get(65..)?);
        area.cursor = parse_position(rest, 48)?.map(|cut| CopyCursor { cut, after });
    }
    Some(area)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_round_trip_through_their_disk_encoding() {
        let at = Position::new(Epoch(3), 9);
        for value in [None, Some(Bytes::new()), Some(Bytes::from_static(b"v"))] {
            let record = Record {
                key: Bytes::from_static(b"k"),
                version: at,
                value,
            };
            let key = record_key(AreaId(7), &record.key);
            assert_eq!(parse_record(&key, &record_row(&record)), Some(record));
        }
        let mut area = Area::new(Slot(5), Role::Staging(SessionId(4)), 2);
        area.held = Some(at);
        area.complete = true;
        area.fork = Some(Position::new(Epoch(2), 7));
        area.size = Some(Held { bytes: 7, keys: 2 });
        let back = parse_area(&area_row(&area)).unwrap();
        assert_eq!(area_row(&back), area_row(&area));
        assert_eq!(
            (back.slot, back.role, back.held, back.fork),
            (area.slot, area.role, area.held, area.fork)
        );
        assert_eq!(back.size, area.size);
        area.size = None;
        let back = parse_area(&area_row(&area)).unwrap();
        assert_eq!(back.size, None, "a row of before this was counted");
        (area.collected, area.unswept) = (Some(at), true);
        let back = parse_area(&area_row(&area)).unwrap();
        assert_eq!(
            (back.size, back.collected, back.unswept),
            (None, Some(at), true)
        );
        area.running
            .sum
            .add(annulus_agent::digest::hash_parts(b"k", at, None));
        area.cursor = Some(CopyCursor {
            cut: at,
            after: "key".into(),
        });
        let back = parse_area(&area_row(&area)).unwrap();
        assert_eq!((back.running, &back.cursor), (area.running, &area.cursor));
        let released = parse_area(&area_row(&area)[..UNDIGESTED_ROW_BYTES]).unwrap();
        assert_eq!((released.running.basis, released.cursor), (0, None));
        let before_forks = parse_area(&area_row(&area)[..52]).unwrap();
        assert_eq!((before_forks.held, before_forks.fork), (area.held, None));
        assert_eq!(parse_version_key(&version_key(AreaId(1), at)), Some(at));
    }

    #[test]
    fn damaged_rows_are_refused() {
        assert_eq!(parse_row(&[0; 16]), None);
        assert_eq!(parse_row(&[9; 17]), None);
        assert!(parse_area(&[0; 20]).is_none());
        assert!(parse_area(&[9; 52]).is_none());
    }
}
