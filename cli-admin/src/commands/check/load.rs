//! Checks for slots that no placement can carry, and for a load balancer that cannot work.

use std::collections::BTreeSet;

use annulus_membership::condition::Code;

use super::{
    current_rings,
    judged::{self, Advice},
    report::{Check, Status},
};
use crate::{
    input::balance::Mode,
    output::{
        load::rate,
        views::{BalanceState, ClusterView, NodeState, NodeView, RingView},
    },
};

pub const NAME: &str = "load";
/// The requests per second below which no slot counts as hot.
const MIN_HOT_RATE: f64 = 100.0;

pub fn check(cluster: &ClusterView) -> Check {
    let mut check = Check::new(NAME, "");
    let (mut hot, mut balanced) = (0, 0);
    for ring in current_rings(cluster) {
        judged::report(&mut check, ring, |code, _| advice(code));
        hot += hot_slots(&mut check, ring);
        balanced += usize::from(balancer(&mut check, ring));
    }
    check.summary = format!("{hot} hot slot(s); balancer on in {balanced} ring(s)");
    check
}

fn requests(node: &NodeView) -> Option<f64> {
    node.load.as_ref()?.requests_per_second
}

/// The request rate that the heaviest member should carry, judging by the nodes that report one. A slot
/// below it would fit on some node.
fn largest_share(ring: &RingView) -> Option<f64> {
    let total: f64 = ring.nodes.iter().filter_map(requests).sum();
    let weights = (ring.nodes.iter())
        .filter(|node| {
            node.state == NodeState::Active && node.weight > 0 && requests(node).is_some()
        })
        .map(|node| f64::from(node.weight));
    let largest = weights.clone().reduce(f64::max)?;
    Some(total * (largest / weights.sum::<f64>()))
}

/// Reports the slots whose requests on one node exceed any node's share, and returns their number.
fn hot_slots(check: &mut Check, ring: &RingView) -> usize {
    let Some(share) = largest_share(ring) else {
        return 0;
    };
    let mut hot = Vec::new();
    for node in &ring.nodes {
        let all = requests(node).unwrap_or(0.0);
        for range in node.load.iter().flat_map(|load| &load.hot_ranges) {
            // A store may measure its slots and its total separately, so they can disagree.
            let load = range.requests_per_second.min(all);
            if load >= MIN_HOT_RATE && load > share {
                hot.push((load, range.slot, &node.node));
            }
        }
    }
    hot.sort_by(|a, b| b.0.total_cmp(&a.0));
    let mut seen = BTreeSet::new();
    hot.retain(|(_, slot, _)| seen.insert(*slot));
    for (load, slot, node) in &hot {
        let message = format!(
            "slot {slot} alone gets {} requests/s on {node}, and a node's share is {}; moving it \
             would only overload another node",
            rate(*load),
            rate(share)
        );
        let name = Some(ring.ring.as_str());
        check.add(Status::Notice, "hot_slot", name, message, remedy(ring));
    }
    hot.len()
}

fn remedy(ring: &RingView) -> String {
    let split = if ring.hash_tags {
        "split the hot key or hash tag into several"
    } else {
        "split the hot key into several"
    };
    // The control plane does not know which store a cache runs.
    let find = if ring.mode() == annulus_membership::Mode::Cache {
        "; on a Redis ring, send `INFO hotkeys` to a gateway to find the key"
    } else {
        ""
    };
    if ring.exclusive {
        // A cached or replicated answer would bypass the slot's only owner.
        split.to_owned()
    } else if ring.rf > 1 {
        format!("cache the hot key in the clients, read it from any replica, or {split}{find}")
    } else {
        format!("cache the hot key in the clients, or {split}{find}")
    }
}

fn advice(code: Code) -> Advice {
    Advice::new(match code {
        Code::BalanceUnsupported => "resolve the cause, or run `annulus ring balance RING off`",
        Code::BalanceUnmeasured => {
            "upgrade their agents and make their services report load per slot, or run \
             `annulus ring balance RING off`"
        }
        Code::BalanceNodeExcluded => "resolve the cause, then run `annulus ring balance RING on`",
        _ => return Advice::default(),
    })
}

/// Adds the notices about the ring's balancer. Returns whether it is on.
fn balancer(check: &mut Check, ring: &RingView) -> bool {
    let Some(balance) = (ring.balance.as_ref()).filter(|balance| balance.mode == Mode::On.name())
    else {
        return false;
    };
    let (name, reason) = (Some(ring.ring.as_str()), &balance.reason);
    if balance.state == BalanceState::Full {
        let message = format!("the balancer moves nothing: {reason}");
        let remedy = "raise the servers' maxmemory, or add a node";
        check.add(Status::Notice, "balance_full", name, message, remedy);
    }
    if let Some(round) = balance
        .rounds
        .last()
        .filter(|round| round.dropped_keys.0 > 0)
    {
        let message = format!(
            "round {} of the balancer lost {} key(s)",
            round.id, round.dropped_keys
        );
        let remedy = "`annulus audit` shows the reasons";
        check.add(Status::Notice, "cold_move", name, message, remedy);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::views::{HotRangeView, LoadView};

    /// A node with this weight, total rate and rate in slot 7.
    fn node(&(weight, total, hottest): &(u32, f64, f64)) -> NodeView {
        NodeView {
            state: NodeState::Active,
            weight,
            load: Some(LoadView {
                requests_per_second: Some(total),
                hot_ranges: vec![HotRangeView {
                    slot: 7,
                    requests_per_second: hottest,
                }],
                ..LoadView::default()
            }),
            ..NodeView::default()
        }
    }

    fn checked(ring: RingView) -> Check {
        check(&ClusterView {
            rings: vec![ring],
            ..ClusterView::default()
        })
    }

    #[test]
    fn a_slot_is_hot_if_it_is_busy_and_exceeds_every_nodes_share() {
        let quiet = (1, 100.0, 1.0);
        for (nodes, expected) in [
            (vec![(1, 700.0, 400.0), quiet, quiet], 1),
            (vec![(1, 700.0, 200.0), quiet, quiet], 0),
            // Replica reads put the slot on several nodes.
            (vec![(1, 500.0, 450.0), (1, 500.0, 450.0), quiet], 1),
            // It would fit on the heavy node.
            (vec![(1, 700.0, 400.0), (4, 100.0, 1.0), quiet], 0),
            (vec![(1, 90.0, 90.0), (1, 0.0, 0.0)], 0),
            (vec![(1, 700.0, 900.0)], 0),
            (vec![(0, 700.0, 700.0)], 0),
        ] {
            let check = checked(RingView {
                nodes: nodes.iter().map(node).collect(),
                ..RingView::default()
            });
            assert_eq!(check.codes(), vec!["hot_slot"; expected], "{nodes:?}");
        }
    }

    #[test]
    fn a_hot_slots_remedies_fit_the_kind_of_ring() {
        for (rf, exclusive, expected) in [
            (3, false, [true, true, true]),
            (1, false, [true, false, true]),
            (1, true, [false, false, true]),
        ] {
            let remedy = remedy(&RingView {
                rf,
                exclusive,
                ..RingView::default()
            });
            let found = ["cache", "replica", "split"].map(|word| remedy.contains(word));
            assert_eq!(found, expected, "{remedy}");
        }
    }

    #[test]
    fn only_a_ring_that_can_have_a_gateway_points_to_info_hotkeys() {
        for (kind, exclusive, expected) in [
            ("cache", false, true),
            ("cache", true, false),
            ("durable", false, false),
        ] {
            let remedy = remedy(&RingView {
                kind: kind.to_owned(),
                exclusive,
                ..RingView::default()
            });
            assert_eq!(remedy.contains("INFO hotkeys"), expected, "{remedy}");
        }
    }
}
