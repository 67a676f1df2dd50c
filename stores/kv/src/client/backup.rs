//! Exports a ring's keys and values to a checksummed file, and imports them into a ring of any shape.
//!
//! An export is a series of linearizable reads, not a snapshot of one instant. A key that does not change
//! during the export appears exactly once, with its last acknowledged value. Any other key appears at
//! most once, as a linearizable read could have returned it at some moment of the export. Each tag appears whole,
//! as one transaction could have read it.
//!
//! Memory use is a few MiB per concurrent request, whatever the size of the ring or of a slot.

mod file;
mod parts;
mod tags;

use std::{collections::BTreeMap, io, num::NonZeroUsize, pin::pin, sync::Arc, time::Duration};

use annulus_client::Deadline;
use annulus_ring::{ClusterId, Epoch, Lookup, NodeId, Position, RingName, Slot};
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use tokio::io::{AsyncRead, AsyncWrite};

use self::{
    file::{Block, Reader, Writer},
    tags::TagImporter,
};
use crate::{
    BatchItem, Error, KvClient, WriteOptions,
    client::{
        Piece, Reads, Scan,
        batch::{Progress, Via},
    },
    pb,
    refused::{CHANGED, Cause, Refused},
    tags::PARTLY_IMPORTED,
};

/// The pause before an import resends the writes that a whole batch call could not apply.
const IMPORT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why an export, an import or a verification failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// Reading or writing the file failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The input does not start like an export.
    #[error("not an export of a key-value ring")]
    NotAnExport,
    /// A later version wrote the file.
    #[error(
        "the export has format {found}, but this version reads format {}",
        file::FORMAT
    )]
    UnknownFormat {
        /// The file's format number.
        found: u32,
    },
    /// The input ends before the end marker.
    #[error("the export is truncated or unfinished: it is intact only up to byte {offset}")]
    Truncated {
        /// The end of the last complete frame.
        offset: u64,
    },
    /// A frame fails its checksum or breaks the format.
    #[error("the export is damaged after byte {offset}: {why}")]
    Damaged {
        /// The end of the last intact frame.
        offset: u64,
        /// What was found.
        why: String,
    },
    /// A slot has no replicas.
    #[error("slot {slot} has no owner")]
    NoOwner {
        /// The first such slot.
        slot: Slot,
    },
    /// No page of a slot could be read for [`Options::stall_timeout`].
    #[error("cannot read slot {slot} from {node}: {why}")]
    Unreadable {
        /// The slot.
        slot: Slot,
        /// The last node that was tried.
        node: NodeId,
        /// The last attempt's error.
        why: String,
    },
    /// A node rejected the read, and would reject a retry too.
    #[error("{node} rejected the read: {cause}")]
    Rejected {
        /// The node.
        node: NodeId,
        /// The node's reason.
        cause: Cause,
    },
    /// A node's version lacks a part of the `Export` service.
    #[error("{node} runs a version that cannot list its keys for this")]
    Unsupported {
        /// The node.
        node: NodeId,
    },
    /// The slots that were read and those that are left no longer add up to the ring.
    #[error("the ring's hash, slot count or generation changed while its keys were read")]
    Renumbered,
    /// An import has written everything else, but has skipped this many keys and tags.
    #[error(
        "{0} key(s) or tag(s) were written or deleted during the import, and were not imported"
    )]
    Skipped(u64),
    /// The client got no snapshot, or a write of an import failed.
    #[error(transparent)]
    Client(Box<Error>),
}

/// Settings of an export or import. Each attempt is limited by [`KvClient::deadline`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The number of reads, or of blocks being written, in flight. Default 8.
    pub concurrency: NonZeroUsize,
    /// How long to retry a slot or a block that makes no progress. Default 2 minutes.
    pub stall_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            concurrency: NonZeroUsize::new(8).expect("8 is not 0"),
            stall_timeout: Duration::from_secs(120),
        }
    }
}

/// An amount of data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// The number of keys, including those of tags.
    pub keys: u64,
    /// The size of the keys and values in bytes.
    pub bytes: u64,
    /// The number of tags.
    pub tags: u64,
}

impl Totals {
    fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.tags += other.tags;
    }

    fn count(&mut self, key: &[u8], value: &[u8]) {
        self.keys += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }
}

/// The origin and size of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// The exported ring's cluster.
    pub cluster_id: ClusterId,
    /// The exported ring.
    pub ring: RingName,
    /// The ring's epoch when the export began.
    pub epoch: Epoch,
    /// When the export began, as Unix time in ms.
    pub started_at_ms: u64,
    /// When the export ended, as Unix time in ms.
    pub finished_at_ms: u64,
    /// The exported data.
    pub totals: Totals,
}

/// Writes all keys and values of the client's ring to `output`, and flushes it. Calls `progress` with the
/// amount exported so far.
///
/// # Errors
/// [`BackupError`]. The output then has no end marker, so [`verify`] and [`import`] reject it.
pub async fn export(
    client: &KvClient,
    output: impl AsyncWrite + Unpin,
    options: Options,
    mut progress: impl FnMut(Totals),
) -> Result<Summary, BackupError> {
    let started_at_ms = now_ms();
    let mut scan = Scan::start(client, options, Reads::Everything).await?;
    let snapshot = scan.ring.snapshot();
    let summary = Summary {
        cluster_id: snapshot.cluster_id,
        ring: snapshot.ring.clone(),
        epoch: snapshot.epoch,
        started_at_ms,
        finished_at_ms: 0,
        totals: Totals::default(),
    };
    let mut writer = Writer::start(output, summary).await?;
    while let Some(piece) = scan.next().await? {
        match piece {
            Piece::Entries(entries) => {
                for entry in entries {
                    writer.push(&entry.key, &entry.value).await?;
                }
            }
            Piece::Parts(parts) => {
                for part in parts {
                    writer.push_part(&part).await?;
                }
            }
            Piece::Ended(_) => {}
        }
        progress(writer.totals());
    }
    Ok(writer.finish(now_ms()).await?)
}

/// Reads an export to its end and checks every checksum. Calls `progress` with the amount checked so far.
///
/// # Errors
/// [`BackupError`], if the input is unreadable, damaged or incomplete.
pub async fn verify(
    input: impl AsyncRead + Unpin,
    mut progress: impl FnMut(Totals),
) -> Result<Summary, BackupError> {
    let mut reader = Reader::open(input).await?;
    while reader.next_block().await?.is_some() {
        progress(reader.summary.totals);
    }
    Ok(reader.summary)
}

/// A ring that was found to have no keys, with each slot's position at that time.
#[derive(Debug)]
pub struct EmptyRing {
    ring: Arc<Lookup>,
    positions: BTreeMap<Slot, Position>,
}

impl EmptyRing {
    /// Reads the client's ring. Stops with `None` at the first key that it finds.
    ///
    /// # Errors
    /// As [`export`].
    pub async fn find(client: &KvClient, options: Options) -> Result<Option<Self>, BackupError> {
        let mut scan = Scan::start(client, options, Reads::Presence).await?;
        loop {
            match scan.next().await {
                Ok(None) => break,
                Ok(Some(Piece::Ended(_))) => {}
                Ok(Some(Piece::Parts(parts)))
                    if parts.iter().all(|part| part.entries.is_empty()) => {}
                Ok(Some(_)) => return Ok(None),
                Err(BackupError::Rejected {
                    cause: Cause::Invalid { name, .. },
                    ..
                }) if name == PARTLY_IMPORTED => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        let positions = std::mem::take(&mut *scan.positions.lock());
        let ring = scan.ring;
        Ok(Some(Self { ring, positions }))
    }

    /// The position at which the slot of `key` was empty.
    pub(crate) fn position_of(&self, key: &[u8]) -> pb::Version {
        let position = self.positions.get(&self.ring.slot(key));
        position.copied().unwrap_or_default().into()
    }

    /// Fails if a node has told no position. Its version would also ignore the condition on a tag.
    fn check_complete(&self) -> Result<(), BackupError> {
        let mut slots = self.ring.snapshot().layout.slots.slots();
        let Some(slot) = slots.find(|slot| !self.positions.contains_key(slot)) else {
            return Ok(());
        };
        let owner = self.ring.read_list(slot).first();
        Err(match owner.and_then(|owner| self.ring.member(*owner)) {
            Some(owner) => BackupError::Unsupported {
                node: owner.node_id.clone(),
            },
            None => BackupError::NoOwner { slot },
        })
    }
}

/// Whether the client's ring has no keys. Stops at the first key that it finds.
///
/// # Errors
/// As [`export`].
pub async fn is_empty(client: &KvClient, options: Options) -> Result<bool, BackupError> {
    Ok(EmptyRing::find(client, options).await?.is_some())
}

/// Checks that the client's ring can import tags.
///
/// # Errors
/// The ring or the cluster allows no transactions, or the node did not answer.
pub async fn check_takes_tags(client: &KvClient) -> Result<(), Error> {
    tags::check_supported(client).await
}

/// Something that an export holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item<'a> {
    /// A plain key.
    Key(&'a [u8]),
    /// A tag, with all its keys.
    Tag(&'a [u8]),
}

/// Deletes all keys of a tag, even if it is partly imported.
///
/// # Errors
/// [`BackupError::Client`]. The tag may then be partly imported, and the call is safe to repeat.
pub async fn clear_tag(client: &KvClient, tag: &[u8], options: Options) -> Result<(), BackupError> {
    let part = pb::TagPart {
        tag: bytes::Bytes::copy_from_slice(tag),
        entries: Vec::new(),
        is_first: true,
        is_last: true,
    };
    TagImporter::new(client, options, None)
        .write(vec![part])
        .await
        .map(drop)
}

/// Writes the keys of an export to the client's ring. They replace existing values, and other keys stay;
/// see [`import_into_empty`]. Each of its tags replaces the ring's as a whole, and refuses transactions meanwhile. Calls `progress` with the amount acknowledged so far.
///
/// Each block is checked before it is written. To write nothing from a damaged file, call [`verify`] first.
///
/// # Errors
/// [`BackupError`]. Some keys may have been written, and the import is safe to repeat.
pub async fn import(
    client: &KvClient,
    input: impl AsyncRead + Unpin,
    options: Options,
    progress: impl FnMut(Totals),
) -> Result<Summary, BackupError> {
    import_selected(client, input, options, |_| true, progress).await
}

/// As [`import`], for the items that are `wanted`. The result still describes the whole file.
///
/// # Errors
/// As for [`import`].
pub async fn import_selected(
    client: &KvClient,
    input: impl AsyncRead + Unpin,
    options: Options,
    wanted: impl FnMut(Item<'_>) -> bool,
    progress: impl FnMut(Totals),
) -> Result<Summary, BackupError> {
    write_all(client, input, options, None, wanted, |_| {}, progress).await
}

/// As [`import`], but leaves alone every key and tag that was written or deleted since the ring was `empty`. Calls
/// `skipped` with each of them.
///
/// # Errors
/// [`BackupError::Skipped`] after everything else is imported, or as for [`import`].
pub async fn import_into_empty(
    client: &KvClient,
    input: impl AsyncRead + Unpin,
    options: Options,
    empty: &EmptyRing,
    mut skipped: impl FnMut(Item<'_>),
    progress: impl FnMut(Totals),
) -> Result<Summary, BackupError> {
    empty.check_complete()?;
    let mut count = 0;
    let counted = |item: Item<'_>| {
        count += 1;
        skipped(item);
    };
    let summary = write_all(
        client,
        input,
        options,
        Some(empty),
        |_| true,
        counted,
        progress,
    )
    .await?;
    match count {
        0 => Ok(summary),
        count => Err(BackupError::Skipped(count)),
    }
}

/// What the import of one block has done.
#[derive(Default)]
struct Imported {
    totals: Totals,
    skipped_keys: Vec<Bytes>,
    skipped_tags: Vec<Bytes>,
}

async fn write_all(
    client: &KvClient,
    input: impl AsyncRead + Unpin,
    options: Options,
    empty: Option<&EmptyRing>,
    wanted: impl FnMut(Item<'_>) -> bool,
    mut skipped: impl FnMut(Item<'_>),
    mut progress: impl FnMut(Totals),
) -> Result<Summary, BackupError> {
    let mut reader = Reader::open(input).await?;
    // A read error ends the stream of blocks, so that the intact ones in flight are still written.
    let mut unreadable = None;
    {
        let state = (
            &mut reader,
            &mut unreadable,
            TagImporter::new(client, options, empty),
            wanted,
        );
        let blocks = stream::try_unfold(
            state,
            |(reader, unreadable, mut tags, mut wanted)| async move {
                let block = reader.next_block().await.unwrap_or_else(|error| {
                    *unreadable = Some(error);
                    None
                });
                let mut imported = Imported::default();
                let items = match block {
                    None => return Ok::<_, BackupError>(None),
                    Some(Block::Keys(mut items)) => {
                        items.retain(|item| wanted(Item::Key(&item.key)));
                        items
                    }
                    // A tag can continue in the next block, so these are written one after another.
                    Some(Block::Tags(mut parts)) => {
                        parts.retain(|part| wanted(Item::Tag(&part.tag)));
                        (imported.totals, imported.skipped_tags) = tags.write(parts).await?;
                        Vec::new()
                    }
                };
                Ok(Some((
                    (items, imported),
                    (reader, unreadable, tags, wanted),
                )))
            },
        );
        let writes = blocks.map_ok(|(items, imported)| {
            write_block(client, items, empty, imported, options.stall_timeout)
        });
        let mut writes = pin!(writes.try_buffer_unordered(options.concurrency.get()));
        let mut written = Totals::default();
        while let Some(block) = writes.try_next().await? {
            let keys = block.skipped_keys.iter().map(|key| Item::Key(key));
            keys.chain(block.skipped_tags.iter().map(|tag| Item::Tag(tag)))
                .for_each(&mut skipped);
            written.add(block.totals);
            progress(written);
        }
    }
    unreadable.map_or(Ok(reader.summary), Err)
}

/// Returns `imported` with the items added.
async fn write_block(
    client: &KvClient,
    mut items: Vec<BatchItem>,
    empty: Option<&EmptyRing>,
    mut imported: Imported,
    stall_timeout: Duration,
) -> Result<Imported, BackupError> {
    let options = WriteOptions {
        deadline: None,
        idempotent: true,
    };
    let mut give_up = Deadline::from(stall_timeout);
    loop {
        let (via, progress) = (Via::Import(empty), Progress::default());
        let results = client
            .batch_while(&items, via, options, None, &progress, &|_| {})
            .await;
        let (before, mut last_error) = (items.len(), None);
        for (item, result) in std::mem::take(&mut items).into_iter().zip(results) {
            match result {
                Ok(_) => imported
                    .totals
                    .count(&item.key, item.value.as_deref().unwrap_or_default()),
                Err(Error::RefusedWrite {
                    refused:
                        Refused {
                            cause: Cause::Invalid { name, .. },
                            ..
                        },
                    ..
                }) if name == CHANGED => imported.skipped_keys.push(item.key),
                Err(error) if error.is_retryable() || error.is_unknown() => {
                    last_error = Some(error);
                    items.push(item);
                }
                Err(error) => return Err(BackupError::Client(Box::new(error))),
            }
        }
        let Some(error) = last_error else {
            return Ok(imported);
        };
        if items.len() < before {
            give_up = Deadline::from(stall_timeout);
        } else if give_up.left().is_zero() {
            return Err(BackupError::Client(Box::new(error)));
        }
        tokio::time::sleep(IMPORT_RETRY_DELAY).await;
    }
}

fn now_ms() -> u64 {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}
