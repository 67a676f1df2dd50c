//! The commands that lead on from a refusal, a removal or an abort. They depend on the ring's state, so the log does
//! not record them.

use annulus_ring::{NodeId, Zone};

use crate::{
    decide,
    model::{Change, ChangeId, ChangePhase, ChangeRecord, Rejection, RingState},
    rules::{expected::Expected, fold, preflight, removal::drained},
};

/// How many members one message gives a command for.
pub(crate) const LISTED_NODES: usize = 3;

/// The message of an external ring's rejection, if the right next step depends on the ring. O(slots).
#[must_use]
pub fn for_rejection(ring: &RingState, rejection: &Rejection) -> Option<String> {
    let expected = || fold::after_queue(ring);
    Some(match rejection {
        Rejection::NodeDown { node } if ring.is_force_removed(node) => {
            format!("node {node} was declared dead; wait for its removal")
        }
        Rejection::NodeDown { node } => format!(
            "node {node} is marked down; once its store serves, run `annulus node up RING {node}`; {}",
            if_lost(ring, &expected(), node)
        ),
        Rejection::ShortensLists { node, left, rf } => format!(
            "without {node}, {left} node(s) would have a nonzero weight, fewer than rf {rf}; {}",
            to_vacate(ring, &expected(), node)?
        ),
        Rejection::EmptiesZone {
            node,
            zone,
            left,
            now,
        } => format!(
            "{node} is the last node in zone {zone}: replicas would span {left} zone(s) instead of {now}; {}",
            to_vacate(ring, &expected(), node)?
        ),
        Rejection::RestoresDeadNode {
            node,
            change,
            ranges,
        } if ring.is_force_removed(node) => format!(
            "node {node} was declared dead, and aborting change {change} would leave {ranges} replica(s) on it; \
             let the change finish"
        ),
        Rejection::RestoresDeadNode {
            node,
            change,
            ranges,
        } => format!(
            "node {node} is marked down, and aborting change {change} would leave {ranges} replica(s) on it; let \
             the change finish, or once its store serves, run `annulus node up RING {node}`"
        ),
        _ => return None,
    })
}

/// How an external ring that will look like `expected` can do without a member that is lost. O(slots).
pub(crate) fn if_lost(ring: &RingState, expected: &Expected, node: &NodeId) -> String {
    let first = match (ring.owned_count(node), expected.replication.rf) {
        (0, _) => "",
        (_, 1) => {
            return format!(
                "if {node} is lost, switch to its standby (see `annulus node address --help`), or recover the \
                 ring without it (see `annulus ring recover --help`)"
            );
        }
        _ => "report the new owners of its slots (see `annulus node promote --help`), and ",
    };
    let replace = |zone| {
        let add = add_new(zone);
        format!("{add} and `annulus node replace RING {node} NEW --dead --stopped REASON`")
    };
    let staying = expected.members.get(node);
    let commands = match staying.map(|(zone, _)| (zone, fold::check_vacate(expected, node))) {
        Some((zone, Err(Rejection::EmptiesZone { .. }))) => format!(
            "{}, or to give up zone {zone}, `annulus node remove RING {node} --dead --stopped REASON --accept`",
            replace(zone)
        ),
        Some((zone, Err(_))) => replace(zone),
        _ => format!("`annulus node remove RING {node} --dead --stopped REASON`"),
    };
    format!("if {node} is lost, {first}run {commands}")
}

fn add_new(zone: &Zone) -> String {
    format!("`annulus node add RING NEW --address HOST:PORT --zone {zone}`")
}

/// How to empty a member that the ring needs for its replicas or its zones.
fn to_vacate(ring: &RingState, expected: &Expected, node: &NodeId) -> Option<String> {
    let (zone, _) = expected.members.get(node)?;
    let lost = if_lost(ring, expected, node);
    if ring.is_down(node) {
        return Some(lost);
    }
    let add = add_new(zone);
    if expected.weighted() == 1 && expected.replication.rf > 1 {
        return Some(format!("first run {add} and `annulus node join RING NEW`"));
    }
    let mut steps = vec![format!(
        "run {add} and `annulus node replace RING {node} NEW`"
    )];
    if preflight::drain_zone(expected, zone, true).is_ok() {
        steps.push(format!(
            "to give up the zone, run `annulus zone drain RING {zone} --accept`"
        ));
    }
    steps.push(lost);
    Some(steps.join("; "))
}

/// What `change` means for the zones, for other changes and for members that are down, one sentence each. It must
/// not have been applied yet. O(slots x rf) for a forced removal.
#[must_use]
pub fn for_change(ring: &RingState, change: &Change) -> Vec<String> {
    let dead = change.forced_removal().map(|(node, _)| node);
    let dead = dead.filter(|node| !ring.is_force_removed(node) && drained(ring, node).is_none());
    if dead.is_none() && !matches!(change, Change::DrainZone { .. }) {
        return Vec::new();
    }
    let before = fold::after_queue(ring);
    let mut after = before.clone();
    fold::apply(ring, &mut after, change);
    let dead = dead.filter(|_| ring.capabilities().has_movers);
    if let Some(ended) = dead.and_then(|dead| ended_join(ring, change, dead)) {
        return vec![ended];
    }
    let (mut notes, rf) = (Vec::new(), after.replication.rf);
    if after.spread(rf) < before.spread(rf) {
        notes.push(format!(
            "each slot keeps {rf} replicas, but some of them share a zone, so one more zone's failure can \
             leave it without a quorum; join nodes in another zone to undo that"
        ));
    }
    if dead.is_some() && change.joiner().is_none() {
        let down = after.members.keys().filter(|node| ring.is_down(node));
        notes.extend(down.take(LISTED_NODES).map(|node| {
            let lost = if_lost(ring, &after, node);
            format!("{node} is marked down too, and the repairs that need it will wait; {lost}")
        }));
    }
    notes
}

/// The warning that `change` ends the running change which brings in `dead`, and how to finish that one's work.
fn ended_join(ring: &RingState, change: &Change, dead: &NodeId) -> Option<String> {
    let mut changes = ring.changes.iter();
    let (id, record) = changes.find(|(_, record)| {
        matches!(record.phase, ChangePhase::Running(_)) && record.change.joiner() == Some(dead)
    })?;
    let has_slots = ring.held_by(ring.handle(dead)?).next().is_some();
    let mut note = format!("change {id} brings in {dead}, so it will end as refused");
    if change.joiner().is_some() && !has_slots {
        note += ", and so will this one, which has no slot to take over";
    }
    let next = match (&record.change, change.joiner()) {
        (Change::Replace { node, removal, .. }, by) => {
            note = format!("{note}; {node} stays a member");
            let name = by.map_or("NEW", NodeId::as_str);
            match (by.is_some() && has_slots, removal.is_some()) {
                (true, true) => {
                    format!("`annulus node remove RING {node} --dead --stopped REASON`")
                }
                (true, false) => format!("`annulus node drain RING {node}`"),
                (false, true) => {
                    format!("`annulus node replace RING {node} {name} --dead --stopped REASON`")
                }
                (false, false) => format!("`annulus node replace RING {node} {name}`"),
            }
        }
        (_, Some(by)) if !has_slots => format!("`annulus node join RING {by}`"),
        _ => return Some(note),
    };
    Some(format!("{note}; once change {id} has ended, run {next}"))
}

/// Why a change ended as refused.
#[must_use]
pub fn for_refused(record: &ChangeRecord, rejection: &Rejection) -> String {
    match (rejection, record.change.vacates()) {
        (Rejection::TakenForDead { node }, replaced) if record.change.joiner() == Some(node) => {
            let cause = format!("{node} was declared dead before it had joined");
            match replaced {
                Some(replaced) => format!(
                    "{cause}, so {replaced} stayed a member; replace, drain or remove {replaced} again"
                ),
                None => cause,
            }
        }
        _ => rejection.to_string(),
    }
}

/// The warnings about an abort that goes ahead despite `risk`. It must not have been applied yet.
#[must_use]
pub fn for_abort(ring: &RingState, change: ChangeId, risk: Option<&Rejection>) -> Vec<String> {
    let risk = risk.and_then(|risk| match risk {
        Rejection::RestoresDeadNode { node, ranges, .. } => Some(format!(
            "the abort gives {ranges} replica(s) back to {node}, which is down or unresponsive"
        )),
        Rejection::RestoresEmptiedNode { node, ranges, .. } => Some(format!(
            "the abort gives {ranges} slot(s) back to {node}, which has lost their entries"
        )),
        _ => None,
    });
    risk.into_iter().chain(kept_member(ring, change)).collect()
}

/// The warning that an external ring keeps a stopped member, if `change` is its forced removal.
fn kept_member(ring: &RingState, change: ChangeId) -> Option<String> {
    let (dead, _) = ring.changes.get(&change)?.removal()?;
    let handle = ring
        .handle(dead)
        .filter(|_| ring.capabilities().has_movers)?;
    let after = ring.after_abort(&decide::abort_external(ring, change).ok()?.events);
    Some(format!(
        "{dead} stays a member, is marked down, and still holds {} replica(s); {}",
        ring.held_by(handle).count(),
        if_lost(&after, &fold::after_queue(&after), dead)
    ))
}
