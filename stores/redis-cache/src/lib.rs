//! Turns existing Redis-protocol servers into a cache ring. An agent runs beside each server, and moves
//! entries with their TTLs by `DUMP` and `RESTORE`.
//!
//! ```text
//!   client: CacheClient --- lookup: key -> owner ---> redis-server of the owner
//!
//!   host 1                                    host 2 (joins)
//!   +--------------+      +-----------+      +-----------+      +--------------+
//!   | redis-server |<-----| RedisNode |----->| RedisNode |----->| redis-server |
//!   |              | DUMP |   agent   | Pull |   agent   | RES- |              |
//!   +--------------+      +-----------+      +-----------+ TORE +--------------+
//! ```
//!
//! Agents are not in the request path. Each stores a *fence* in its Redis server: a hash that lists the
//! slots served there and the oldest epoch that each accepts. [`CacheClient`] checks it with every
//! request. A read may then miss, but does not return a value that a successful write replaced.
//! `docs/redis/guarantees.md` lists the exceptions.
//!
//! Keys that start with `annulus:` are reserved, and `serve_when_isolated` has no effect.
//!
//! Start with [`node`] (the agent process), [`gateway`] (a server for any Redis client) and [`client`]
//! (reads, writes and invalidations).

pub mod client;
pub mod gateway;
pub mod node;
pub mod store;

mod deadline;
mod drops;
mod entry;
mod fence;
mod load;
mod outage;
mod plaintext;
mod problems;
mod renames;
mod request;
mod server;
mod service;
mod session;
#[cfg(test)]
mod tests;
mod tls;
mod usage;

pub use annulus_agent::{CopyLimits, HandOver};
pub use client::{CacheClient, CacheError};
pub use node::{RedisNode, RedisNodeConfig, RedisNodeOptions, StartError};
pub use server::ServerError;
pub use store::{OpenError, RedisStore};
pub use tls::RedisTls;
