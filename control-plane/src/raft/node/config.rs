//! The settings with which a server starts Raft.

use std::{fmt, path::PathBuf, sync::Arc};

use crate::raft::{Dial, MemoryStorage, Timing};

/// A source of Unix time in milliseconds, for timestamps that operators see.
#[derive(Clone)]
pub struct WallClock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl WallClock {
    /// The system clock.
    #[must_use]
    pub fn system() -> Self {
        Self::new(|| {
            std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)
                .map_or(0, |since| {
                    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
                })
        })
    }

    /// A custom clock, for simulations.
    pub fn new(now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(now_ms))
    }

    /// The current Unix time in milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        (self.0)()
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

/// Where the Raft log is stored.
#[derive(Clone, Debug)]
pub enum Storage {
    /// In this directory, which is created if it is missing. Its parent must exist.
    Directory(PathBuf),
    /// In memory, for simulations. The data lives as long as any clone of the handle.
    Memory(MemoryStorage),
}

/// The settings with which a server starts Raft.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The server's ID, 1 or more. It must never be reused with another data directory.
    pub server_id: u64,
    /// Where the Raft log is stored.
    pub storage: Storage,
    /// Creates channels to the other servers.
    pub dial: Dial,
    /// The clock that timestamps log entries.
    pub wall_clock: WallClock,
    /// Entries between two log snapshots; default 5,000. A lower value starts faster but writes more.
    pub snapshot_every: u64,
    /// Entries kept from before the newest log snapshot; default 10,000, which is also the minimum in
    /// production. A follower that lags further receives the log snapshot.
    pub keep_log: u64,
    /// The encoded size above which the log is compacted, whatever its number of entries; default 32 MiB.
    /// The newest half of this size is kept.
    pub max_log_bytes: usize,
    /// Heartbeat interval and election timeout.
    pub timing: Timing,
}

impl NodeConfig {
    /// The default of [`Self::max_log_bytes`].
    pub const DEFAULT_MAX_LOG_BYTES: usize = 32 << 20;

    /// Default settings for the given server ID and storage.
    #[must_use]
    pub fn new(server_id: u64, storage: Storage) -> Self {
        Self {
            server_id,
            storage,
            dial: Dial::tcp(),
            wall_clock: WallClock::system(),
            snapshot_every: 5_000,
            keep_log: 10_000,
            max_log_bytes: Self::DEFAULT_MAX_LOG_BYTES,
            timing: Timing::DEFAULT,
        }
    }
}
