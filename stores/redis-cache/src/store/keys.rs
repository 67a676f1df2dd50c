//! The keys that a scan has found, by slot, in bounded memory.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
};

use annulus_ring::Slot;
use bytes::{Buf as _, Bytes};
use tracing::warn;

/// Keys beyond this many bytes go to a file.
const MEMORY_BYTES: usize = 8 << 20;
/// A block ends after this many bytes. A reader holds one at a time.
const BLOCK_BYTES: usize = 64 << 10;

/// Keys, each after its length in four bytes.
#[derive(Debug)]
enum Block {
    Memory(Vec<u8>),
    File { offset: u64, bytes: usize },
}

#[derive(Debug, Default)]
struct SlotKeys {
    blocks: Vec<Block>,
    count: usize,
}

#[derive(Debug)]
pub(super) struct Keys {
    slots: HashMap<Slot, SlotKeys>,
    dir: PathBuf,
    /// It has no name, so the system deletes it however the process ends.
    file: Option<File>,
    /// The bytes added since the last attempt to move them to the file.
    added: usize,
    memory_bytes: usize,
}

impl Keys {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            slots: HashMap::new(),
            dir: dir.to_owned(),
            file: None,
            added: 0,
            memory_bytes: MEMORY_BYTES,
        }
    }

    pub(super) fn add(&mut self, slot: Slot, key: &[u8]) {
        // Redis limits a key to 512 MB.
        let Ok(length) = u32::try_from(key.len()) else {
            return;
        };
        let keys = self.slots.entry(slot).or_default();
        let encoded = length.to_be_bytes().into_iter().chain(key.iter().copied());
        match keys.blocks.last_mut() {
            Some(Block::Memory(block)) if block.len() < BLOCK_BYTES => block.extend(encoded),
            _ => keys.blocks.push(Block::Memory(encoded.collect())),
        }
        keys.count += 1;
        self.added += 4 + key.len();
        if self.added >= self.memory_bytes {
            self.added = 0;
            // A full disk must not stop a drain.
            if let Err(error) = self.spill() {
                warn!(%error, dir = %self.dir.display(), "cannot write the moving keys to a file, keeping them in memory");
            }
        }
    }

    fn spill(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile_in(&self.dir)?),
        };
        let mut offset = file.seek(SeekFrom::End(0))?;
        let mut blocks = Vec::from_iter(self.slots.values_mut().flat_map(|keys| &mut keys.blocks));
        blocks.retain(|block| matches!(block, Block::Memory(_)));
        let mut writer = BufWriter::with_capacity(BLOCK_BYTES, file);
        for block in &blocks {
            if let Block::Memory(bytes) = block {
                writer.write_all(bytes)?;
            }
        }
        writer.flush()?;
        for block in blocks {
            if let Block::Memory(written) = block {
                let bytes = written.len();
                *block = Block::File { offset, bytes };
                offset += bytes as u64;
            }
        }
        Ok(())
    }

    pub(super) fn count(&self, slot: Slot) -> usize {
        self.slots.get(&slot).map_or(0, |keys| keys.count)
    }

    /// The keys of one of the slot's blocks, in the order in which they were added. `None` after the last.
    pub(super) fn block(&mut self, slot: Slot, index: usize) -> io::Result<Option<Vec<Bytes>>> {
        let mut block = match (
            self.slots
                .get(&slot)
                .and_then(|keys| keys.blocks.get(index)),
            &mut self.file,
        ) {
            (Some(Block::Memory(bytes)), _) => Bytes::copy_from_slice(bytes),
            (Some(&Block::File { offset, bytes }), Some(file)) => {
                let mut block = vec![0; bytes];
                file.seek(SeekFrom::Start(offset))?;
                file.read_exact(&mut block)?;
                block.into()
            }
            _ => return Ok(None),
        };
        let mut keys = Vec::new();
        while let Ok(length) = block.try_get_u32() {
            if length as usize > block.len() {
                return Err(io::ErrorKind::InvalidData.into());
            }
            keys.push(block.split_to(length as usize));
        }
        Ok(Some(keys))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_return_in_order_from_memory_and_file_and_without_a_usable_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let key = |n: usize| Bytes::from(n.to_string().repeat(n % 40));
        for (path, spills) in [
            (dir.path().to_owned(), true),
            (dir.path().join("gone"), false),
        ] {
            let mut keys = Keys::new(&path);
            keys.memory_bytes = 3 * BLOCK_BYTES;
            (0..10_000).for_each(|n| keys.add(Slot(n as u32 % 2), &key(n)));
            assert_eq!((keys.file.is_some(), keys.count(Slot(1))), (spills, 5_000));
            let blocks = (0..).map_while(|index| keys.block(Slot(1), index).expect("readable"));
            assert!(blocks.flatten().eq((1..10_000).step_by(2).map(key)));
            assert_eq!(keys.block(Slot(2), 0).expect("readable"), None);
        }
    }
}
