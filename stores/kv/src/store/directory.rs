//! The files of a data directory.
//!
//! `kv.redb` decides what the directory is. In format 1 it holds all data. In format 2 it is a stub that
//! names the engine, whose files are in the folder of that name. Versions that know only format 1 refuse the
//! stub, where they would start empty without it. Renaming a new `kv.redb` into place is the commit point of
//! a conversion in either direction.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use annulus_agent::store::KeyHash;
use annulus_util::{close_to_others, drop_unwritten, sync_directory};
use redb::{Database, DatabaseError, ReadOnlyDatabase, ReadableDatabase, ReadableTable};
use tracing::warn;

use super::{
    DEFAULT_MEMORY_BYTES, MIN_MEMORY_BYTES, OpenError, Store, StoreOptions,
    commit_mark::{self, CommitMark},
    disk::Disk,
    error::catching,
    handle::{Files, Handle},
    released::{self, FORMAT_KEY, META},
    rows::{AREAS, SUMMARY_KEY, Summary},
    upgrade,
    writer::Writer,
};
use crate::engine::{BUILT_IN, Check, EngineKind, FJALL};

/// The directory's format version. Increase it when the meaning of a row's bytes changes.
pub(super) const FORMAT: u64 = 2;
pub(super) const FILE: &str = "kv.redb";
/// The next `kv.redb`, while it is written.
pub(super) const PARTIAL_FILE: &str = "kv.redb.partial";
/// An engine's folder while it is created or deleted, neither of which is atomic.
const SCRATCH: &str = "engine.partial";
/// What a compaction in format 1 may have left behind.
const COMPACTION_FILE: &str = "kv.redb.compacting";
/// No stub is larger.
const MAX_STUB_BYTES: u64 = 2 << 20;
/// In the stub's table, the engine's name follows this in a key.
const ENGINE_PREFIX: &str = "engine:";
/// Why a directory that once had an engine is refused without it.
const FILES_MISSING: &str = "its data files are missing. Put the engine's folder back if you have it. \
    To have the node refilled from its peers instead, move everything except `agent` out of its data \
    directory and start it";

/// What `kv.redb` says.
pub(super) enum Contents {
    Nothing,
    Released,
    Engine(EngineKind),
}

/// A data directory that this process has locked.
pub(super) struct Directory {
    pub path: PathBuf,
    pub disk: Arc<Disk>,
    pub key_hash: KeyHash,
    pub memory_bytes: u64,
    engine: Option<EngineKind>,
    lock: File,
}

impl Directory {
    pub fn lock(path: &Path, options: &StoreOptions) -> Result<Self, OpenError> {
        let io = |source| OpenError::io(path, source);
        let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        if let Some(EngineKind { name, .. }) = options.engine
            && (["", "agent", "ballast", "commits"].contains(&name) || !name.bytes().all(is_plain))
        {
            let text = format!("{name:?} cannot name an engine; use lowercase letters and digits");
            return Err(io(io::Error::new(io::ErrorKind::InvalidInput, text)));
        }
        let lock = File::open(path).map_err(io)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => OpenError::redb(path, DatabaseError::DatabaseAlreadyOpen),
            TryLockError::Error(source) => io(source),
        })?;
        let memory_bytes = options.memory_bytes.unwrap_or(DEFAULT_MEMORY_BYTES);
        Ok(Self {
            path: path.to_owned(),
            disk: Disk::open(path),
            key_hash: options.key_hash.unwrap_or_default(),
            memory_bytes: memory_bytes.max(MIN_MEMORY_BYTES),
            engine: options.engine,
            lock,
        })
    }

    pub fn io(&self, source: io::Error) -> OpenError {
        OpenError::io(&self.path, source)
    }

    /// Opens the store, and creates or converts it first if necessary.
    pub fn open(&self) -> Result<Store, OpenError> {
        self.close_to_others();
        let kind = self.engine.unwrap_or(FJALL);
        let store = match self.contents()? {
            Contents::Engine(kind) => self.open_engine(kind)?,
            Contents::Released => {
                self.remove_leftovers();
                upgrade::convert(self, kind)?
            }
            Contents::Nothing => self.create(kind)?,
        };
        // Also after a crash that followed the commit point.
        if store.shared().catalog().summary.conversion.is_some() {
            let finished = store.update(|batch| batch.catalog.summary.conversion = None);
            finished.map_err(|error| OpenError::store(&self.path, error))?;
        }
        Ok(store)
    }

    /// Keeps other users from reading the records, even if this process does not own the directory.
    pub fn close_to_others(&self) {
        let mut entries: Vec<&str> = self.engines().map(|kind| kind.name).collect();
        entries.extend([FILE, PARTIAL_FILE]);
        close_to_others(&self.path, &entries);
    }

    /// Reads `kv.redb`.
    pub fn contents(&self) -> Result<Contents, OpenError> {
        let file = self.path.join(FILE);
        drop_unwritten(&file).map_err(|error| OpenError::io(&file, error))?;
        // An interrupted first start of a released version may have left an empty file.
        let length = match file.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            other => other.map_err(|error| self.io(error))?.len(),
        };
        let read = || read_format(&file).map_err(|error| OpenError::redb(&file, error));
        let (format, name) = match length {
            0 => (None, None),
            _ => match catching(&file, read) {
                Err(OpenError::Corrupt { .. })
                    if length <= MAX_STUB_BYTES && self.engines().next().is_some() =>
                {
                    warn!(path = %file.display(), "the file is damaged, but holds no records; writing it again");
                    (None, None)
                }
                other => other?,
            },
        };
        let contents = match format {
            None => Contents::Nothing,
            Some(released::FORMAT) => Contents::Released,
            Some(FORMAT) => {
                let name = name.ok_or_else(|| OpenError::corrupt(&file, "it names no engine"))?;
                Contents::Engine(self.engine_named(&name)?)
            }
            Some(found) => {
                let path = file.display().to_string();
                return Err(OpenError::Format { path, found });
            }
        };
        Ok(contents)
    }

    /// Deletes what interrupted work has left.
    pub fn remove_leftovers(&self) {
        drop(fs::remove_file(self.path.join(PARTIAL_FILE)));
        drop(fs::remove_file(self.path.join(COMPACTION_FILE)));
        drop(fs::remove_dir_all(self.path.join(SCRATCH)));
    }

    fn engine_named(&self, name: &str) -> Result<EngineKind, OpenError> {
        let built_in = BUILT_IN.into_iter().find(|kind| kind.name == name);
        let wanted = self.engine.or(built_in).unwrap_or(FJALL);
        if wanted.name == name {
            return Ok(wanted);
        }
        Err(OpenError::OtherEngine {
            path: self.path.display().to_string(),
            found: name.to_owned(),
            wanted: wanted.name,
        })
    }

    /// The engines that have a folder here.
    pub fn engines(&self) -> impl Iterator<Item = EngineKind> {
        let built_in =
            |kind: &EngineKind| BUILT_IN.iter().any(|built_in| built_in.name == kind.name);
        let custom = self.engine.filter(|kind| !built_in(kind));
        let all = custom.into_iter().chain(BUILT_IN);
        all.filter(|kind| self.path.join(kind.name).exists())
    }

    /// Creates the store, or only its stub if the engine is there already.
    fn create(&self, wanted: EngineKind) -> Result<Store, OpenError> {
        let kind = match self.engines().next() {
            Some(found) => self.engine_named(found.name)?,
            None if commit_mark::read(&self.path) > 0 => {
                return Err(OpenError::corrupt(&self.path, FILES_MISSING));
            }
            None => self.create_engine(wanted).map(|()| wanted)?,
        };
        let store = self.open_engine(kind)?;
        if store.shared().catalog().summary.conversion.is_some() {
            let reason = "kv.redb was lost during a conversion";
            return Err(OpenError::corrupt(&self.path, reason));
        }
        self.write_stub(kind)?;
        Ok(store)
    }

    pub fn create_engine(&self, kind: EngineKind) -> Result<(), OpenError> {
        let scratch = self.path.join(SCRATCH);
        drop(fs::remove_dir_all(&scratch));
        fs::create_dir(&scratch).map_err(|error| self.io(error))?;
        close_to_others(&self.path, &[SCRATCH]);
        let first = [(SUMMARY_KEY.into(), Some(Summary::default().row()))];
        (kind.open)(&scratch, self.memory_bytes)
            .and_then(|engine| engine.commit(&first, true))
            .map_err(|error| OpenError::engine(&self.path, error))?;
        drop(fs::remove_file(self.path.join(commit_mark::FILE)));
        // An engine may leave the names of its folders unsynced, as fjall does.
        sync_tree(&scratch)
            .and_then(|()| fs::rename(&scratch, self.path.join(kind.name)))
            .and_then(|()| sync_directory(&self.path))
            .map_err(|error| self.io(error))
    }

    pub fn remove_engine(&self, kind: EngineKind) -> Result<(), OpenError> {
        let scratch = self.path.join(SCRATCH);
        drop(fs::remove_file(self.path.join(commit_mark::FILE)));
        fs::rename(self.path.join(kind.name), &scratch)
            .and_then(|()| sync_directory(&self.path))
            .and_then(|()| fs::remove_dir_all(&scratch))
            .map_err(|error| self.io(error))
    }

    /// Creates or changes no file, not even the ballast, until the engine has passed the checks that it
    /// can make while closed.
    pub fn open_engine(&self, kind: EngineKind) -> Result<Store, OpenError> {
        let (path, memory_bytes) = (self.path.join(kind.name), self.memory_bytes);
        let failed = |error| OpenError::engine(&path, error);
        let missing = || OpenError::corrupt(&path, FILES_MISSING);
        if !path
            .read_dir()
            .is_ok_and(|mut files| files.next().is_some())
        {
            return Err(missing());
        }
        let (dir, files, disk) = (self.path.clone(), path.clone(), self.disk.clone());
        let open = Box::new(move || {
            let Some(open_checked) = kind.open_checked else {
                drop_unwritten_in(&files)?;
                return (kind.open)(&files, memory_bytes);
            };
            let check = Check {
                range: SUMMARY_KEY..AREAS.end,
                judge: &|found| commit_mark::check_history(commit_mark::read(&dir), found),
            };
            open_checked(&files, memory_bytes, &check)
        });
        let store = catching(&path, || {
            let engine = self.disk.write(&open).map_err(failed)?;
            engine
                .get(SUMMARY_KEY)
                .map_err(failed)?
                .ok_or_else(missing)?;
            let marked = commit_mark::read(&self.path);
            let mark = self.disk.write(|| Ok(CommitMark::open(&self.path)?));
            let mark =
                mark.map_err(|error| OpenError::engine(&self.path.join(commit_mark::FILE), error))?;
            let handle = Handle::new(engine, Some(Files { disk, mark, open }));
            let lock = self.lock.try_clone().map_err(|error| self.io(error))?;
            Store::on(&path, handle, Some(lock), |committer| {
                // Before the writer can move the mark.
                let commits = committer.shared.catalog().summary.commits;
                commit_mark::check_count(marked, commits, &path).map_err(failed)?;
                Writer::start(committer).map_err(|error| self.io(error))
            })
        })?;
        self.remove_leftovers();
        self.disk.measure();
        *store.shared().key_hash.lock() = self.key_hash;
        Ok(store)
    }

    pub fn write_stub(&self, kind: EngineKind) -> Result<(), OpenError> {
        let partial = self.path.join(PARTIAL_FILE);
        let write = || -> Result<(), redb::Error> {
            let mut database = Database::create(&partial)?;
            let txn = database.begin_write()?;
            let mut meta = txn.open_table(META)?;
            meta.insert(FORMAT_KEY, FORMAT)?;
            meta.insert(format!("{ENGINE_PREFIX}{}", kind.name).as_str(), 1)?;
            drop(meta);
            txn.commit()?;
            database.compact(redb::CompactionMode::Balanced)?;
            Ok(())
        };
        write().map_err(|error| OpenError::redb(&partial, error))?;
        self.replace_file()
    }

    /// Makes [`PARTIAL_FILE`], which must be closed, the directory's `kv.redb`.
    pub fn replace_file(&self) -> Result<(), OpenError> {
        self.close_to_others();
        let partial = self.path.join(PARTIAL_FILE);
        File::open(&partial)
            .and_then(|file| file.sync_all())
            .and_then(|()| fs::rename(&partial, self.path.join(FILE)))
            .and_then(|()| sync_directory(&self.path))
            .map_err(|error| self.io(error))
    }
}

fn sync_tree(dir: &Path) -> io::Result<()> {
    for entry in dir.read_dir()? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_tree(&entry.path())?;
        }
    }
    sync_directory(dir)
}

/// Keeps an engine from recovering what a failed sync has left in the page cache, in any of its files.
fn drop_unwritten_in(dir: &Path) -> io::Result<()> {
    for entry in dir.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            drop_unwritten_in(&path)?;
        } else if path.is_file() {
            drop_unwritten(&path)?;
        }
    }
    Ok(())
}

/// The file's format version and engine. Unless the file needs a repair, this writes nothing.
fn read_format(file: &Path) -> Result<(Option<u64>, Option<String>), redb::Error> {
    let database: Box<dyn ReadableDatabase> = match ReadOnlyDatabase::open(file) {
        Err(DatabaseError::RepairAborted) => Box::new(released::open(file)?),
        other => Box::new(other?),
    };
    let meta = match database.begin_read()?.open_table(META) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok((None, None)),
        other => other?,
    };
    let mut name = None;
    for row in meta.iter()? {
        let key = row?.0;
        name = name.or(key.value().strip_prefix(ENGINE_PREFIX).map(str::to_owned));
    }
    let format = meta.get(FORMAT_KEY)?.map(|format| format.value());
    let missing = || redb::Error::Corrupted("its format version is missing".to_owned());
    Ok((Some(format.ok_or_else(missing)?), name))
}
