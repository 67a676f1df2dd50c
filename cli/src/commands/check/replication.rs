//! Whether every slot is available, fully replicated and spread over zones.

use super::{
    current_rings, notes,
    report::{
        Check,
        Status::{Critical, Warning},
    },
};
use crate::output::views::{ClusterView, RingView};

pub const NAME: &str = "replication";
/// Another restart would lengthen a node's hold-down period.
const WAIT_FOR_RECOVERY: &str =
    "wait for the recovering nodes in `annulus node list RING`; do not restart them";

pub fn check(cluster: &ClusterView) -> Check {
    let total = |count: fn(&RingView) -> Option<u32>| {
        let counts = cluster.rings.iter().map(|ring| {
            count(ring)
                .filter(|slots| *slots > 0 || unconfirmed(ring) == 0)
                .map(u64::from)
        });
        counts
            .sum::<Option<u64>>()
            .map_or("unknown".to_owned(), |sum| sum.to_string())
    };
    let summary = format!(
        "{} ring(s); slots unavailable: {}, with a replica down: {}",
        cluster.rings.len(),
        total(|ring| ring.unavailable_ranges),
        total(|ring| ring.degraded_ranges)
    );
    let mut check = Check::new(NAME, summary);
    let recovering = cluster
        .rings
        .iter()
        .filter_map(|ring| Some((&ring.ring, ring.recovery.as_deref()?)));
    let unknown = cluster
        .unknown_rings
        .iter()
        .map(|ring| (ring, "nodes hold it, but the servers do not know it"));
    for (ring, reason) in recovering.chain(unknown) {
        let message = format!("the ring needs recovery: {reason}");
        check.add(
            Critical,
            "ring_recovery",
            Some(ring),
            message,
            "run `annulus ring recover RING`",
        );
    }
    for ring in current_rings(cluster) {
        slots(&mut check, ring);
    }
    check
}

/// Members that the leader's slot counts treat as live, although it has no contact with them.
fn unconfirmed(ring: &RingView) -> usize {
    ring.nodes
        .iter()
        .filter(|node| node.replica_ranges > 0 && !node.down)
        .filter(|node| node.linked == Some(false) || node.word.as_deref() == Some("suspect"))
        .count()
}

fn all_down_are_recovering(ring: &RingView) -> bool {
    let mut down = ring.nodes.iter().filter(|node| node.down).peekable();
    down.peek().is_some() && down.all(|node| node.recovering_left_ms.is_some())
}

fn slots(check: &mut Check, ring: &RingView) {
    let name = Some(ring.ring.as_str());
    if !ring.founded {
        let remedy = "start its nodes, then see `annulus ring bootstrap --help`";
        return check.add(
            Warning,
            "not_bootstrapped",
            name,
            "the ring has no members",
            remedy,
        );
    }
    if ring.unavailable_ranges.is_none() {
        check.incomplete(name, "the leader is too old to count unavailable slots");
    }
    if let count @ 1.. = unconfirmed(ring) {
        check.add(Warning, "incomplete", name, format!("slots may be unavailable: {count} member(s) are out of contact with the leader but not yet marked down"),
"check the heartbeats in `annulus node list RING`, then retry");
    }
    let unless_recovering = |remedy| {
        if all_down_are_recovering(ring) {
            WAIT_FOR_RECOVERY
        } else {
            remedy
        }
    };
    for (count, severity, code, problem, remedy) in [
        (
            ring.unavailable_ranges.unwrap_or(0),
            Critical,
            "slots_unavailable",
            "have too few live replicas to serve requests",
            unless_recovering(
                "restart the nodes that are down; before removing one, see `annulus node at-risk --help`",
            ),
        ),
        (
            ring.degraded_ranges.unwrap_or(0),
            Warning,
            "slots_degraded",
            "have a replica that is down",
            unless_recovering(
                "restart or replace the nodes that are down in `annulus node list RING`",
            ),
        ),
        (
            ring.short_ranges,
            Warning,
            "under_replicated",
            "have fewer replicas than the replication factor",
            "add nodes; see `annulus node join --help`",
        ),
        (
            ring.unspread_ranges,
            Warning,
            "zone_spread",
            "span fewer zones than possible",
            "look for unfinished changes and pinned slots in `annulus status RING`",
        ),
    ] {
        if count > 0 {
            check.add(
                severity,
                code,
                name,
                format!("{count} slot(s) {problem}"),
                remedy,
            );
        }
    }
    for (first, rest) in notes(ring) {
        let (code, remedy) = if rest.starts_with("lost the data of ") {
            (
                "replica_lost",
                "if the data is gone, see `annulus node replace --help`",
            )
        } else if rest.starts_with("slot(s) reject writes") {
            (
                "failover_blocked",
                unless_recovering("restart the nodes that are down in `annulus node list RING`"),
            )
        } else {
            continue;
        };
        check.add(Critical, code, name, format!("{first} {rest}"), remedy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::views::NodeView;

    #[test]
    fn a_restart_is_advised_only_while_a_node_is_not_yet_recovering() {
        for (left_ms, advice) in [
            (None, "restart the"),
            (Some(8_000.into()), "do not restart"),
        ] {
            let node = |recovering_left_ms| NodeView {
                down: true,
                recovering_left_ms,
                ..NodeView::default()
            };
            let ring = RingView {
                founded: true,
                unavailable_ranges: Some(3),
                nodes: vec![node(Some(0.into())), node(left_ms)],
                ..RingView::default()
            };
            let mut check = Check::new(NAME, "");
            slots(&mut check, &ring);
            assert!(format!("{check:?}").contains(advice), "{check:?}");
        }
    }
}
