//! The control plane's replicated log: openraft on sled, and the state machine on top.
//!
//! ```text
//!   propose ----> openraft ----> log_store (sled, synced) ----> peers (network / service)
//!                    |  committed
//!                    v
//!                 machine ----> Shared (state + snapshot store) ----> read by api and leader
//!                    |
//!                    v
//!              log_snapshot (files)
//! ```
//!
//! openraft and sled are used only inside this module, which exposes the types of `annulus_membership`
//! and the few below. Start reading at `propose` (how a request becomes an entry), `machine` (how an
//! entry is applied), `log_store` (how the log is stored) and `thread` (what runs where).

pub(crate) mod bootstrap;
mod coalesce;
mod codec;
pub(crate) mod compare;
mod contact;
mod divergence;
mod early_election;
mod error;
mod fatal;
mod floor;
#[cfg(test)]
mod format_tests;
mod init;
pub(crate) mod inspect;
mod log_snapshot;
mod log_store;
mod machine;
mod machine_proxy;
mod metrics;
mod network;
mod newest;
mod node;
mod outages;
mod pipeline;
mod propose;
mod reconfigure;
mod runtime;
mod service;
mod shared;
mod snapshot_stream;
mod stall;
mod standing;
mod state_hash;
mod stored;
mod thread;
mod timing;
mod types;
mod wire;

pub mod backup;
pub mod dial;
#[doc(hidden)]
pub mod testing;

pub use dial::Dial;
pub use divergence::Divergence;
pub use error::{InitError, ProposeError, ReadError, StartError};
pub use log_store::MemoryStorage;
pub(crate) use metrics::Metrics;
pub use node::{Node, NodeConfig, Storage, WallClock};
pub use propose::MAX_ENTRY_BYTES;
pub(crate) use reconfigure::{ServerChange, ServerChangeError, Unfinished};
pub use runtime::seed_this_thread;
pub(crate) use runtime::{generator, run_limited, spawn_blocking};
pub use service::RaftService;
pub use shared::{Applied, Shared};
pub use standing::{Leader, Role, Standing, Voter};
pub use timing::Timing;
