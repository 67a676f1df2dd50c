//! A node's settings.

use std::{
    num::{NonZeroU64, NonZeroUsize},
    time::Duration,
};

use annulus_ring::NodeId;

/// Settings of a [`Shard`](crate::Shard). Its client supplies the ring, the servers and TLS.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The node's name in the ring.
    pub node: NodeId,
    /// The bytes of rows that all moves together may copy or verify on this node per second. A move reads each
    /// row twice. Default 64 MiB; `None` means no limit.
    pub move_bytes_per_second: Option<NonZeroU64>,
    /// The memory for keys that have changed during moves. Each takes its length plus 128 bytes, and a move
    /// that exceeds the limit copies again. Default 32 MiB.
    pub max_tracked_bytes: usize,
    /// How many closures of `write` may run at once, and how many of `read`. The others wait, or are refused as
    /// [`Error::Overloaded`](crate::Error::Overloaded). Default 32.
    pub max_running_closures: NonZeroUsize,
    /// The memory for open calls and for responses that their callers have yet to read. Further calls are refused as
    /// [`Error::Overloaded`](crate::Error::Overloaded). Default 64 MiB.
    pub max_call_bytes: usize,
    /// How long [`Shard::open`](crate::Shard::open) waits for a server to confirm the map, by which a node that has
    /// slots recognizes storage that was restored from before a move. Default 3 s.
    pub map_wait: Duration,
    /// Serves by the node's records alone if no server has confirmed the map within [`Self::map_wait`]. Restored
    /// storage then returns old rows and loses writes, until the map arrives. Default false.
    pub serve_by_records: bool,
    /// Skips the comparison of all rows during a move's pause, so a change to a key that no `write` named can be
    /// lost. Needed for slots that take over 2 s to compare. The setting of a move's target counts. Default false.
    pub trust_named_keys: bool,
    /// Allows a listener on another address than loopback without TLS. Anyone who reaches it can then read and erase
    /// the node's rows. Default false.
    pub insecure: bool,
}

impl Config {
    /// Creates a configuration with default settings.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            move_bytes_per_second: NonZeroU64::new(64 << 20),
            max_tracked_bytes: 32 << 20,
            max_running_closures: NonZeroUsize::new(32).unwrap_or(NonZeroUsize::MIN),
            max_call_bytes: 64 << 20,
            map_wait: Duration::from_secs(3),
            serve_by_records: false,
            trust_named_keys: false,
            insecure: false,
        }
    }
}
