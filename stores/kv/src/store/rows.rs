//! The rows that the store keeps in its engine: format 2 of a data directory.
//!
//! ```text
//!   0                          -> counters                    the summary
//!   1 area                     -> slot, role, watermark, ...  the catalog
//!   2 family hash key          -> term, seq, value            each key's newest record
//!   3 family hash key          -> term, seq                   an index of the tombstones
//!   4 area term seq            -> key                         an index of recent versions, for tails
//!   5 basis start              -> rows, end                   ranges of records without a value
//! ```
//!
//! A replica's records are a range of hashes within a *family*. The halves of a split slot share their
//! family, so a split moves no record.
//!
//! Numbers in keys are big-endian, so that they sort in order. Every value ends in a checksum of the row.

use std::ops::Range;

use annulus_agent::{
    digest::Sum,
    store::{CopyCursor, KeyHash, Record},
};
use annulus_proto::v1;
use annulus_ring::{Epoch, Position, SessionId, Slot};
use bytes::Bytes;
use prost::Message;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    catalog::{Area, AreaId, Role, Running, Size},
    lineage::{Leap, Lineage},
};

pub(super) const SUMMARY_KEY: &[u8] = &[0];
const AREA: u8 = 1;
const RECORD: u8 = 2;
const TOMBSTONE: u8 = 3;
const VERSION: u8 = 4;
const DEAD: u8 = 5;
/// The keys of all replicas' records.
pub(super) const RECORDS: Range<&[u8]> = &[RECORD]..&[TOMBSTONE];
/// The keys of the stored [dead ranges](super::dead).
pub(super) const DEAD_RANGES: Range<&[u8]> = &[DEAD]..&[DEAD + 1];
/// The keys of the catalog.
pub(super) const AREAS: Range<&[u8]> = &[AREA]..&[RECORD];

/// The bytes before the client's key in the key of a record or tombstone.
const PREFIX_BYTES: usize = 17;
const CHECKSUM_BYTES: usize = 4;

fn checksum(key: &[u8], body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64_with_seed(body, xxh3_64(key)) as u32).to_be_bytes()
}

/// Joins `parts` to the value of the row `key`.
pub(super) fn seal(key: &[u8], parts: &[&[u8]]) -> Bytes {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut row = Vec::with_capacity(length + CHECKSUM_BYTES);
    parts.iter().for_each(|part| row.extend_from_slice(part));
    row.extend(checksum(key, &row));
    row.into()
}

/// A value without its checksum. `None` if the row is damaged, as for all decoding in this module.
pub(super) fn unseal<'a>(key: &[u8], row: &'a [u8]) -> Option<&'a [u8]> {
    let (body, stored) = row.split_last_chunk()?;
    (checksum(key, body) == *stored).then_some(body)
}

/// Where a replica's records are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub family: u64,
    /// The hash that orders the family. Only a split needs it to be the ring's.
    pub order: KeyHash,
    /// The lowest and the highest hash. There are no rows if `first` is higher.
    pub first: u64,
    pub last: u64,
}

impl Extent {
    /// A whole family, which is numbered like the replica that it is created for.
    pub fn new(id: AreaId, order: KeyHash) -> Self {
        Self {
            family: id.0,
            order,
            first: 0,
            last: u64::MAX,
        }
    }

    /// The part that lies in `slot`, one of 2^`bits`.
    pub fn within(self, slot: Slot, bits: u8) -> Self {
        let first = u64::from(slot.0) << (64 - bits);
        Self {
            first: self.first.max(first),
            last: self.last.min(first | u64::MAX >> bits),
            ..self
        }
    }

    pub fn emptied(self) -> Self {
        Self {
            first: 1,
            last: 0,
            ..self
        }
    }

    fn prefix(&self, hash: u64) -> u128 {
        u128::from(self.family) << 64 | u128::from(hash)
    }

    fn range(&self, table: u8) -> Range<Bytes> {
        let bound = |prefix: u128| [&[table][..], &prefix.to_be_bytes()].concat().into();
        bound(self.prefix(self.first))..bound(self.prefix(self.last) + 1)
    }

    pub fn records(&self) -> Range<Bytes> {
        self.range(RECORD)
    }

    pub fn tombstones(&self) -> Range<Bytes> {
        self.range(TOMBSTONE)
    }

    pub fn record_key(&self, key: &[u8]) -> Bytes {
        let prefix = self.prefix(self.order.hash(key)).to_be_bytes();
        [&[RECORD][..], &prefix, key].concat().into()
    }

    /// Tells this order of rows from others.
    pub fn order_id(&self) -> [u8; 8] {
        self.order.hash(b"order {of} rows").to_be_bytes()
    }
}

/// The key in the tombstone index for the key of a record.
pub(super) fn tombstone_key(record_key: &[u8]) -> Bytes {
    [&[TOMBSTONE], &record_key[1..]].concat().into()
}

/// The client's key in the key of a record or tombstone.
pub(super) fn client_key(row_key: &[u8]) -> &[u8] {
    row_key.get(PREFIX_BYTES..).unwrap_or_default()
}

pub(super) fn position_bytes(at: Position) -> [u8; 16] {
    (u128::from(at.reign.0) << 64 | u128::from(at.seq)).to_be_bytes()
}

pub(super) fn position(bytes: &[u8]) -> Option<Position> {
    let number = u128::from_be_bytes(*bytes.first_chunk()?);
    Some(Position::new(Epoch((number >> 64) as u64), number as u64))
}

/// Encodes a record without its key. Format 1 has the same body.
pub(super) fn record_parts(record: &Record) -> ([u8; 17], &[u8]) {
    let mut header = [u8::from(record.value.is_none()); 17];
    header[..16].copy_from_slice(&position_bytes(record.version));
    (header, record.value.as_deref().unwrap_or_default())
}

/// A record's version and value.
pub(super) type Body<'a> = (Position, Option<&'a [u8]>);

pub(super) fn parse_body(body: &[u8]) -> Option<Body<'_>> {
    match body.get(16..)? {
        [0, value @ ..] => Some((position(body)?, Some(value))),
        [1] => Some((position(body)?, None)),
        _ => None,
    }
}

pub(super) fn parse_row<'a>(row_key: &[u8], row: &'a [u8]) -> Option<Body<'a>> {
    parse_body(unseal(row_key, row)?)
}

/// Whether an entry of the records' table is a tombstone, of the store or of the engine.
pub(super) fn is_dead(row_key: &[u8], row: Option<&[u8]>) -> bool {
    // The length spares a value its checksum.
    let is_tombstone = |row: &[u8]| {
        row.len() == 17 + CHECKSUM_BYTES && matches!(parse_row(row_key, row), Some((_, None)))
    };
    row.is_none_or(is_tombstone)
}

pub(super) fn record(key: &[u8], (version, value): Body<'_>) -> Record {
    Record {
        key: Bytes::copy_from_slice(key),
        version,
        value: value.map(Bytes::copy_from_slice),
    }
}

pub(super) fn parse_record(row_key: &[u8], row: &[u8]) -> Option<Record> {
    Some(record(client_key(row_key), parse_row(row_key, row)?))
}

pub(super) fn parse_tombstone(row_key: &[u8], row: &[u8]) -> Option<Position> {
    position(unseal(row_key, row)?)
}

fn numbered(table: u8, id: u64, rest: &[u8]) -> Bytes {
    [&[table][..], &id.to_be_bytes(), rest].concat().into()
}

pub(super) fn version_key(id: AreaId, at: Position) -> Bytes {
    numbered(VERSION, id.0, &position_bytes(at))
}

/// The rows of a replica's version index above `from`.
pub(super) fn versions_above(id: AreaId, from: Option<Position>) -> Range<Bytes> {
    let first = match from {
        Some(from) => version_key(id, Position::new(from.reign, from.seq + 1)),
        None => numbered(VERSION, id.0, &[]),
    };
    first..numbered(VERSION, id.0 + 1, &[])
}

/// A row of the version index: the position, and the key that was written at it.
pub(super) fn parse_version(row_key: &[u8], row: &[u8]) -> Option<(Position, Bytes)> {
    let key = Bytes::copy_from_slice(unseal(row_key, row)?);
    Some((position(row_key.get(9..)?)?, key))
}

/// All rows of a replica but its catalog row, in ascending order.
pub(super) fn ranges(id: AreaId, area: &Area) -> impl Iterator<Item = Range<Bytes>> + use<> {
    let (records, tombstones) = (area.extent.records(), area.extent.tombstones());
    let all = [records, tombstones, versions_above(id, None)];
    all.into_iter().filter(|range| !range.is_empty())
}

pub(super) fn dead_key(basis: u64, start: &[u8]) -> Bytes {
    numbered(DEAD, basis, start)
}

pub(super) fn dead_row(key: &[u8], rows: u64, end: &[u8]) -> Bytes {
    seal(key, &[&rows.to_be_bytes(), end])
}

/// A dead range and the number of its rows, if it was stored under `basis`.
pub(super) fn parse_dead(basis: u64, key: &[u8], row: &[u8]) -> Option<(Range<Bytes>, u64)> {
    let start = key.strip_prefix(&dead_key(basis, &[])[..])?;
    let (rows, end) = unseal(key, row)?.split_first_chunk()?;
    let range = Bytes::copy_from_slice(start)..Bytes::copy_from_slice(end);
    Some((range, u64::from_be_bytes(*rows)))
}

pub(super) fn area_key(id: AreaId) -> Bytes {
    numbered(AREA, id.0, &[])
}

/// The counters of the whole store. Every commit writes them.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Summary {
    #[prost(uint64, tag = "1")]
    pub commits: u64,
    /// The highest area ID that was ever used.
    #[prost(uint64, tag = "2")]
    pub last_area: u64,
    /// Log2 of the slot count after the last split, or 0.
    #[prost(uint32, tag = "3")]
    pub slot_bits: u32,
    /// Set while a conversion in either direction runs. A file of format 1 then takes precedence.
    #[prost(message, optional, tag = "4")]
    pub conversion: Option<Conversion>,
    /// Only the dead ranges that were stored under this number are valid, and none under 0. A release that does not
    /// maintain them drops the number with its first commit.
    #[prost(uint64, tag = "5")]
    pub dead_basis: u64,
}

/// How far the conversion from format 1 has come.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Conversion {
    /// Tells the source's state from a later one.
    #[prost(uint64, tag = "1")]
    pub source: u64,
    /// The source's row key at which it continues.
    #[prost(bytes = "bytes", tag = "2")]
    pub next: Bytes,
    #[prost(uint64, tag = "3")]
    pub rows: u64,
}

impl Summary {
    pub fn row(&self) -> Bytes {
        seal(SUMMARY_KEY, &[&self.encode_to_vec()])
    }

    pub fn parse(row: &[u8]) -> Option<Self> {
        Self::decode(unseal(SUMMARY_KEY, row)?).ok()
    }
}

/// The stored fields of an [`Area`].
#[derive(Clone, PartialEq, Message)]
struct AreaRow {
    #[prost(uint32, tag = "1")]
    slot: u32,
    #[prost(uint32, tag = "2")]
    role: u32,
    #[prost(uint64, tag = "3")]
    session: u64,
    #[prost(uint32, tag = "4")]
    attempt: u32,
    #[prost(bool, tag = "5")]
    complete: bool,
    #[prost(message, optional, tag = "6")]
    held: Option<v1::Position>,
    #[prost(message, optional, tag = "7")]
    acknowledged: Option<v1::Position>,
    #[prost(message, optional, tag = "8")]
    fork: Option<v1::Position>,
    #[prost(message, optional, tag = "9")]
    collected: Option<v1::Position>,
    #[prost(message, optional, tag = "10")]
    newest_tombstone: Option<v1::Position>,
    #[prost(message, optional, tag = "11")]
    unindexed: Option<v1::Position>,
    #[prost(bool, tag = "12")]
    pending: bool,
    #[prost(bool, tag = "13")]
    unswept: bool,
    #[prost(bool, tag = "14")]
    damaged: bool,
    #[prost(sint64, tag = "15")]
    bytes: i64,
    #[prost(sint64, tag = "16")]
    keys: i64,
    #[prost(sint64, tag = "17")]
    footprint: i64,
    #[prost(bytes = "vec", tag = "18")]
    digest: Vec<u8>,
    #[prost(uint64, tag = "19")]
    records: u64,
    #[prost(uint64, tag = "20")]
    basis: u64,
    #[prost(bool, tag = "21")]
    known: bool,
    #[prost(uint64, tag = "22")]
    family: u64,
    #[prost(string, tag = "23")]
    hash: String,
    #[prost(uint64, tag = "24")]
    seed: u64,
    #[prost(bool, tag = "25")]
    tags: bool,
    #[prost(uint64, tag = "26")]
    first: u64,
    #[prost(uint64, tag = "27")]
    last: u64,
    #[prost(message, optional, tag = "28")]
    cursor_cut: Option<v1::Position>,
    #[prost(bytes = "bytes", tag = "29")]
    cursor_after: Bytes,
    #[prost(message, optional, tag = "30")]
    lowest_revived: Option<v1::Position>,
    #[prost(message, optional, tag = "31")]
    highest_revived: Option<v1::Position>,
    #[prost(message, repeated, tag = "32")]
    leaps: Vec<LeapRow>,
    #[prost(bool, tag = "33")]
    revived_in_failover: bool,
    #[prost(message, repeated, tag = "34")]
    settled: Vec<v1::Position>,
}

/// The fields of a [`Leap`].
#[derive(Clone, PartialEq, Message)]
struct LeapRow {
    #[prost(uint64, tag = "1")]
    after: u64,
    #[prost(uint64, tag = "2")]
    before: u64,
    #[prost(message, optional, tag = "3")]
    base: Option<v1::Position>,
}

/// A role's number and session, in both formats.
pub(super) fn role_code(role: Role) -> (u8, u64) {
    match role {
        Role::Live => (0, 0),
        Role::Staging(session) => (1, session.0),
        Role::Retained(session) => (2, session.0),
        Role::Dropped | Role::Building => (3, 0),
    }
}

pub(super) fn parse_role(code: u32, session: u64) -> Option<Role> {
    match code {
        0 => Some(Role::Live),
        1 => Some(Role::Staging(SessionId(session))),
        2 => Some(Role::Retained(SessionId(session))),
        3 => Some(Role::Dropped),
        _ => None,
    }
}

pub(super) fn area_row(id: AreaId, area: &Area) -> Bytes {
    let ((role, session), extent) = (role_code(area.role), area.extent);
    let cursor = area.cursor.clone();
    let (cut, after) = cursor.map(|cursor| (cursor.cut, cursor.after)).unzip();
    let lineage = area.lineage.clone().unwrap_or_default();
    let (lowest_revived, highest_revived) = lineage.revived.unzip();
    let leap_row = |leap: &Leap| LeapRow {
        after: leap.between.0.0,
        before: leap.between.1.0,
        base: Some(leap.base.into()),
    };
    let row = AreaRow {
        slot: area.slot.0,
        role: role.into(),
        session,
        attempt: area.attempt,
        complete: area.complete,
        held: area.held.map(Into::into),
        acknowledged: area.acknowledged.map(Into::into),
        fork: area.fork.map(Into::into),
        collected: area.collected.map(Into::into),
        newest_tombstone: area.newest_tombstone.map(Into::into),
        unindexed: area.unindexed.map(Into::into),
        pending: area.pending(),
        unswept: area.unswept,
        damaged: area.damaged,
        bytes: area.size.bytes,
        keys: area.size.keys,
        footprint: area.size.footprint,
        digest: area.running.sum.to_bytes().to_vec(),
        records: area.running.sum.records,
        basis: area.running.basis,
        known: area.running.known,
        family: extent.family,
        hash: extent.order.name.as_str().to_owned(),
        seed: extent.order.seed,
        tags: extent.order.tags,
        first: extent.first,
        last: extent.last,
        cursor_cut: cut.map(Into::into),
        cursor_after: after.unwrap_or_default(),
        lowest_revived: lowest_revived.map(Into::into),
        highest_revived: highest_revived.map(Into::into),
        leaps: lineage.leaps.iter().map(leap_row).collect(),
        revived_in_failover: lineage.is_from_failover,
        settled: area.settled.iter().copied().map(Into::into).collect(),
    };
    seal(&area_key(id), &[&row.encode_to_vec()])
}

/// Decodes a catalog row. The flag is [`Area::pending`], whose positions are not in the row.
pub(super) fn parse_area(key: &[u8], row: &[u8]) -> Option<(AreaId, Area, bool)> {
    let id = AreaId(u64::from_be_bytes(key.get(1..)?.try_into().ok()?));
    let row = AreaRow::decode(unseal(key, row)?).ok()?;
    let extent = Extent {
        family: row.family,
        order: KeyHash {
            name: row.hash.parse().ok()?,
            seed: row.seed,
            tags: row.tags,
        },
        first: row.first,
        last: row.last,
    };
    let role = parse_role(row.role, row.session)?;
    let mut area = Area::new(Slot(row.slot), role, row.attempt, extent);
    area.complete = row.complete;
    area.held = row.held.map(Into::into);
    area.acknowledged = row.acknowledged.map(Into::into);
    let revived = row.lowest_revived.zip(row.highest_revived);
    let leap = |row: LeapRow| Leap {
        between: (Epoch(row.after), Epoch(row.before)),
        base: row.base.map(Into::into).unwrap_or_default(),
    };
    area.lineage = Some(Lineage {
        revived: revived.map(|(lowest, highest)| (lowest.into(), highest.into())),
        is_from_failover: row.revived_in_failover,
        leaps: row.leaps.into_iter().map(leap).collect(),
    });
    area.settled = row.settled.into_iter().map(Into::into).collect();
    area.fork = row.fork.map(Into::into);
    area.collected = row.collected.map(Into::into);
    area.newest_tombstone = row.newest_tombstone.map(Into::into);
    area.unindexed = row.unindexed.map(Into::into);
    (area.unswept, area.damaged) = (row.unswept, row.damaged);
    area.size = Size {
        bytes: row.bytes,
        keys: row.keys,
        footprint: row.footprint,
    };
    area.running = Running {
        sum: Sum::from_bytes(row.digest.try_into().ok()?, row.records),
        basis: row.basis,
        known: row.known,
    };
    area.cursor = row.cursor_cut.map(|cut| CopyCursor {
        cut: cut.into(),
        after: row.cursor_after,
    });
    area.assume_lineage();
    Some((id, area, row.pending))
}

#[cfg(test)]
mod tests {
    use annulus_ring::HashName;

    use super::*;

    const ORDER: KeyHash = KeyHash {
        name: HashName::SipHash24,
        seed: 7,
        tags: true,
    };

    #[test]
    fn a_catalog_row_keeps_every_stored_field() {
        let at = |seq| Some(Position::new(Epoch(3), seq));
        let extent = Extent::new(AreaId(2), ORDER).within(Slot(5), 4);
        let mut area = Area::new(Slot(5), Role::Staging(SessionId(4)), 2, extent);
        (area.held, area.acknowledged, area.fork) = (at(1), at(2), at(3));
        (area.collected, area.newest_tombstone, area.unindexed) = (at(4), at(5), at(6));
        (area.complete, area.unswept, area.damaged) = (true, true, true);
        area.count(b"key", (Position::default(), Some(b"value")));
        area.running.basis = 9;
        area.settled.extend(at(10));
        area.lineage = Some(Lineage {
            revived: at(8).zip(at(9)),
            is_from_failover: true,
            leaps: vec![Leap {
                between: (Epoch(1), Epoch(3)),
                base: Position::new(Epoch(1), 2),
            }],
        });
        area.cursor = Some(CopyCursor {
            cut: Position::new(Epoch(3), 7),
            after: "key".into(),
        });
        let parsed = parse_area(&area_key(AreaId(8)), &area_row(AreaId(8), &area));
        assert_eq!(parsed, Some((AreaId(8), area, false)));
    }

    #[test]
    fn a_record_is_read_back_unless_any_bit_of_its_row_changes() {
        for value in [None, Some(&b""[..]), Some(b"v")] {
            let record = record(b"k", (Position::new(Epoch(3), 9), value));
            let key = Extent::new(AreaId(7), ORDER).record_key(&record.key);
            let (header, value) = record_parts(&record);
            let row = seal(&key, &[&header, value]);
            assert_eq!(parse_record(&key, &row), Some(record));
            for bit in 0..8 * (key.len() + row.len()) {
                let mut both = [&key[..], &row].concat();
                both[bit / 8] ^= 1 << (bit % 8);
                let (key, row) = both.split_at(key.len());
                assert_eq!(parse_record(key, row), None, "bit {bit}");
            }
        }
    }

    #[test]
    fn the_halves_of_an_extent_hold_exactly_the_keys_of_their_slots() {
        let whole = Extent::new(AreaId(7), ORDER);
        for key in (0..200).map(|number| format!("key-{number}")) {
            for slot in (0..4).map(Slot) {
                let rows = whole.within(slot, 2).records();
                let is_in_slot = Slot::of(ORDER.hash(key.as_bytes()), 2) == slot;
                assert_eq!(rows.contains(&whole.record_key(key.as_bytes())), is_in_slot);
            }
        }
        assert!(whole.emptied().records().is_empty());
    }
}
