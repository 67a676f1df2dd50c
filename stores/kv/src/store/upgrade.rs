//! Converts a directory of format 1: copies its records into an engine, compares both, and replaces the old
//! file with the stub. Until then the old file stays whole, and a released version can still run on it.

use std::collections::BTreeMap;

use annulus_agent::store::{Record, Space};
use redb::{Database, ReadableDatabase, ReadableTable, ReadableTableMetadata};
use tracing::{info, warn};
use xxhash_rust::xxh3::Xxh3;

use super::{
    OpenError, Store,
    catalog::{Area, AreaId, Role, is_collected},
    directory::{Directory, FILE},
    error::catching,
    merge::{Batch, Fault, Origin},
    progress::Progress,
    read_back::differences,
    released::{self, AREAS, META, RECORDS, SLOT_BITS_KEY},
    rows::{self, Conversion},
    scan::ReplicaReader,
};
use crate::{
    engine::{EngineKind, successor},
    store::file_system::{FileSystem, used_bytes},
};

/// The bytes of one commit, after which a conversion resumes.
const PIECE_BYTES: usize = 4 << 20;
/// How many of a replica's last writes are indexed, for peers that are behind.
const INDEXED_WRITES: u64 = 4_096;
/// What a record takes in an engine at most, besides what it takes in the old file's leaves.
const ROW_OVERHEAD: u64 = 40;
/// The most space that journals and a running compaction take.
const MAX_WORKING_BYTES: u64 = 2 << 30;

/// The old file.
struct Source {
    database: Database,
    /// Without dropped replicas.
    areas: BTreeMap<AreaId, Area>,
    slot_bits: u32,
    rows: u64,
    /// Changes with almost any write. The final comparison finds the rest.
    fingerprint: u64,
}

pub(super) fn convert(directory: &Directory, kind: EngineKind) -> Result<Store, OpenError> {
    let file = directory.path.join(FILE);
    let source = catching(&file, || {
        Source::open(directory).map_err(|error| OpenError::redb(&file, error))
    })?;
    let mut earlier = resumable(directory, kind, source.fingerprint)?;
    loop {
        let is_resumed = earlier.is_some();
        check_space(directory, kind, &source)?;
        let store = match earlier.take() {
            Some(store) => store,
            None => begin(directory, kind, &source)?,
        };
        source.copy(directory, &store)?;
        if source.equals(directory, &store)? {
            directory.write_stub(kind)?;
            let (replicas, records) = (source.areas.len(), source.rows);
            info!(replicas, records, engine = %kind.name, "converted the data directory");
            return Ok(store);
        }
        drop(store);
        directory.remove_engine(kind)?;
        if !is_resumed {
            let text = "the converted records differ from the original ones, which are unchanged; \
                        check the disk and start the node again";
            return Err(directory.io(std::io::Error::other(text)));
        }
        warn!("the data has changed since the interrupted conversion, starting it again");
    }
}

/// Deletes what earlier conversions have left, unless it is of this source and this engine.
pub(super) fn resumable(
    directory: &Directory,
    wanted: EngineKind,
    fingerprint: u64,
) -> Result<Option<Store>, OpenError> {
    let mut resumable = None;
    for kind in Vec::from_iter(directory.engines()) {
        let store = match directory.open_engine(kind) {
            Err(OpenError::Corrupt { .. }) => None,
            other => Some(other?),
        };
        let summary = store
            .as_ref()
            .map(|store| store.shared().catalog().summary.clone());
        match summary.map(|summary| (summary.conversion, summary.last_area)) {
            Some((Some(earlier), _))
                if earlier.source == fingerprint && kind.name == wanted.name =>
            {
                resumable = store;
            }
            Some((None, 1..)) => {
                let text = format!(
                    "both {FILE} and {}/ hold data, as if an older version was started after {FILE} \
                     was deleted; move the one that is obsolete out of the directory",
                    kind.name
                );
                return Err(directory.io(std::io::Error::other(text)));
            }
            _ => {
                drop(store);
                directory.remove_engine(kind)?;
            }
        }
    }
    Ok(resumable)
}

fn check_space(directory: &Directory, kind: EngineKind, source: &Source) -> Result<(), OpenError> {
    let stats = || -> Result<_, redb::Error> {
        Ok(source.database.begin_read()?.open_table(RECORDS)?.stats()?)
    };
    let stats = stats().map_err(|error| OpenError::redb(&directory.path.join(FILE), error))?;
    let data = stats.stored_bytes() + ROW_OVERHEAD * source.rows;
    let needed = data + data / 10 + (2 * data).min(MAX_WORKING_BYTES);
    let written = used_bytes(&directory.path.join(kind.name));
    require_space(directory, needed.saturating_sub(written))
}

/// Fails unless the disk can take `bytes` and still accept writes.
pub(super) fn require_space(directory: &Directory, bytes: u64) -> Result<(), OpenError> {
    let Some(disk) = FileSystem::of(&directory.path) else {
        return Ok(());
    };
    let needed_bytes = bytes + Space::floor(disk.total);
    if needed_bytes <= disk.available {
        return Ok(());
    }
    Err(OpenError::NoSpace {
        path: directory.path.display().to_string(),
        needed_bytes,
        free_bytes: disk.available,
    })
}

/// Creates the engine with empty replicas.
fn begin(directory: &Directory, kind: EngineKind, source: &Source) -> Result<Store, OpenError> {
    directory.create_engine(kind)?;
    let store = directory.open_engine(kind)?;
    let (areas, slot_bits, source) = (source.areas.clone(), source.slot_bits, source.fingerprint);
    let begun = store.update(move |batch| {
        for (id, mut area) in areas {
            area.assume_lineage();
            // The replica keeps its number.
            batch.catalog.summary.last_area = id.0 - 1;
            batch.add(|_| area);
        }
        batch.catalog.summary.slot_bits = slot_bits;
        batch.catalog.summary.conversion = Some(Conversion {
            source,
            ..Conversion::default()
        });
    });
    begun.map_err(|error| OpenError::store(&directory.path, error))?;
    Ok(store)
}

type Piece = BTreeMap<AreaId, Vec<Record>>;

impl Source {
    fn open(directory: &Directory) -> Result<Self, redb::Error> {
        info!(path = %directory.path.display(), "checking the data directory before converting it");
        let mut database = released::open(&directory.path.join(FILE))?;
        // Reads do not verify pages, and the copy would give damaged records a valid checksum.
        if !database.check_integrity()? {
            return Err(released::invalid("a file that was closed in order"));
        }
        let txn = database.begin_read()?;
        let (mut areas, mut fingerprint) = (BTreeMap::new(), Xxh3::new());
        for row in txn.open_table(AREAS)?.iter()? {
            let (id, row) = row?;
            let (id, row) = (AreaId(id.value()), row.value());
            let area = released::parse_area(id, row, directory.key_hash).filter(|_| id.0 > 0);
            let area = area.ok_or_else(|| released::invalid("a catalog row"))?;
            fingerprint.update(&released::row_key(id, row));
            if area.role != Role::Dropped {
                areas.insert(id, area);
            }
        }
        let slot_bits = txn.open_table(META)?.get_owned(SLOT_BITS_KEY)?;
        let slot_bits = slot_bits.map_or(0, |bits| bits.value() as u32);
        let rows = txn.open_table(RECORDS)?.len()?;
        fingerprint.update(&rows.to_be_bytes());
        drop(txn);
        Ok(Self {
            database,
            areas,
            slot_bits,
            rows,
            fingerprint: fingerprint.digest(),
        })
    }

    /// Reads the next records, and moves `at` past them. `None` at the end.
    fn piece(&self, at: &mut Conversion) -> Result<Option<Piece>, redb::Error> {
        let records = self.database.begin_read()?.open_table(RECORDS)?;
        let (mut piece, mut bytes, from) = (Piece::new(), 0, at.next.clone());
        for row in records.range(&from[..]..)? {
            let (row_key, row) = row?;
            let (id, key, body) = released::parse_record(row_key.value(), row.value())?;
            let area = self.areas.get(&id);
            if area.is_some_and(|area| !is_collected(area.collected, body)) {
                piece.entry(id).or_default().push(rows::record(key, body));
            }
            (at.next, at.rows) = (successor(row_key.value()), at.rows + 1);
            bytes += size_of::<Record>() + key.len() + row.value().len();
            if bytes >= PIECE_BYTES {
                break;
            }
        }
        Ok((bytes > 0).then_some(piece))
    }

    fn copy(&self, directory: &Directory, store: &Store) -> Result<(), OpenError> {
        let summary = store.shared().catalog().summary.clone();
        let mut at = summary.conversion.unwrap_or_default();
        let mut progress = Progress::start("copy", at.rows, self.rows);
        let unread = |error| OpenError::redb(&directory.path.join(FILE), error);
        loop {
            let before = at.rows;
            let Some(piece) = self.piece(&mut at).map_err(unread)? else {
                return Ok(());
            };
            let saved = at.clone();
            let stored = store.execute(move |batch| import(batch, &piece, saved));
            stored.map_err(|error| OpenError::store(&directory.path, error))?;
            progress.advance(at.rows - before);
        }
    }

    /// Reads all records of both, and compares their digests.
    fn equals(&self, directory: &Directory, store: &Store) -> Result<bool, OpenError> {
        let mut progress = Progress::start("verify", 0, 2 * self.rows);
        let sums = released::sums(&self.database, &self.areas, &mut progress);
        let sums = sums.map_err(|error| OpenError::redb(&directory.path.join(FILE), error))?;
        for (id, sum) in sums {
            let is_equal = ReplicaReader::of(&store.inner.shared, id, self.areas[&id].slot)
                .and_then(|reader| {
                    Ok(reader.area.running.sum == sum && !differences(&reader)?.is_damaged)
                });
            if !is_equal.unwrap_or(false) {
                return Ok(false);
            }
            progress.advance(sum.records);
        }
        Ok(true)
    }
}

fn import(batch: &mut Batch<'_>, piece: &Piece, at: Conversion) -> Result<(), Fault> {
    for (id, records) in piece {
        let area = batch.catalog.area(*id).expect("created at the beginning");
        let old = area
            .held
            .map(|held| area.settled_before(held, INDEXED_WRITES));
        batch.take_in(*id, records, Origin::Converted, old)?;
    }
    batch.catalog.summary.conversion = Some(at);
    Ok(())
}
