//! Looks keys up locally in the latest verified ring snapshot.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let servers = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"];
//! let client = annulus_client::Client::builder("users").endpoints(servers).connect_lazy()?;
//! client.ready(std::time::Duration::from_secs(10)).await?;
//! client.with_route(b"user:42", |route| {
//!     println!("{} at {}", route.owner().node_id, route.owner().endpoint);
//! })?;
//! # Ok(())
//! # }
//! ```
//!
//! A background task watches the control plane, verifies each snapshot and publishes it through one
//! atomic pointer. A client never returns to an older epoch and never changes ownership based on its own
//! view of node health. Lookups keep working while the control plane is unavailable, unless
//! [`Config::max_age`] is set.
//!
//! ```text
//!   server --Watch--> watch.rs --bytes--> current.rs: verify, decode, check, compile, swap
//!                         |                                  |
//!                         +--> cache.rs (disk cache)         +--> Client::with_route, Client::lookup
//!                                                            +--> Router::call: stamp, send,
//!                                                                 refresh and retry
//! ```
//!
//! A key's slot is the top bits of its hash. For example, with three nodes, four slots and two replicas
//! per slot:
//!
//! ```text
//!   slot 0 [a, b]   slot 1 [b, c]   slot 2 [c, a]   slot 3 [a, b]
//!   hash("user:42") = 9c..  ->  top bits 10  ->  slot 2  ->  owner c, then a
//! ```
//!
//! If no snapshot arrives in time, [`Client::ready`] returns an error that is safe to retry:
//!
//! ```
//! use std::time::Duration;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = annulus_client::Client::builder("cache")
//!     .endpoints(["127.0.0.1:1", "127.0.0.1:2"])
//!     .name("example")
//!     .connect_lazy()?;
//! // With `cache_dir` set, a restarted client is ready without reaching a server.
//! match client.ready(Duration::from_millis(20)).await {
//!     Ok(held) => {
//!         let route = client.lookup(b"user:42")?;
//!         let owner = route.owner();
//!         println!("epoch {}: {} at {}", held.epoch, owner.node_id, owner.endpoint);
//!     }
//!     // No server listens on this example's ports.
//!     Err(error) => assert!(error.is_retryable()),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! See [`Client`] for lookups and status, [`Router`] for requests with retries, [`config`] for settings,
//! [`dial`] for connections, [`history`] for a watch that skips no epoch, [`admin`] for the admin API and
//! [`testing`] for tests without a cluster.
//!
//! # Dependencies
//!
//! A program needs only this crate and tokio. The types in this crate's signatures are in [`ring`] (names,
//! members and tables), [`v1`] (protobuf messages), [`security`] and the re-exported third-party crates.
//!
//! A later release may add fields to the messages of [`v1`], and variants to its enums. Build a message
//! with `..Default::default()`, and give each `match` a wildcard arm.

pub mod admin;
mod channels;
pub mod config;
pub mod dial;
pub mod grpc;
pub mod heat;
pub mod history;
#[doc(hidden)]
pub mod revocations;
pub mod router;
pub mod testing;

mod cache;
mod changes;
mod client;
mod current;
mod deadline;
mod endpoints;
mod error;
pub mod explain;
mod file;
mod metrics;
mod placement;
mod published;
mod random;
mod route;
mod slot_keys;
mod snapshot;
mod stale;
mod status;
mod thread_cache;
mod watch;

pub use admin::{AdminClient, AdminConfig, AdminError};
pub use annulus_proto::{convert::ConvertError, delta::DeltaError, snapshot::DecodeError, v1};
pub use annulus_ring as ring;
pub use annulus_security::{self as security, Tls, TlsFiles};
pub use bytes;
pub use changes::{Callback, Change, Changes, Ranges, Reason};
pub use channels::{Addressee, Channels};
pub use client::Client;
pub use config::{Builder, Config};
pub use current::{EpochRef, SnapshotRefused};
pub use deadline::Deadline;
pub use dial::{Dial, DialError, DialSettings};
pub use error::{BoxError, ConfigError, Error, LookupError};
pub use heat::{Heat, HeatConfig};
pub use metrics::Metrics;
pub use placement::PlacedTable;
pub use prometheus_client;
pub use prost;
pub use route::{Reader, Route};
pub use router::{
    AttemptError, CallError, CallKind, Choice, Reach, RetryBudget, Router, RouterConfig,
    RouterStats, Stamp, Target,
};
pub use snapshot::RingSnapshot;
pub use status::{Fork, Source, Status};
pub use tonic;
