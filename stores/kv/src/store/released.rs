//! Format 1 of a data directory: four tables in the redb file `kv.redb`. Only the conversions use it.
//!
//! ```text
//!   records   (area, key)        -> term, seq, tombstone?, value
//!   versions  (area, term, seq)  -> key
//!   areas     area               -> slot, role, watermark, ...
//!   meta      name               -> number
//! ```

use std::{collections::BTreeMap, path::Path};

use annulus_agent::{
    digest::{self, Sum},
    store::KeyHash,
};
use annulus_ring::Slot;
use redb::{Database, DatabaseError, ReadableDatabase, ReadableTable, TableDefinition};

use super::{
    catalog::{Area, AreaId, is_collected},
    progress::Progress,
    rows::{self, Body, Extent},
};

pub(super) const RECORDS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("records");
#[cfg(any(test, feature = "conformance"))]
pub(super) const VERSIONS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("versions");
pub(super) const AREAS: TableDefinition<u64, &[u8]> = TableDefinition::new("areas");
pub(super) const META: TableDefinition<&str, u64> = TableDefinition::new("meta");

pub(super) const FORMAT: u64 = 1;
pub(super) const FORMAT_KEY: &str = "format";
#[cfg(any(test, feature = "conformance"))]
pub(super) const NEXT_AREA_KEY: &str = "next_area";
/// Log2 of the slot count after the last split. Absent if the slots were never split.
pub(super) const SLOT_BITS_KEY: &str = "slot_bits";

/// Where the fields start that earlier catalog rows lack.
const FORK_OFFSET: usize = 52;
const FLOOR_OFFSET: usize = 85;
const CACHE_BYTES: usize = 32 << 20;

/// Opens or creates a file. After a crash, this reads all of it.
pub(super) fn open(path: &Path) -> Result<Database, DatabaseError> {
    Database::builder().set_cache_size(CACHE_BYTES).create(path)
}

pub(super) fn invalid(what: &str) -> redb::Error {
    redb::Error::Corrupted(format!("{what} is invalid"))
}

/// The key of a record, or of a version's row in the index.
pub(super) fn row_key(id: AreaId, rest: &[u8]) -> Vec<u8> {
    [&id.0.to_be_bytes(), rest].concat()
}

/// A row of the record table: its replica, key, version and value.
pub(super) fn parse_record<'a>(
    row_key: &'a [u8],
    row: &'a [u8],
) -> Result<(AreaId, &'a [u8], Body<'a>), redb::Error> {
    let parts = row_key.split_first_chunk().zip(rows::parse_body(row));
    let ((id, key), body) = parts.ok_or_else(|| invalid("a record"))?;
    Ok((AreaId(u64::from_be_bytes(*id)), key, body))
}

/// Encodes a catalog row. The fields and their lengths in bytes are: slot 4, role 1, session 8, attempt 4,
/// complete 1, watermark 17, acknowledged 17, fork 17, bytes 8, keys 8, collection floor 17 and unswept 1.
#[cfg(any(test, feature = "conformance"))]
pub(super) fn area_row(area: &Area) -> Vec<u8> {
    let position = |at: Option<annulus_ring::Position>| {
        let bytes = rows::position_bytes(at.unwrap_or_default());
        [&[u8::from(at.is_some())][..], &bytes].concat()
    };
    let (role, session) = rows::role_code(area.role);
    let fields: [&[u8]; 12] = [
        &area.slot.0.to_be_bytes(),
        &[role],
        &session.to_be_bytes(),
        &area.attempt.to_be_bytes(),
        &[area.complete.into()],
        &position(area.held),
        &position(area.acknowledged),
        &position(area.fork),
        &area.size.bytes.to_be_bytes(),
        &area.size.keys.to_be_bytes(),
        &position(area.collected),
        &[area.unswept.into()],
    ];
    fields.concat()
}

/// Decodes a catalog row as a replica without records. `None` if it is malformed.
pub(super) fn parse_area(id: AreaId, row: &[u8], order: KeyHash) -> Option<Area> {
    let be32 = |at: usize| Some(u32::from_be_bytes(*row.get(at..)?.first_chunk()?));
    let position = |at: usize| match row.get(at..)? {
        [0, rest @ ..] => rows::position(rest).map(|_| None),
        [1, rest @ ..] => rows::position(rest).map(Some),
        _ => None,
    };
    let added = |at: usize| {
        if row.len() > at {
            position(at)
        } else {
            Some(None)
        }
    };
    let session = u64::from_be_bytes(*row.get(5..)?.first_chunk()?);
    let role = rows::parse_role(row[4].into(), session)?;
    let mut area = Area::new(Slot(be32(0)?), role, be32(13)?, Extent::new(id, order));
    area.complete = *row.get(17)? != 0;
    (area.held, area.acknowledged) = (position(18)?, position(35)?);
    (area.fork, area.collected) = (added(FORK_OFFSET)?, added(FLOOR_OFFSET)?);
    Some(area)
}

/// The sum over the visible records of each of `areas`.
pub(super) fn sums(
    database: &Database,
    areas: &BTreeMap<AreaId, Area>,
    progress: &mut Progress,
) -> Result<BTreeMap<AreaId, Sum>, redb::Error> {
    let mut sums = BTreeMap::from_iter(areas.keys().map(|id| (*id, Sum::new())));
    for row in database.begin_read()?.open_table(RECORDS)?.iter()? {
        let (row_key, row) = row?;
        let (id, key, body) = parse_record(row_key.value(), row.value())?;
        if let Some((area, sum)) = areas.get(&id).zip(sums.get_mut(&id))
            && !is_collected(area.collected, body)
        {
            sum.add(digest::hash_parts(key, body.0, body.1));
        }
        progress.advance(1);
    }
    Ok(sums)
}
