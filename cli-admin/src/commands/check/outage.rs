//! Says what still works while there is no leader. It advises nothing that changes a ring, because the last
//! known state may be out of date.

use std::time::Duration;

use super::report::{Check, Status::Notice};
use crate::output::views::{ClusterView, RingView};

const NAMED_NODES: usize = 8;
const TRAFFIC: &str = "while no server leads, nodes and clients that have a snapshot keep serving, and a \
    node that restarts on its own directory and address resumes once its peers confirm its view. Nothing \
    fails over, moves or is deleted. Sealed slots stay unavailable, and rings with a lease or safety window \
    stop when it expires";
const PRECAUTIONS: &str = "bring the servers back first. Until then, keep every node and client running, \
    start a stopped node only on its own directory and address, and wipe nothing. If you must restart nodes \
    while a member is unreachable, restart one at a time";
const RESTORE: &str = "bring the servers back";
const START_MEMBERS: &str = "bring the servers back. Until then, start the members that have stopped, \
    unless they were declared dead: restarted nodes need their confirmation";

/// Adds the effects of the outage to `check`, for each ring in the last known state.
pub fn describe(mut check: Check, cluster: &ClusterView) -> Check {
    check.add(Notice, "outage_traffic", None, TRAFFIC, PRECAUTIONS);
    for ring in cluster.rings.iter().filter(|ring| ring.founded) {
        let limits = limits(ring);
        if !limits.is_empty() {
            let message = format!("as of epoch {}, {}", ring.epoch, limits.join("; "));
            let has_down = ring.nodes.iter().any(|node| node.member && node.down);
            let remedy = if has_down && !ring.is_external() {
                START_MEMBERS
            } else {
                RESTORE
            };
            check.warn("outage_limits", Some(&ring.ring), message, remedy);
        }
    }
    check
}

/// The exceptions to OUTAGE-CALM that apply to `ring`.
fn limits(ring: &RingView) -> Vec<String> {
    let mut limits = Vec::new();
    if let Some(external) = &ring.external {
        if let count @ 1.. = external.fenced_slots {
            limits.push(format!("{count} slot(s) may stay fenced"));
        }
        return limits;
    }
    if ring.recovery.is_some() {
        limits.push("a recovery has begun, so a node that restarts stays out".to_owned());
    }
    if ring.converting_since_epoch.0 > 0 {
        limits.push("the ring is stopped for a conversion, and may serve nothing".to_owned());
    }
    if ring.batches > 0 {
        let count = ring.batches;
        limits.push(format!(
            "the slots of {count} handover or failover batch(es) may be sealed"
        ));
    }
    let window =
        (ring.safety_window_ms).map(|ms| humantime::format_duration(Duration::from_millis(ms.0)));
    match window {
        Some(window) if ring.exclusive => {
            limits.push(format!(
                "its services stop at most {window} after the leader's last contact"
            ));
        }
        Some(window) => limits.push(format!(
            "its nodes serve only stale reads from {window} after the leader's last contact"
        )),
        None if !ring.serve_when_isolated => {
            limits.push("its nodes stop serving without a leader".to_owned());
        }
        None if ring.rf == 1 && ring.mode().capabilities().protects_writes => {
            limits.push("it has one replica, so a node that restarts stays out".to_owned());
        }
        None => {}
    }
    let down = ring.nodes.iter().filter(|node| node.member && node.down);
    let down = Vec::from_iter(down.map(|node| node.node.as_str()));
    if !down.is_empty() {
        limits.push(format!(
            "{} member(s) are marked down ({}), so they stay out if they restart, and while they are stopped no other node can resume a slot that it shares with them",
            down.len(),
            down[..down.len().min(NAMED_NODES)].join(", ")
        ));
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::views::NodeView;

    #[test]
    fn each_exception_of_a_ring_is_named_and_a_plain_ring_has_none() {
        let plain = || RingView {
            founded: true,
            rf: 3,
            kind: "durable".to_owned(),
            serve_when_isolated: true,
            ..RingView::default()
        };
        assert_eq!(limits(&plain()), [""; 0]);
        type Change = fn(&mut RingView);
        let cases: [(Change, &str); 8] = [
            (|ring| ring.recovery = Some(String::new()), "recovery"),
            (|ring| ring.converting_since_epoch = 7.into(), "conversion"),
            (|ring| ring.batches = 2, "2 handover"),
            (
                |ring| ring.safety_window_ms = Some(30_000.into()),
                "stale reads from 30s",
            ),
            (
                |ring| (ring.exclusive, ring.safety_window_ms) = (true, Some(10_000.into())),
                "stop at most 10s",
            ),
            (|ring| ring.serve_when_isolated = false, "stop serving"),
            (|ring| ring.rf = 1, "one replica"),
            (
                |ring| {
                    ring.nodes.push(NodeView {
                        node: "n2".to_owned(),
                        member: true,
                        down: true,
                        ..NodeView::default()
                    });
                },
                "down (n2)",
            ),
        ];
        for (change, text) in cases {
            let mut ring = plain();
            change(&mut ring);
            let limits = limits(&ring);
            assert!(
                limits.len() == 1 && limits[0].contains(text),
                "{text}: {limits:?}"
            );
        }
    }
}
