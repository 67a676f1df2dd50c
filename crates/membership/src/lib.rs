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
//! Each folder imports only those above it, so `decide` cannot reach the leader's unreplicated reports.
//!
//! | Folder | Contents |
//! |---|---|
//! | `model/` | Data types: [`state`], [`command`], [`event`], [`rejection`]; [`State::hash`] |
//! | `rules/` | Rules on committed state: preflight checks, [`evidence`], feature levels, kinds of ring ([`Mode`]), snapshots ([`view`]) |
//! | `evolve/` | Applies a command's events |
//! | `decide/` | Validates a command |
//! | `reports/` | What the leader keeps in memory ([`reports`]) |
//! | `health/` | Each member's faults, and what they bar it from ([`health`]) |
//! | `reconcile/` | The leader's next command ([`steps`]) and the agents' directives ([`directives`]) |
//! | `plan/` | Previews of changes ([`plan`]) |
//! | `condition/` | Typed status conditions and their sentences ([`condition`]) |
//! | `query/` | What a change, a deletion or a restart waits for |
//! | `recovery/` | Recovering a ring from what its nodes hold ([`recovery`]) |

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
pub mod health;
mod model;
pub mod names;
pub mod plan;
mod query;
mod reconcile;
pub mod recovery;
pub mod reports;
mod rules;

// These are for other crates. Within this one, paths begin with a folder.
pub use condition::{advice, waiting_for};
pub use health::{
    LivenessState,
    fleet::{OutageCause, joint_blocker},
    risk::{
        at_risk_from_old_replicas, check_abort, check_abort_without, check_rebuild_sources,
        slots_at_risk,
    },
};
pub use model::*;
pub use plan::plan_command;
pub use query::{
    external::LONG_FENCE_MS,
    kept::{self, Kept, Lack, why_kept},
    progress::{self, Moved, change_waits, moved},
    removal::{join_and_remove, skipped_checks},
    restart::{self, Blocked, Restart},
};
pub use reconcile::{
    directives::{self, BatchOrder, Directive, directive},
    handshake::{HandshakeAction, Hello, handshake},
    loads,
    outages::{Outage, outages},
    repartition,
    steps::{
        self, Next, bootstrap_command, founders, next, next_step, starting, tally::proven_replicas,
        tick_due,
    },
};
pub use reports::{
    Digest, Held, MoveProgress, NodeReport, ReplicaProgress, Report, Reports, ServiceReport,
    SlotReport,
};
pub use rules::{
    balancing, conversion, evidence, expected,
    external::{SlotGroup, Wait},
    fold,
    levels::Feature,
    modes::{Capabilities, Mode, Operation},
    removal,
    totals::{OwnedSlots, SlotTotals},
    view,
};
