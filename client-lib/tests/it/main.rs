//! The library against stub servers on loopback.

#![allow(
    clippy::unwrap_used,
    reason = "clippy knows test functions, not what they share"
)]

mod admin;
mod changes;
mod corruption;
mod disk;
mod external;
mod forwarding;
mod history;
mod isolation;
mod layer;
mod metrics;
mod offline;
mod outcomes;
mod panics;
mod proxies;
mod readme;
mod router;
mod servers;
mod snapshot;
mod stalls;
mod stub;
mod testing;
mod tls;
mod unreachable_owner;
mod watch;
mod with_route;

use annulus_test_support::rings;
