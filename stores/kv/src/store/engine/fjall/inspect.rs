//! Checks a directory before fjall opens it, without changing a file or reading the tables' contents.
//!
//! fjall and lsm-tree trust these, and delete what they do not find there:
//!
//! | File | If it is wrong |
//! |---|---|
//! | `keyspaces/0`, the list of keyspaces | Every other keyspace is deleted |
//! | `current` in a keyspace | The keyspace is deleted, or made anew |
//! | `vN`, the list of tables, whose checksum is never read | Tables are deleted or misplaced |
//! | The header of a batch in `N.jnl` | The batch is skipped, or undoes a later one |

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs::{self, File},
    io::{self, Read},
    ops::Range,
    os::unix::fs::FileExt,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
};

use annulus_util::drop_unwritten;
use bytes::Bytes;
use fjall::{SeqNo, UserKey};
use lsm_tree::{Cache, Checksum, InternalValue, Table, TableId};
use xxhash_rust::xxh3::xxh3_128;

use super::{
    KEYSPACE, TABLES,
    journal::{Journals, number},
    manifest::Switch,
    read_error, replacement,
};
use crate::engine::{Check, EngineError, Inspection, Result, successor};

const VERSION: &[u8] = b"FJL\x03";
/// The key under which the list of keyspaces names keyspace 1.
const NAME_KEY: &[u8] = b"n\0\0\0\0\0\0\0\x01";
/// A table has fewer sections. lsm-tree allocates for their number before it checks it.
const MAX_SECTIONS: u64 = 64;

pub(super) fn damaged(path: &Path, reason: impl Display) -> EngineError {
    EngineError::Damaged(format!("{}: {reason}", path.display()))
}

/// Adds the file's name to a failure to read it.
pub(super) fn in_file(path: &Path, error: impl Into<fjall::Error>) -> EngineError {
    match read_error(error) {
        EngineError::Damaged(reason) => damaged(path, reason),
        EngineError::Other(error) => {
            EngineError::Other(format!("{}: {error}", path.display()).into())
        }
        other => other,
    }
}

/// Runs `check`. Returns the journals to prepare, and any switch to roll back, before fjall reads them.
pub(super) fn inspect(dir: &Path, check: &Check<'_>) -> Result<(Journals, Option<Switch>)> {
    let marker = dir.join("version");
    if !read(&marker)?.starts_with(VERSION) {
        return Err(damaged(&marker, "it is not that of fjall 3"));
    }
    let journals = journals_in(dir)?;
    // Every other file is synced before a list or a later journal refers to it, and is not written again.
    let keyspace = dir.join("keyspaces/1");
    let current = keyspace.join("current");
    for path in journals.last().into_iter().chain([&current]) {
        drop_cached(path)?;
    }
    let switch = Switch::find(&keyspace)?;
    if let Some(switch) = &switch {
        drop_cached(&switch.newest)?;
    }
    for (path, name) in entries(&dir.join("keyspaces"))? {
        if path.is_dir() && name != "0" && name != "1" {
            return Err(stray(&path));
        }
    }
    check_keyspace_list(&dir.join("keyspaces/0"))?;
    match (list_tables(&keyspace), switch) {
        // If the switch did finish and the file was damaged later, tables or commits may be missing.
        (Err(damage @ EngineError::Damaged(_)), Some(switch)) => {
            let tables = parse_list(&switch.previous);
            match tables.map(|tables| check_rows(dir, tables, journals, check)) {
                None | Some(Err(EngineError::Damaged(_))) => Err(damage),
                Some(journals) => Ok((journals?, Some(switch))),
            }
        }
        (tables, _) => Ok((check_rows(dir, tables?, journals, check)?, None)),
    }
}

/// As [`drop_unwritten`], with the file's name in an error.
fn drop_cached(path: &Path) -> Result<()> {
    drop_unwritten(path).map_err(|error| match EngineError::from(error) {
        EngineError::Other(error) => {
            EngineError::Other(format!("cannot sync {}: {error}", path.display()).into())
        }
        other => other,
    })
}

/// Runs `check` on the rows of these tables and journals.
fn check_rows(
    dir: &Path,
    tables: Vec<Listed>,
    journals: Vec<PathBuf>,
    check: &Check<'_>,
) -> Result<Journals> {
    let range = check.range.clone();
    let (mut stored, mut persisted) = (Rows::default(), None);
    for listed in tables {
        let copy = replacement::accepted(dir, listed.id);
        let path = match copy.exists() {
            true => copy,
            false => dir.join(TABLES).join(listed.id.to_string()),
        };
        persisted = persisted.max(Some(stored.add_table(&path, &listed, range.clone())?));
    }
    let mut rows = stored.values();
    let mut first_row =
        Vec::from_iter((rows.get(range.start).cloned()).map(|row| (dir.join(TABLES), row)));
    let journals = Journals::read(journals, persisted, &mut |path, key, value| {
        if !range.contains(&key) {
            return;
        }
        let Some(value) = value.map(Bytes::copy_from_slice) else {
            return drop(rows.remove(key));
        };
        if key == range.start {
            first_row.push((path.to_owned(), value.clone()));
        }
        rows.insert(Bytes::copy_from_slice(key), value);
    })?;
    let journal = journals.newest(dir);
    let inspection = Inspection {
        rows,
        first_row,
        journal,
    };
    (check.judge)(&inspection)?;
    Ok(journals)
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).map_err(|error| in_file(path, error))
}

fn stray(path: &Path) -> EngineError {
    let text = format!("{} does not belong here; move it elsewhere", path.display());
    EngineError::Other(text.into())
}

fn entries(dir: &Path) -> Result<Vec<(PathBuf, String)>> {
    let listed = dir
        .read_dir()
        .and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let named = |entry: fs::DirEntry| match entry.file_name().into_string() {
        Ok(name) => Ok((entry.path(), name)),
        Err(_) => Err(stray(&entry.path())),
    };
    let listed = listed.map_err(|error| in_file(dir, error))?;
    listed.into_iter().map(named).collect()
}

/// The number that is a file's name. `007` would be taken for the file `7`.
fn numbered(path: &Path, name: &str) -> Result<u64> {
    let number = name.parse::<u64>().ok();
    let number = number.filter(|number| number.to_string() == name && !path.is_dir());
    number.ok_or_else(|| stray(path))
}

fn journals_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut journals = BTreeMap::new();
    for (path, name) in entries(dir)? {
        if name.to_ascii_lowercase().ends_with(".jnl") {
            journals.insert(
                numbered(&path, name.strip_suffix(".jnl").unwrap_or(&name))?,
                path,
            );
        } else if name.starts_with(replacement::ACCEPTED)
            && replacement::replaced_by(&path).is_none()
        {
            return Err(stray(&path));
        }
    }
    Ok(journals.into_values().collect())
}

/// A table in a keyspace's list.
pub(super) struct Listed {
    pub id: TableId,
    checksum: u128,
    /// Is added to the numbers of its rows.
    seqno: SeqNo,
}

pub(super) fn list_tables(keyspace: &Path) -> Result<Vec<Listed>> {
    for (path, name) in entries(keyspace)? {
        match name.strip_prefix('v') {
            Some(version) => drop(numbered(&path, version)?),
            None if name == "blobs" => return Err(stray(&path)),
            None => {}
        }
    }
    for (path, name) in entries(&keyspace.join("tables"))? {
        // lsm-tree skips the files that macOS adds.
        if name != ".DS_Store" && !name.starts_with("._") {
            numbered(&path, &name)?;
        }
    }
    let pointer = keyspace.join("current");
    let current = read(&pointer)?;
    let Some((version, checksum)) = current.get(..24).map(|both| both.split_at(8)) else {
        return Err(damaged(&pointer, "it is too short"));
    };
    let path = keyspace.join(format!("v{}", number(version)));
    let named = |reason: &str| damaged(&path, format!("{reason} {}", pointer.display()));
    if !path.exists() {
        return Err(named("it is missing, but named by"));
    }
    let bytes = read(&path)?;
    if xxh3_128(&bytes).to_le_bytes() != checksum {
        return Err(named("it does not match the checksum in"));
    }
    parse_list(&bytes).ok_or_else(|| damaged(&path, "it has an unknown format"))
}

fn parse_list(bytes: &[u8]) -> Option<Vec<Listed>> {
    let archive = sfa::Reader::from_reader(&mut io::Cursor::new(bytes)).ok()?;
    let mut rest = bytes.get(archive.toc().section(b"tables")?.pos() as usize..)?;
    let mut take = |length: usize| rest.split_off(..length);
    let mut tables = Vec::new();
    for _level in 0..number(take(1)?) {
        for _run in 0..number(take(1)?) {
            for _table in 0..number(take(4)?) {
                tables.push(Listed {
                    id: number(take(8)?),
                    checksum: u128::from_le_bytes(*take(17)?.last_chunk()?),
                    seqno: number(take(8)?),
                });
            }
        }
    }
    Some(tables)
}

/// The list is a few kilobytes, so it is checked in full.
fn check_keyspace_list(keyspace: &Path) -> Result<()> {
    let mut rows = Rows::default();
    for listed in list_tables(keyspace)? {
        let path = keyspace.join(format!("tables/{}", listed.id));
        if xxh3_128(&read(&path)?) != listed.checksum {
            return Err(damaged(&path, "it does not match its checksum"));
        }
        rows.add_table(&path, &listed, NAME_KEY..&successor(NAME_KEY))?;
    }
    match rows
        .values()
        .get(NAME_KEY)
        .is_some_and(|name| name == KEYSPACE)
    {
        true => Ok(()),
        false => Err(damaged(keyspace, "it does not list the records' keyspace")),
    }
}

/// The newest row of each key.
#[derive(Default)]
struct Rows(BTreeMap<UserKey, InternalValue>);

impl Rows {
    /// Opens a table as lsm-tree will, and adds its rows of `range`. Returns its highest sequence number.
    fn add_table(&mut self, path: &Path, listed: &Listed, range: Range<&[u8]>) -> Result<SeqNo> {
        check_section_count(path).map_err(|error| in_file(path, error))?;
        let add = AssertUnwindSafe(|| -> lsm_tree::Result<SeqNo> {
            let cache = Arc::new(Cache::with_capacity_bytes(0));
            let (file, checksum) = (path.to_owned(), Checksum::from_raw(listed.checksum));
            let table = Table::recover(file, checksum, listed.seqno, 0, cache, None, true, true)?;
            if table.id() != listed.id {
                return Err(lsm_tree::Error::InvalidHeader("the ID of another table"));
            }
            let keys = &table.metadata.key_range;
            if &keys.min()[..] < range.end && range.start <= &keys.max()[..] {
                for row in table.range(UserKey::from(range.start)..UserKey::from(range.end)) {
                    self.add(row?);
                }
            }
            Ok(table.get_highest_seqno())
        });
        let added = catch_unwind(add).map_err(|_| damaged(path, "it is invalid"))?;
        added.map_err(|error| in_file(path, error))
    }

    fn add(&mut self, row: InternalValue) {
        let known = self.0.get(&row.key.user_key);
        if known.is_none_or(|known| known.key.seqno < row.key.seqno) {
            self.0.insert(row.key.user_key.clone(), row);
        }
    }

    fn values(self) -> BTreeMap<Bytes, Bytes> {
        let rows = self.0.into_values().filter(|row| !row.is_tombstone());
        let copy = Bytes::copy_from_slice;
        (rows.map(|row| (copy(&row.key.user_key), copy(&row.value)))).collect()
    }
}

/// A table ends with the offset and the length of its list of sections, which begins with a tag and a count.
fn check_section_count(path: &Path) -> io::Result<()> {
    let (mut file, mut bytes) = (File::open(path)?, [0; 8]);
    // Also shows an unreadable file as such.
    file.read_exact(&mut bytes)?;
    let length = file.metadata()?.len();
    file.read_exact_at(&mut bytes, length.saturating_sub(16))?;
    let offset = number(&bytes).min(length);
    file.read_exact_at(&mut bytes, offset)?;
    match number(&bytes[4..]) <= MAX_SECTIONS {
        true => Ok(()),
        false => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "its list of sections is invalid",
        )),
    }
}
