//! The replicated state machine of rings, members and transitions.
//!
//! The same log must produce the same bytes on every server and in every later version, so this crate
//! uses no I/O, clock, randomness, floats or hash-map order. Time enters through log entries: `wall_ms`
//! for display and `Tick` for deadlines. The proposer makes random choices and computes placement, and
//! the state machine only checks the results.
//!
//! ```text
//!   Entry --> State::apply --> Effect { outcome, published }
//!               |    decide(&self)  validate the command, derive events   may reject
//!               |    evolve(&mut)   apply the events                      cannot fail
//!
//!   (State, Reports) --> due() --> the next command the leader should propose
//!   (State, Reports) --> directive(node) --> that agent's instructions
//! ```
//!
//! | Source | Contents |
//! |---|---|
//! | `model/` | Data types: [`state`], [`command`], [`event`], [`rejection`]; [`State::hash`] |
//! | `rules/` | Shared rules: preflight checks, [`evidence`], feature levels |
//! | `decide/`, `evolve.rs` | Validate a command, then apply its events |
//! | `reconcile/` | The leader's next command ([`steps`]) and the agents' directives ([`directives`]) |
//! | `condition/` | Typed status conditions and their sentences ([`condition`]) |
//! | `plan/` | Previews of changes ([`plan`]) |
//! | `recovery/` | Rebuilding a ring from what its nodes hold ([`recovery`]) |
//! | `query/` | Snapshots and status ([`view`]) |

// These lints and the lists in `clippy.toml` keep the state machine deterministic.
#![deny(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::float_arithmetic,
    clippy::print_stderr,
    clippy::print_stdout
)]

pub mod condition;
mod decide;
mod evolve;
mod model;
pub mod plan;
mod query;
mod reconcile;
pub mod recovery;
mod rules;

// Modules are addressed from the crate root, so the folders are not part of the API.
pub use model::{access, audit, balance, command, event, outcome, pins, rejection, spans, state};
pub use query::{kept, progress, view};
pub use reconcile::{directives, handshake, loads, reports, steps};
pub use rules::{balancing, conversion, evidence, expected, fold, removal, repartition, restart};

use model::{members, packed};
use reconcile::{assignments, batches, leaving, serving};
use rules::{cache, chain, exclusive, preflight, single, strategy, window};

pub use cache::WarmUp;
pub use chain::Chain;
pub use command::*;
pub use condition::waiting_for;
pub use conversion::{CONVERSION_BUDGET_MS, Conversion, Coordinates};
pub use directives::{BatchOrder, Directive, directive};
pub use event::Event;
pub use handshake::{HandshakeAction, Hello, handshake};
pub use kept::{Kept, Lack, why_kept};
pub use members::Members;
pub use model::answers::Answers;
pub use model::batches::RunningBatches;
pub use model::deleted::DeletedRings;
pub use model::hash::HashCache;
pub use model::rings::Rings;
pub use outcome::{Applied, Effect, Outcome};
pub use pins::{PinKind, Pins};
pub use plan::{Plan, PlanId, plan_command};
pub use progress::{Moved, change_waits, moved};
pub use query::risk::{
    at_risk_from_old_replicas, check_abort, check_rebuild_sources, slots_at_risk,
};
pub use recovery::Recovery;
pub use rejection::{BatchFault, EvidenceFault, LayoutFault, PermitFault, Rejection, TargetFault};
pub use repartition::{Cutover, Repartition};
pub use reports::{
    Digest, Held, LivenessState, MoveProgress, NodeReport, ReplicaProgress, Report, Reports,
    SlotReport,
};
pub use restart::{Blocked, Restart};
pub use rules::liveness::{LIVENESS_MS, Liveness};
pub use serving::{Outage, OutageCause, joint_blocker, outages};
pub use spans::Spans;
pub use state::{
    ChangePhase, ChangeRecord, HandoverBatch, KnownDirectory, Maintenance, PendingSettings,
    QuorumChange, Registered, RetainedCopies, RingState, RosterEntry, State, Suspension,
    TransitionState,
};
pub use steps::{Next, bootstrap_command, founders, next, next_step, starting, tick_due};
pub use window::SAFETY_WINDOW_MS;

/// The most slots in one planned handover batch.
pub const MAX_HANDOVER_SLOTS: usize = 64;
/// The most slots of a durable ring that planned handovers seal at a time.
pub const MAX_SEALED: usize = 1_024;
/// The most batches that run at a time in one ring.
pub const MAX_BATCHES: usize = 8_192;
/// The most slots in one failover batch. It exceeds [`MAX_HANDOVER_SLOTS`] because these slots are unavailable
/// already.
pub const MAX_FAILOVER: usize = 1_024;
/// The shortest delay before a member that is down is removed automatically, in ms.
pub const MIN_AUTO_REMOVE_MS: u64 = 10 * 60 * 1000;
/// The same on an exclusive ring, where the member's slots are unavailable until then.
pub const MIN_REASSIGN_MS: u64 = 1_000;
/// The most ring time that one tick may add, in ms.
pub const MAX_TICK_MS: u64 = 10_000;
/// The allowed k for a ring of 2^k slots. One log entry can bootstrap 2^18 slots at rf 7, but not 2^19.
pub const SLOT_BITS: std::ops::RangeInclusive<u8> = 1..=18;
/// The most rings in one cluster.
pub const MAX_RINGS: usize = 256;
/// The most queued changes in one ring.
pub const MAX_QUEUE: usize = 1_000;
/// How many ended changes a ring keeps in its history.
pub const MAX_ENDED_CHANGES: usize = 1_000;
/// The longest reason for a pause or deletion hold, in bytes.
pub const MAX_REASON: usize = 256;
/// The most pins in one ring, counted as (slot, node) pairs.
pub const MAX_PINS: usize = 10_000;
/// The most steps into which a gradual drain or weight change can be split.
pub const MAX_CHANGE_STEPS: u32 = 100;
/// The longest maintenance period, in ms of ring time.
pub const MAX_MAINTENANCE_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// The longest maintenance that a member can take for its own restart, in ms of ring time.
pub const MAX_RESTART_MS: u64 = 60 * 60 * 1000;
/// How many previous zones, and how many previous weights, are kept per member.
pub const MAX_FORMER: usize = 8;
/// How many data-directory IDs are kept per node ID.
pub const MAX_DIRECTORY_IDS: usize = 16;
/// The most outcomes that are cached to answer retried requests.
pub const MAX_ANSWERS: usize = 100_000;
/// How long an outcome stays cached for retries, in ms of ring time, unless [`MAX_ANSWERS`] evicts it.
pub const ANSWER_AGE_MS: u64 = 24 * 60 * 60 * 1000;
/// The most members in one ring.
pub const MAX_MEMBERS: usize = annulus_ring::node::MAX_MEMBERS;
