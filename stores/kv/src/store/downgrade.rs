//! For tests: converts a directory back to format 1, which gives the conversion stores of any size to work on.

use std::{collections::BTreeMap, io, path::Path};

use annulus_agent::store::{Record, StoreError};
use redb::Database;
use tracing::info;

use super::{
    OpenError, Store, StoreOptions,
    catalog::{Area, AreaId},
    directory::{Contents, Directory, FILE, PARTIAL_FILE},
    progress::Progress,
    released::{self, AREAS, FORMAT_KEY, META, NEXT_AREA_KEY, RECORDS, SLOT_BITS_KEY, VERSIONS},
    rows::{self, Conversion},
    scan::ReplicaReader,
    upgrade,
};
use crate::engine::FJALL;

/// The bytes of one transaction.
const PIECE_BYTES: usize = 32 << 20;
/// A B-tree that is written in random order takes up to this many times the space of its rows.
const GROWTH: u64 = 3;

/// What [`downgrade`] did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Downgrade {
    /// False if the directory already had format 1. The other fields are 0 then.
    pub converted: bool,
    /// The number of replicas.
    pub replicas: u64,
    /// The number of records, tombstones included.
    pub records: u64,
    /// The size of their keys and values.
    pub bytes: u64,
}

/// Converts the directory of a stopped node to format 1, which all releases read. It copies and verifies all
/// data, and logs its progress. If it fails or is interrupted, the directory is whole in one of the formats.
///
/// # Errors
/// [`OpenError`], also if `dir` has no store, or an engine that is not built in.
pub fn downgrade(dir: &Path) -> Result<Downgrade, OpenError> {
    let no_store = || {
        let text = format!("there is no {FILE}; name the data directory of a kv node");
        OpenError::io(dir, io::Error::new(io::ErrorKind::NotFound, text))
    };
    if !dir.join(FILE).is_file() {
        return Err(no_store());
    }
    let directory = Directory::lock(dir, &StoreOptions::default())?;
    let kind = match directory.contents()? {
        Contents::Nothing => return Err(no_store()),
        Contents::Engine(kind) => kind,
        Contents::Released => {
            directory.remove_leftovers();
            // No conversion has this fingerprint, so what any has left is deleted.
            upgrade::resumable(&directory, FJALL, u64::MAX)?;
            return Ok(Downgrade::default());
        }
    };
    let store = directory.open_engine(kind)?;
    upgrade::require_space(&directory, GROWTH * store.shared().catalog().footprint())?;
    let partial = dir.join(PARTIAL_FILE);
    // Close the file to other users before it gets any record.
    std::fs::File::create(&partial).map_err(|error| directory.io(error))?;
    directory.close_to_others();
    let written = write(&store, &partial).map_err(|failure| {
        drop(std::fs::remove_file(&partial));
        match failure {
            Failure::Read(error) => OpenError::store(dir, error),
            Failure::Write(error) => OpenError::redb(&partial, error),
            Failure::Differs => directory.io(io::Error::other(
                "the converted records differ from the node's digests; start the node, wait until \
                 `annulus check` reports no damage, and try again",
            )),
        }
    })?;
    // If the engine outlasts the commit point, this shows that it is obsolete.
    let marked =
        store.update(|batch| batch.catalog.summary.conversion = Some(Conversion::default()));
    marked.map_err(|error| OpenError::store(dir, error))?;
    drop(store);
    directory.replace_file()?;
    directory.remove_engine(kind)?;
    info!(
        replicas = written.replicas,
        records = written.records,
        "converted the data directory"
    );
    Ok(written)
}

enum Failure {
    Read(StoreError),
    Write(redb::Error),
    Differs,
}

impl<E: Into<redb::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Write(error.into())
    }
}

/// Writes and verifies the new file.
fn write(store: &Store, path: &Path) -> Result<Downgrade, Failure> {
    let catalog = store.shared().catalog().clone();
    let database = released::open(path)?;
    let mut progress = Progress::start("copy", 0, catalog.footprint());
    let (mut areas, mut piece, mut bytes) = (BTreeMap::new(), Vec::new(), 0);
    for (id, area) in catalog
        .areas()
        .filter(|(_, area)| area.role.copy().is_some())
    {
        let reader =
            ReplicaReader::of(&store.inner.shared, id, area.slot).map_err(Failure::Read)?;
        let mut copied = reader.area.clone();
        // Collected tombstones stay behind, and after a split the size is only an estimate.
        (copied.size, copied.running, copied.unswept) = Default::default();
        for record in reader.records() {
            let record = record.map_err(Failure::Read)?;
            copied.count(&record.key, (record.version, record.value.as_deref()));
            bytes += size_of::<Record>() + record.payload_bytes();
            piece.push((id, record));
            if bytes >= PIECE_BYTES {
                write_records(&database, std::mem::take(&mut piece))?;
                progress.advance(std::mem::take(&mut bytes) as u64);
            }
        }
        // Format 1 has no digests, so nothing would notice lost records afterward.
        let expected = reader.running_sum().map_err(Failure::Read)?;
        if expected.is_some_and(|sum| sum != copied.running.sum) {
            return Err(Failure::Differs);
        }
        areas.insert(id, copied);
    }
    write_records(&database, piece)?;
    write_catalog(&database, &areas, &catalog.summary)?;
    let records = areas.values().map(|area| area.running.sum.records).sum();
    let sums = released::sums(
        &database,
        &areas,
        &mut Progress::start("verify", 0, records),
    )?;
    if areas.iter().any(|(id, area)| area.running.sum != sums[id]) {
        return Err(Failure::Differs);
    }
    Ok(Downgrade {
        converted: true,
        replicas: areas.len() as u64,
        records,
        bytes: areas.values().map(|area| area.size.bytes as u64).sum(),
    })
}

fn write_records(database: &Database, mut piece: Vec<(AreaId, Record)>) -> Result<(), redb::Error> {
    piece.sort_unstable_by(|left, other| (left.0, &left.1.key).cmp(&(other.0, &other.1.key)));
    let txn = database.begin_write()?;
    let (mut records, mut versions) = (txn.open_table(RECORDS)?, txn.open_table(VERSIONS)?);
    for (id, record) in &piece {
        let (header, value) = rows::record_parts(record);
        let row = [&header, value].concat();
        records.insert(&released::row_key(*id, &record.key)[..], &row[..])?;
        let version = released::row_key(*id, &rows::position_bytes(record.version));
        versions.insert(&version[..], &record.key[..])?;
    }
    drop((records, versions));
    Ok(txn.commit()?)
}

fn write_catalog(
    database: &Database,
    areas: &BTreeMap<AreaId, Area>,
    summary: &rows::Summary,
) -> Result<(), redb::Error> {
    let txn = database.begin_write()?;
    let (mut rows, mut meta) = (txn.open_table(AREAS)?, txn.open_table(META)?);
    for (id, area) in areas {
        rows.insert(id.0, &released::area_row(area)[..])?;
    }
    meta.insert(FORMAT_KEY, released::FORMAT)?;
    meta.insert(NEXT_AREA_KEY, summary.last_area + 1)?;
    if summary.slot_bits > 0 {
        meta.insert(SLOT_BITS_KEY, u64::from(summary.slot_bits))?;
    }
    drop((rows, meta));
    Ok(txn.commit()?)
}
