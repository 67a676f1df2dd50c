//! Reads of single keys, whole replicas, tails and digests. Each uses one snapshot, which isolates it from
//! later writes.

use std::{
    collections::BTreeSet,
    ops::{ControlFlow, Range},
    sync::Arc,
};

use annulus_agent::{
    digest::{self, Sum},
    store::{Copy, Cut, DigestAt, Page, Record, Records, StoreError, Versions},
};
use annulus_ring::{Position, Slot};
use bytes::Bytes;

use super::{
    Shared,
    catalog::{Area, AreaId, Catalog, Role, is_collected},
    handle::{Handle, View},
    rows::{self, Summary},
};
use crate::engine::{self, EngineError, successor};

/// How many bytes an iterator reads ahead.
const READ_AHEAD_BYTES: usize = 256 << 10;

/// A consistent, point-in-time view of one replica.
#[derive(Clone)]
pub(super) struct ReplicaReader {
    pub id: AreaId,
    /// The replica's metadata from the same snapshot, so that the watermark matches the records.
    pub area: Area,
    /// Whether the replica has received a position above its watermark.
    pending: bool,
    pub view: Arc<View>,
    /// The number of commits that the view shows.
    pub commits: Option<u64>,
    pub shared: Arc<Shared>,
}

impl ReplicaReader {
    pub fn open(shared: &Arc<Shared>, slot: Slot, copy: Copy) -> Result<Self, StoreError> {
        Self::open_damaged(shared, slot, copy)?.intact()
    }

    /// As [`Self::open`], by the replica's ID.
    pub fn of(shared: &Arc<Shared>, id: AreaId, slot: Slot) -> Result<Self, StoreError> {
        Self::of_damaged(shared, id, slot)?.intact()
    }

    /// As [`Self::of`], also if the replica has lost rows.
    pub fn of_damaged(shared: &Arc<Shared>, id: AreaId, slot: Slot) -> Result<Self, StoreError> {
        let copy = Copy::Live;
        let reader = Self::read(shared, id, slot)?;
        reader.ok_or(StoreError::Missing { slot, copy })
    }

    /// As [`Self::open`], also if the replica has lost rows.
    pub fn open_damaged(shared: &Arc<Shared>, slot: Slot, copy: Copy) -> Result<Self, StoreError> {
        let missing = || StoreError::Missing { slot, copy };
        let id = shared.catalog().find(slot, copy).ok_or_else(missing)?;
        Self::read(shared, id, slot)?.ok_or_else(missing)
    }

    /// `None` if the replica was dropped just now.
    fn read(shared: &Arc<Shared>, id: AreaId, slot: Slot) -> Result<Option<Self>, StoreError> {
        let failed = |error| shared.read_failed(id, slot, error);
        let view = shared.engine.view().map_err(failed)?;
        let summary = view.get(rows::SUMMARY_KEY).map_err(failed)?;
        let commits = summary.and_then(|row| Some(Summary::parse(&row)?.commits));
        // The catalog row is slower to find, and differs only while a commit is being published.
        let catalog = shared.catalog();
        let current =
            (catalog.area(id).cloned()).filter(|_| Some(catalog.summary.commits) == commits);
        drop(catalog);
        let (pending, area) = match current {
            Some(area) => (area.pending(), area),
            None => {
                let key = rows::area_key(id);
                let Some(row) = view.get(&key).map_err(failed)? else {
                    return Ok(None);
                };
                let parsed = rows::parse_area(&key, &row);
                let (_, area, pending) = parsed.ok_or_else(|| shared.damaged(id, slot))?;
                (pending, area)
            }
        };
        Ok((area.role != Role::Dropped).then(|| Self {
            id,
            area,
            pending,
            view: Arc::new(view),
            commits,
            shared: shared.clone(),
        }))
    }

    fn intact(self) -> Result<Self, StoreError> {
        match self.area.damaged {
            true => Err(self.shared.awaits_read_back(self.area.slot)),
            false => Ok(self),
        }
    }

    pub fn damaged(&self) -> StoreError {
        self.shared.damaged(self.id, self.area.slot)
    }

    pub fn failed(&self, error: EngineError) -> StoreError {
        self.shared.read_failed(self.id, self.area.slot, error)
    }

    pub fn scan(
        &self,
        range: Range<Bytes>,
        visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        (self.view.scan(range, visit)).map_err(|error| self.failed(error))
    }

    /// As [`Self::scan`], where `visit` returns `None` for a damaged row and false to stop.
    pub fn try_scan(
        &self,
        range: Range<Bytes>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Option<bool>,
    ) -> Result<(), StoreError> {
        let mut continues = Some(true);
        self.scan(range, |key, row| {
            continues = visit(key, row);
            match continues {
                Some(true) => ControlFlow::Continue(()),
                _ => ControlFlow::Break(()),
            }
        })?;
        continues.map(drop).ok_or_else(|| self.damaged())
    }

    /// Iterates over the rows of `range`, and ends after an error.
    fn parsed<T: Send>(
        &self,
        range: Range<Bytes>,
        parse: fn(&[u8], &[u8]) -> Option<T>,
    ) -> impl Iterator<Item = Result<T, StoreError>> + Send + use<T> {
        let (reader, mut from) = (self.clone(), Some(range.start));
        let pieces = std::iter::from_fn(move || {
            let (mut piece, mut bytes) = (Vec::new(), 0);
            let scanned = reader.try_scan(from.take()?..range.end.clone(), |key, row| {
                piece.push(Ok(parse(key, row)?));
                bytes += key.len() + row.len();
                from = (bytes >= READ_AHEAD_BYTES).then(|| successor(key));
                Some(from.is_none())
            });
            piece.extend(scanned.err().map(Err));
            Some(piece)
        });
        pieces.flatten()
    }

    /// Looks up a key. Unlike other reads, it also returns a collected tombstone that is still on disk.
    pub fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        let row_key = self.area.extent.record_key(key);
        let row = self
            .view
            .get(&row_key)
            .map_err(|error| self.failed(error))?;
        row.map(|row| rows::parse_record(&row_key, &row).ok_or_else(|| self.damaged()))
            .transpose()
    }

    /// See [`super::Store::holds`].
    pub fn holds(&self, record: &Record) -> Result<Option<bool>, StoreError> {
        let version = record.version;
        let found = self.get(&record.key)?;
        // For an older term, this replica may hold a divergent record of a former owner instead.
        if !self.area.is_in_term(version.reign) {
            return Ok(Some(found.as_ref() == Some(record)));
        }
        match found {
            Some(found) if found.version > version => Ok(Some(true)),
            Some(found) if found.version == version => {
                Ok((found.value == record.value).then_some(true))
            }
            // A damaged replica may just have lost the record, so only another key's proves a conflict.
            _ => Ok((self.key_at(version)?.is_none_or(|key| key == record.key)).then_some(false)),
        }
    }

    /// The key whose record has this version, if any.
    fn key_at(&self, version: Position) -> Result<Option<Bytes>, StoreError> {
        if Some(version) <= self.area.unindexed {
            let is_other = |record: &Record| record.version != version;
            let found = self
                .records()
                .find(|record| !record.as_ref().is_ok_and(is_other));
            return Ok(found.transpose()?.map(|record| record.key));
        }
        let row_key = rows::version_key(self.id, version);
        let row = self
            .view
            .get(&row_key)
            .map_err(|error| self.failed(error))?;
        let parse = |row: Bytes| rows::parse_version(&row_key, &row).ok_or_else(|| self.damaged());
        Ok(row.map(parse).transpose()?.map(|(_, key)| key))
    }

    /// All records, in the order of their hashes.
    pub fn records(&self) -> impl Iterator<Item = Result<Record, StoreError>> + Send + use<> {
        let records = self.parsed(self.area.extent.records(), rows::parse_record);
        records.filter(uncollected(self.area.collected))
    }

    /// As [`Self::records`], but it continues after a row that fails its checksum, and yields `None` for it.
    pub fn salvage(&self) -> impl Iterator<Item = Result<Option<Record>, StoreError>> + use<> {
        let floor = self.area.collected;
        let is_hidden =
            move |found: &Record| is_collected(floor, (found.version, found.value.as_deref()));
        let parse = |key: &[u8], row: &[u8]| Some(rows::parse_record(key, row));
        self.parsed(self.area.extent.records(), parse)
            .filter(move |row| !matches!(row, Ok(Some(record)) if is_hidden(record)))
    }

    /// The cursor of a page that ends with `key`. It also names the order of rows.
    pub fn cursor(&self, key: &[u8]) -> Bytes {
        [&self.area.extent.order_id(), key].concat().into()
    }

    /// The rows that follow a cursor.
    pub fn rows_after(&self, after: Option<&[u8]>) -> Result<Range<Bytes>, StoreError> {
        let (extent, mut range) = (self.area.extent, self.area.extent.records());
        if let Some(after) = after {
            let key = after.strip_prefix(&extent.order_id());
            let key = key.ok_or_else(|| StoreError::Backend {
                doing: "continue at a cursor",
                source: "it comes from a store that orders its rows differently".into(),
            })?;
            range.start = range.start.max(successor(&extent.record_key(key)));
        }
        Ok(range)
    }

    /// See [`annulus_agent::RangeStore::read_page`].
    pub fn page(
        &self,
        after: Option<&[u8]>,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Page, StoreError> {
        let range = self.rows_after(after)?;
        let (mut records, mut bytes, mut next) = (Vec::<Record>::new(), 0, None);
        self.try_scan(range, |row_key, row| {
            let (key, body) = (rows::client_key(row_key), rows::parse_row(row_key, row)?);
            if is_collected(self.area.collected, body) {
                return Some(true);
            }
            bytes += key.len() + body.1.map_or(0, <[u8]>::len);
            match records.last() {
                Some(last) if records.len() >= max_records || bytes > max_bytes => {
                    next = Some(self.cursor(&last.key));
                }
                _ => records.push(rows::record(key, body)),
            }
            Some(next.is_none())
        })?;
        Ok(Page::new(self.area.held.unwrap_or_default(), records, next))
    }

    /// The records above `from`, or all of them, in any order.
    fn above(self, from: Option<Position>) -> Records {
        self.select(from, |_| true)
    }

    /// As [`Self::above`], for the versions that are wanted.
    fn select(
        self,
        from: Option<Position>,
        is_wanted: impl Fn(Position) -> bool + Send + 'static,
    ) -> Records {
        if from.is_none() || from < self.area.unindexed {
            let is_left_out =
                move |record: &Record| Some(record.version) <= from || !is_wanted(record.version);
            return Box::new(
                self.records()
                    .filter(move |record| !record.as_ref().is_ok_and(&is_left_out)),
            );
        }
        let visible = uncollected(self.area.collected);
        let versions = self
            .parsed(rows::versions_above(self.id, from), rows::parse_version)
            .filter(move |row| !row.as_ref().is_ok_and(|(version, _)| !is_wanted(*version)));
        let records = versions.map(move |row| self.get(&row?.1)?.ok_or_else(|| self.damaged()));
        Box::new(records.filter(visible))
    }

    /// The records that are in doubt and precede `before`, in any order. It reads no settled record that is indexed.
    pub fn in_doubt(self, before: Option<Position>) -> Records {
        let (area, from) = (self.area.clone(), self.area.acknowledged);
        let is_wanted =
            move |version| before.is_none_or(|end| version < end) && area.is_in_doubt(version);
        self.select(from, is_wanted)
    }

    /// The keys and versions of the records above `from`.
    pub fn versions(self, from: Option<Position>) -> Versions {
        let records = self.above(from);
        Box::new(records.map(|record| record.map(|found| (found.key, found.version))))
    }

    /// The replica's watermark and its records above `from`, or all of them if `from` is `None`.
    pub fn cut(self, from: Option<Position>) -> Cut {
        Cut {
            position: self.area.held.unwrap_or_default(),
            records: self.above(from),
        }
    }

    /// The digest at `cut`, or at the watermark, from a scan.
    pub fn digest(&self, copy: Copy, cut: Option<Position>) -> Result<DigestAt, StoreError> {
        self.digest_from(copy, cut, |sum| {
            self.records().try_for_each(|record| {
                sum.add(digest::hash(&record?));
                Ok(())
            })
        })
    }

    /// The sum over all visible records, without a scan of them. `None` if it is not known.
    pub fn running_sum(&self) -> Result<Option<Sum>, StoreError> {
        let mut sum = self.area.running.sum;
        if self.area.unswept && self.area.running.known {
            self.try_scan(self.area.extent.tombstones(), |key, row| {
                let version = rows::parse_tombstone(key, row)?;
                if Some(version) <= self.area.collected {
                    sum.remove(digest::hash_parts(rows::client_key(key), version, None));
                }
                Some(true)
            })?;
        }
        Ok(self.area.running.known.then_some(sum))
    }

    /// As [`Self::digest`], from [`Self::running_sum`].
    pub fn running_digest(
        &self,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<Option<DigestAt>, StoreError> {
        let digest = |running| {
            self.digest_from(copy, cut, |sum| {
                sum.append(running);
                Ok(())
            })
        };
        self.running_sum()?.map(digest).transpose()
    }

    /// `add` adds all visible records to a sum.
    fn digest_from(
        &self,
        copy: Copy,
        cut: Option<Position>,
        add: impl FnOnce(&mut Sum) -> Result<(), StoreError>,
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
        if self.has_records_above_watermark()? {
            return Err(StoreError::Pending { slot, held });
        }
        // Undo the later writes first, because their log may be trimmed during a scan.
        let mut sum = Sum::new();
        let undone = match copy {
            Copy::Live => self.shared.undo.take_out(self.id, at, reached, &mut sum),
            Copy::Staging(_) | Copy::Retained(_) if at == reached => Ok(()),
            Copy::Staging(_) | Copy::Retained(_) => Err(reached),
        };
        undone.map_err(|oldest| StoreError::CutTrimmed {
            slot,
            cut: at,
            oldest,
        })?;
        add(&mut sum)?;
        Ok(DigestAt {
            cut: at,
            digest: sum.to_bytes(),
            records: sum.records,
        })
    }

    fn has_records_above_watermark(&self) -> Result<bool, StoreError> {
        let mut found = self.area.unindexed > self.area.held;
        if self.pending && !found {
            self.scan(rows::versions_above(self.id, self.area.held), |_, _| {
                found = true;
                ControlFlow::Break(())
            })?;
        }
        Ok(found)
    }
}

/// The newest record of a key in a replica. This is the hot path, so it does a single lookup.
pub(super) fn get(
    shared: &Shared,
    slot: Slot,
    copy: Copy,
    key: &[u8],
    read: impl FnOnce(&Handle, &[u8]) -> engine::Result<Option<Bytes>>,
) -> Result<Option<Record>, StoreError> {
    let missing = || StoreError::Missing { slot, copy };
    let state = || {
        let catalog = shared.catalog();
        let id = catalog.find(slot, copy).ok_or_else(missing)?;
        let area = catalog.area(id).ok_or_else(missing)?;
        match area.damaged {
            true => Err(shared.awaits_read_back(slot)),
            false => Ok((id, area.extent, area.collected)),
        }
    };
    let (id, extent, collected) = state()?;
    let row_key = extent.record_key(key);
    let row = read(&shared.engine, &row_key);
    let row = row.map_err(|error| shared.read_failed(id, slot, error))?;
    // Meanwhile the replica may have been dropped, or have lost rows.
    if state()?.0 != id {
        return Err(missing());
    }
    row.map(|row| rows::parse_record(&row_key, &row).ok_or_else(|| shared.damaged(id, slot)))
        .filter(uncollected(collected))
        .transpose()
}

fn uncollected(floor: Option<Position>) -> impl Fn(&Result<Record, StoreError>) -> bool {
    move |record| {
        let is_hidden =
            |found: &Record| is_collected(floor, (found.version, found.value.as_deref()));
        !record.as_ref().is_ok_and(is_hidden)
    }
}

/// Reads the catalog, and recovers the positions above each watermark from the version index. Also returns
/// the replicas whose index is damaged.
pub(super) fn load(engine: &Arc<Handle>) -> engine::Result<(Catalog, BTreeSet<AreaId>)> {
    let damaged = || EngineError::Damaged("the catalog of replicas is invalid".into());
    let (view, mut catalog) = (engine.view()?, Catalog::default());
    if let Some(row) = view.get(rows::SUMMARY_KEY)? {
        catalog.summary = Summary::parse(&row).ok_or_else(damaged)?;
    }
    let (mut areas, mut suspects) = (Vec::new(), BTreeSet::new());
    view.scan(
        rows::AREAS.start.into()..rows::AREAS.end.into(),
        |key, row| {
            areas.push(rows::parse_area(key, row));
            ControlFlow::Continue(())
        },
    )?;
    for area in areas {
        let (id, mut area, pending) = area.ok_or_else(damaged)?;
        if pending && area.role != Role::Dropped {
            if let Some(unindexed) = area.unindexed {
                area.took(unindexed);
            }
            let (above, mut is_whole) = (rows::versions_above(id, area.held), true);
            let scanned = view.scan(above, |key, row| {
                match rows::parse_version(key, row) {
                    Some((at, _)) => area.took(at),
                    None => is_whole = false,
                }
                ControlFlow::Continue(())
            });
            match scanned {
                Ok(()) if is_whole => {}
                Ok(()) | Err(EngineError::Damaged(_)) => _ = suspects.insert(id),
                Err(error) => return Err(error),
            }
        }
        catalog.put(id, area);
    }
    Ok((catalog, suspects))
}
