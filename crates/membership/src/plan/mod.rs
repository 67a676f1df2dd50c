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
mod lists;
pub mod repartition;
mod report;
pub mod space;
mod undo;
mod warn;

use std::fmt;

use annulus_ring::{
    Candidate, Epoch, Handle, Incarnation, Member, NodeId, RingName, SlotChange, Strategy, Weight,
    Zone, strategy::Node,
};
use serde::{Deserialize, Serialize};

pub use estimate::Facts;
pub use lists::Base;
pub use report::{
    HandOvers, Load, NodeOutlook, Outlook, PairOutlook, SpreadOutlook, ZoneOutlook, outlook,
};
pub use undo::{Undo, UndoMethod};

use crate::{
    Change, ChangeId, Rejection, RingCommand, RingState,
    fold::{self, Fold},
};

/// The most changes in one plan.
pub const MAX_PLAN_CHANGES: usize = 100;
/// The most plans that a ring stores. The oldest are evicted first.
pub const MAX_PLANS: usize = 32;
/// The memory limit for a ring's plans, as [`Plan::bytes`] counts it. The oldest are evicted first, and
/// the newest always stays. The size limit of a log entry bounds a single plan.
pub const MAX_PLAN_BYTES: usize = 16 << 20;

/// A plan's ID, counted from 1 within its ring and never reused.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct PlanId(pub u64);

impl PlanId {
    /// Whether this is the zero ID, which means that no plan was ever stored.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0 == 0
    }
}

impl fmt::Display for PlanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A stored plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The planned changes in the requested order; 1 to [`MAX_PLAN_CHANGES`].
    pub changes: Vec<Change>,
    /// The only layout epoch at which the plan may be committed.
    pub base_layout_epoch: Epoch,
    /// The version of the placement algorithm that computed the target, for display.
    pub assigner_version: u32,
    /// The changed slots and their new replica sets, sorted.
    pub target: Vec<SlotChange>,
    /// The nodes that may hold slots afterward, as known when the plan was made, sorted by node.
    pub holders: Vec<Holder>,
    /// When the plan was stored, as Unix time in ms, for display.
    pub created_at_ms: u64,
    /// The changes that committing the plan created; empty until then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub committed: Vec<ChangeId>,
}

/// A node that may hold slots once a plan is carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The node's ID.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The node's handle. For a joining node, this is the handle that it will get.
    pub handle: Handle,
    /// Its zone.
    pub zone: Zone,
    /// Its weight.
    pub weight: Weight,
}

impl From<&Holder> for Node {
    fn from(holder: &Holder) -> Self {
        Self {
            node_id: holder.node.clone(),
            handle: holder.handle,
            zone: holder.zone.clone(),
            weight: holder.weight,
        }
    }
}

impl Plan {
    /// The layout after the plan, given the one `before`.
    #[must_use]
    pub fn strategy(&self, before: Strategy) -> Strategy {
        self.changes
            .iter()
            .fold(before, |strategy, change| match change {
                Change::Layout { to } => *to,
                _ => strategy,
            })
    }

    /// The plan's approximate size in memory, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        const HOLDER: usize = size_of::<Holder>() + 64;
        self.target.len() * size_of::<SlotChange>()
            + self.holders.len() * HOLDER
            + self.changes.len() * size_of::<Change>()
    }

    /// The replication factor after the plan, given the one `before`.
    #[must_use]
    pub fn rf(&self, before: u8) -> u8 {
        let replication = self.changes.iter().rev().find_map(|change| match change {
            Change::Replication { to, .. } => Some(to.rf),
            _ => None,
        });
        replication.unwrap_or(before)
    }

    /// The nodes that may hold slots, as input for placement and its checks.
    #[must_use]
    pub fn candidates(&self) -> Vec<Candidate> {
        let candidate = |holder: &Holder| Candidate {
            handle: holder.handle,
            zone: holder.zone.clone(),
            weight: holder.weight,
        };
        self.holders.iter().map(candidate).collect()
    }
}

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

/// Checks that a plan can be made now: the ring is bootstrapped, and no pending change will alter its
/// layout.
pub(crate) fn plannable(
    name: &RingName,
    ring: &RingState,
    changes: &[Change],
) -> Result<(), Rejection> {
    if !ring.founded {
        return Err(Rejection::NotFounded { ring: name.clone() });
    }
    if changes.is_empty() {
        return Err(Rejection::EmptyPlan);
    }
    if changes.len() > MAX_PLAN_CHANGES {
        return Err(Rejection::TooManyPlanned {
            found: changes.len(),
            limit: MAX_PLAN_CHANGES,
        });
    }
    nothing_pending(ring)
}

/// Checks that no change is queued or running.
pub(crate) fn nothing_pending(ring: &RingState) -> Result<(), Rejection> {
    let pending: Vec<ChangeId> = ring.open_changes().map(|(id, _)| *id).collect();
    match pending.first() {
        None => Ok(()),
        Some(first) => Err(Rejection::ChangesPending {
            first: *first,
            count: pending.len(),
        }),
    }
}

/// Combines exactly these changes, under the IDs that they would get.
///
/// # Errors
/// The first change's own rejection, or [`Rejection::PlanSplits`] if one would have to wait for
/// another transition.
pub(crate) fn whole(ring: &RingState, changes: &[Change]) -> Result<Fold, Rejection> {
    let ids = (ring.next_change.0..).map(ChangeId);
    let fold = fold::fold_of(ring, ids.clone().zip(changes));
    if let Some((_, rejection)) = fold.refused.first() {
        return Err(rejection.clone());
    }
    let late = ids.zip(changes).find(|(id, change)| {
        // Abandoned slots must be recreated before a transition starts, so a removal that abandons
        // slots cannot be planned.
        let removal = change.forced_removal();
        let abandons = removal.is_some_and(|(_, removal)| !removal.empty.is_empty());
        abandons || !fold.accepted.contains(id)
    });
    match late {
        None => Ok(fold),
        Some((_, change)) => Err(Rejection::PlanSplits {
            change: match change.node() {
                Some(node) => format!("{} {node}", change.kind()),
                None => change.kind().to_owned(),
            },
        }),
    }
}

/// The nodes that may hold slots after `fold`, sorted by node.
pub(crate) fn holders(ring: &RingState, fold: &Fold) -> Vec<Holder> {
    let known = |handle: Handle| -> Option<&Member> {
        let joiner = fold.joiners.iter().find(|joiner| joiner.handle == handle);
        joiner.or_else(|| ring.by_handle(handle))
    };
    let mut holders: Vec<Holder> = fold
        .candidates
        .iter()
        .filter_map(|candidate| {
            let member = known(candidate.handle)?;
            Some(Holder {
                node: member.node_id.clone(),
                incarnation: member.incarnation,
                handle: candidate.handle,
                zone: candidate.zone.clone(),
                weight: candidate.weight,
            })
        })
        .collect();
    holders.sort_by(|one, other| one.node.cmp(&other.node));
    holders
}
