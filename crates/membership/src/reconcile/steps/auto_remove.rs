//! Automatic removal of members that stay down, one at a time. It is off by default. It is suspended when
//! so many members are down that a partition or a zone outage is the likelier cause. It waits while the
//! other nodes lack the disk space for the member's slots.
//!
//! A recently removed member still counts as down, because whatever stopped it may have moved with its slots.

use std::collections::BTreeMap;

use annulus_ring::{Availability, Member, Zone};

use crate::{
    decide,
    health::{
        risk::at_risk_from_old_replicas,
        space::{Disks, Shortage},
    },
    model::{
        AutoRemoval, Change, ChangeRecord, DOWN_MS, ForcedRemoval, Requester, RingCommand,
        RingState, State,
    },
    reports::Reports,
};

/// Automatic removal is suspended if any zone has more members down than this.
const MAX_DOWN_PER_ZONE: usize = 1;
/// Automatic removal is suspended if several members are down, and they exceed one in this many.
const MEMBERS_PER_DOWN_NODE: usize = 4;
/// How long a member is spared after a maintenance, an aborted removal, or a busy or loading store, in ms.
/// It may have to reconnect or restart.
const SPARE_MS: u64 = 30_000;
/// The shortest delay for a member that would return from a reboot with the only copy of its entries, in ms.
const REBOOT_MS: u64 = 30 * 60_000;

/// The removal of the member that has been down longest, if its delay has passed and the removal is safe.
pub(super) fn next_step(
    state: &State,
    ring: &RingState,
    reports: &Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    let member = overdue(state, ring, reports, now_ms)?;
    let change = removal(ring, reports, member, now_ms).ok()?;
    let command = RingCommand::Requested {
        by: Requester::Leader,
        change,
        expected_layout_epoch: Some(ring.layout_epoch),
    };
    shortage(ring, reports, member).is_none().then_some(command)
}

/// The change that removes `member`, or the reason why it waits or is left to an operator.
pub(crate) fn removal(
    ring: &RingState,
    reports: &Reports,
    member: &Member,
    now_ms: u64,
) -> Result<Change, String> {
    if let Some(left_ms) = reboot_left_ms(ring, reports, member, now_ms) {
        return Err(format!(
            "it keeps the only copy of its entries across a restart, so it has another {} min to return",
            left_ms.div_ceil(60_000)
        ));
    }
    if !at_risk_from_old_replicas(ring, reports, member).is_empty() {
        return Err("it may hold writes that the other replicas lack".to_owned());
    }
    let mut others = ring.members.keys().filter(|node| **node != member.node_id);
    if let Some(holder) = others.find(|node| reports.foreign_keys.are_on(node)) {
        return Err(format!(
            "{holder} holds keys that the ring did not write, and would delete those in the slots that it receives"
        ));
    }
    let change = Change::Remove {
        node: member.node_id.clone(),
        // Confirm no risks, so a removal that could lose data is rejected.
        removal: ForcedRemoval::default(),
    };
    decide::change(ring, &change, Some(ring.layout_epoch)).map_err(|why| why.to_string())?;
    if let Some(reason) = reports.sign_of_life(&member.node_id) {
        return Err(reason.to_owned());
    }
    Ok(change)
}

/// How much longer the removal of `member` waits for its host to reboot.
fn reboot_left_ms(
    ring: &RingState,
    reports: &Reports,
    member: &Member,
    now_ms: u64,
) -> Option<u64> {
    let node = &member.node_id;
    let keeps_only_copy = ring.config.replication.rf == 1 && ring.keeps_on_restart(node);
    let left_ms = REBOOT_MS.saturating_sub(reports.down_ms(node, now_ms)?);
    (keeps_only_copy && left_ms > 0).then_some(left_ms)
}

/// The node that most lacks the disk space for the removal of `member`.
pub(crate) fn shortage(ring: &RingState, reports: &Reports, member: &Member) -> Option<Shortage> {
    let shortages = Disks::of(ring, reports).shortages_without(ring, member);
    shortages.into_iter().next()
}

/// The member whose removal is due.
pub(crate) fn overdue<'a>(
    state: &State,
    ring: &'a RingState,
    reports: &Reports,
    now_ms: u64,
) -> Option<&'a Member> {
    let after_ms = ring.auto_remove_ms?;
    // A chain, and any change of a cache, waits for the dead node, so it must not prevent the removal.
    let waits =
        |record: &ChangeRecord| match ring.capabilities().has_leases || reports.recovers_cache {
            true => record.removal().is_some(),
            false => !record.phase.ended() && !record.is_chained(),
        };
    if ring.changes.values().any(waits) || frozen(state, ring, reports) {
        return None;
    }
    let members = ring.members.values();
    let missed = members.filter(|member| !ring.maintenance.contains_key(&member.node_id));
    // A cache's joiner has served nothing yet, and its transition starts again without it.
    let is_joining = |member: &&Member| {
        let mut running = ring.transition.iter().filter(|_| reports.recovers_cache);
        running.any(|transition| transition.joining.contains(&member.node_id))
    };
    let missed = missed.filter(|member| !is_joining(member));
    // An unreachable member that still sends heartbeats is not dead.
    let missed = missed.filter(|member| reports.unreachable(&member.node_id).is_none());
    let missed = missed.filter(|member| {
        let spared_ms = reports.spared.get(&member.node_id);
        spared_ms.is_none_or(|at_ms| now_ms.saturating_sub(*at_ms) >= SPARE_MS)
    });
    // A new leader does not know yet whose store is only loading.
    let is_new_leader = reports
        .leader_since_ms
        .is_none_or(|since_ms| now_ms.saturating_sub(since_ms) < DOWN_MS);
    let awaits_agents = reports.recovers_cache && is_new_leader;
    let missed = missed.filter(|member| !awaits_agents || reports.node(&member.node_id).is_some());
    let overdue = missed.filter_map(|member| {
        let down_ms = reports.down_ms(&member.node_id, now_ms)?;
        (down_ms >= after_ms).then_some((down_ms, member))
    });
    // A member that may be rebooting or serving must not delay the removal of another.
    let is_due = |member: &Member| {
        reboot_left_ms(ring, reports, member, now_ms).is_none()
            && reports.sign_of_life(&member.node_id).is_none()
    };
    let (_, member) = overdue.max_by_key(|(down_ms, member)| (is_due(member), *down_ms))?;
    Some(member)
}

/// The removed nodes that still count as down, oldest first.
pub(crate) fn counted<'a>(state: &State, ring: &'a RingState) -> Vec<&'a AutoRemoval> {
    let removals = ring.completed_auto_removals();
    removals
        .filter(|removal| removal.left_ms(state.ring_time_ms) > 0)
        .collect()
}

/// Whether so many members are down that automatic removal is suspended.
pub(crate) fn frozen(state: &State, ring: &RingState, reports: &Reports) -> bool {
    let mut down: BTreeMap<&Zone, usize> = BTreeMap::new();
    let members = ring.members.values();
    // A recovering member of a cache already serves, and a dead one's slots may be unavailable.
    let serves = |member: &Member| {
        (ring.capabilities().has_leases || reports.recovers_cache)
            && reports.down_ms(&member.node_id, 0).is_none()
    };
    for member in
        members.filter(|member| member.availability == Availability::Down && !serves(member))
    {
        *down.entry(&member.zone).or_default() += 1;
    }
    let removed = counted(state, ring);
    for removal in &removed {
        *down.entry(&removal.zone).or_default() += 1;
    }
    let size = ring.members.len() + removed.len();
    let all: usize = down.values().sum();
    let zone_is_down = down.values().any(|count| *count > MAX_DOWN_PER_ZONE);
    zone_is_down || all > (size / MEMBERS_PER_DOWN_NODE).max(1)
}
