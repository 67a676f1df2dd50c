//! Plans: stored previews of a set of changes, which an operator can review before committing them.
//!
//! ```text
//!   changes --plan_command (the leader)--> StorePlan { target } --decide checks--> stored Plan
//!   Plan + Base + Facts --outlook()---> copies, load, disk use, duration, cost of undoing
//!   CommitPlan --decide--> one entry: all of its changes, and a transition to exactly its target
//! ```
//!
//! A plan is valid for one layout epoch. After any other change or handover, it can still be shown and
//! compared, but no longer committed.

mod estimate;
pub mod import;
mod lists;
pub mod repartition;
mod report;
mod undo;
mod warn;

use annulus_ring::RingName;

pub use estimate::Facts;
pub use lists::Base;
pub use report::{
    HandOvers, Load, NodeOutlook, Outlook, PairOutlook, SpreadOutlook, ZoneOutlook, outlook,
};
pub use undo::{Undo, UndoMethod};

pub use crate::{
    health::space,
    model::plan::{Holder, MAX_PLAN_BYTES, MAX_PLAN_CHANGES, MAX_PLANS, Plan, PlanId},
};
use crate::{
    model::{Change, Rejection, RingCommand, RingState},
    rules::planning::{plannable, whole},
};

/// Computes the target for `changes`, and returns the command that stores the plan.
///
/// # Errors
/// The rejection that `decide` would return, such as that of the first invalid change.
pub fn plan_command(
    name: &RingName,
    ring: &RingState,
    changes: &[Change],
) -> Result<RingCommand, Rejection> {
    plannable(name, ring, changes)?;
    let fold = whole(ring, changes)?;
    Ok(RingCommand::StorePlan {
        changes: changes.to_vec(),
        base_layout_epoch: ring.layout_epoch,
        assigner_version: annulus_ring::ASSIGNER_VERSION,
        target: fold.target(ring)?,
    })
}
