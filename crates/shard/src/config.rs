//! A node's settings.

use std::{num::NonZeroU64, time::Duration};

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
    /// How long a starting node that has slots waits for the current map, by which it recognizes storage that was
    /// restored from before a move. It then serves by its records alone. Default 3 s.
    pub map_wait: Duration,
}

impl Config {
    /// Creates a configuration with default settings.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            move_bytes_per_second: NonZeroU64::new(64 << 20),
            max_tracked_bytes: 32 << 20,
            map_wait: Duration::from_secs(3),
        }
    }
}
