//! The library against stub servers on loopback.

#![allow(
    clippy::unwrap_used,
    reason = "clippy knows test functions, not what they share"
)]

mod admin;
mod alone;
mod changes;
mod damage;
mod disk;
mod metrics;
mod own_ring;
mod panics;
mod rings;
mod router;
mod servers;
mod stalls;
mod stub;
mod tls;
mod watch;
