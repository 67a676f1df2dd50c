//! Finds the keys of a replica that are missing from a source's stream, in bounded memory.
//!
//! Both sides list their keys in any order. Each key goes to one of 256 partitions by its hash, and full
//! partitions spill to an unnamed temporary file. At the end, one partition at a time is in memory.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::PathBuf,
};

use annulus_ring::{Epoch, Position, Slot};
use bytes::{Buf as _, BufMut as _, Bytes};

use super::{CHUNK_RECORDS, interrupt::Interrupt};
use crate::{
    context::Shared,
    store::{Copy, StoreError, Stray, tree::leaf_of},
};

const PARTITION_BITS: u32 = 8;
/// A partition spills at this size, so all buffers together hold about 512 KiB.
const BLOCK_BYTES: usize = 2 << 10;
/// Each block in the file ends with the place of its partition's previous block.
const LINK_BYTES: usize = 16;

#[derive(Clone, Default)]
struct Partition {
    buffer: Vec<u8>,
    /// The offset and length of the last block in the file. The length is 0 if there is none.
    last_block: (u64, u64),
}

pub(crate) struct Unconfirmed {
    dir: PathBuf,
    file: Option<File>,
    file_bytes: u64,
    partitions: Vec<Partition>,
    /// The newest version among the replica's keys, if it has any.
    pub newest: Option<Position>,
}

fn failed(error: io::Error) -> StoreError {
    StoreError::Backend {
        doing: "keep a replica's keys in a temporary file",
        source: error.into(),
    }
}

impl Unconfirmed {
    fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            file: None,
            file_bytes: 0,
            partitions: vec![Partition::default(); 1 << PARTITION_BITS],
            newest: None,
        }
    }

    /// Lists the replica's keys for which `is_covered` returns true. Costs one scan.
    pub(crate) async fn of(
        shared: &Shared,
        slot: Slot,
        copy: Copy,
        is_covered: impl Fn(&[u8], Position) -> bool + Send + 'static,
    ) -> Result<Self, StoreError> {
        let mut keys = Self::new(shared.config.dir.clone());
        let (interrupt, _running) = Interrupt::on_drop(&shared.stop);
        let listed = shared.store.call(move |store| {
            for held in interrupt.scan(store.versions(slot, copy, None)?) {
                let (key, version) = held?;
                if is_covered(&key, version) {
                    keys.push(&key, Some(version)).map_err(failed)?;
                }
            }
            Ok(keys)
        });
        listed.await
    }

    /// Notes that the source has this key. Blocks.
    pub(crate) fn confirm(&mut self, key: &[u8]) -> Result<(), StoreError> {
        self.push(key, None).map_err(failed)
    }

    /// Deletes the listed records whose keys were not confirmed, and returns their number. Call it after
    /// the source's last record.
    pub(crate) async fn discard(
        mut self,
        shared: &Shared,
        slot: Slot,
        copy: Copy,
    ) -> Result<u64, StoreError> {
        if self.newest.is_none() {
            return Ok(0);
        }
        let turn = match self.file.is_some() {
            true => Some(shared.throttles.spilled_keys_permit().await),
            false => None,
        };
        let (interrupt, _running) = Interrupt::on_drop(&shared.stop);
        let discarded = shared.store.call(move |store| {
            let _turn = turn;
            let partitions =
                std::iter::from_fn(move || self.next_partition().map_err(failed).transpose());
            let (mut strays, mut count) = (Vec::new(), 0);
            for partition in interrupt.scan(partitions) {
                for (key, version) in partition? {
                    count += 1;
                    strays.push(Stray {
                        key,
                        version,
                        instead: None,
                    });
                    if strays.len() == CHUNK_RECORDS {
                        store.give_up(slot, copy, std::mem::take(&mut strays))?;
                    }
                }
            }
            if !strays.is_empty() {
                store.give_up(slot, copy, strays)?;
            }
            Ok(count)
        });
        discarded.await
    }

    /// Adds a key of the replica, which has a version, or a key of the source.
    fn push(&mut self, key: &[u8], version: Option<Position>) -> io::Result<()> {
        self.newest = self.newest.max(version);
        let partition = &mut self.partitions[leaf_of(key, PARTITION_BITS) as usize];
        let buffer = &mut partition.buffer;
        buffer.put_u32(key.len() as u32);
        buffer.put_slice(key);
        buffer.put_u8(u8::from(version.is_some()));
        if let Some(version) = version {
            buffer.put_u64(version.reign.0);
            buffer.put_u64(version.seq);
        }
        if buffer.len() < BLOCK_BYTES {
            return Ok(());
        }
        let mut block = std::mem::take(buffer);
        block.put_u64(partition.last_block.0);
        block.put_u64(partition.last_block.1);
        let file = match self.file.take() {
            Some(file) => file,
            None => tempfile::tempfile_in(&self.dir)?,
        };
        self.file.insert(file).write_all(&block)?;
        partition.last_block = (self.file_bytes, block.len() as u64);
        self.file_bytes += block.len() as u64;
        Ok(())
    }

    /// Removes one partition, and returns its unconfirmed keys.
    fn next_partition(&mut self) -> io::Result<Option<BTreeMap<Bytes, Position>>> {
        let Some(partition) = self.partitions.pop() else {
            return Ok(None);
        };
        let (mut offset, mut length) = partition.last_block;
        let mut entries = Bytes::from(partition.buffer);
        let (mut held, mut confirmed) = (BTreeMap::new(), Vec::new());
        loop {
            while entries.has_remaining() {
                let key_bytes = entries.get_u32() as usize;
                let key = entries.split_to(key_bytes);
                if entries.get_u8() == 0 {
                    confirmed.push(key);
                } else {
                    let term = Epoch(entries.get_u64());
                    held.insert(key, Position::new(term, entries.get_u64()));
                }
            }
            let Some(file) = self.file.as_mut().filter(|_| length > 0) else {
                break;
            };
            let mut block = vec![0_u8; length as usize];
            file.seek(SeekFrom::Start(offset))?;
            file.read_exact(&mut block)?;
            entries = Bytes::from(block);
            let mut link = entries.split_off(length as usize - LINK_BYTES);
            (offset, length) = (link.get_u64(), link.get_u64());
        }
        for key in confirmed {
            held.remove(&key);
        }
        Ok(Some(held))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_unconfirmed_keys_remain_although_few_are_kept_in_memory() {
        for (count, spills) in [(100_u64, false), (20_000, true)] {
            let dir = tempfile::tempdir().unwrap();
            let mut keys = Unconfirmed::new(dir.path().to_owned());
            let entry = |n: u64| (Bytes::from(format!("{n:040}")), Position::new(Epoch(3), n));
            for (key, version) in (0..count).map(entry) {
                keys.push(&key, Some(version)).unwrap();
            }
            for (key, _) in (0..count + 10).rev().filter(|n| n % 7 != 3).map(entry) {
                keys.confirm(&key).unwrap();
            }
            assert_eq!(keys.file.is_some(), spills);
            let is_small = |partition: &Partition| partition.buffer.len() < BLOCK_BYTES;
            assert!(keys.partitions.iter().all(is_small));
            let mut left = BTreeMap::new();
            while let Some(partition) = keys.next_partition().unwrap() {
                left.extend(partition);
            }
            let expected = (0..count).filter(|n| n % 7 == 3).map(entry);
            assert_eq!(left, BTreeMap::from_iter(expected));
        }
    }
}
