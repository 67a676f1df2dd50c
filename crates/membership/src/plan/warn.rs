//! What an operator should know before a plan is committed.

use annulus_ring::NodeId;
use bytesize::ByteSize;

use super::{Base, Facts, Outlook, Plan};
use crate::{
    model::RingState,
    reconcile::steps,
    rules::{chain, strategy},
};

/// The plan's warnings, one sentence each, with a remedy if there is one.
pub(super) fn warnings(
    outlook: &Outlook,
    base: &Base<'_>,
    plan: &Plan,
    ring: &RingState,
    facts: Option<&Facts>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    layout(outlook, base, plan.rf(base.rf), &mut warnings);
    // The members of an external ring have no connection, and its owners change only within a transition.
    let has_agents = ring.capabilities().has_agents;
    if has_agents {
        disks(outlook, ring, &mut warnings);
        parties(outlook, plan, facts, &mut warnings);
    } else {
        capacities(outlook, &mut warnings);
    }
    if outlook.nodes.iter().any(|node| node.gained > 0) {
        warnings.extend(ring.cold_start_warning());
    }
    if let Some(suspension) = &ring.paused {
        warnings.push(format!(
            "movement is paused ({}); run `annulus ring resume RING` before committing the plan",
            suspension.reason
        ));
    }
    if let Some(suspension) = &ring.held {
        warnings.push(format!(
            "deletion is on hold ({}): outgoing replicas keep their data until you run \
             `annulus ring unhold RING`",
            suspension.reason
        ));
    }
    let is_current = plan.base_layout_epoch == ring.layout_epoch && plan.committed.is_empty();
    let nodes = crate::rules::view::weighted(&plan.candidates());
    warnings.extend(strategy::too_few_slots(
        ring,
        plan.strategy(ring.config.strategy),
        base.slots.bits(),
        nodes,
    ));
    if is_current
        && let Ok(fold) = super::whole(ring, &plan.changes)
        && let Ok((_, left @ 1..)) = chain::next_link(ring, &fold, &plan.target)
    {
        warnings.push(format!("some slots keep none of their replicas, so the plan runs as a chain of {} transitions, \
             each with its own soak; an abort after the first copies data back", left + 1));
    }
    let is_balancing = ring
        .transition
        .as_ref()
        .is_some_and(|transition| transition.balances)
        || (ring.balances_load() && !ring.batches.is_empty());
    if is_current && is_balancing {
        warnings.push(
            "the load balancer is moving slots, which changes the layout; it stops now, so plan again"
                .to_owned(),
        );
    }
    let uneven = match is_current && has_agents && !ring.balances_load() {
        true => steps::even_owners(ring, &mut Default::default()).len(),
        false => 0,
    };
    if uneven > 0 {
        warnings.push(format!(
            "primary rebalancing is about to hand over {uneven} slot(s), which changes the layout; \
             plan again when it finishes"
        ));
    }
    warnings
}

fn layout(outlook: &Outlook, base: &Base<'_>, rf: u8, warnings: &mut Vec<String>) {
    let spread = &outlook.spread;
    if spread.short_after > 0 {
        warnings.push(format!(
            "{} slot(s) will be under-replicated (currently {})",
            spread.short_after, spread.short_before
        ));
    }
    if spread.unspread_after > 0 {
        warnings.push(format!(
            "{} slot(s) will span fewer zones than possible (currently {})",
            spread.unspread_after, spread.unspread_before
        ));
    }
    let zones = outlook.zones.iter().filter(|zone| zone.nodes_after > 0);
    let zones = zones.count();
    if zones < usize::from(rf) {
        warnings.push(format!(
            "zone spread is not met: {zones} zone(s) for rf {rf}; a zone failure may lose several \
             replicas of a slot"
        ));
    }
    let all = u32::try_from(base.slots.slot_count()).unwrap_or(u32::MAX);
    for node in &outlook.nodes {
        if node.gained == all {
            let zone = outlook.zones.iter().find(|zone| zone.zone == node.zone);
            let first = zone.is_some_and(|zone| zone.nodes_before == 0);
            let why = if first {
                format!(" because it is the first node in zone {}", node.zone)
            } else {
                String::new()
            };
            warnings.push(format!(
                "{} will get a replica of every slot{why}; add more nodes in the same plan",
                node.node
            ));
        }
    }
}

fn capacities(outlook: &Outlook, warnings: &mut Vec<String>) {
    for node in outlook.nodes.iter().filter(|node| node.lacking_bytes > 0) {
        warnings.push(format!(
            "{} will receive about {}, and its declared capacity leaves room for {}; raise it, or the commit is refused",
            node.node,
            ByteSize(node.gained_estimate.unwrap_or_default().bytes),
            ByteSize(node.free_bytes.unwrap_or(0))
        ));
    }
}

fn disks(outlook: &Outlook, ring: &RingState, warnings: &mut Vec<String>) {
    for node in outlook.nodes.iter().filter(|node| node.lacking_bytes > 0) {
        warnings.push(format!(
            "{} has too little disk space: it will receive about {} and has {} free, including its \
             reserve; free up space, or the commit is refused",
            node.node,
            ByteSize(node.gained_estimate.unwrap_or_default().bytes),
            ByteSize(node.free_bytes.unwrap_or(0))
        ));
    }
    let unseen: Vec<&NodeId> = outlook
        .nodes
        .iter()
        .filter(|node| node.gained > 0 && node.free_bytes.is_none())
        .map(|node| &node.node)
        .collect();
    // Redis servers and services keep their data in memory, and never report a disk.
    if !unseen.is_empty() && ring.capabilities().protects_writes {
        warnings.push(format!(
            "free disk space has not been reported yet by: {}",
            names(&unseen)
        ));
    }
    if !outlook.unknown.is_empty() {
        let unknown: Vec<&NodeId> = outlook.unknown.iter().collect();
        let meaning = if outlook.copied.is_some() {
            "their slots are assumed to be of average size"
        } else {
            "byte, key and time estimates are omitted"
        };
        warnings.push(format!(
            "data size has not been reported yet by: {}; {meaning}",
            names(&unknown)
        ));
    }
}

fn parties(outlook: &Outlook, plan: &Plan, facts: Option<&Facts>, warnings: &mut Vec<String>) {
    let Some(facts) = facts else {
        warnings.push(
            "this server is not the leader and has no data or disk sizes; query the leader for estimates"
                .to_owned(),
        );
        return;
    };
    let moves = |node: &NodeId| {
        let busy = outlook.nodes.iter().find(|known| known.node == *node);
        busy.is_some_and(|node| node.gained > 0 || node.lost > 0)
    };
    for holder in plan.holders.iter().filter(|holder| moves(&holder.node)) {
        let fact = facts.get(&holder.node, holder.incarnation);
        if !fact.is_some_and(|fact| fact.linked) {
            warnings.push(format!(
                "{} is not connected: once committed, the changes wait until its agent is running",
                holder.node
            ));
        }
    }
    let mut partial = Vec::new();
    for holder in &plan.holders {
        let Some(fact) = facts.get(&holder.node, holder.incarnation) else {
            continue;
        };
        if fact.foreign_keys > 0 {
            warnings.push(format!(
                "{} holds {} key(s) that the ring did not write, and deletes those in the slots that it \
                 receives; the commit needs --accept",
                holder.node, fact.foreign_keys
            ));
        }
        if fact.keys.is_some() != fact.bytes.is_some() {
            partial.push(&holder.node);
        }
    }
    if !partial.is_empty() {
        warnings.push(format!(
            "only keys or only bytes are reported by: {}; the estimates count the other figure as 0",
            names(&partial)
        ));
    }
}

/// Joins the first few node names, followed by a count of the rest.
fn names(nodes: &[&NodeId]) -> String {
    const SHOWN: usize = 5;
    let mut text: Vec<String> = nodes.iter().take(SHOWN).map(ToString::to_string).collect();
    if nodes.len() > SHOWN {
        text.push(format!("{} more", nodes.len() - SHOWN));
    }
    text.join(", ")
}
