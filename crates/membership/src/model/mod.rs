//! The replicated state and the commands, events and outcomes that refer to it.

pub mod access;
pub(crate) mod answers;
pub mod audit;
mod auto_removals;
pub mod balance;
pub(crate) mod batches;
mod cold;
pub mod command;
mod decision;
pub(crate) mod deleted;
pub mod event;
pub mod external;
pub(crate) mod hash;
pub mod json;
pub(crate) mod limits;
mod liveness;
mod losses;
pub(crate) mod members;
mod operations;
pub mod outcome;
pub(crate) mod packed;
mod part;
pub mod pins;
pub(crate) mod plan;
mod queue;
pub mod refill;
pub mod rejection;
pub(crate) mod rings;
pub(crate) mod roots;
mod sidecars;
pub mod spans;
pub mod state;

pub(crate) use self::decision::{Decision, applied};
pub use self::{
    answers::Answers,
    auto_removals::{AutoRemoval, MAX_AUTO_REMOVALS, REMOVAL_COUNTS_MS, REMOVAL_NOTICE_MS},
    batches::RunningBatches,
    cold::{ColdMove, DropCounts},
    command::*,
    deleted::DeletedRings,
    event::Event,
    hash::HashCache,
    limits::*,
    liveness::{DOWN_MS, LIVENESS_MS, Liveness, SUSPECT_MS},
    losses::{Loss, MAX_LOSSES},
    members::Members,
    operations::{Chain, Conversion, Coordinates, Cutover, Part, Recovery, Repartition},
    outcome::{Applied, Effect, Outcome},
    pins::{PinKind, Pins},
    plan::{MAX_PLAN_CHANGES, Plan, PlanId},
    rejection::{BatchFault, EvidenceFault, LayoutFault, PermitFault, Rejection, TargetFault},
    rings::Rings,
    sidecars::{MAX_INSTANCE_BYTES, Requester, Sidecars, StateLoss},
    spans::Spans,
    state::{
        ChangePhase, ChangeRecord, HandoverBatch, KnownDirectory, Maintenance, PendingSettings,
        QuorumChange, Registered, RetainedCopies, RingState, RosterEntry, State, Suspension,
        TransitionState,
    },
};
