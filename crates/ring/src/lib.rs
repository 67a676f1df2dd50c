//! Consistent hashing for Annulus: slot tables, placement and key lookup, as pure functions.
//!
//! The control plane uses this crate to place slots, and clients and nodes use it to route requests. It
//! uses no I/O, clock, randomness, floats or hash-map order, so equal snapshots give equal results on
//! every machine (the invariant PLACE-PURE).
//!
//! An example with three nodes, two slots (k = 1) and two replicas:
//!
//! ```text
//!            hash 0                 2^63                2^64 - 1
//!              |-------- slot 0 ------|-------- slot 1 -----|
//!   replicas         [a, b]                  [c, a]
//!   owner            a                       c
//! ```
//!
//! Start with [`token`] (the hash space), [`slots`] (replica sets), [`place`] and [`strategy`] (how slots
//! are assigned), [`snapshot`] (what is published) and [`lookup`] (the hot path).
//!
//! A node uses [`copies`] to prepare its replicas for an epoch, and [`admission`] to check requests. A
//! client uses [`forward`] to retry rejected requests.
//!
//! The layouts [`tokens`], [`rendezvous`], [`jump`] and [`ketama`] also work without slots, and
//! [`bounded`] spreads load within any replica set. Every range-based layout converts to a
//! [`RangeTable`], and [`mod@diff`] compares two such tables.

// These lints keep the crate deterministic. `clippy.toml` lists the disallowed items.
#![deny(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::float_arithmetic,
    clippy::print_stderr,
    clippy::print_stdout
)]

pub mod admission;
pub mod bounded;
pub mod copies;
pub mod diff;
pub mod epoch;
pub mod forward;
pub mod hash;
pub mod jump;
pub mod ketama;
pub mod kind;
pub mod level;
pub mod log;
pub mod lookup;
pub mod name;
pub mod node;
pub mod outage;
pub mod place;
pub mod placement;
pub mod range_set;
pub mod ranges;
pub mod rendezvous;
mod rounding;
pub mod sets;
pub mod slots;
pub mod snapshot;
pub mod strategy;
pub mod token;
pub mod tokens;
mod zones;

pub use bounded::Bound;
pub use diff::RangeChange;
pub use epoch::{Epoch, Generation, Incarnation, Position, SessionId, TransitionId};
pub use hash::HashName;
pub use jump::Jump;
pub use ketama::Ketama;
pub use kind::{RingKind, UnknownKind};
pub use level::FeatureLevel;
pub use lookup::{Lookup, LookupError, Route, TokenIndex};
pub use name::{Endpoint, NameError, NodeId, RingName, Zone};
pub use node::{Availability, Handle, Member, MemberState, Services, Weight};
pub use place::{ASSIGNER_VERSION, AssignError, Candidate};
pub use placement::{Move, SlotChange};
pub use range_set::RangeSet;
pub use ranges::{RangeTable, RangeTableError};
pub use rendezvous::Rendezvous;
pub use sets::{Group, Groups, Quorums, RangeSets, Step};
pub use slots::{List, Replication, ReplicationError, Slot, SlotTable};
pub use snapshot::{Checksum, ClusterId, Layout, Snapshot, SnapshotError, Transition};
pub use strategy::{Placement, Strategy};
pub use token::{Token, TokenRange};
pub use tokens::{TokenNode, TokenTable, TokensError};
pub use zones::Shortage;
