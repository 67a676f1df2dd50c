//! The findings that only an external ring has.

use annulus_client::{AdminClient, admin::Read};
use annulus_membership::{Spans, condition::Code};
use annulus_ring::Snapshot;

use super::{
    judged::Advice,
    report::{
        Check,
        Status::{Critical, Warning},
    },
    ring_name,
};
use crate::output::{
    render::span,
    views::{ConditionView, MoveOrigin, MoveTask, MoveView, NodeView, RingView, Severity},
};

const START_MOVER: &str = "run `annulus mover --ring RING --exec PROGRAM` (without `--exec` for annulus-shard) or \
    `annulus postgres mover --ring RING --tables FILE`; if one runs, check its log";

fn moves(ring: &RingView) -> impl Iterator<Item = &MoveView> {
    ring.external.iter().flat_map(|external| &external.moves)
}

/// The oldest copy or catch-up that a mover is working on, unless its move has failed.
pub fn running_copy(ring: &RingView) -> Option<&MoveView> {
    moves(ring)
        .filter(|slot_move| matches!(slot_move.task, MoveTask::Copy | MoveTask::CatchUp))
        .filter(|slot_move| slot_move.token.is_some() && slot_move.failures == 0)
        .min_by_key(|slot_move| slot_move.since_ms.0)
}

/// The advice about a member that an operator has marked down.
pub fn member_down(ring: &RingView, node: &NodeView) -> Advice {
    let name = &node.node;
    Advice::new(match ring.condition(Code::NodeDeclaredDead, name) {
        Some(_) => "leave it stopped; `annulus status RING` shows its removal".to_owned(),
        None => format!(
            "once its store serves, run `annulus node up RING {name}`; if it is lost, see \
             `annulus node remove --help`"
        ),
    })
}

/// The advice about an owner that no probing mover reaches.
pub fn unreachable_from_movers(name: &str) -> Advice {
    Advice::new(format!(
        "{}; if it runs, check its address and the firewall between it and the movers",
        restore_owner(name)
    ))
}

fn restore_owner(name: &str) -> String {
    format!("restart its store, or run `annulus node down RING {name}` and fail it over")
}

/// A member that owns slots and is not marked down, but failed this host's probe.
pub struct UnreachableOwner<'a> {
    pub ring: &'a RingView,
    pub node: &'a NodeView,
    pub message: String,
    /// False if a firewall may keep this host from all stores.
    pub is_outage: bool,
}

/// Reports `owners`, which are grouped by ring. Returns how many of their slots count as unavailable.
pub async fn unreachable_owners(
    admin: &AdminClient,
    check: &mut Check,
    owners: &[UnreachableOwner<'_>],
) -> u64 {
    let groups = Vec::from_iter(owners.chunk_by(|owner, next| owner.ring.ring == next.ring.ring));
    for group in groups {
        let snapshot = match ring_name(group[0].ring) {
            Ok(name) => admin.snapshot(&name, None, Read::Linearizable).await.ok(),
            Err(_) => None,
        };
        for one in group {
            let (name, count) = (&one.node.node, one.node.owned_ranges);
            let mut message = format!("{}; it owns {count} slot(s)", one.message);
            if let Some(slots) = snapshot
                .as_ref()
                .and_then(|snapshot| owned_slots(snapshot, name))
            {
                message += &format!(": {slots}");
            }
            let remedy = format!(
                "{}; if it runs, check its address and the firewall, or pass --no-probe",
                restore_owner(name)
            );
            let (severity, code) = match one.is_outage {
                true => (Critical, "owner_unreachable"),
                false => (Warning, "owner_unreachable"),
            };
            check.add(severity, code, Some(&one.ring.ring), message, remedy);
        }
    }
    let outages = owners.iter().filter(|owner| owner.is_outage);
    outages
        .map(|owner| u64::from(owner.node.owned_ranges))
        .sum()
}

fn owned_slots(snapshot: &Snapshot, node: &str) -> Option<Spans> {
    let (table, owner) = (
        &snapshot.layout.slots,
        snapshot.member(&node.parse().ok()?)?.handle,
    );
    Some(Spans::of(
        table
            .slots()
            .filter(|slot| table.list(*slot).first() == Some(&owner)),
    ))
}

/// The advice about a condition of the ring's stores and moves.
pub fn advice(ring: &RingView, code: Code, one: &ConditionView) -> Advice {
    Advice::new(match code {
        Code::OwnerDown => "restore the store or fail it over; Annulus does neither by itself",
        Code::StoreDiverged => {
            "unless the message names a remedy, bring back the store's newest data, \
             or run `annulus ring recover RING --begin`; see docs/external/operate.md#a-store-contradicts-the-map"
        }
        Code::NoWriteQuorum => {
            "restore the stores, or replace those that are lost; see docs/external/operate.md#several-replicas"
        }
        Code::OwnersUneven => "run `annulus ring even-owners RING` once the stores have caught up",
        Code::TooFewSlots => {
            "use fewer and larger members, or move the data to a ring with more slots"
        }
        Code::StoreUnverified => "fix the cause, and keep a mover running",
        Code::StoreNotice => "follow the message; a mover's next audit then clears it",
        Code::SlotsFenced => {
            let fenced = moves(ring)
                .find(|slot_move| slot_move.fenced_ms.is_some() && slot_move.slots == one.slots);
            return fenced.map_or_else(Advice::default, long_fence);
        }
        Code::MembersUnactivated => activation_remedy(ring, one),
        Code::MoverMissing => "start a mover; if one runs, check its log",
        Code::MoveFailing => {
            "fix the cause, and a mover retries the task; `annulus move list RING` prints the whole error"
        }
        Code::MoveBlocked => "follow the message; if a change is waiting, you can also abort it",
        _ => return Advice::default(),
    })
}

fn long_fence(one: &MoveView) -> Advice {
    let MoveView {
        id,
        task,
        slot_count,
        ..
    } = one;
    let time = span(one.fenced_ms.unwrap_or_default().0);
    let remedy = match &one.token {
        _ if one.failures > 0 => {
            "fix the error in `annulus move list RING`, and keep a mover running".to_owned()
        }
        Some(token) => {
            format!("if its mover hangs or has left, run `annulus move fail RING {token}`")
        }
        None => START_MOVER.to_owned(),
    };
    Advice::new(remedy).with_message(format!(
        "move {id} has fenced {slot_count} slot(s) for {time}, and is at {task}"
    ))
}

fn activation_remedy(ring: &RingView, one: &ConditionView) -> &'static str {
    if moves(ring)
        .any(|slot_move| slot_move.origin == MoveOrigin::Bootstrap && slot_move.failures > 0)
    {
        "fix the error in `annulus move list RING`; if the map is wrong, run \
         `annulus ring delete RING --yes --force`, and create, declare and bootstrap the ring again"
    } else if ring
        .external
        .iter()
        .any(|external| !external.movers.is_empty())
    {
        "a mover is connected; `annulus move list RING` shows its progress"
    } else if one.severity > Some(Severity::Notice) {
        START_MOVER
    } else {
        "before the first change, or if the stores check their slots, run \
         `annulus mover --ring RING --exec PROGRAM` (without `--exec` for annulus-shard) or \
         `annulus postgres mover --ring RING --tables FILE`"
    }
}
