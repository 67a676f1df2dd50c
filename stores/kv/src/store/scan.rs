//! Reads of single keys, whole replicas, tails and digests. Each uses one read transaction, which
//! isolates it from later writes.

use std::sync::Arc;

use annulus_agent::{
    digest::{self, Sum},
    store::{Copy, Cut, DigestAt, Page, Record, StoreError, Versions},
};
use annulus_ring::{Position, Slot};
use redb::{ReadOnlyTable, ReadableDatabase};

use super::{
    Shared, StoreFault,
    catalog::{Area, AreaId, Role, is_collected},
    merge::damaged,
    tables::{self, AREAS, RECORDS, VERSIONS},
};

type Rows = ReadOnlyTable<&'static [u8], &'static [u8]>;
type RowRange = redb::Range<'static, &'static [u8], &'static [u8]>;

/// The first byte of a page's cursor, which names the order of rows. The last key follows.
const KEY_ORDER: u8 = 1;

/// A consistent, point-in-time view of one replica.
pub(super) struct ReplicaReader {
    pub id: AreaId,
    /// The replica's metadata from the same transaction, so that the watermark matches the records.
    pub area: Area,
    records: Rows,
    versions: Rows,
    /// Keeps the file open if a compaction replaces it.
    reader: Arc<()>,
}

impl ReplicaReader {
    pub fn open(shared: &Shared, slot: Slot, copy: Copy) -> Result<Self, StoreError> {
        let missing = || StoreError::Missing { slot, copy };
        let id = shared.catalog().find(slot, copy).ok_or_else(missing)?;
        let file = shared.file();
        let open = || -> Result<_, redb::Error> {
            let txn = file.database.begin_read()?;
            let area = txn.open_table(AREAS)?.get(id.0)?;
            let area = area.map(|row| tables::parse_area(row.value()));
            Ok((area, txn.open_table(RECORDS)?, txn.open_table(VERSIONS)?))
        };
        let (area, records, versions) =
            open().map_err(|error| StoreFault::engine("read", &error))?;
        let area = area
            .ok_or_else(missing)?
            .ok_or_else(|| StoreError::Damaged {
                slot,
                what: format!("the catalog row of area {}", id.0),
            })?;
        // It was dropped just now, and some of its rows may be gone.
        if area.role == Role::Dropped {
            return Err(missing());
        }
        Ok(Self {
            id,
            area,
            records,
            versions,
            reader: file.readers.clone(),
        })
    }

    /// Looks up a key. Unlike other reads, it also returns a collected tombstone that is still on disk.
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        let row_key = tables::record_key(self.id, key);
        let row = self.records.get(row_key.as_slice()).map_err(fault)?;
        row.map(|row| {
            tables::parse_record(&row_key, row.value()).ok_or_else(|| damaged(self.area.slot, key))
        })
        .transpose()
    }

    /// See [`super::Store::holds`].
    pub fn holds(&self, record: &Record) -> Result<Option<bool>, StoreError> {
        let version = record.version;
        match self.get(&record.key)? {
            Some(found) if found.version > version => Ok(Some(true)),
            Some(found) if found.version == version => {
                Ok((found.value == record.value).then_some(true))
            }
            Some(_) | None => {
                let row = tables::version_key(self.id, version);
                let other = self.versions.get(row.as_slice()).map_err(fault)?;
                Ok(other.is_none().then_some(false))
            }
        }
    }

    /// All records, in the order of their keys.
    pub fn records(
        &self,
    ) -> Result<impl Iterator<Item = Result<Record, StoreError>> + Send + use<>, StoreError> {
        Ok(self.rows()?.filter(uncollected(self.area.collected)))
    }

    /// See [`annulus_agent::RangeStore::read_page`].
    pub fn page(
        &self,
        after: Option<&[u8]>,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Page, StoreError> {
        let first = match after {
            None => Vec::new(),
            Some([KEY_ORDER, key @ ..]) => [key, &[0]].concat(),
            Some(_) => {
                return Err(StoreError::Backend {
                    doing: "continue at a cursor",
                    source: "it comes from a store that orders its rows differently".into(),
                });
            }
        };
        let (mut records, mut bytes, mut next) = (Vec::<Record>::new(), 0, None);
        for record in self
            .rows_from(&first)?
            .filter(uncollected(self.area.collected))
        {
            let record = record?;
            bytes += record.payload_bytes();
            if let Some(last) = records.last()
                && (records.len() >= max_records || bytes > max_bytes)
            {
                next = Some([&[KEY_ORDER], &last.key[..]].concat().into());
                break;
            }
            records.push(record);
        }
        Ok(Page::new(self.area.held.unwrap_or_default(), records, next))
    }

    /// As [`Self::records`], including collected tombstones that are still on disk.
    pub fn rows(
        &self,
    ) -> Result<impl Iterator<Item = Result<Record, StoreError>> + Send + use<>, StoreError> {
        self.rows_from(&[])
    }

    fn rows_from(
        &self,
        key: &[u8],
    ) -> Result<impl Iterator<Item = Result<Record, StoreError>> + Send + use<>, StoreError> {
        let (first, end) = (
            tables::record_key(self.id, key),
            tables::area_bounds(self.id).1,
        );
        let rows = self
            .records
            .range(first.as_slice()..end.as_slice())
            .map_err(fault)?;
        let (slot, reader) = (self.area.slot, self.reader.clone());
        Ok(rows.map(move |row| {
            let _open = &reader;
            let (key, row) = row.map_err(fault)?;
            tables::parse_record(key.value(), row.value()).ok_or_else(|| damaged(slot, key.value()))
        }))
    }

    /// Records with versions above `from`, in the order of versions.
    pub fn above(
        self,
        from: Option<Position>,
    ) -> Result<impl Iterator<Item = Result<Record, StoreError>> + Send + use<>, StoreError> {
        let rows = self.index_rows_above(from)?;
        let visible = uncollected(self.area.collected);
        let records = rows.map(move |row| {
            let (_, key) = row.map_err(fault)?;
            let key = key.value();
            self.get(key)?.ok_or_else(|| damaged(self.area.slot, key))
        });
        Ok(records.filter(visible))
    }

    /// Versions above `from`, in order.
    pub fn positions_above(
        &self,
        from: Option<Position>,
    ) -> Result<impl Iterator<Item = Result<Position, StoreError>> + use<>, StoreError> {
        let rows = self.index_rows_above(from)?;
        let slot = self.area.slot;
        Ok(rows.map(move |row| {
            let (key, _) = row.map_err(fault)?;
            tables::parse_version_key(key.value()).ok_or_else(|| StoreError::Damaged {
                slot,
                what: "a row of the version index".to_owned(),
            })
        }))
    }

    /// The keys and versions of the records above `from`.
    pub fn versions(self, from: Option<Position>) -> Result<Versions, StoreError> {
        let records = self.cut(from)?.records;
        Ok(Box::new(
            records.map(|record| record.map(|one| (one.key, one.version))),
        ))
    }

    /// The rows of the version index for positions above `from`.
    fn index_rows_above(&self, from: Option<Position>) -> Result<RowRange, StoreError> {
        let first = tables::first_version_above(self.id, from);
        let (_, end) = tables::area_bounds(self.id);
        let rows = self.versions.range(first.as_slice()..end.as_slice());
        rows.map_err(fault)
    }

    /// The replica's watermark and its records above `from`, or all of them if `from` is `None`.
    pub fn cut(self, from: Option<Position>) -> Result<Cut, StoreError> {
        let position = self.area.held.unwrap_or_default();
        let records: Box<dyn Iterator<Item = _> + Send> = match from {
            None => Box::new(self.records()?),
            Some(_) => Box::new(self.above(from)?),
        };
        Ok(Cut { position, records })
    }

    /// The digest at `cut`, or at the watermark.
    pub fn digest(
        &self,
        shared: &Shared,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<DigestAt, StoreError> {
        self.digest_from(shared, copy, cut, || {
            self.records()?.try_fold(Sum::new(), |mut sum, record| {
                sum.add(digest::hash(&record?));
                Ok(sum)
            })
        })
    }

    /// As [`Self::digest`], where `current` returns the sum over all records.
    pub fn digest_from(
        &self,
        shared: &Shared,
        copy: Copy,
        cut: Option<Position>,
        current: impl FnOnce() -> Result<Sum, StoreError>,
    ) -> Result<DigestAt, StoreError> {
        let (slot, held) = (self.area.slot, self.area.held);
        let at = cut.or(held).ok_or(StoreError::Pending { slot, held })?;
        let reached = held.filter(|held| at <= *held && at.reign <= held.reign);
        let Some(reached) = reached else {
            return Err(StoreError::NotThere {
                slot,
                asked: at,
                held,
            });
        };
        // A record above the watermark may have replaced one below it, so the digest at the watermark
        // cannot be computed.
        if self.positions_above(held)?.next().transpose()?.is_some() {
            return Err(StoreError::Pending { slot, held });
        }
        // Undo the later writes first, because their log may be trimmed during a scan.
        let mut sum = Sum::new();
        let undone = match copy {
            Copy::Live => shared.undo.take_out(self.id, at, reached, &mut sum),
            Copy::Staging(_) | Copy::Retained(_) if at == reached => Ok(()),
            Copy::Staging(_) | Copy::Retained(_) => Err(reached),
        };
        undone.map_err(|oldest| StoreError::CutTrimmed {
            slot,
            cut: at,
            oldest,
        })?;
        sum.append(current()?);
        Ok(DigestAt {
            cut: at,
            digest: sum.to_bytes(),
            records: sum.records,
        })
    }
}

/// The newest record of a key in a replica. This is the hot path, so it does a single table lookup.
pub(super) fn get(
    shared: &Shared,
    slot: Slot,
    copy: Copy,
    key: &[u8],
) -> Result<Option<Record>, StoreError> {
    let missing = StoreError::Missing { slot, copy };
    let catalog = shared.catalog();
    let id = catalog.find(slot, copy).ok_or(missing)?;
    let collected = catalog.area(id).and_then(|area| area.collected);
    drop(catalog);
    let file = shared.file();
    let row_key = tables::record_key(id, key);
    let open =
        || -> Result<Rows, redb::Error> { Ok(file.database.begin_read()?.open_table(RECORDS)?) };
    // The table must outlive the row, which borrows a page that redb may otherwise reuse.
    let records = open().map_err(|error| StoreFault::engine("read", &error))?;
    let row = records.get(row_key.as_slice()).map_err(fault)?;
    row.map(|row| tables::parse_record(&row_key, row.value()).ok_or_else(|| damaged(slot, key)))
        .filter(uncollected(collected))
        .transpose()
}

fn uncollected(floor: Option<Position>) -> impl Fn(&Result<Record, StoreError>) -> bool {
    move |record| {
        !record
            .as_ref()
            .is_ok_and(|record| is_collected(floor, record))
    }
}

fn fault(error: redb::StorageError) -> StoreError {
    StoreFault::engine("read", &error).into()
}
