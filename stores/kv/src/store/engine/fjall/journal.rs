//! Reads fjall's journals before fjall does, which would cut a file at its first invalid byte, and whose
//! checksum omits the header of a batch.
//!
//! An invalid end of the newest journal may be a write that a power loss or a failed sync tore. The store's
//! commit counter notices if a batch that is cut off there had been acknowledged.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use annulus_util::sync_directory;
use fjall::SeqNo;
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use super::inspect::{damaged, in_file};
use crate::{
    engine::{EngineError, Result},
    store::file_system::data_end,
};

const START: u8 = 1;
/// The tag, the number of items and the sequence number.
const START_BYTES: usize = 13;
const ITEM: u8 = 2;
const ITEM_BYTES: usize = 21;
const END: u8 = 3;
/// The last bytes of a batch, after the checksum of its items.
const TRAILER: &[u8] = b"FJL\x03";
const END_BYTES: usize = 9 + TRAILER.len();
/// Only flushes and merges use up numbers between two batches.
const MAX_SEQNO_GAP: SeqNo = 1 << 32;

/// Receives a file, and a key and its value, or `None` for a deletion.
pub(super) type Replay<'a> = dyn FnMut(&Path, &[u8], Option<&[u8]>) + 'a;

/// A directory's journals, oldest first.
pub(super) struct Journals {
    files: Vec<PathBuf>,
    /// The length of the newest one's valid batches, if anything but zeros follows them.
    cut_at: Option<u64>,
    /// Whether the tables hold every batch.
    is_flushed: bool,
}

impl Journals {
    /// Checks every batch, and passes on the items of those after `persisted`. Changes nothing.
    pub fn read(
        files: Vec<PathBuf>,
        persisted: Option<SeqNo>,
        replay: &mut Replay<'_>,
    ) -> Result<Self> {
        let (mut last, mut cut_at, mut items) = (None, None, Vec::new());
        for (at, path) in files.iter().enumerate() {
            let mut read = || -> io::Result<Option<u64>> {
                let file = File::open(path)?;
                let (mut reader, mut valid) = (BufReader::with_capacity(256 << 10, &file), 0);
                while let Some(seqno) = read_batch(&mut reader, &mut items)? {
                    let highest = last
                        .max(persisted)
                        .unwrap_or(0)
                        .saturating_add(MAX_SEQNO_GAP);
                    if Some(seqno) <= last || seqno > highest {
                        if valid == 0 && Some(seqno) <= last {
                            let before = files[at - 1].display();
                            let text = format!("its start or the end of {before} is out of order");
                            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                        }
                        break;
                    }
                    last = Some(seqno);
                    valid += (START_BYTES + items.len() + END_BYTES) as u64;
                    if last > persisted {
                        each_item(&items, |key, value| replay(path, key, value));
                    }
                }
                Ok((data_after(&file, valid)? > 0).then_some(valid))
            };
            cut_at = read().map_err(|error| in_file(path, error))?;
            // A journal is synced before the next one begins.
            if let Some(valid) = cut_at.filter(|_| at + 1 < files.len()) {
                return Err(damaged(
                    path,
                    format!("the batch at byte {valid} is invalid"),
                ));
            }
        }
        Ok(Self {
            files,
            cut_at,
            is_flushed: last <= persisted,
        })
    }

    /// The journal that fjall appends to. It may be missing.
    pub fn newest(&self, dir: &Path) -> PathBuf {
        (self.files.last().cloned()).unwrap_or_else(|| dir.join("0.jnl"))
    }

    /// Moves an invalid end to a file of its own if it fits, and empties journals that the tables have made needless.
    pub fn prepare(self, dir: &Path) -> Result<()> {
        let path = self.newest(dir);
        // Without a journal, fjall would reuse the tables' sequence numbers.
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false);
        let mut file = options.open(&path)?;
        if let Some(valid) = self.cut_at {
            let (saved, bytes) = (path.with_extension("cut"), data_after(&file, valid)?);
            file.seek(SeekFrom::Start(valid))?;
            let copied = File::create(&saved)
                .and_then(|mut copy| io::copy(&mut (&file).take(bytes), &mut copy));
            match copied.map_err(EngineError::from) {
                Ok(_) => {
                    warn!(saved = %saved.display(), bytes, "cut off the invalid end of the journal")
                }
                Err(EngineError::NoSpace) => {
                    drop(fs::remove_file(&saved));
                    warn!(
                        bytes,
                        "cut off the invalid end of the journal, with no space to save it"
                    );
                }
                Err(error) => return Err(error),
            }
            file.set_len(valid)?;
        }
        if self.is_flushed {
            let mut sealed = self.files.iter().filter(|sealed| **sealed != path);
            sealed.try_for_each(fs::remove_file)?;
            file.set_len(0)?;
            sync_directory(dir)?;
        }
        Ok(())
    }
}

/// Reads the items of the next batch into `items`. Returns its sequence number, or `None` if it is invalid.
fn read_batch(reader: &mut impl Read, items: &mut Vec<u8>) -> io::Result<Option<SeqNo>> {
    // The buffer grows with what the file has, so a damaged length allocates no more.
    let mut append = |bytes: &mut Vec<u8>, length: usize| -> io::Result<bool> {
        Ok(reader.by_ref().take(length as u64).read_to_end(bytes)? == length)
    };
    let mut frame = Vec::with_capacity(START_BYTES + END_BYTES);
    if !append(&mut frame, START_BYTES)? || frame[0] != START {
        return Ok(None);
    }
    items.clear();
    for _ in 0..number(&frame[1..5]) {
        let at = items.len();
        if !append(items, ITEM_BYTES)? || items[at] != ITEM {
            return Ok(None);
        }
        let (key, value) = lengths(&items[at..]);
        if !append(items, key + value)? {
            return Ok(None);
        }
    }
    append(&mut frame, END_BYTES)?;
    let end = [&[END], &xxh3_64(items).to_le_bytes()[..], TRAILER].concat();
    Ok((frame[START_BYTES..] == end).then(|| number(&frame[5..START_BYTES])))
}

fn each_item(mut items: &[u8], mut visit: impl FnMut(&[u8], Option<&[u8]>)) {
    while !items.is_empty() {
        let ((key, value), is_value) = (lengths(items), items[1] == 0);
        let (key, rest) = items[ITEM_BYTES..].split_at(key);
        visit(key, is_value.then_some(&rest[..value]));
        items = &rest[value..];
    }
}

/// The lengths of an item's key and value.
fn lengths(header: &[u8]) -> (usize, usize) {
    let (key, value) = (number(&header[11..13]), number(&header[17..ITEM_BYTES]));
    (key as usize, value as usize)
}

pub(super) fn number(little_endian: &[u8]) -> u64 {
    (little_endian.iter().rev()).fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// How many bytes follow `offset`, without the zeros at the end.
fn data_after(mut file: &File, offset: u64) -> io::Result<u64> {
    const ZEROS: &[u8] = &[0; 64 << 10];
    let end = data_end(file).unwrap_or(file.metadata()?.len());
    file.seek(SeekFrom::Start(offset))?;
    let (mut rest, mut piece) = (file.take(end.saturating_sub(offset)), vec![0; ZEROS.len()]);
    let (mut read, mut bytes) = (0, 0);
    while let length @ 1.. = rest.read(&mut piece)? {
        if piece[..length] != ZEROS[..length] {
            let last = piece[..length].iter().rposition(|byte| *byte != 0);
            bytes = read + last.unwrap_or(0) as u64 + 1;
        }
        read += length as u64;
    }
    Ok(bytes)
}
