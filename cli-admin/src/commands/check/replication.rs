//! Checks that every slot is available, fully replicated and spread over zones.

use std::collections::BTreeSet;

use annulus_membership::condition::Code;
use annulus_ring::Snapshot;

use super::{
    conditions, current_rings, external, is_declared_dead,
    judged::{self, Advice},
    replicas::{self, Snapshots},
    report::{Check, CheckedMember, Reach, Status::Critical},
};
use crate::output::views::{ClusterView, ConditionView, Liveness, NodeView, RingView};

pub const NAME: &str = "replication";
/// The most nodes that a remedy names.
const NAMED: usize = 5;
const RECOVER: &str = "run `annulus ring recover RING`";
const MAKE_ROOM: &str = "free up space on the node or grow its disk; it then resumes by itself";
const FINISH_MAINTENANCE: &str = "finish the planned restart: start the nodes in maintenance and their stores; `annulus node list RING` shows those nodes";
const AWAIT_REFILL: &str = "the node refills each slot from its owner. If the count does not fall, \
    stop the node and see `annulus node rebuild --help`";

pub fn check(cluster: &ClusterView, snapshots: &Snapshots, members: &[CheckedMember]) -> Check {
    let total = |count: fn(&RingView) -> Option<u32>| {
        let counts = cluster.rings.iter().map(|ring| {
            count(ring)
                .filter(|slots| *slots > 0 || (is_counted(ring) && is_probed(ring, members)))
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
    for ring in &cluster.unknown_rings {
        let message = "the ring needs recovery: nodes hold it, but the servers do not know it";
        check.add(Critical, "ring_recovery", Some(ring), message, RECOVER);
    }
    for ring in &cluster.rings {
        let snapshot = snapshots.get(&ring.ring);
        judged::report(&mut check, ring, |code, condition| {
            advice(ring, snapshot, code, condition)
        });
    }
    for ring in current_rings(cluster)
        .into_iter()
        .filter(|ring| ring.founded)
    {
        doubts(&mut check, ring);
        super::overlap::findings(&mut check, ring);
        super::services::findings(&mut check, ring);
    }
    check
}

/// Whether the leader's counts of unavailable slots cover every faulty member.
fn is_counted(ring: &RingView) -> bool {
    unconfirmed(ring).next().is_none()
        && conditions(ring).all(|(code, _)| !matches!(code, Code::StoreBusy | Code::StoreDiverged))
}

/// Whether a probe has confirmed every store that holds slots. The leader counts the others as up.
fn is_probed(ring: &RingView, members: &[CheckedMember]) -> bool {
    let unknown: BTreeSet<&String> = members
        .iter()
        .filter(|member| member.ring == ring.ring && member.reach == Reach::Unknown)
        .map(|member| &member.node)
        .collect();
    ring.nodes
        .iter()
        .all(|node| node.replica_ranges == 0 || !unknown.contains(&node.node))
}

/// The members that are disconnected or suspect but not yet marked down. The leader's counts of
/// unavailable slots still treat them as live.
fn unconfirmed(ring: &RingView) -> impl Iterator<Item = &NodeView> {
    ring.nodes
        .iter()
        .filter(|node| node.replica_ranges > 0 && !node.down && !node.is_away)
        .filter(|node| {
            node.linked == Some(false)
                || node.word == Some(Liveness::Suspect)
                || is_suspect_owner(node)
        })
}

/// Whether a member in maintenance still owns slots that it may not be serving. The leader never calls such
/// a member suspect.
fn is_suspect_owner(node: &NodeView) -> bool {
    node.word == Some(Liveness::Maintenance)
        && node.owned_ranges > 0
        && (node.problem.is_some() || !node.is_running)
}

/// Whether a suspect member still sends heartbeats, so that the cause is the problem that it reports.
fn is_store_down(node: &NodeView) -> bool {
    node.linked == Some(true) && node.problem.is_some() && node.is_running
}

/// Whether a node that is down is in maintenance, and its agent or its store has yet to start.
fn is_planned_stop(node: &NodeView) -> bool {
    node.maintenance_left_ms.is_some() && (!node.is_running || is_store_down(node))
}

/// Whether a node that is down would bring usable replicas back once it is up.
fn can_help(ring: &RingView, node: &NodeView) -> bool {
    let affects_all = |code| {
        ring.condition(code, &node.node)
            .is_some_and(|condition| condition.slot_count >= node.replica_ranges)
    };
    let lacks_data = affects_all(Code::ReplicaLost) || affects_all(Code::ReplicaUntrusted);
    let is_stuck = lacks_data && node.is_running && is_repair_blocked(ring);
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
    let stopped = down().filter(|node| !node.is_running && node.maintenance_left_ms.is_none());
    let stopped = Vec::from_iter(stopped.map(|node| node.node.as_str()));
    if ring.is_external() {
        "resolve the findings about fenced slots and members that are down or unreachable"
            .to_owned()
    } else if !stopped.is_empty() {
        let mut names = stopped[..stopped.len().min(NAMED)].join(", ");
        if stopped.len() > NAMED {
            names += " and the others in `annulus node list RING`";
        }
        let away = replicas
            .iter()
            .filter(|node| node.is_away || is_planned_stop(node));
        let away = Vec::from_iter(away.take(NAMED).map(|node| node.node.as_str()));
        let also = match away.is_empty() {
            true => String::new(),
            false => format!(" or stopped for maintenance ({})", away.join(", ")),
        };
        format!(
            "restart the nodes that are down ({names}){also}; before removing or replacing one, see \
             `annulus node at-risk --help`"
        )
    } else if down().any(|node| is_planned_stop(node)) {
        FINISH_MAINTENANCE.to_owned()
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
    } else if (replicas.iter())
        .any(|node| node.is_away || node.down && node.maintenance_left_ms.is_some())
    {
        FINISH_MAINTENANCE.to_owned()
    } else if let Some(node) = replicas.iter().find(|node| is_refused(ring, &node.node)) {
        let name = &node.node;
        format!("the leader refuses node {name}; follow the `node_refused` finding")
    } else if ring.exclusive {
        "fix the cause that `annulus status RING` reports for each failing service. As a last resort, restart the \
         service or run `annulus node remove RING NODE --dead`; both lose the state in its memory"
            .to_owned()
    } else {
        "the nodes are running; resolve the findings about their disks, data and network".to_owned()
    }
}

fn is_refused(ring: &RingView, node: &str) -> bool {
    ring.condition(Code::NodeRefused, node).is_some()
}

/// Whether some replicas hold outdated data while some slots lack a working owner to repair them from.
fn is_repair_blocked(ring: &RingView) -> bool {
    conditions(ring).any(|(code, _)| code == Code::ReplicaUntrusted)
        && conditions(ring).any(|(code, condition)| {
            matches!(code, Code::OwnerDown | Code::OwnerDataOld) && !condition.recoverable
        })
}

/// Whether the ring has outages, all of which a failover or rollback will end.
fn is_failing_over(ring: &RingView) -> bool {
    let mut outages = conditions(ring)
        .filter(|(code, _)| code.is_outage())
        .peekable();
    outages.peek().is_some() && outages.all(|(_, outage)| outage.recoverable)
}

/// Warns where the leader's counts may be too low, so that missing data does not pass as healthy.
fn doubts(check: &mut Check, ring: &RingView) {
    let name = Some(ring.ring.as_str());
    let (failing, unresponsive): (Vec<&NodeView>, Vec<&NodeView>) =
        unconfirmed(ring).partition(|node| is_store_down(node));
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
}

fn advice(ring: &RingView, snapshot: Option<&Snapshot>, code: Code, one: &ConditionView) -> Advice {
    let node = one.node.as_deref().unwrap_or_default();
    let unblock = |outages: &[&ConditionView]| {
        Advice::new(restore_replicas(
            ring,
            &replicas::of_outages(ring, snapshot, outages),
        ))
    };
    let restore = || unblock(&replicas::blocked(ring));
    let remedy = match code {
        Code::RingRecovery => {
            let reason = ring.recovery.as_deref().unwrap_or_default();
            return Advice::new(RECOVER).with_message(format!("the ring needs recovery: {reason}"));
        }
        Code::NotBootstrapped if ring.is_external() => {
            "declare its nodes, then see `annulus ring bootstrap --help`"
        }
        Code::NotBootstrapped => "start its nodes, then see `annulus ring bootstrap --help`",
        Code::SlotsUnavailable if is_failing_over(ring) => {
            "wait for the failover; `annulus status RING` shows its progress"
        }
        Code::SlotsUnavailable => return restore(),
        Code::SlotsDegraded => {
            return Advice::new(restore_replicas(ring, &replicas::of_ring(ring)));
        }
        Code::UnderReplicated => "add nodes; see `annulus node join --help`",
        Code::ZoneSpread => "look for unfinished changes and pinned slots in `annulus status RING`",
        _ if ring.is_external() => return external::advice(ring, code, one),
        Code::ReplicaAway => {
            "wait until it is back; `annulus node ok-to-restart RING` shows what else can stop"
        }
        Code::DrainedNodeDown => return drained_node(node),
        Code::ReplicaLost if is_repair_blocked(ring) => return restore(),
        Code::ReplicaLost => AWAIT_REFILL,
        Code::ReplicaUntrusted if is_repair_blocked(ring) => {
            return restore().with_code("replica_repairing");
        }
        Code::ReplicaUntrusted => {
            return Advice::new("wait for the repair").with_code("replica_repairing");
        }
        Code::ReplicaRefilling => {
            "keep the other nodes running until the refill ends; `annulus status RING` shows what it waits for"
        }
        Code::ReplicaCold => {
            "expect misses; this warning lasts an hour. Before each restart, run `annulus node ok-to-restart \
             RING`, and allow a warm-up that is long enough to copy a whole server"
        }
        Code::ReplicaIncomplete => {
            "keep the other nodes running; `annulus node ok-to-restart RING` starts a refill. If this warning \
             outlasts it, the agents' logs say which keys were skipped, and why"
        }
        Code::ReplicaDroppedKeys => {
            "before a restart, run `annulus node ok-to-restart RING`, which has dropped writes copied again"
        }
        Code::RebuildPending => "start the node with an empty directory",
        Code::NodeRebuilding => "keep the node and its peers running until the rebuild ends",
        Code::EntriesLost => {
            "expect misses, and write again what only the cache held; this finding ends after 15 minutes"
        }
        Code::StoreReset => {
            "if this was not planned, check the node's log; this finding ends after 15 minutes"
        }
        Code::DiskFull | Code::DiskLow | Code::AwaitingSpace => MAKE_ROOM,
        Code::NoWriteQuorum => return unblock(&[one]),
        Code::OwnerDown
            if ring.mode().capabilities().recovers_lost_servers
                && ring.rf == 1
                && !is_refused(ring, node) =>
        {
            return unblock(&[one]).with_code("failover_blocked").with_message(format!(
                "{} slot(s) may take no writes: their only node {node} is down. If it is a Redis server and just its \
                 agent has stopped, it still serves them, but is not monitored",
                one.slot_count
            ));
        }
        _ if code.is_outage() => return unblock(&[one]).with_code("failover_blocked"),
        _ => {
            let advice = super::removals::advice(ring, code, one);
            return advice
                .or_else(|| super::services::advice(code, one))
                .unwrap_or_default();
        }
    };
    Advice::new(remedy)
}

fn drained_node(node: &str) -> Advice {
    Advice::new(format!("start {node}, or once it is down, run `annulus node remove RING {node} --dead`"))
        .with_message(format!(
            "{node} was drained and is stopped. Until the running transition ends, the ring would serve \
             nothing after a restart of all nodes without the servers"
        ))
}
