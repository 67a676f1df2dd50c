//! Finds which members can be stopped together while every slot keeps its quorums.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, NodeId, Replication, Slot};

use crate::model::{Rejection, RingState};

/// Whether, and in which groups, a set of members can be stopped safely.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restart {
    /// Whether all requested members can be stopped at the same time.
    pub together: bool,
    /// Groups that can be stopped together, each after the previous group is back. Nodes are sorted by
    /// zone and then ID, and appear at most once.
    pub batches: Vec<Vec<NodeId>>,
    /// The members that cannot be stopped even alone.
    pub blocked: Vec<Blocked>,
    /// The members in maintenance that cannot be stopped yet, with the slots that each must hand over.
    pub handing_over: Vec<(NodeId, usize)>,
    /// The members of an external ring that a mover is working on, with the slots of those moves.
    pub moving: Vec<(NodeId, usize)>,
    /// The running members that do not count toward quorums because they have not caught up.
    pub catching_up: Vec<NodeId>,
    /// The running members that do not count toward quorums because their disks are full.
    pub disk_full: Vec<NodeId>,
    /// The requested members of a cache that may have keys which another replica lacks.
    pub keys_at_risk: Vec<KeysAtRisk>,
    /// The members that cannot be stopped before others have compared their replicas after an upgrade.
    pub awaiting_comparison: Vec<NodeId>,
}

/// A cache node whose restart can lose keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysAtRisk {
    /// The node that has the keys.
    pub node: NodeId,
    /// The number of their slots.
    pub slots: usize,
    /// Whether a copy of them is due or has left them out, which blocks the node. Otherwise another replica has
    /// dropped writes or evicted keys.
    pub is_uncopied: bool,
    /// Whether another replica of them has evicted keys or keeps dropping writes, so that no refill helps.
    pub is_evicted: bool,
}

/// A node without which some slot would lose its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocked {
    /// The node that cannot be stopped.
    pub node: NodeId,
    /// A slot that would lose its quorum.
    pub slot: Slot,
    /// The number of that slot's replicas that would remain up.
    pub up: usize,
    /// The number required: the larger of w and r, or 1 on a ring that refills its replicas.
    pub need: usize,
}

/// A replica set, with how many of its members are up and how many it needs.
struct Need {
    slot: Slot,
    list: Vec<Handle>,
    up: usize,
    need: usize,
}

/// Every replica set that must supply a write or read quorum.
fn needs(ring: &RingState, up: &BTreeSet<Handle>) -> Vec<Need> {
    let quorums = ring.quorums();
    // The clients of such a ring skip the replicas that are down.
    let needs_one = ring.refills_replicas();
    let most = |replication: Replication| match needs_one {
        true => 1,
        false => usize::from(replication.w.max(replication.r)),
    };
    let mut needs = Vec::new();
    for slot in ring.slots.slots() {
        let sets = ring.sets(slot);
        for (at, group) in sets.groups(quorums).iter().enumerate() {
            let of = if at == 0 { quorums.old } else { quorums.new };
            needs.push(Need {
                slot,
                list: group.list.to_vec(),
                up: group
                    .list
                    .iter()
                    .filter(|handle| up.contains(handle))
                    .count(),
                need: most(of),
            });
        }
    }
    needs
}

fn handles(ring: &RingState, up: impl Fn(&NodeId) -> bool) -> BTreeSet<Handle> {
    let members = ring.members.values();
    members
        .filter(|member| up(&member.node_id))
        .filter(|member| {
            !ring.is_unfilled(&member.node_id) && !ring.is_partly_filled(&member.node_id)
        })
        .map(|member| member.handle)
        .collect()
}

/// Why `node` cannot be stopped, given which members are `up`. `None` if it can, or if it is already
/// away. O(slots x rf).
#[must_use]
pub fn without(ring: &RingState, up: impl Fn(&NodeId) -> bool, node: &NodeId) -> Option<Blocked> {
    let handle = ring.handle(node)?;
    let up = handles(ring, up);
    if !up.contains(&handle) {
        return None;
    }
    let short = |need: &Need| need.list.contains(&handle) && need.up <= need.need;
    let found = needs(ring, &up).into_iter().find(short)?;
    Some(Blocked {
        node: node.clone(),
        slot: found.slot,
        up: found.up - 1,
        need: found.need,
    })
}

/// Groups the `requested` members (all if empty) into batches that can be stopped together. It uses first
/// fit in zone order, so a whole zone forms one batch if quorums allow. A member that is not `up` but
/// `is_running` can be stopped only if the others have their quorums. O(slots x rf x batches).
///
/// # Errors
/// [`Rejection::NotMember`].
pub fn batches(
    ring: &RingState,
    up: impl Fn(&NodeId) -> bool,
    is_running: impl Fn(&NodeId) -> bool,
    requested: &BTreeSet<NodeId>,
) -> Result<Restart, Rejection> {
    for node in requested {
        ring.member(node)?;
    }
    let up = handles(ring, up);
    let needs = needs(ring, &up);
    let mut lists: BTreeMap<Handle, Vec<usize>> = BTreeMap::new();
    for (at, need) in needs.iter().enumerate() {
        for handle in &need.list {
            lists.entry(*handle).or_default().push(at);
        }
    }
    let mut members: Vec<_> = ring
        .members
        .values()
        .filter(|member| requested.is_empty() || requested.contains(&member.node_id))
        .collect();
    members.sort_by_key(|member| (&member.zone, &member.node_id));

    let mut answer = Restart::default();
    // For each batch, how many members of each replica set it stops.
    let mut away: Vec<Vec<usize>> = Vec::new();
    for member in members {
        let node = member.node_id.clone();
        let held = lists.get(&member.handle).map_or(&[][..], Vec::as_slice);
        let counted = usize::from(up.contains(&member.handle));
        let is_short = |at: &&usize| needs[**at].up < needs[**at].need + counted;
        if let Some(short) = held.iter().find(is_short)
            && (counted == 1 || is_running(&node))
        {
            let need = &needs[*short];
            answer.blocked.push(Blocked {
                node,
                slot: need.slot,
                up: need.up - counted,
                need: need.need,
            });
            continue;
        }
        let held = if counted == 1 { held } else { &[] };
        let fits = |away: &Vec<usize>| {
            held.iter()
                .all(|at| needs[*at].up > needs[*at].need + away[*at])
        };
        let batch = away.iter().position(fits).unwrap_or_else(|| {
            away.push(vec![0; needs.len()]);
            answer.batches.push(Vec::new());
            away.len() - 1
        });
        held.iter().for_each(|at| away[batch][*at] += 1);
        answer.batches[batch].push(node);
    }
    answer.together = answer.blocked.is_empty() && answer.batches.len() <= 1;
    Ok(answer)
}
