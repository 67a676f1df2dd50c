//! Load per slot. Agents see no requests, so clients count theirs and publish the counts on the server
//! that they use. See `docs/internals/redis.md`.

mod collector;
mod coverage;
mod report;
mod tally;

pub(crate) use collector::Collector;
pub(crate) use tally::Tally;

/// The pub/sub channel of load reports.
pub(crate) const CHANNEL: &str = "annulus:load";
/// Starts a gateway's report. The server counts few of a gateway's requests as calls.
pub(crate) const GATEWAY_PREFIX: &str = "gateway ";
