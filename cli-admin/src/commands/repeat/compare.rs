//! Compares a rejected command with the ring's state.

use crate::output::views::ChangeKind;
use crate::output::views::ChangeState;
use crate::output::views::NodeState;
use std::time::Duration;

use annulus_ring::NodeId;

use crate::{
    commands::{
        Command,
        change::ChangeCommand,
        node::{AbortArgs, DrainArgs, MaintainArgs, NodeCommand, RemoveArgs, ReplaceArgs},
        plan::PlanCommand,
        ring::{
            RingCommand,
            create::{CreateArgs, create_request},
        },
        zone::ZoneCommand,
    },
    output::views::{ChangeView, NodeView, RingView},
};

/// How a rejected command relates to an earlier one.
pub(super) enum Repeat {
    /// The request is already met, or will be when this change completes.
    Same(String, Option<u64>),
    /// The object exists, but not as requested.
    Differs(String),
}

/// Kinds of change that take a node out of the ring.
const LEAVES: &[ChangeKind] = &[ChangeKind::Drain, ChangeKind::Remove, ChangeKind::Replace];

/// Returns `None` if an earlier run of the command does not explain its rejection, as with a mistyped name.
pub(super) fn compare(command: &Command, reason: &str, view: &RingView) -> Option<Repeat> {
    match (command, reason) {
        (Command::Ring(command), _) => ring(command, reason, view),
        (Command::Node(command), _) => node(command, reason, view),
        (Command::Change(command), _) => change(command, reason, view),
        (Command::Zone(ZoneCommand::Drain { zone, .. }), "UnknownZone") => {
            let change = changes(view).find(|change| {
                change.kind == ChangeKind::DrainZone && change.about == zone.as_str()
            })?;
            same(format!("zone {zone} is already drained"), Some(change))
        }
        (Command::Plan(PlanCommand::Commit { plan, .. }), "PlanCommitted") => {
            same(format!("plan {plan} was already committed"), None)
        }
        (Command::Plan(PlanCommand::Drop { plan, .. }), "UnknownPlan") => same(
            format!("plan {plan} does not exist, or was already dropped"),
            None,
        ),
        _ => None,
    }
}

fn ring(command: &RingCommand, reason: &str, view: &RingView) -> Option<Repeat> {
    let name = &view.ring;
    match (command, reason) {
        (RingCommand::Create(args), "RingExists") => {
            let mut differences = settings(args, view);
            differences.extend(non_members(view, &args.bootstrap_with));
            unless(&differences, format!("ring {name} already exists"), None)
        }
        (RingCommand::Bootstrap { nodes, .. }, "AlreadyFounded") => unless(
            &non_members(view, nodes),
            format!("ring {name} is already bootstrapped"),
            None,
        ),
        (RingCommand::Replication { args, .. }, "SameReplication") => same(
            format!("the ring already has {}", args.describe()),
            latest(view, &[ChangeKind::Replication], ""),
        ),
        (RingCommand::Convert(_), "SameCoordinates") => same(
            "the ring already has this hash, seed and layout",
            latest(view, &[ChangeKind::Layout], ""),
        ),
        (RingCommand::Convert(args), "Repartitioning") => {
            // The repartition may have finished since the rejection.
            let running = view.repartition.as_ref();
            let target = running.map_or((&view.hash, view.seed.0), |repartition| {
                (&repartition.hash, repartition.seed.0)
            });
            let hash = args.hash.as_ref().unwrap_or(&view.hash);
            let seed = args.seed.unwrap_or(view.seed.0);
            if (hash, seed) != target || (args.hash.is_none() && args.seed.is_none()) {
                return None;
            }
            same("the ring is already changing to this hash and seed", None)
        }
        (RingCommand::Convert(_), "NotRepartitioning") => {
            same("the ring is not changing its hash or seed", None)
        }
        (RingCommand::Pin(args), "SamePins") => same(
            format!("the slots are already pinned to {}", args.node),
            latest(view, &[ChangeKind::Pin], args.node.as_str()),
        ),
        (RingCommand::Unpin(args), "NotPinned") => {
            view.node(&args.node)?;
            let what = format!("the slots are already unpinned from {}", args.node);
            same(what, latest(view, &[ChangeKind::Unpin], args.node.as_str()))
        }
        (RingCommand::Delete(args), "UnknownRing") => same(
            format!("ring {} does not exist, or was already deleted", args.ring),
            None,
        ),
        (RingCommand::Recover(_), "NotRecovering") => {
            same(format!("ring {name} is not in recovery"), None)
        }
        (RingCommand::Resume { .. }, "NotPaused") => {
            same("already resumed: movement is not paused", None)
        }
        (RingCommand::Unhold { .. }, "NotHeld") => {
            same("already released: the ring has no deletion hold", None)
        }
        (RingCommand::DiscardRetained { node, .. }, "NothingRetained") => {
            if let Some(node) = node
                && view.node(node).is_none()
            {
                latest(view, LEAVES, node.as_str())?;
            }
            let holder = node.as_ref().map_or("the ring", |node| node.as_str());
            same(
                format!("{holder} has no retained replicas to discard"),
                None,
            )
        }
        _ => None,
    }
}

fn node(command: &NodeCommand, reason: &str, view: &RingView) -> Option<Repeat> {
    match (command, reason) {
        (NodeCommand::Forget { node, .. }, "UnknownNode") => same(
            format!("node {node} is not known, or was already forgotten"),
            None,
        ),
        (NodeCommand::Join(args), "AlreadyMember") => {
            let (node, zone, weight) = (&args.node, &args.zone, args.weight);
            let found = view.node(node)?;
            let leaving = found.state == NodeState::Draining
                || changes(view).any(|change| change.is_open() && removes(change, found));
            let differences = [
                leaving.then(|| "it is leaving the ring".to_owned()),
                zone.as_ref()
                    .and_then(|zone| differs("--zone", &found.zone, zone)),
                weight.and_then(|weight| differs("--weight", found.weight, weight)),
            ];
            let change = changes(view).find(|change| {
                change.kind == ChangeKind::Join && change.node == found.node
                    || replaces_with(change, node)
            });
            unless(
                &Vec::from_iter(differences.into_iter().flatten()),
                format!("node {node} is already a member"),
                change,
            )
        }
        (NodeCommand::Drain(DrainArgs { node, .. }), "AlreadyDraining" | "NotMember") => {
            departure(view, node, reason, Departure::Drain)
        }
        (
            NodeCommand::Remove(RemoveArgs { node, .. }),
            "AlreadyDraining" | "NotMember" | "StaleDigest",
        ) => departure(view, node, reason, Departure::Remove),
        (
            NodeCommand::Replace(ReplaceArgs { node, by, .. }),
            "AlreadyDraining" | "NotMember" | "StaleDigest",
        ) => departure(view, node, reason, Departure::Replace(by.as_str())),
        (NodeCommand::Weight(args), "SameWeight") => same(
            format!("{} already has weight {}", args.node, args.weight),
            latest(view, &[ChangeKind::Weight], args.node.as_str()),
        ),
        (NodeCommand::Zone(args), "SameZone") => same(
            format!("{} is already in zone {}", args.node, args.zone),
            latest(view, &[ChangeKind::Zone], args.node.as_str()),
        ),
        (NodeCommand::Maintain(MaintainArgs { node, .. }), "NotMaintained") => {
            same(format!("already ended: {node} is not in maintenance"), None)
        }
        _ => None,
    }
}

fn change(command: &ChangeCommand, reason: &str, view: &RingView) -> Option<Repeat> {
    match (command, reason) {
        (ChangeCommand::Settle { .. }, "NothingToSettle")
            if view.change_transition().is_none() && !changes(view).any(ChangeView::is_open) =>
        {
            same("nothing to settle: every change has already ended", None)
        }
        (ChangeCommand::Abort(AbortArgs { change, .. }), "ChangeEnded") => {
            match view.change(*change)?.state {
                ChangeState::Done => Some(Repeat::Differs(format!(
                    "change {change} has already ended: it completed, so only a new change can reverse it"
                ))),
                state => same(
                    format!("change {change} has already ended: it was {state}"),
                    None,
                ),
            }
        }
        _ => None,
    }
}

/// How a node leaves the ring.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Departure<'a> {
    Drain,
    Remove,
    /// With the name of the new node.
    Replace(&'a str),
}

impl<'a> Departure<'a> {
    fn of(change: &'a ChangeView) -> Self {
        match (change.replacement.as_deref(), &change.kind) {
            (Some(by), _) => Self::Replace(by),
            (None, ChangeKind::Remove) => Self::Remove,
            (None, _) => Self::Drain,
        }
    }

    fn participle(self) -> String {
        match self {
            Self::Drain => "drained".to_owned(),
            Self::Remove => "removed".to_owned(),
            Self::Replace(by) => format!("replaced by {by}"),
        }
    }
}

/// Compares a request that `node` leave with the change through which it is leaving, or has left.
fn departure(view: &RingView, node: &NodeId, reason: &str, asked: Departure<'_>) -> Option<Repeat> {
    let change = match view.node(node).filter(|found| found.member) {
        Some(found) => changes(view).find(|change| removes(change, found)),
        None => latest(view, LEAVES, node.as_str()),
    };
    // A running removal changes the slots at risk, so repeating it with the same digest is rejected as
    // stale.
    if reason == "StaleDigest" {
        change.filter(|change| change.is_open() && Departure::of(change) != Departure::Drain)?;
    }
    let found = match change {
        Some(change) => Departure::of(change),
        // The change has left the ring's bounded history, and the node is still `draining`.
        None if reason == "AlreadyDraining" => Departure::Drain,
        None => return None,
    };
    Some(compare_departures(node, found, asked, change))
}

fn compare_departures(
    node: &NodeId,
    found: Departure<'_>,
    asked: Departure<'_>,
    change: Option<&ChangeView>,
) -> Repeat {
    let open = change.filter(|change| change.is_open());
    let state = match (open, found) {
        (Some(_), Departure::Drain) => "draining".to_owned(),
        (Some(_), _) => format!("being {}", found.participle()),
        (None, _) => found.participle(),
    };
    let mut what = format!("node {node} is already {state}");
    if found != asked {
        what += &format!(", not {}", asked.participle());
    }
    if let Some(change) = open {
        what += &format!(", through change {}", change.id);
    }
    if found == asked {
        Repeat::Same(what, change.map(|change| change.id.0))
    } else {
        Repeat::Differs(what)
    }
}

/// The settings of an existing ring that differ from those that `args` would give a new one.
fn settings(args: &CreateArgs, view: &RingView) -> Vec<String> {
    let asked = create_request(args);
    let time = |flag, found: Option<u64>, asked: Option<u64>| {
        let text = |ms: Option<u64>| {
            ms.map_or("unset".to_owned(), |ms| {
                humantime::format_duration(Duration::from_millis(ms)).to_string()
            })
        };
        differs(flag, text(found), text(asked))
    };
    let warm_up = view.warm_up.clone().unwrap_or_default();
    // The server chooses an exclusive ring's default warm-up, and how it behaves in isolation.
    // Any warm-up satisfies a command that names none, so that a setup script still passes after `ring set`.
    let accepts_any = !args.redis || view.warm_up.is_some();
    let compares_warm_up = !accepts_any || args.warm_up.is_some();
    let asked_warm_up = asked.warm_up.unwrap_or_default();
    [
        differs("--slot-bits", view.slot_bits, asked.slot_bits),
        differs("--layout", &view.strategy, &asked.layout),
        differs("--rf", view.rf, asked.rf),
        differs("--w", view.w, asked.w),
        differs("--r", view.r, asked.r),
        differs("--hash", &view.hash, &asked.hash),
        differs("--seed", view.seed, asked.seed),
        differs("--hash-tags", view.hash_tags, asked.hash_tags()),
        differs("--exclusive", view.exclusive, asked.exclusive),
        differs("--external", view.is_external(), asked.external),
        differs("--kind", &view.kind, &asked.kind),
        time(
            "--warm-up",
            Some(warm_up.limit_ms.0),
            Some(asked_warm_up.limit_ms()),
        )
        .filter(|_| compares_warm_up),
        differs(
            "--hit-ratio",
            warm_up.hit_ratio_permille,
            asked_warm_up.hit_ratio_permille,
        )
        .filter(|_| compares_warm_up || args.hit_ratio.is_some()),
        differs(
            "--stop-when-isolated",
            !view.serve_when_isolated,
            args.stop_when_isolated,
        )
        .filter(|_| !args.exclusive),
        time(
            "--safety-window",
            view.safety_window_ms.map(|ms| ms.0),
            asked.safety_window_ms,
        ),
        // The server chooses the defaults of --tokens, --soak and --grace, so compare them only if given.
        asked
            .tokens
            .and_then(|count| differs("--tokens", view.tokens.unwrap_or(0), count)),
        asked
            .soak_ms
            .and(time("--soak", Some(view.soak_ms.0), asked.soak_ms)),
        asked
            .grace_ms
            .and(time("--grace", Some(view.grace_ms.0), asked.grace_ms)),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn differs(flag: &str, found: impl ToString, asked: impl ToString) -> Option<String> {
    let (found, asked) = (found.to_string(), asked.to_string());
    (found != asked).then(|| format!("{flag} is {found}, not {asked}"))
}

fn non_members(view: &RingView, nodes: &[NodeId]) -> Vec<String> {
    nodes
        .iter()
        .filter(|node| view.founded && !view.node(node).is_some_and(|node| node.member))
        .map(|node| format!("{node} is not a member"))
        .collect()
}

fn same(what: impl Into<String>, change: Option<&ChangeView>) -> Option<Repeat> {
    unless(&[], what.into(), change)
}

fn unless(differences: &[String], mut what: String, change: Option<&ChangeView>) -> Option<Repeat> {
    if !differences.is_empty() {
        let differences = differences.join("; ");
        return Some(Repeat::Differs(format!("{what}, but {differences}")));
    }
    if let Some(change) = change.filter(|change| change.is_open()) {
        what += &format!(", through change {} ({})", change.id, change.kind);
    }
    Some(Repeat::Same(what, change.map(|change| change.id.0)))
}

/// Queued, running and completed changes, newest first.
fn changes(view: &RingView) -> impl Iterator<Item = &ChangeView> {
    view.changes
        .iter()
        .rev()
        .filter(|change| change.is_open() || change.state == ChangeState::Done)
}

fn latest<'a>(view: &'a RingView, kinds: &[ChangeKind], node: &str) -> Option<&'a ChangeView> {
    changes(view).find(|change| kinds.contains(&change.kind) && change.node == node)
}

fn removes(change: &ChangeView, node: &NodeView) -> bool {
    match &change.kind {
        ChangeKind::DrainZone => change.about == node.zone,
        kind => LEAVES.contains(kind) && change.node == node.node,
    }
}

fn replaces_with(change: &ChangeView, node: &NodeId) -> bool {
    change.replacement.as_deref() == Some(node.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_left_in_another_way_does_not_count_as_already_done() {
        let node = NodeId::new("n1").unwrap();
        let ways = [
            Departure::Drain,
            Departure::Remove,
            Departure::Replace("a"),
            Departure::Replace("b"),
        ];
        for found in ways {
            for asked in ways {
                let repeat = compare_departures(&node, found, asked, None);
                assert_eq!(matches!(repeat, Repeat::Same(..)), found == asked);
            }
        }
        let repeat = compare_departures(&node, ways[2], ways[3], None);
        let expected = "node n1 is already replaced by a, not replaced by b";
        assert!(matches!(repeat, Repeat::Differs(what) if what == expected));
    }
}
