//! Decisions: the replicated state machine of rings, members and transitions.
//!
//! No I/O, no clock, no chance, no floats, no map order: the same log gives the same bytes on
//! every server and in ten years. Time enters in entries (`wall_ms` for people, `Tick` for what
//! must run out); random choices and targets are made by the proposer and checked here.
//!
//! ```text
//!   Entry --> State::apply --> Effect { outcome, published }
//!               |    decide(&self)  may this happen? which events follow?   may refuse
//!               |    evolve(&mut)   fold the events in                      cannot fail
//!
//!   (State, Reports) --> due() --> the next command the leader should propose
//!   (State, Reports) --> directive(node) --> what that data node should do
//! ```
//!
//! | Source | Contents |
//! |---|---|
//! | `model/` | Data types: [`state`], [`command`], [`event`], [`rejection`] |
//! | `rules/` | Shared rules: preflight checks, [`evidence`], feature levels |
//! | `decide/`, `evolve.rs` | Validate a command, then apply its events |
//! | `reconcile/` | The leader's next command ([`mod@due`]) and the agents' directives ([`wanted`]) |
//! | `condition/` | Typed status conditions and their sentences ([`condition`]) |
//! | `plan/` | Previews of changes ([`plan`]) |
//! | `recovery/` | Rebuilding a ring from what its nodes hold ([`recovery`]) |
//! | `query/` | Snapshots and status ([`view`]) |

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
pub use model::{access, audit, command, event, outcome, pins, rejection, spans, state};
pub use query::{kept, told, view};
pub use reconcile::{due, greet, reports, wanted};
pub use rules::{burial, conversion, evidence, expected, fold, repartition, restart};

use model::{members, packed};
use reconcile::{batches, chores, serving};
use rules::{cache, chain, preflight, single, strategy, window};

pub use cache::WarmUp;
pub use chain::Chain;
pub use command::*;
pub use condition::waiting_for;
pub use conversion::{CONVERSION_BUDGET_MS, Conversion, Coordinates};
pub use due::{Next, due, found_command, founders, next, starting, tick_due};
pub use event::Event;
pub use greet::{Greeting, Hello, greet};
pub use kept::{Kept, Lack, why_kept};
pub use members::Members;
pub use model::deleted::DeletedRings;
pub use model::waves::Waves;
pub use outcome::{Applied, Effect, Outcome};
pub use pins::{PinKind, Pins};
pub use plan::{Plan, PlanId, plan_command};
pub use query::risk::{check_abort, slots_at_risk};
pub use recovery::Recovery;
pub use rejection::{EvidenceFault, LayoutFault, PermitFault, Rejection, TargetFault, WaveFault};
pub use repartition::{Cutover, Repartition};
pub use reports::{Digest, Held, NodeReport, Report, Reports, SlotReport, SlotStanding, Word};
pub use restart::{Blocked, Restart};
pub use rules::liveness::{LIVENESS_MS, Liveness};
pub use serving::{Outage, OutageCause, joint_blocker, outages};
pub use spans::Spans;
pub use state::{
    Afterwards, Answers, Brake, ChangePhase, ChangeRecord, KnownBirth, Maintenance, Registered,
    Requorum, RetainedCopies, RingState, RosterEntry, State, TransitionState, Wave,
};
pub use told::{Moved, change_waits, moved};
pub use wanted::{Directive, WaveOrder, directive};
pub use window::SAFETY_WINDOW_MS;

/// Most ranges of one hand-over wave.
pub const MAX_WAVE: usize = 64;
/// Most slots of a durable ring that planned handovers seal at a time.
pub const MAX_SEALED: usize = 1_024;
/// Most batches that run at a time in one ring.
pub const MAX_WAVES: usize = 8_192;
/// Most ranges of one failover: nothing is sealed for it that was not silent already.
pub const MAX_FAILOVER: usize = 1_024;
/// Members are not removed by themselves sooner than this after they went down, in ms.
pub const MIN_AUTO_REMOVE_MS: u64 = 10 * 60 * 1000;
/// Longest tick, in ms.
pub const MAX_TICK_MS: u64 = 10_000;
/// k of a ring that the log carries: one entry can found 2^18 ranges of rf 7, and not twice as many.
pub const SLOT_BITS: std::ops::RangeInclusive<u8> = 1..=18;
/// Most rings of one control plane.
pub const MAX_RINGS: usize = 256;
/// Most changes that wait in one ring.
pub const MAX_QUEUE: usize = 1_000;
/// Ended changes that one ring remembers.
pub const MAX_ENDED_CHANGES: usize = 1_000;
/// Longest reason of a pause or a hold, in bytes.
pub const MAX_REASON: usize = 256;
/// Most pins of one ring, as (slot, node) pairs.
pub const MAX_PINS: usize = 10_000;
/// Most changes of one row.
pub const MAX_ROW: u32 = 100;
/// Longest maintenance, in ms of ring time.
pub const MAX_MAINTENANCE_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// Zones, and weights, remembered that a member had before the present one.
pub const MAX_FORMER: usize = 8;
/// Births remembered per node id.
pub const MAX_BIRTHS: usize = 16;
/// Answers kept for retries.
pub const MAX_ANSWERS: usize = 100_000;
/// How long an answer is kept at least, in ms of ring time, while fewer than [`MAX_ANSWERS`].
pub const ANSWER_AGE_MS: u64 = 24 * 60 * 60 * 1000;
/// Most members of one ring.
pub const MAX_MEMBERS: usize = annulus_ring::node::MAX_MEMBERS;
