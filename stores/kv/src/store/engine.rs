//! The ordered key-value engine under a [`Store`](crate::store::Store).
//!
//! The store keeps replicas, versions, digests and checksums above this interface, so an engine only maps
//! byte strings to byte strings. To run a node on another engine, implement [`Engine`] and [`Snapshot`], and
//! pass an [`EngineKind`] in [`StoreOptions`](crate::store::StoreOptions). `engine/redb.rs` is a short example.

mod fjall;
mod redb;

use std::{
    collections::BTreeMap,
    io,
    ops::{ControlFlow, Range},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use rustix::io::Errno;

pub(crate) use self::redb::Redb;

/// The default engine, a log-structured merge tree.
pub const FJALL: EngineKind = EngineKind {
    open_checked: Some(fjall::open_checked),
    ..EngineKind::new("fjall", fjall::open)
};
/// A copy-on-write B-tree. It writes more per change, reads its whole file at each start, and reuses freed
/// space instead of returning it.
pub(crate) const REDB: EngineKind = EngineKind::new("redb", redb::open);
/// The engines that come with this crate.
pub const BUILT_IN: [EngineKind; 2] = [FJALL, REDB];

/// The result of an engine's call.
pub type Result<T> = std::result::Result<T, EngineError>;

/// A key and its new value, or `None` to delete it. Keys have up to about 1 KiB, and values 1 MiB.
pub type Change = (Bytes, Option<Bytes>);

/// Receives a key and its value, and decides whether the scan continues.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// As [`Visitor`], where a deleted key has no value.
pub type EntryVisitor<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()> + 'a;

/// Opens the engine in a directory of its own, or creates it if that is empty. The second argument is the
/// memory, in bytes, that it may use for caches and buffers.
///
/// The store first drops the directory's files from the page cache, so the engine finds after a failed sync what
/// it would find after a power loss.
pub type Open = fn(&Path, u64) -> Result<Box<dyn Engine>>;

/// As [`Open`], but changes no file unless the check passes, and drops cached pages itself.
type OpenChecked = fn(&Path, u64, &Check<'_>) -> Result<Box<dyn Engine>>;

/// What the store verifies before an engine opens.
pub(crate) struct Check<'a> {
    pub range: Range<&'a [u8]>,
    pub judge: &'a dyn Fn(&Inspection) -> Result<()>,
}

impl Check<'_> {
    const NOTHING: Self = Self {
        range: &[]..&[],
        judge: &|_| Ok(()),
    };
}

/// The rows of a [`Check`]'s range in a closed engine.
pub(crate) struct Inspection {
    pub rows: BTreeMap<Bytes, Bytes>,
    /// The values that recovery gives the range's first key, in order, each with its file.
    pub first_row: Vec<(PathBuf, Bytes)>,
    /// The file with the last commits.
    pub journal: PathBuf,
}

/// An engine's name, and how to open it.
#[derive(Clone, Copy, Debug)]
pub struct EngineKind {
    /// Names the engine's folder in the data directory. A directory opens only with the same name.
    pub name: &'static str,
    pub(crate) open: Open,
    pub(crate) open_checked: Option<OpenChecked>,
}

impl EngineKind {
    /// `name` must consist of lowercase letters and digits.
    #[must_use]
    pub const fn new(name: &'static str, open: Open) -> Self {
        Self {
            name,
            open,
            open_checked: None,
        }
    }
}

/// A durable map that is ordered by the bytes of its keys.
///
/// Calls may block. Reads come from many threads at once, and all other calls from one thread at a time.
/// The store drops every snapshot before it drops the engine.
pub trait Engine: Send + Sync + 'static {
    /// The value of `key` after the last commit.
    ///
    /// # Errors
    /// [`EngineError`].
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// The value of `key` after the last commit, if that is in memory. It must not block, because it runs on the runtime's
    /// own threads. After `None`, the store calls [`Self::get`] on another thread.
    fn get_from_memory(&self, key: &[u8]) -> Option<Bytes> {
        let _ = key;
        None
    }

    /// A view of all rows after the last commit, which later commits do not change. It is taken often, and
    /// may be kept for minutes.
    ///
    /// # Errors
    /// [`EngineError`].
    fn snapshot(&self) -> Result<Box<dyn Snapshot>>;

    /// Applies all `changes` or none, also across a power loss. They are sorted, and each key occurs once.
    /// With `sync`, this commit and all earlier ones are durable when the call returns.
    ///
    /// # Errors
    /// After [`EngineError::NoSpace`], [`EngineError::NoDescriptors`] or [`EngineError::Stopped`], the store
    /// reopens the engine and repeats the commit. Any other error ends the node.
    fn commit(&self, changes: &[Change], sync: bool) -> Result<()>;

    /// Whether commits will soon have to wait for background work. Copies from other nodes then pause, so
    /// that clients' writes need not. Called from any thread.
    fn has_backlog(&self) -> bool {
        false
    }

    /// Deletes as much of `range` as is cheap, for example whole files. The store no longer uses these rows,
    /// and deletes the rest one by one afterward. Returns false to be asked again later, instead of blocking.
    ///
    /// # Errors
    /// [`EngineError`].
    fn drop_range(&self, range: Range<&[u8]>) -> Result<bool> {
        let _ = range;
        Ok(true)
    }

    /// Starts background work and reports on it. Called every second. `live_bytes` is an upper estimate of
    /// the space that the rows need, or `None` while many are being deleted.
    ///
    /// # Errors
    /// Any error ends the node.
    fn maintain(&self, live_bytes: Option<u64>) -> Result<Upkeep> {
        let _ = live_bytes;
        Ok(Upkeep::default())
    }

    /// Gives up the rows of [`Upkeep::unreadable`], once the store has recorded their loss. The store
    /// reopens the engine next, and these keys may then be absent or have older values.
    ///
    /// # Errors
    /// Any error ends the node.
    fn discard_unreadable(&self) -> Result<()> {
        Ok(())
    }

    /// Called after [`Upkeep::wants_reopening`], before the store closes the engine and opens it again.
    /// Writes wait meanwhile, and no row may change. No commit follows on this engine.
    ///
    /// # Errors
    /// The store reopens the engine in any case.
    fn prepare_reopening(&self) -> Result<()> {
        Ok(())
    }
}

/// The rows of an [`Engine`] at one point in time.
pub trait Snapshot: Send + Sync {
    /// Visits the rows of `range`, which is not empty, in ascending order.
    ///
    /// # Errors
    /// [`EngineError`].
    fn range(&self, range: Range<&[u8]>, visit: &mut Visitor<'_>) -> Result<()>;

    /// As [`Self::range`], and also visits the deleted keys that the scan has to step over. Implement it if those cost
    /// time, so that the store can learn to skip them.
    ///
    /// # Errors
    /// [`EngineError`].
    fn entries(&self, range: Range<&[u8]>, visit: &mut EntryVisitor<'_>) -> Result<()> {
        self.range(range, &mut |key, value| visit(key, Some(value)))
    }

    /// The value of `key`.
    ///
    /// # Errors
    /// [`EngineError`].
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        first_value(self, key)
    }
}

fn first_value(snapshot: &(impl Snapshot + ?Sized), key: &[u8]) -> Result<Option<Bytes>> {
    let mut found = None;
    snapshot.range(key..&successor(key), &mut |_, value| {
        found = Some(Bytes::copy_from_slice(value));
        ControlFlow::Break(())
    })?;
    Ok(found)
}

/// The smallest key after `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The result of [`Engine::maintain`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Upkeep {
    /// The compactions that finished since the last call.
    pub compactions: u64,
    /// Whether the engine cannot take more data for now, usually for lack of space. The node then counts as full.
    pub needs_space: bool,
    /// A range in which the engine has found damage that it can remove. It may be empty if no row is lost.
    pub unreadable: Option<Range<Bytes>>,
    /// The file with that damage, for the operator.
    pub unreadable_file: Option<PathBuf>,
    /// Whether even deletes would take the space that the engine needs to free any.
    pub refuses_deletes: bool,
    /// Whether the engine has work that it can finish only by being opened again.
    pub wants_reopening: bool,
    /// The free bytes below which the engine needs space.
    pub(crate) margin_bytes: u64,
}

/// Why an engine's call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The disk or the quota is full.
    #[error("no space left on the disk")]
    NoSpace,
    /// The process or the system is at its limit of open files.
    #[error("no file descriptors are left; raise the open-file limit")]
    NoDescriptors,
    /// Stored data is corrupt.
    #[error("{0}")]
    Damaged(String),
    /// Background work has failed, and the engine takes no commit until it is reopened.
    #[error("the storage engine stopped after a failed write")]
    Stopped,
    /// Any other failure.
    #[error(transparent)]
    Other(Box<dyn std::error::Error + Send + Sync>),
}

impl From<io::Error> for EngineError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            _ if matches!(
                Errno::from_io_error(&error),
                Some(Errno::MFILE | Errno::NFILE)
            ) =>
            {
                Self::NoDescriptors
            }
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace,
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
                Self::Damaged(error.to_string())
            }
            _ => Self::Other(error.into()),
        }
    }
}
