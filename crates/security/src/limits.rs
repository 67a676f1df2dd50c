//! Resource limits of a listener.

use std::time::Duration;

/// Limits of one TLS listener. The `server` role is exempt from those per identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Time from accepting a connection to its first authenticated call, and time to receive a
    /// control request. Default 10 s.
    pub handshake_timeout: Duration,
    /// Connections that have not yet made an authenticated call. Beyond this, the oldest one from
    /// the address with the most is closed. Default 4,096.
    pub pending_connections: u32,
    /// Established connections. Servers, nodes and admins may exceed it. Default 50,000.
    pub connections: u32,
    /// Established connections of one identity. Default 20,000.
    pub connections_per_identity: u32,
    /// Open calls of one identity. Default 50,000.
    pub streams_per_identity: u32,
    /// Size of a control request. One identity may upload four times this at once. Default 8 MiB.
    pub request_bytes: u32,
    /// Sustained rate of one identity's administrative changes. Default 100.
    pub mutations_per_second: u32,
    /// Changes that one identity may make before that rate applies. Default 1,000.
    pub mutation_burst: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            handshake_timeout: Duration::from_secs(10),
            pending_connections: 4_096,
            connections: 50_000,
            connections_per_identity: 20_000,
            streams_per_identity: 50_000,
            request_bytes: 8 << 20,
            mutations_per_second: 100,
            mutation_burst: 1_000,
        }
    }
}
