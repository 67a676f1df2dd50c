//! The findings that only an external ring has.

use annulus_client::{AdminClient, admin::Read};
use annulus_membership::{LONG_FENCE_MS, Spans, condition::Code};
use annulus_ring::Snapshot;

use super::{
    conditions,
    report::{
        Check,
        Status::{Critical, Notice, Warning},
    },
    ring_name,
};
use crate::output::{
    render::span,
    views::{MoveView, NodeView, RingView},
};

const START_MOVER: &str = "run `annulus mover --ring RING --exec PROGRAM` or \
    `annulus postgres mover --ring RING --tables FILE`; if one runs, check its log";

fn moves(ring: &RingView) -> impl Iterator<Item = &MoveView> {
    ring.external.iter().flat_map(|external| &external.moves)
}

/// The oldest copy or catch-up that a mover is working on, unless its move has failed.
pub fn running_copy(ring: &RingView) -> Option<&MoveView> {
    moves(ring)
        .filter(|one| matches!(one.task.as_str(), "copy" | "catch_up"))
        .filter(|one| one.token.is_some() && one.failures == 0)
        .min_by_key(|one| one.since_ms.0)
}

/// Reports a member that an operator has marked down. Returns whether it is up.
pub fn availability(check: &mut Check, ring: &RingView, node: &NodeView) -> bool {
    if node.down {
        let name = &node.node;
        let remedy = match ring.condition(Code::NodeDeclaredDead, name) {
            Some(_) => "leave it stopped; `annulus status RING` shows its removal".to_owned(),
            None => format!(
                "once its store serves, run `annulus node up RING {name}`; if it is lost, see \
                 `annulus node remove --help`"
            ),
        };
        let message = format!("{name} at {} is marked down", node.endpoint);
        check.warn("node_down", Some(&ring.ring), message, remedy);
    }
    !node.down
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
    let groups = Vec::from_iter(owners.chunk_by(|one, next| one.ring.ring == next.ring.ring));
    for group in groups {
        let snapshot = match ring_name(group[0].ring) {
            Ok(name) => admin.snapshot(&name, None, Read::Linearizable).await.ok(),
            Err(_) => None,
        };
        for one in group {
            let (name, count) = (&one.node.node, one.node.owned_ranges);
            let mut message = format!("{}; it owns {count} slot(s)", one.message);
            if let Some(slots) = snapshot.as_ref().and_then(|it| owned_slots(it, name)) {
                message += &format!(": {slots}");
            }
            let remedy = format!(
                "restart its store, or run `annulus node down RING {name}` and fail it over; if it runs, \
                 check its address and the firewall, or pass --no-probe"
            );
            let (severity, code) = match one.is_outage {
                true => (Critical, "owner_unreachable"),
                false => (Warning, "owner_unreachable"),
            };
            check.add(severity, code, Some(&one.ring.ring), message, remedy);
        }
    }
    let outages = owners.iter().filter(|one| one.is_outage);
    outages.map(|one| u64::from(one.node.owned_ranges)).sum()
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

/// Reports why slots are unavailable or unsafe.
pub fn outages(check: &mut Check, ring: &RingView) {
    let name = Some(ring.ring.as_str());
    for (code, one) in conditions(ring) {
        let (severity, code, remedy) = match code {
            Code::OwnerDown => (
                Critical,
                "owner_down",
                "restore the store or fail it over; Annulus does neither by itself",
            ),
            Code::StoreDiverged => (
                Critical,
                "store_diverged",
                "bring back the store's newest data, or run `annulus ring recover RING --begin`; \
                 see docs/external/operate.md#a-store-contradicts-the-map",
            ),
            Code::StoreUnverified => (
                Warning,
                "store_unverified",
                "fix the cause, and keep a mover running",
            ),
            Code::StoreNotice => (
                Notice,
                "store_notice",
                "follow the message; a mover's next audit then clears it",
            ),
            _ => continue,
        };
        check.add(severity, code, name, &one.message, remedy);
    }
    for one in moves(ring) {
        let Some(ms) = one.fenced_ms.filter(|ms| ms.0 >= LONG_FENCE_MS) else {
            continue;
        };
        let MoveView {
            id,
            task,
            slot_count,
            ..
        } = one;
        let message = format!(
            "move {id} has fenced {slot_count} slot(s) for {}, and is at {task}",
            span(ms.0)
        );
        let remedy = match &one.token {
            _ if one.failures > 0 => {
                "fix the error in `annulus move list RING`, and keep a mover running".to_owned()
            }
            Some(token) => {
                format!("if its mover hangs or has left, run `annulus move fail RING {token}`")
            }
            None => START_MOVER.to_owned(),
        };
        check.add(Critical, "slots_fenced", name, message, remedy);
    }
}

/// Reports what keeps moves from advancing.
pub fn obstacles(check: &mut Check, ring: &RingView) {
    // After a recovery, the stores may refuse their slots until they are activated.
    let is_recovered = moves(ring).any(|one| one.origin == "recovery" && one.task == "activate");
    let unactivated = if is_recovered { Warning } else { Notice };
    let is_map_doubtful = moves(ring).any(|one| one.origin == "bootstrap" && one.failures > 0);
    let has_mover = ring.external.iter().any(|one| !one.movers.is_empty());
    for (code, one) in conditions(ring) {
        let (severity, remedy) = match code {
            Code::MembersUnactivated if is_map_doubtful => (
                unactivated,
                "fix the error in `annulus move list RING`; if the map is wrong, run \
                 `annulus ring delete RING --yes --force`, and create, declare and bootstrap the ring again",
            ),
            Code::MembersUnactivated if has_mover => (
                unactivated,
                "a mover is connected; `annulus move list RING` shows its progress",
            ),
            Code::MembersUnactivated if is_recovered => (Warning, START_MOVER),
            Code::MembersUnactivated => (
                Notice,
                "before the first change, or if the stores check their slots, run \
                 `annulus mover --ring RING --exec PROGRAM` or `annulus postgres mover --ring RING --tables FILE`",
            ),
            Code::MoverMissing => (Warning, "start a mover; if one runs, check its log"),
            Code::MoveFailing => (
                Warning,
                "fix the cause, and a mover retries the task; `annulus move list RING` prints the whole error",
            ),
            Code::MoveBlocked => (
                Warning,
                "follow the message; if a change is waiting, you can also abort it",
            ),
            _ => continue,
        };
        check.add(
            severity,
            code.as_str(),
            Some(&ring.ring),
            &one.message,
            remedy,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::views::ExternalView;

    #[test]
    fn the_short_fence_of_an_ordinary_move_is_no_finding() {
        for (ms, expected) in [
            (LONG_FENCE_MS - 1, &[][..]),
            (LONG_FENCE_MS, &["slots_fenced"]),
        ] {
            let moves = vec![MoveView {
                fenced_ms: Some(ms.into()),
                ..MoveView::default()
            }];
            let ring = RingView {
                external: Some(ExternalView {
                    moves,
                    ..ExternalView::default()
                }),
                ..RingView::default()
            };
            let mut check = Check::new("replication", "");
            outages(&mut check, &ring);
            assert_eq!(check.codes(), expected);
        }
    }
}
