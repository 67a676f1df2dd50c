//! Checks that every slot is available, fully replicated and spread over zones.

use annulus_membership::condition::Code;
use annulus_ring::Snapshot;

use super::{
    conditions, current_rings, is_declared_dead, is_running,
    replicas::{self, Snapshots},
    report::{
        Check,
        Status::{Critical, Warning},
    },
};
use crate::output::views::{ClusterView, ConditionView, NodeView, RingView};

pub const NAME: &str = "replication";
/// The most nodes that a remedy names.
const NAMED: usize = 5;
const MAKE_ROOM: &str = "free up space on the node or grow its disk; it then resumes by itself";
const FINISH_MAINTENANCE: &str =
    "start the nodes in maintenance and their stores; `annulus node list RING` shows those nodes";
const AWAIT_REFILL: &str = "the node refills each slot from its owner. If the count does not fall, as with an \
    agent of 0.3.0 or earlier, stop the node and see `annulus node rebuild --help`";

pub fn check(cluster: &ClusterView, snapshots: &Snapshots) -> Check {
    let total = |count: fn(&RingView) -> Option<u32>| {
        let counts = cluster.rings.iter().map(|ring| {
            count(ring)
                .filter(|slots| *slots > 0 || is_counted(ring))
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
        let remedy = "run `annulus ring recover RING`";
        check.add(Critical, "ring_recovery", Some(ring), message, remedy);
    }
    for ring in current_rings(cluster) {
        slots(&mut check, ring, snapshots.get(&ring.ring));
    }
    check
}

/// Whether the leader's counts of unavailable slots cover every faulty member.
fn is_counted(ring: &RingView) -> bool {
    unconfirmed(ring).next().is_none() && conditions(ring).all(|(code, _)| code != Code::StoreBusy)
}

/// The members that are disconnected or suspect but not yet marked down. The leader's counts of
/// unavailable slots still treat them as live.
fn unconfirmed(ring: &RingView) -> impl Iterator<Item = &NodeView> {
    ring.nodes
        .iter()
        .filter(|node| node.replica_ranges > 0 && !node.down && !is_away(node))
        .filter(|node| {
            node.linked == Some(false)
                || node.word.as_deref() == Some("suspect")
                || is_suspect_owner(ring, node)
        })
}

/// Whether a member in maintenance still owns slots that it may not be serving. The leader never calls such
/// a member suspect.
fn is_suspect_owner(ring: &RingView, node: &NodeView) -> bool {
    node.word.as_deref() == Some("maintenance")
        && node.owned_ranges > 0
        && (node.problem.is_some() || !is_running(ring, node))
}

/// Whether a suspect member still sends heartbeats, so that the cause is the problem that it reports.
fn is_store_down(ring: &RingView, node: &NodeView) -> bool {
    node.linked == Some(true) && node.problem.is_some() && is_running(ring, node)
}

/// Whether a member has handed over its slots and is stopped for maintenance. Only a leader that reports
/// readiness leaves such a member out of its quorums.
fn is_away(node: &NodeView) -> bool {
    let is_stopped = node.linked == Some(false) && node.ready.is_some() && !node.down;
    is_stopped
        && node.maintenance_left_ms.is_some()
        && node.owned_ranges == 0
        && node.replica_ranges > 0
}

/// Whether a node that is down is in maintenance, and its agent or its store has yet to start.
fn is_planned_stop(ring: &RingView, node: &NodeView) -> bool {
    node.maintenance_left_ms.is_some() && (!is_running(ring, node) || is_store_down(ring, node))
}

/// Whether a node that is down would bring usable replicas back once it is up.
fn can_help(ring: &RingView, node: &NodeView) -> bool {
    let affects_all = |code| {
        ring.condition(code, &node.node)
            .is_some_and(|one| one.slot_count >= node.replica_ranges)
    };
    let lacks_data = affects_all(Code::ReplicaLost) || affects_all(Code::ReplicaUntrusted);
    let is_stuck = lacks_data && is_running(ring, node) && is_repair_blocked(ring);
    !is_stuck && !is_declared_dead(ring, node)
}

/// The remedy for slots that lack some of their `replicas`. It advises a restart only for those that are
/// not running and can return.
fn restore_replicas(ring: &RingView, replicas: &[&NodeView]) -> String {
    let down = || {
        replicas
            .iter()
            .filter(|node| node.down && can_help(ring, node))
    };
    let stopped = down().filter(|node| !is_running(ring, node));
    let stopped = Vec::from_iter(stopped.map(|node| node.node.as_str()));
    if ring.is_external() {
        "resolve the findings about fenced slots and members that are down".to_owned()
    } else if down().next().is_some() && down().all(|node| is_planned_stop(ring, node)) {
        FINISH_MAINTENANCE.to_owned()
    } else if !stopped.is_empty() {
        let mut names = stopped[..stopped.len().min(NAMED)].join(", ");
        if stopped.len() > NAMED {
            names += " and the others in `annulus node list RING`";
        }
        format!(
            "restart the nodes that are down ({names}); before removing or replacing one, see \
             `annulus node at-risk --help`"
        )
    } else if down().next().is_some() && down().all(|node| node.recovering_left_ms.is_some()) {
        "wait for the recovering nodes in `annulus node list RING`; do not restart them".to_owned()
    } else if is_repair_blocked(ring) && conditions(ring).any(|(code, _)| code == Code::ReplicaLost)
    {
        "stop each node that has lost data, put its store's files back and start it; if they are gone, \
         follow the steps in `annulus status RING`"
            .to_owned()
    } else if is_repair_blocked(ring) {
        "start the nodes with old data on their newest directories, then accept that data as \
         `annulus status RING` describes; damaged replicas can only be accepted"
            .to_owned()
    } else if conditions(ring).any(|(code, _)| code == Code::DiskFull) {
        "free up space on the nodes whose disks are full; they then resume by themselves".to_owned()
    } else if conditions(ring).any(|(code, _)| code == Code::NodeDeclaredDead) {
        "wait for the forced removal; `annulus status RING` shows what it waits for".to_owned()
    } else if down().next().is_none() && replicas.iter().any(|node| is_away(node)) {
        FINISH_MAINTENANCE.to_owned()
    } else if ring.exclusive {
        "fix the cause that `annulus status RING` reports for each failing service. As a last resort, restart the \
         service or run `annulus node remove RING NODE --dead`; both lose the state in its memory"
            .to_owned()
    } else {
        "the nodes are running; resolve the findings about their disks, data and network".to_owned()
    }
}

/// Whether some replicas hold outdated data while some slots lack a working owner to repair them from.
fn is_repair_blocked(ring: &RingView) -> bool {
    conditions(ring).any(|(code, _)| code == Code::ReplicaUntrusted)
        && conditions(ring).any(|(code, one)| {
            matches!(code, Code::OwnerDown | Code::OwnerDataOld) && !one.recoverable
        })
}

/// Whether the ring has outages, all of which a failover or rollback will end.
fn is_failing_over(ring: &RingView) -> bool {
    let mut outages = conditions(ring)
        .filter(|(code, _)| code.is_outage())
        .peekable();
    outages.peek().is_some() && outages.all(|(_, outage)| outage.recoverable)
}

/// Warns of stopped, drained members while restarted nodes would need them to vouch.
fn drained_nodes(check: &mut Check, ring: &RingView) {
    let can_resume = ring.mode() == "durable"
        && ring.rf > 1
        && ring.serve_when_isolated
        && ring.safety_window_ms.is_none();
    if !can_resume || ring.transition.is_none() {
        return;
    }
    let drained = conditions(ring).filter(|(code, _)| *code == Code::DrainedNodeDown);
    for node in drained.filter_map(|(_, one)| one.node.as_ref()) {
        let message = format!(
            "{node} was drained and is stopped. Until the running transition ends, the ring would serve \
             nothing after a restart of all nodes without the servers"
        );
        let remedy = format!(
            "start {node}, or once it is down, run `annulus node remove RING {node} --dead`"
        );
        check.warn("drained_node_down", Some(&ring.ring), message, remedy);
    }
}

fn slots(check: &mut Check, ring: &RingView, snapshot: Option<&Snapshot>) {
    let name = Some(ring.ring.as_str());
    if !ring.founded {
        let verb = if ring.is_external() {
            "declare"
        } else {
            "start"
        };
        let remedy = format!("{verb} its nodes, then see `annulus ring bootstrap --help`");
        let message = "the ring has no members";
        return check.warn("not_bootstrapped", name, message, remedy);
    }
    if ring.unavailable_ranges.is_none() {
        check.incomplete(name, "the leader is too old to count unavailable slots");
    }
    let (failing, unresponsive): (Vec<&NodeView>, Vec<&NodeView>) =
        unconfirmed(ring).partition(|node| is_store_down(ring, node));
    if let count @ 1.. = failing.len() {
        let message = format!(
            "slots may be unavailable: {count} member(s) report a problem with their store or service but are not yet marked down"
        );
        let remedy = "resolve the problems that they report, then retry";
        check.warn("incomplete", name, message, remedy);
    }
    if let count @ 1.. = unresponsive.len() {
        let message = format!(
            "slots may be unavailable: {count} member(s) are out of contact with the leader but not yet marked down"
        );
        let remedy = "check the heartbeats in `annulus node list RING`, then retry";
        check.warn("incomplete", name, message, remedy);
    }
    for node in ring.nodes.iter().filter(|node| is_away(node)) {
        let (node, slots) = (&node.node, node.replica_ranges);
        let message =
            format!("{node} is stopped for maintenance, so {slots} slot(s) lack a replica");
        let remedy =
            "wait until it is back; `annulus node ok-to-restart RING` shows what else can stop";
        check.warn("replica_away", name, message, remedy);
    }
    drained_nodes(check, ring);
    super::overlap::findings(check, ring);
    super::removals::findings(check, ring);
    super::services::findings(check, ring);
    let unblock = |outages: &[&ConditionView]| {
        restore_replicas(ring, &replicas::of_outages(ring, snapshot, outages))
    };
    let restore = unblock(&replicas::blocked(ring));
    let degraded_remedy = restore_replicas(ring, &replicas::of_ring(ring));
    let outage_remedy = if is_failing_over(ring) {
        "wait for the failover; `annulus status RING` shows its progress"
    } else {
        restore.as_str()
    };
    for (count, severity, code, problem, remedy) in [
        (
            ring.unavailable_ranges.unwrap_or(0),
            Critical,
            "slots_unavailable",
            // A Redis server goes on serving when its agent stops.
            match ring.mode() {
                "cache" => "may take no writes",
                _ => "take no writes",
            },
            outage_remedy,
        ),
        (
            ring.degraded_ranges.unwrap_or(0),
            Warning,
            "slots_degraded",
            "have a replica that is down",
            degraded_remedy.as_str(),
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
            let message = format!("{count} slot(s) {problem}");
            check.add(severity, code, name, message, remedy);
        }
    }
    if ring.is_external() {
        return super::external::outages(check, ring);
    }
    for (code, condition) in conditions(ring) {
        let own_remedy;
        let (severity, finding, remedy) = match code {
            Code::ReplicaLost if is_repair_blocked(ring) => {
                (Critical, "replica_lost", restore.as_str())
            }
            Code::ReplicaLost => (Critical, "replica_lost", AWAIT_REFILL),
            Code::ReplicaUntrusted if is_repair_blocked(ring) => {
                (Warning, "replica_repairing", restore.as_str())
            }
            Code::ReplicaUntrusted => (Warning, "replica_repairing", "wait for the repair"),
            Code::ReplicaRefilling => (
                Warning,
                "replica_refilling",
                "keep the other nodes running until the refill ends; `annulus status RING` shows what it waits for",
            ),
            Code::ReplicaCold => (
                Warning,
                "replica_cold",
                "expect misses; this warning lasts an hour. Before each restart, run `annulus node ok-to-restart \
                 RING`, and allow a warm-up that is long enough to copy a whole server",
            ),
            Code::ReplicaIncomplete => (
                Warning,
                "replica_incomplete",
                "keep the other nodes running; `annulus node ok-to-restart RING` starts a refill. If this warning \
                 outlasts it, the agents' logs say which keys were skipped, and why",
            ),
            Code::ReplicaDroppedKeys => (
                super::Status::Notice,
                "replica_dropped_keys",
                "before a restart, run `annulus node ok-to-restart RING`, which has dropped writes copied again",
            ),
            Code::RebuildPending => (
                Warning,
                "rebuild_pending",
                "start the node with an empty directory",
            ),
            Code::NodeRebuilding => (
                Warning,
                "node_rebuilding",
                "keep the node and its peers running until the rebuild ends",
            ),
            Code::EntriesLost => (
                Warning,
                "entries_lost",
                "expect misses, and write again what only the cache held; this finding ends after 15 minutes",
            ),
            Code::StoreReset => (
                super::Status::Notice,
                "store_reset",
                "if this was not planned, check the node's log; this finding ends after 15 minutes",
            ),
            Code::DiskFull => (Warning, "disk_full", MAKE_ROOM),
            Code::DiskLow => (Warning, "disk_low", MAKE_ROOM),
            Code::AwaitingSpace => (Warning, "awaiting_space", MAKE_ROOM),
            Code::AutoRemoveNoSpace => (
                Warning,
                "auto_remove_no_space",
                "free up space, or see `annulus node replace --help`",
            ),
            Code::NoWriteQuorum if !condition.recoverable => {
                own_remedy = unblock(&[condition]);
                (Critical, "no_write_quorum", own_remedy.as_str())
            }
            Code::OwnerDown if (ring.mode(), ring.rf) == ("cache", 1) && !condition.recoverable => {
                let (slots, node) = (condition.slot_count, condition.node.as_deref());
                let message = format!(
                    "{slots} slot(s) may take no writes: their only node {} is down. If just its agent has \
                     stopped, a Redis server still serves them, but is not monitored",
                    node.unwrap_or_default()
                );
                let remedy = unblock(&[condition]);
                check.add(Critical, "failover_blocked", name, message, remedy);
                continue;
            }
            _ if code.is_outage() && !condition.recoverable => {
                own_remedy = unblock(&[condition]);
                (Critical, "failover_blocked", own_remedy.as_str())
            }
            _ => continue,
        };
        check.add(severity, finding, name, &condition.message, remedy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn down(name: &str, recovering: bool) -> NodeView {
        NodeView {
            node: name.to_owned(),
            down: true,
            replica_ranges: 3,
            recovering_left_ms: recovering.then(|| 8_000.into()),
            ..NodeView::default()
        }
    }

    fn remedy(ring: &RingView) -> String {
        restore_replicas(ring, &replicas::of_ring(ring))
    }

    fn checked(nodes: Vec<NodeView>, outage: Option<(Code, bool)>) -> Check {
        let condition = |(code, recoverable): (Code, bool)| ConditionView {
            code: code.as_str().to_owned(),
            recoverable,
            ..ConditionView::default()
        };
        let ring = RingView {
            founded: true,
            unavailable_ranges: Some(outage.map_or(0, |_| 3)),
            conditions: Vec::from_iter(outage.map(condition)),
            nodes,
            ..RingView::default()
        };
        let mut check = Check::new(NAME, "");
        slots(&mut check, &ring, None);
        check
    }

    #[test]
    fn a_live_agent_with_a_dead_server_is_not_called_out_of_contact() {
        for (heard_ms, cause) in [
            (0_u64, "problem with their store or service"),
            (60_000, "out of contact"),
        ] {
            let node = NodeView {
                replica_ranges: 1,
                linked: Some(true),
                word: Some("suspect".to_owned()),
                heard_ms_ago: Some(heard_ms.into()),
                problem: Some("connection refused".to_owned()),
                ..NodeView::default()
            };
            let check = checked(vec![node], None);
            assert_eq!(check.codes(), ["incomplete"]);
            assert!(format!("{check:?}").contains(cause), "{check:?}");
        }
    }

    #[test]
    fn an_owner_in_maintenance_is_reported_as_soon_as_it_fails() {
        for (heard_ms, problem, codes) in [
            (0_u64, None, &[][..]),
            (0, Some("connection refused"), &["incomplete"]),
            (60_000, None, &["incomplete"]),
        ] {
            let node = NodeView {
                replica_ranges: 1,
                owned_ranges: 1,
                linked: Some(true),
                word: Some("maintenance".to_owned()),
                heard_ms_ago: Some(heard_ms.into()),
                problem: problem.map(str::to_owned),
                ..NodeView::default()
            };
            assert_eq!(checked(vec![node], None).codes(), codes);
        }
    }

    #[test]
    fn a_restart_is_advised_only_for_nodes_that_do_not_run() {
        let blocked = Some((Code::OwnerDown, false));
        for (nodes, advice) in [
            (vec![down("a", true), down("b", false)], "that are down (b)"),
            (vec![down("a", true), down("b", true)], "do not restart"),
            (Vec::new(), "the nodes are running"),
        ] {
            let check = checked(nodes, blocked);
            assert!(format!("{check:?}").contains(advice), "{check:?}");
        }
    }

    #[test]
    fn a_node_that_is_stopped_for_maintenance_is_neither_called_running_nor_failed() {
        let away = NodeView {
            replica_ranges: 3,
            linked: Some(false),
            ready: Some(false),
            maintenance_left_ms: Some(60_000.into()),
            ..NodeView::default()
        };
        let mut ring = RingView {
            nodes: vec![away, down("b", false)],
            ..RingView::default()
        };
        assert!(remedy(&ring).contains("that are down (b)"));
        ring.nodes.pop();
        assert_eq!(remedy(&ring), FINISH_MAINTENANCE);
        // A cache's node is marked down as soon as it stops.
        ring.nodes[0].down = true;
        assert_eq!(remedy(&ring), FINISH_MAINTENANCE);
    }

    #[test]
    fn a_restart_is_not_advised_for_a_node_that_was_declared_dead() {
        let dead = ConditionView {
            code: Code::NodeDeclaredDead.as_str().to_owned(),
            node: Some("a".to_owned()),
            ..ConditionView::default()
        };
        let mut ring = RingView {
            nodes: vec![down("a", false), down("b", false)],
            conditions: vec![dead],
            ..RingView::default()
        };
        assert!(remedy(&ring).contains("that are down (b)"));
        ring.nodes.pop();
        assert!(remedy(&ring).starts_with("wait for the forced removal"));
    }

    #[test]
    fn nodes_without_usable_replicas_are_neither_restarted_nor_awaited() {
        let on_b = |code: Code| ConditionView {
            code: code.as_str().to_owned(),
            node: Some("b".to_owned()),
            slot_count: 3,
            ..ConditionView::default()
        };
        for recovering in [false, true] {
            let drained = NodeView {
                replica_ranges: 0,
                ..down("a", recovering)
            };
            let mut ring = RingView {
                nodes: vec![drained, down("b", true)],
                conditions: [
                    Code::OwnerDataOld,
                    Code::ReplicaLost,
                    Code::ReplicaUntrusted,
                ]
                .map(on_b)
                .into(),
                ..RingView::default()
            };
            assert!(remedy(&ring).contains("files back"), "{}", remedy(&ring));
            ring.nodes.push(down("c", true));
            assert!(remedy(&ring).starts_with("wait for the recovering"));
        }
    }

    #[test]
    fn low_and_full_disks_are_findings_and_so_are_slots_that_cannot_leave_them() {
        let codes = |code| checked(Vec::new(), Some((code, false))).codes();
        assert!(codes(Code::DiskFull).contains(&"disk_full"));
        assert!(codes(Code::DiskLow).contains(&"disk_low"));
        assert_eq!(
            codes(Code::OwnerDiskFull),
            ["slots_unavailable", "failover_blocked"]
        );
    }

    #[test]
    fn findings_depend_on_condition_codes_not_on_message_text() {
        let codes = |outage| checked(Vec::new(), outage).codes();
        assert!(codes(None).is_empty());
        assert_eq!(codes(Some((Code::OwnerDown, true))), ["slots_unavailable"]);
        assert_eq!(
            codes(Some((Code::OwnerCutOff, false))),
            ["slots_unavailable", "failover_blocked"]
        );
        assert_eq!(
            codes(Some((Code::NoWriteQuorum, false))),
            ["slots_unavailable", "no_write_quorum"]
        );
    }
}
