//! On data nodes: the link to the control plane, the epoch guard, and the movement of ranges.
//!
//! The user's store stays the user's: it implements [`RangeStore`] and asks the [`EpochGuard`]
//! before it serves. The agent does the rest: it tells the leader what this node durably holds,
//! takes in views, and copies, verifies, promotes and releases ranges as they demand.
//!
//! ```text
//!                 leader of the control plane
//!        Hello, Renew, Report ^   | View, Directive
//!                             |   v
//!   +----------------------- stream ----------------------------+
//!   |  board <--- transfer: copy, repair, handover              |      other agents
//!   |    ^             |         ^                              |
//!   |    |             |         '-- fetch <--------------------|--- Pull, Tail, Digest
//!   |  adopt --------> | RangeStore (the user's, durable) ------|--> peer service
//!   |    |             ^                                        |
//!   |    v             | reads and writes                       |
//!   |  guard ------> the user's services <----------------------|--- clients, replicas
//!   +-----------------------------------------------------------+
//! ```
//!
//! What it must never do: say something to the leader that is not durable, serve a range of which
//! no copy is held, answer another node for a reign that it does not own, delete a copy without
//! a permit that was read right before.
//!
//! A join on three nodes a, b, c with a gainer g, rf 3, as g lives through it: step 1 opens hidden
//! staging copies and says so; from 2 on the owners send every write there too; at 3 each range
//! is pulled from its owner at a cut; at 4 holes are closed and digests compared at the same cut;
//! at 6 everything up to the owner's J is merged; at 7 staging becomes live *before* the guard
//! obeys the epoch, so g never answers for what it has not got.
//!
//! Start with [`store`] (what a store implements; the `conformance` feature adds its test suite) and
//! [`guard`] (what a store calls for each request). Each folder imports only those listed above it:
//!
//! | Folder | Contents |
//! |---|---|
//! | `types` | configuration, status, ring policy, directives, metrics |
//! | `store` | store trait, digests, Merkle tree, conformance suite |
//! | `identity` | the agent's durable state |
//! | `guard` | request admission, safety window, gRPC middleware |
//! | `context` | state shared by the agent's tasks |
//! | `peer` | client and server for calls between data nodes |
//! | `transfer` | copy, catch-up, repair, handover, failover, repartition, cleanup |
//! | `control` | control stream, epoch adoption |

mod agent;
pub mod cache;
mod context;
mod control;
pub mod guard;
pub mod identity;
pub mod peer;
mod server;
pub mod store;
mod transfer;
mod types;

pub use agent::{Agent, AgentError, Repairer};
pub use config::{AgentConfig, ConfigError, CopyLimits};
pub use guard::{
    Admission, EpochGuard, Intent, NodeView, Peer, Place, Refusal, ReplicaAdmission, ReplicaStamp,
    SourceStamp, Stamp, grpc,
};
pub use identity::IdentityError;
pub use metrics::Metrics;
pub use peer::{PeerService, detour::PeerServer, shadow::Shadow};
pub use server::{BindError, NodeServer, Services};
#[cfg(feature = "conformance")]
pub use store::conformance;
pub use store::{
    Copy, Cut, DigestAt, Health, Holding, RangeStore, Record, Records, SlotOf, StoreError, Stray,
    Usage, Versions, WarmUp, Watermark, digest,
};
pub use types::{config, metrics, simulated, status::AgentStatus};
