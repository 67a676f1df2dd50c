//! The export file. Integers are big-endian.
//!
//! ```text
//!   file    = magic (8), format (4), header frame, block and [tag](super::parts) frames, end frame
//!   frame   = type (1), length (4), payload, checksum (8)
//!   header  = start time (8), cluster ID (16), epoch (8), ring name
//!   block   = repeated: key length (4), value length (4), key, value
//!   end     = keys (8), bytes (8), end time (8)
//! ```
//!
//! A checksum is XXH3-64 of the rest of its frame, seeded with the previous checksum. It therefore also
//! detects a frame that is missing, repeated or moved.

use std::io;

use annulus_ring::{ClusterId, Epoch, RingName};
use bytes::{Buf, BufMut, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{BackupError, Summary, Totals, parts::OpenTags};
use crate::{BatchItem, limits, pb};

const MAGIC: &[u8; 8] = b"ANNULKV\n";
pub(super) const FORMAT: u32 = 1;

const HEADER: u8 = 1;
const BLOCK: u8 = 2;
const END: u8 = 3;
const TAGS: u8 = 4;

/// The size of a frame's type and length.
const PREFIX_BYTES: usize = 5;
/// The size at which a block is full. Its last record may exceed this.
const BLOCK_BYTES: usize = 1 << 20;
/// Limits on what a file can make a reader allocate.
const MAX_PAYLOAD_BYTES: usize = 4 << 20;
const MAX_BLOCK_KEYS: usize = 4_096;

pub(super) struct Writer<W> {
    output: W,
    summary: Summary,
    checksum: u64,
    block: Vec<u8>,
    block_keys: usize,
    parts: Vec<u8>,
    open: OpenTags,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    pub async fn start(mut output: W, summary: Summary) -> io::Result<Self> {
        output.write_all(MAGIC).await?;
        output.write_all(&FORMAT.to_be_bytes()).await?;
        let mut header = Vec::<u8>::new();
        header.put_u64(summary.started_at_ms);
        header.put_u128(summary.cluster_id.0);
        header.put_u64(summary.epoch.0);
        header.put_slice(summary.ring.as_str().as_bytes());
        let mut writer = Self {
            output,
            summary,
            checksum: 0,
            block: Vec::new(),
            block_keys: 0,
            parts: Vec::new(),
            open: OpenTags::default(),
        };
        writer.write_frame(HEADER, &header).await?;
        Ok(writer)
    }

    pub fn totals(&self) -> Totals {
        self.summary.totals
    }

    pub async fn push(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        // A reader would reject the file, so fail while the data still exists.
        limits::check_write(key, Some(value)).map_err(io::Error::other)?;
        encode_record(key, value, &mut self.block);
        self.block_keys += 1;
        self.summary.totals.count(key, value);
        if self.block.len() >= BLOCK_BYTES || self.block_keys == MAX_BLOCK_KEYS {
            self.write_block().await?;
        }
        Ok(())
    }

    pub async fn push_part(&mut self, part: &pb::TagPart) -> io::Result<()> {
        let encoded = self
            .open
            .encode_part(part, &mut self.summary.totals, &mut self.parts);
        encoded.map_err(io::Error::other)?;
        if self.parts.len() >= BLOCK_BYTES {
            self.write_parts().await?;
        }
        Ok(())
    }

    async fn write_parts(&mut self) -> io::Result<()> {
        let parts = std::mem::take(&mut self.parts);
        self.write_frame(TAGS, &parts).await
    }

    pub async fn finish(mut self, finished_at_ms: u64) -> io::Result<Summary> {
        if !self.parts.is_empty() {
            self.write_parts().await?;
        }
        if self.block_keys > 0 {
            self.write_block().await?;
        }
        self.summary.finished_at_ms = finished_at_ms;
        let Totals { keys, bytes, .. } = self.summary.totals;
        let end = [keys, bytes, finished_at_ms].map(u64::to_be_bytes);
        self.write_frame(END, end.as_flattened()).await?;
        self.output.flush().await?;
        Ok(self.summary)
    }

    async fn write_block(&mut self) -> io::Result<()> {
        let block = std::mem::take(&mut self.block);
        self.block_keys = 0;
        self.write_frame(BLOCK, &block).await
    }

    async fn write_frame(&mut self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let mut frame = Vec::<u8>::with_capacity(PREFIX_BYTES + payload.len() + size_of::<u64>());
        frame.put_u8(kind);
        frame.put_u32(payload.len() as u32);
        frame.put_slice(payload);
        self.checksum = xxh3_64_with_seed(&frame, self.checksum);
        frame.put_u64(self.checksum);
        self.output.write_all(&frame).await
    }
}

/// The content of one frame.
#[derive(Debug)]
pub(super) enum Block {
    Keys(Vec<BatchItem>),
    Tags(Vec<pb::TagPart>),
}

pub(super) struct Reader<R> {
    open: OpenTags,
    frames: Frames<R>,
    /// Describes the blocks read so far. Complete after the last one.
    pub summary: Summary,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub async fn open(input: R) -> Result<Self, BackupError> {
        let mut frames = Frames::open(input).await?;
        let (kind, payload) = frames.next().await?;
        let summary = decode_header(payload).filter(|_| kind == HEADER);
        let summary = summary.ok_or_else(|| frames.damaged("the header is malformed"))?;
        let open = OpenTags::default();
        Ok(Self {
            open,
            frames,
            summary,
        })
    }

    /// The next verified block, or `None` at a valid end of the file. Do not call it again after that.
    pub async fn next_block(&mut self) -> Result<Option<Block>, BackupError> {
        let (kind, mut payload) = self.frames.next().await?;
        if kind == BLOCK {
            let block = decode_block(payload, &mut self.summary.totals);
            return block
                .map(Block::Keys)
                .map(Some)
                .map_err(|why| self.frames.damaged(why));
        }
        if kind == TAGS {
            let parts = self.open.decode(payload, &mut self.summary.totals);
            return parts
                .map(Block::Tags)
                .map(Some)
                .map_err(|why| self.frames.damaged(why));
        }
        if !self.open.is_empty() {
            return Err(self.frames.damaged("a tag lacks its last part"));
        }
        if kind != END || payload.len() != 3 * size_of::<u64>() {
            let why = format!(
                "unexpected frame of type {kind} and {} bytes",
                payload.len()
            );
            return Err(self.frames.damaged(why));
        }
        let (keys, bytes) = (payload.get_u64(), payload.get_u64());
        let found = self.summary.totals;
        if (keys, bytes) != (found.keys, found.bytes) {
            return Err(self.frames.damaged(format!(
                "found {} keys and {} bytes, but the end marker counts {keys} and {bytes}",
                found.keys, found.bytes
            )));
        }
        self.summary.finished_at_ms = payload.get_u64();
        if self.frames.input.read(&mut [0]).await? > 0 {
            return Err(self.frames.damaged("more data follows the end marker"));
        }
        Ok(None)
    }
}

fn decode_header(mut payload: Bytes) -> Option<Summary> {
    Some(Summary {
        started_at_ms: payload.try_get_u64().ok()?,
        cluster_id: ClusterId(payload.try_get_u128().ok()?),
        epoch: Epoch(payload.try_get_u64().ok()?),
        ring: RingName::new(std::str::from_utf8(&payload).ok()?).ok()?,
        finished_at_ms: 0,
        totals: Totals::default(),
    })
}

fn decode_block(mut payload: Bytes, totals: &mut Totals) -> Result<Vec<BatchItem>, String> {
    let mut items = Vec::new();
    while !payload.is_empty() {
        if items.len() == MAX_BLOCK_KEYS {
            return Err(format!("a block has more than {MAX_BLOCK_KEYS} keys"));
        }
        let (key, value) = decode_record(&mut payload).ok_or("a record exceeds its block")?;
        limits::check_write(&key, Some(&value[..])).map_err(|error| error.to_string())?;
        totals.count(&key, &value);
        let value = Some(value);
        items.push(BatchItem { key, value });
    }
    Ok(items)
}

pub(super) fn encode_record(key: &[u8], value: &[u8], frame: &mut Vec<u8>) {
    frame.put_u32(key.len() as u32);
    frame.put_u32(value.len() as u32);
    frame.put_slice(key);
    frame.put_slice(value);
}

pub(super) fn decode_record(payload: &mut Bytes) -> Option<(Bytes, Bytes)> {
    let key = payload.try_get_u32().ok()? as usize;
    let value = payload.try_get_u32().ok()? as usize;
    (key.checked_add(value)? <= payload.len())
        .then(|| (payload.split_to(key), payload.split_to(value)))
}

/// Splits the input into verified frames.
struct Frames<R> {
    input: R,
    checksum: u64,
    /// The offsets at which the current and the next frame start.
    start: u64,
    end: u64,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    async fn open(input: R) -> Result<Self, BackupError> {
        let mut frames = Self {
            input,
            checksum: 0,
            start: 0,
            end: 0,
        };
        let (mut magic, mut format) = ([0_u8; 8], [0_u8; 4]);
        match frames.fill(&mut magic).await {
            Ok(()) if magic == *MAGIC => {}
            Ok(()) | Err(BackupError::Truncated { .. }) => return Err(BackupError::NotAnExport),
            Err(error) => return Err(error),
        }
        frames.fill(&mut format).await?;
        match u32::from_be_bytes(format) {
            FORMAT => Ok(frames),
            found => Err(BackupError::UnknownFormat { found }),
        }
    }

    /// The next frame's type and payload.
    async fn next(&mut self) -> Result<(u8, Bytes), BackupError> {
        self.start = self.end;
        let mut prefix = [0_u8; PREFIX_BYTES];
        self.fill(&mut prefix).await?;
        let [kind, length @ ..] = prefix;
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_PAYLOAD_BYTES {
            return Err(self.damaged(format!(
                "a frame declares {length} bytes, at most {MAX_PAYLOAD_BYTES} are allowed"
            )));
        }
        let (mut frame, mut stored) = (vec![0_u8; PREFIX_BYTES + length], [0_u8; 8]);
        frame[..PREFIX_BYTES].copy_from_slice(&prefix);
        self.fill(&mut frame[PREFIX_BYTES..]).await?;
        self.fill(&mut stored).await?;
        self.checksum = xxh3_64_with_seed(&frame, self.checksum);
        if self.checksum != u64::from_be_bytes(stored) {
            return Err(self.damaged("a checksum does not match"));
        }
        Ok((kind, Bytes::from(frame).slice(PREFIX_BYTES..)))
    }

    async fn fill(&mut self, buffer: &mut [u8]) -> Result<(), BackupError> {
        match self.input.read_exact(buffer).await {
            Ok(count) => {
                self.end += count as u64;
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(BackupError::Truncated { offset: self.start })
            }
            Err(error) => Err(error.into()),
        }
    }

    fn damaged(&self, why: impl Into<String>) -> BackupError {
        BackupError::Damaged {
            offset: self.start,
            why: why.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The file of `sample`, computed from the format's description with the reference xxHash.
    const GOLDEN: &str = concat!(
        "414e4e554c4b560a0000000101000000210000000000000001000000000000000000000000000000",
        "07000000000000000372e5a6e1fbf5769558020000000a000000010000000161310c243353dce07c",
        "c8020000000a0000000200000000626225f8ff80181ac66403000000180000000000000002000000",
        "000000000400000000000000024878fcdb53ce4b16",
    );

    async fn check(file: &[u8]) -> Result<Summary, BackupError> {
        crate::backup::verify(file, |_| {}).await
    }

    async fn start(file: &mut Vec<u8>) -> Writer<&mut Vec<u8>> {
        let summary = Summary {
            cluster_id: ClusterId(7),
            ring: RingName::new("r").unwrap(),
            epoch: Epoch(3),
            started_at_ms: 1,
            finished_at_ms: 0,
            totals: Totals::default(),
        };
        Writer::start(file, summary).await.unwrap()
    }

    /// A file with two blocks of the same length.
    async fn sample() -> Vec<u8> {
        let mut file = Vec::new();
        let mut writer = start(&mut file).await;
        writer.push(b"a", b"1").await.unwrap();
        writer.write_block().await.unwrap();
        writer.push(b"bb", b"").await.unwrap();
        writer.finish(2).await.unwrap();
        file
    }

    #[tokio::test]
    async fn the_format_does_not_change() {
        let file = sample().await;
        let hex: String = file
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<Vec<_>>()
            .concat();
        assert_eq!(hex, GOLDEN);
        assert_eq!(
            check(&file).await.unwrap().totals,
            Totals {
                keys: 2,
                bytes: 4,
                tags: 0
            }
        );
    }

    #[tokio::test]
    async fn blocks_of_the_largest_and_the_smallest_records_are_readable() {
        let mut file = Vec::new();
        let mut writer = start(&mut file).await;
        for _ in 0..=MAX_BLOCK_KEYS {
            writer.push(b"k", b"").await.unwrap();
        }
        let (key, value) = ([1; limits::MAX_KEY_BYTES], vec![2; limits::MAX_VALUE_BYTES]);
        writer
            .push(b"k", &value[..BLOCK_BYTES - 100])
            .await
            .unwrap();
        writer.push(&key, &value).await.unwrap();
        let written = writer.finish(2).await.unwrap();
        assert_eq!(check(&file).await.unwrap(), written);
    }

    #[tokio::test]
    async fn every_truncation_flipped_bit_and_appended_byte_is_detected() {
        let file = sample().await;
        for at in 0..file.len() {
            let error = check(&file[..at]).await.unwrap_err();
            let truncated = matches!(error, BackupError::Truncated { .. });
            assert_eq!(truncated, at >= MAGIC.len(), "{at}: {error}");
            for bit in 0..8 {
                let mut flipped = file.clone();
                flipped[at] ^= 1 << bit;
                assert!(check(&flipped).await.is_err(), "byte {at}, bit {bit}");
            }
        }
        assert!(check(&file.repeat(2)).await.is_err());
    }

    #[tokio::test]
    async fn swapped_blocks_are_detected() {
        let mut file = sample().await;
        let (block, end) = (PREFIX_BYTES + 10 + 8, file.len() - (PREFIX_BYTES + 24 + 8));
        file[end - 2 * block..end].rotate_left(block);
        let mut reader = Reader::open(&file[..]).await.unwrap();
        let error = reader.next_block().await.unwrap_err();
        assert!(matches!(error, BackupError::Damaged { .. }), "{error}");
    }

    #[tokio::test]
    async fn impossible_lengths_are_rejected_even_with_valid_checksums() {
        let too_many = [0_u8, 0, 0, 1, 0, 0, 0, 0, b'k'].repeat(MAX_BLOCK_KEYS + 1);
        let oversized = vec![0; MAX_PAYLOAD_BYTES + 1];
        for payload in [vec![0xff; 8], vec![0; 8], vec![0; 3], too_many, oversized] {
            let mut file = Vec::new();
            let mut writer = start(&mut file).await;
            writer.write_frame(BLOCK, &payload).await.unwrap();
            let error = check(&file).await.unwrap_err();
            assert!(matches!(error, BackupError::Damaged { .. }), "{error}");
        }
    }
}
