//! Finds the earlier requests that explain a rejection.

use annulus_membership::{Change, ChangePhase, Rejection};
use annulus_ring::{MemberState, NodeId};

use super::history::{History, SERVER_ACTIONS, changes_pins, moves_member, removes_members};
use crate::{
    api::status::ApiError,
    raft::{InitError, ServerChangeError},
};

/// What to add to a rejection.
pub(super) struct Explanation {
    /// The earlier requests; not empty.
    pub(super) earlier: Vec<String>,
    /// A message to use instead of one whose advice would undo or duplicate them.
    pub(super) restated: Option<String>,
    /// Whether the rejection looks like that of a repeated request, although the opposite was done.
    pub(super) conflicts: bool,
}

pub(super) fn explain(history: &History<'_>, error: &ApiError) -> Option<Explanation> {
    let mut conflicts = false;
    let (earlier, restated) = match error {
        ApiError::Rejected(rejection) => {
            let opposite = opposite(history, rejection);
            conflicts = opposite.is_some();
            let earlier = opposite.map_or_else(|| causes(history, rejection), |cause| vec![cause]);
            (earlier, restate(history, rejection))
        }
        ApiError::Servers(error) => {
            let restated = match error {
                ServerChangeError::IdUsed { id, endpoint } => Some(format!(
                    "server {id} is already in the cluster, at {endpoint}; a further server needs a \
                     new ID"
                )),
                _ => None,
            };
            (server_cause(history, error).into_iter().collect(), restated)
        }
        ApiError::Init(InitError::AlreadyInitialised) => {
            let record = history.last(&["init_cluster"], "");
            (history.action(record).into_iter().collect(), None)
        }
        _ => return None,
    };
    (!earlier.is_empty()).then_some(Explanation {
        earlier,
        restated,
        conflicts,
    })
}

/// Whether callers take `error` for the success of an earlier attempt, unless [`opposite`] finds a conflict.
pub(super) fn may_conflict(error: &ApiError) -> bool {
    matches!(
        error,
        ApiError::Rejected(
            Rejection::NothingToSettle
                | Rejection::PlanCommitted { .. }
                | Rejection::NotRepartitioning
        )
    )
}

/// The earlier outcome, if there is nothing left to do because it was the opposite of the request.
fn opposite(history: &History<'_>, rejection: &Rejection) -> Option<String> {
    let ring = history.ring?;
    match rejection {
        Rejection::NothingToSettle => {
            let started = history
                .changes()
                .filter(|(_, record)| record.transition.is_some());
            let (id, last) = started.max_by_key(|(_, record)| record.transition)?;
            history
                .change(id)
                .filter(|_| last.phase == ChangePhase::Aborted)
        }
        Rejection::PlanCommitted { plan, .. } => {
            let undone = ring.plans.get(plan)?.committed.iter().find(|id| {
                let phase = ring.changes.get(*id).map(|record| &record.phase);
                matches!(phase, Some(ChangePhase::Aborted | ChangePhase::Refused(_)))
            })?;
            history.change(*undone)
        }
        Rejection::NotRepartitioning => {
            let completed = ring.cutover.as_ref()?.epoch;
            let abort = history.last(&["abort_repartition"], "");
            let aborted = abort.and_then(|record| record.epoch);
            aborted.is_none_or(|(_, epoch)| epoch < completed).then(|| {
                let (hash, seed) = (ring.config.hash, ring.config.seed);
                format!(
                    "the repartition to hash {hash} and seed {seed} completed in epoch {completed}"
                )
            })
        }
        _ => None,
    }
}

fn causes(history: &History<'_>, rejection: &Rejection) -> Vec<String> {
    let latest = |wanted: &dyn Fn(&Change) -> bool| history.list(history.latest(wanted));
    let action = |actions: &[&str], argument: &str| {
        history
            .action(history.last(actions, argument))
            .into_iter()
            .collect()
    };
    match rejection {
        Rejection::AlreadyMember { node }
        | Rejection::AlreadyDraining { node }
        | Rejection::NotActive { node, .. }
        | Rejection::NodeUp { node }
        | Rejection::StillMember { node }
        | Rejection::TakenForDead { node }
        | Rejection::RestoresDeadNode { node, .. }
        | Rejection::EndpointTaken { by: node, .. } => {
            latest(&|change| moves_member(change, node) || drains_zone_of(history, change, node))
        }
        Rejection::NotMember { node } | Rejection::NotRegistered { node } => {
            latest(&|change| removes_members(change) && change.node() == Some(node))
        }
        Rejection::SameWeight { node, .. } => {
            latest(&|change| matches!(change, Change::Weight { node: other, .. } if other == node))
        }
        Rejection::SameZone { node, .. } => {
            latest(&|change| matches!(change, Change::Zone { node: other, .. } if other == node))
        }
        Rejection::SamePins { node, .. }
        | Rejection::NotPinned { node }
        | Rejection::Pinned { node, .. } => latest(&|change| changes_pins(change, node)),
        Rejection::OwnerPinned { slot, by } => latest(
            &|change| matches!(change, Change::Pin { node, slots, .. } if node == by && slots.contains(*slot)),
        ),
        Rejection::SameReplication { .. } => {
            latest(&|change| matches!(change, Change::Replication { .. }))
        }
        Rejection::UnknownZone { zone } => latest(
            &|change| matches!(change, Change::DrainZone { zone: other, .. } if other == zone),
        ),
        Rejection::ShortensLists { .. }
        | Rejection::EmptiesZone { .. }
        | Rejection::ZoneShortens { .. }
        | Rejection::ZoneLost { .. }
        | Rejection::RfNeedsNodes { .. } => history
            .list(history.open(|change| removes_members(change) || change.vacates().is_some())),
        Rejection::ChangeEnded { change } | Rejection::PlanCommitted { change, .. } => {
            history.list([*change])
        }
        Rejection::ChangesPending { .. }
        | Rejection::NotAtRest { .. }
        | Rejection::TransitionRuns { .. }
        | Rejection::FlipsBack => history.list(history.open(|_| true)),
        Rejection::NothingToSettle
        | Rejection::StaleLayout { .. }
        | Rejection::StalePlan { .. } => latest(&|_| true),
        Rejection::InMaintenance { node } => history.maintenance(node).into_iter().collect(),
        Rejection::TooManyAway { node, slot, .. } => {
            // The ring may have been created again, with fewer slots, since the rejection.
            let ring = history.ring.filter(|ring| slot.index() < ring.reigns.len());
            let replicas = ring.into_iter().flat_map(|ring| {
                let handles = ring.slots.list(*slot).iter();
                handles.filter_map(move |handle| ring.by_handle(*handle))
            });
            replicas
                .filter(|member| member.node_id != *node)
                .filter_map(|member| history.maintenance(&member.node_id))
                .collect()
        }
        Rejection::Paused { .. } => history.pause().into_iter().collect(),
        Rejection::Held { .. } => history.hold().into_iter().collect(),
        Rejection::Repartitioning => history.repartition().into_iter().collect(),
        Rejection::NotMaintained { node } => action(&["maintain_node"], &format!("node={node}")),
        Rejection::NotPaused => action(&["pause_ring"], ""),
        Rejection::NotHeld => action(&["hold_ring"], ""),
        Rejection::SameCoordinates | Rejection::Converting => action(&["convert_ring"], ""),
        Rejection::NotRepartitioning => action(&["abort_repartition"], ""),
        Rejection::RingExists { .. } => action(&["create_ring"], ""),
        Rejection::UnknownRing { .. } => action(&["delete_ring"], ""),
        Rejection::AlreadyFounded { .. } => action(&["bootstrap_ring"], ""),
        Rejection::NotRecovering { .. } => action(&["adopt_ring"], ""),
        Rejection::NothingRetained { .. } => action(&["discard_retained"], ""),
        Rejection::UnknownPlan { plan } => action(&["drop_plan"], &format!("plan_id={plan}")),
        Rejection::UnknownNode { node } => action(&["forget_node"], &format!("node={node}")),
        Rejection::NotRevoked { identity } => {
            action(&["restore_identity"], &format!("identity={identity}"))
        }
        _ => Vec::new(),
    }
}

fn drains_zone_of(history: &History<'_>, change: &Change, node: &NodeId) -> bool {
    let member = history.ring.and_then(|ring| ring.members.get(node));
    matches!((change, member), (Change::DrainZone { zone, .. }, Some(member)) if *zone == member.zone)
}

/// The rejection without advice that would undo or duplicate the earlier request.
fn restate(history: &History<'_>, rejection: &Rejection) -> Option<String> {
    let is_leaving = |node: &NodeId| {
        let leaves = |change: &Change| {
            (removes_members(change) && change.node() == Some(node))
                || drains_zone_of(history, change, node)
        };
        let member = history.ring.and_then(|ring| ring.members.get(node));
        member.is_some_and(|member| member.state == MemberState::Draining)
            || !history.open(leaves).is_empty()
    };
    Some(match rejection {
        Rejection::NodeUp { node } if is_leaving(node) => {
            format!("node {node} is not down, and is already leaving the ring")
        }
        Rejection::AlreadyDraining { node } => {
            format!("node {node} is already draining, or is being replaced or removed")
        }
        Rejection::StillMember { node } if is_leaving(node) => {
            format!("node {node} is still leaving the ring; retry when it has left")
        }
        Rejection::AlreadyFounded { ring } => format!("ring {ring} is already bootstrapped"),
        Rejection::OwnerPinned { slot, by } => {
            format!("slot {slot} is already pinned to owner {by}, and can have only one owner")
        }
        Rejection::Paused { reason } => {
            format!("movement is paused ({reason}); retry when the ring is resumed")
        }
        Rejection::Held { reason } => {
            format!("deletion is on hold ({reason}); retry when the hold is released")
        }
        Rejection::Repartitioning => {
            "the ring is changing its hash or seed; wait for the cutover".to_owned()
        }
        Rejection::ChangesPending { count, .. } => format!(
            "{count} pending change(s) would make the plan stale; wait for them, then plan again"
        ),
        _ => return None,
    })
}

fn server_cause(history: &History<'_>, error: &ServerChangeError) -> Option<String> {
    match error {
        ServerChangeError::Unknown(id)
        | ServerChangeError::Retired(id)
        | ServerChangeError::IdUsed { id, .. }
        | ServerChangeError::AddressUsed { id, .. } => {
            let records = [format!("id={id}"), format!("old_id={id}")]
                .into_iter()
                .filter_map(|argument| history.last(SERVER_ACTIONS, &argument));
            history.action(records.max_by_key(|record| record.id))
        }
        ServerChangeError::LastVoter(_) | ServerChangeError::Quorum { .. } => {
            history.recent_server_change()
        }
        _ => None,
    }
}
