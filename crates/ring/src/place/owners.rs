//! Primary rebalancing: balances ownership by weight within fixed replica sets.

mod paths;

use std::collections::{BTreeMap, VecDeque};

use self::paths::Paths;
use super::{
    Pin, filled, handles, quota, scatter,
    work::{Node, Row, Work, index_by_handle, slot},
};
use crate::{Handle, Slot, SlotTable};

/// A slot whose owner may be chosen.
struct Choice {
    slot: Slot,
    /// The nodes that may own the slot.
    from: Row,
    /// The chosen owner. `None` while the slot has no acceptable owner.
    owner: Option<u16>,
}

/// Builds the final table. Each replica set starts with its owner, or a successor if the owner leaves.
/// The other replicas that stay follow in their old order, then the incoming ones.
pub(super) fn finish(current: &SlotTable, work: &Work<'_>) -> SlotTable {
    let nodes = work.nodes;
    let mut owned = vec![0_u32; nodes.len()];
    let mut choices = Vec::new();
    let mut rows = Vec::with_capacity(work.rows.len());
    for (at, row) in work.rows.iter().enumerate() {
        let old = &work.old[at];
        let mut ordered: Row = old
            .iter()
            .copied()
            .filter(|node| row.contains(node))
            .collect();
        let staying = ordered.len();
        ordered.extend(row.iter().copied().filter(|node| !old.contains(node)));
        if work.owned[at] && staying > 0 && ordered[0] == old[0] {
            owned[usize::from(ordered[0])] += 1;
        } else {
            // Only a replica that stays has the data. An incoming one becomes owner only if none stays.
            let from = if staying > 0 {
                &ordered[..staying]
            } else {
                &ordered[..]
            };
            let pinned = work.pins.owner(at).filter(|node| from.contains(node));
            choices.push(Choice {
                slot: slot(at),
                from: pinned.map_or_else(|| from.into(), |node| Row::from(&[node])),
                owner: None,
            });
        }
        rows.push(ordered);
    }

    settle(nodes, &work.count, &mut owned, &mut choices);
    for choice in choices {
        let row = &mut rows[choice.slot.index()];
        if let Some(at) = row.iter().position(|node| choice.owner == Some(*node)) {
            // Move the owner to the front, and keep the order of the others.
            row[..=at].rotate_right(1);
        }
    }

    let mut table = SlotTable::empty(current.bits(), work.spread.rf as u8);
    for (at, row) in rows.iter().enumerate() {
        table.set(slot(at), &handles(nodes, row));
    }
    table
}

/// See [`super::even_owners`].
pub(super) fn even(table: &SlotTable, nodes: &[Node], pinned: &[Pin]) -> Vec<(Slot, Handle)> {
    let index = index_by_handle(nodes);
    let known = |handle: &Handle| *index.get(handle.index())?;
    let pinned: BTreeMap<Slot, u16> = pinned
        .iter()
        .filter_map(|pin| Some((pin.slot, known(&pin.handle)?)))
        .collect();
    let (mut owned, mut replicas) = (vec![0_u32; nodes.len()], vec![0_u32; nodes.len()]);
    let mut choices = Vec::new();
    for slot in table.slots() {
        let list = table.list(slot);
        let mut from: Row = list.iter().filter_map(known).collect();
        from.iter()
            .for_each(|node| replicas[usize::from(*node)] += 1);
        let mut owner = list.first().and_then(known);
        if let Some(node) = pinned.get(&slot).filter(|node| from.contains(node)) {
            owner = owner.filter(|owner| owner == node);
            from = Row::from(&[*node]);
        }
        if let Some(owner) = owner {
            owned[usize::from(owner)] += 1;
        }
        if !from.is_empty() {
            choices.push(Choice { slot, from, owner });
        }
    }
    let before: Vec<_> = choices.iter().map(|choice| choice.owner).collect();
    let mut best = before.clone();
    // Quotas round by the current counts, so one pass may leave an improvement for the next.
    loop {
        let uneven = unevenness(nodes, &owned);
        settle(nodes, &replicas, &mut owned, &mut choices);
        // Propose handovers only if they improve the balance. Otherwise a caller that repeats until the
        // result is empty would keep sealing slots forever.
        if best.iter().all(Option::is_some) && unevenness(nodes, &owned) >= uneven {
            break;
        }
        cancel_cycles(&before, &mut choices, nodes.len());
        cancel_swaps(nodes, &before, &mut choices, &mut owned);
        best = choices.iter().map(|choice| choice.owner).collect();
    }
    let owners = choices.iter().zip(before.into_iter().zip(best));
    owners
        .filter(|(_, (before, best))| before != best)
        .filter_map(|(choice, (_, best))| Some((choice.slot, nodes[usize::from(best?)].handle)))
        .collect()
}

/// Cancels handovers that form a cycle, such as one slot from a to b and another from b to a. They change
/// no node's count, and if applied one at a time they could recur forever. O(choices + nodes).
fn cancel_cycles(before: &[Option<u16>], choices: &mut [Choice], nodes: usize) {
    let mut leaves: Vec<Vec<usize>> = vec![Vec::new(); nodes];
    for (at, (choice, before)) in choices.iter().zip(before).enumerate() {
        if let Some(was) = before.filter(|was| choice.owner != Some(*was)) {
            leaves[usize::from(was)].push(at);
        }
    }
    // Each node's position on the current depth-first path of handovers.
    let mut place: Vec<Option<usize>> = vec![None; nodes];
    for start in 0..nodes {
        let (mut node, mut path) = (start, Vec::<(usize, usize)>::new());
        place[node] = Some(0);
        loop {
            let leaving = leaves[node].pop();
            let Some((at, to)) = leaving.and_then(|at| Some((at, choices[at].owner?))) else {
                // This node has no handovers left, so no cycle passes through it. Backtrack.
                place[node] = None;
                match path.pop() {
                    Some((from, _)) => node = from,
                    None => break,
                }
                continue;
            };
            let to = usize::from(to);
            path.push((node, at));
            let Some(first) = place[to] else {
                node = to;
                place[node] = Some(path.len());
                continue;
            };
            for (from, at) in path.drain(first..) {
                choices[at].owner = before[at];
                place[from] = None;
            }
            node = to;
            place[node] = Some(path.len());
        }
    }
}

/// Cancels paths of handovers that only swap the counts of two nodes of equal weight. Quotas round in
/// favor of whichever holds more, so such a path could be proposed back and forth forever.
fn cancel_swaps(nodes: &[Node], before: &[Option<u16>], choices: &mut [Choice], owned: &mut [u32]) {
    let mut leaves: Vec<Vec<usize>> = vec![Vec::new(); nodes.len()];
    for (at, (choice, before)) in choices.iter().zip(before).enumerate() {
        if let Some(was) = before.filter(|was| choice.owner != Some(*was)) {
            leaves[usize::from(was)].push(at);
        }
    }
    for start in 0..nodes.len() {
        // For each node that the handovers reach: the last one on the way, and the node that it leaves.
        let mut reached: BTreeMap<usize, (usize, usize)> = BTreeMap::new();
        let (mut queue, mut end) = (VecDeque::from([start]), None);
        while let Some(node) = queue.pop_front().filter(|_| end.is_none()) {
            for at in &leaves[node] {
                let Some(to) = choices[*at].owner.map(usize::from) else {
                    continue;
                };
                if to != node && to != start && !reached.contains_key(&to) {
                    reached.insert(to, (*at, node));
                    queue.push_back(to);
                    if nodes[to].weight == nodes[start].weight && owned[to] == owned[start] + 1 {
                        end = Some(to);
                    }
                }
            }
        }
        let Some(mut node) = end else { continue };
        owned.swap(start, node);
        while let Some((at, from)) = reached.get(&node).copied() {
            choices[at].owner = before[at];
            node = from;
        }
    }
}

/// The sum of count^2 / weight, in units of 2^-32. It is smallest when counts follow the weights.
fn unevenness(nodes: &[Node], owned: &[u32]) -> u128 {
    let part =
        |(node, owned): (&Node, &u32)| (u128::from(*owned).pow(2) << 32) / u128::from(node.weight);
    nodes.iter().zip(owned).map(part).sum()
}

/// Chooses the owners that give the best possible balance.
///
/// `replicas` and `owned` count all slots, including those whose owner is fixed. If the replica sets
/// prevent a full balance, the nodes split into two parts: the overloaded ones with every node that they
/// can hand over to, and the rest. Each part then divides its own slots by weight.
fn settle(nodes: &[Node], replicas: &[u32], owned: &mut [u32], choices: &mut [Choice]) {
    let quota = |part: &[u16], owned: &[u32], open: usize| {
        let total = part
            .iter()
            .map(|node| u64::from(owned[usize::from(*node)]))
            .sum::<u64>();
        quota::owners(nodes, part, total + open as u64, replicas, owned)
    };
    let all: Vec<_> = (0..nodes.len() as u16).collect();
    let open = choices
        .iter()
        .filter(|choice| choice.owner.is_none())
        .count();
    let shares = quota(&all, owned, open);
    for choice in choices.iter_mut().filter(|choice| choice.owner.is_none()) {
        pick(choice, owned, &shares);
    }

    let mut parts = vec![all];
    while let Some(part) = parts.pop() {
        let shares = quota(&part, owned, 0);
        let mut member = vec![false; nodes.len()];
        part.iter()
            .for_each(|node| member[usize::from(*node)] = true);
        even_out(&part, &member, choices, owned, &shares);
        let stuck = reach(&part, &member, choices, owned, &shares);
        let count = stuck.iter().filter(|stuck| **stuck).count();
        if count > 0 && count < part.len() {
            let (stuck, rest) = part.into_iter().partition(|node| stuck[usize::from(*node)]);
            parts.extend([stuck, rest]);
        }
    }
}

/// The node that has filled the smallest fraction of its quota, with up to one slot of jitter. The jitter
/// makes two nodes each own about half of the slots that they share. Without it, a joining node might
/// find only owners where it needs to replace non-owners.
fn least(
    slot: Slot,
    nodes: impl Iterator<Item = u16>,
    owned: &[u32],
    quota: &[u32],
) -> Option<u16> {
    nodes.min_by_key(|node| {
        let (owned, quota) = (owned[usize::from(*node)], quota[usize::from(*node)]);
        filled(owned, quota, scatter(slot.0, (*node).into()))
    })
}

/// Gives the slot to the eligible node that is furthest below its quota.
fn pick(choice: &mut Choice, owned: &mut [u32], quota: &[u32]) {
    choice.owner = least(choice.slot, choice.from.iter().copied(), owned, quota);
    if let Some(owner) = choice.owner {
        owned[usize::from(owner)] += 1;
    }
}

/// For each node marked in `member`, the indexes of the `choices` (slots) that it owns.
fn held(member: &[bool], choices: &[Choice]) -> Vec<Vec<usize>> {
    let mut holds = vec![Vec::new(); member.len()];
    for (at, choice) in choices.iter().enumerate() {
        if let Some(owner) = choice.owner.filter(|owner| member[usize::from(*owner)]) {
            holds[usize::from(owner)].push(at);
        }
    }
    holds
}

/// Marks the nodes of `part` that own more slots than their quota, and every node that they can pass slots to
/// through a series of handovers.
fn reach(
    part: &[u16],
    member: &[bool],
    choices: &[Choice],
    owned: &[u32],
    quota: &[u32],
) -> Vec<bool> {
    let over = |node: &&u16| owned[usize::from(**node)] > quota[usize::from(**node)];
    let mut queue: Vec<_> = part.iter().filter(over).copied().collect();
    let mut reached = vec![false; member.len()];
    if queue.is_empty() {
        return reached;
    }
    queue
        .iter()
        .for_each(|node| reached[usize::from(*node)] = true);
    let holds = held(member, choices);
    while let Some(node) = queue.pop() {
        for to in holds[usize::from(node)]
            .iter()
            .flat_map(|at| &choices[*at].from)
        {
            if member[usize::from(*to)] && !std::mem::replace(&mut reached[usize::from(*to)], true)
            {
                queue.push(*to);
            }
        }
    }
    reached
}

/// Balances ownership among the nodes of `part`, first by direct handovers and then along shortest paths of
/// handovers. Stops when no path leads from a node above its quota to one below.
fn even_out(
    part: &[u16],
    member: &[bool],
    choices: &mut [Choice],
    owned: &mut [u32],
    quota: &[u32],
) {
    if part
        .iter()
        .all(|node| owned[usize::from(*node)] <= quota[usize::from(*node)])
    {
        return;
    }
    let mut holds = held(member, choices);
    for node in part {
        hand_over_directly((*node).into(), member, choices, &mut holds, owned, quota);
    }
    let mut paths: Option<Paths> = None;
    for node in part.iter().map(|node| usize::from(*node)) {
        let before = owned[node];
        while owned[node] > quota[node] {
            let paths = paths.get_or_insert_with(|| Paths::new(member, choices, &holds));
            let Some(chain) = paths.shortest(node, choices, owned, quota) else {
                break;
            };
            for (at, to) in chain {
                if let Some(from) = choices[at].owner.replace(to) {
                    owned[usize::from(from)] -= 1;
                    paths.give_up(from.into(), at, &choices[at]);
                }
                owned[usize::from(to)] += 1;
                paths.take(to.into(), at, &choices[at]);
            }
        }
        if let Some(paths) = paths.as_mut().filter(|_| owned[node] < before) {
            paths.forget_given_up(node, choices);
        }
    }
}

/// Hands slots of a node above its quota directly to other replicas that are below theirs.
fn hand_over_directly(
    node: usize,
    member: &[bool],
    choices: &mut [Choice],
    holds: &mut [Vec<usize>],
    owned: &mut [u32],
    quota: &[u32],
) {
    let mut kept = Vec::new();
    for at in std::mem::take(&mut holds[node]) {
        let choice = &mut choices[at];
        let lacking = |to: &u16| {
            let to = usize::from(*to);
            owned[node] > quota[node] && member[to] && owned[to] < quota[to]
        };
        let to = least(
            choice.slot,
            choice.from.iter().copied().filter(lacking),
            owned,
            quota,
        );
        match to {
            Some(to) => {
                choice.owner = Some(to);
                owned[node] -= 1;
                owned[usize::from(to)] += 1;
                holds[usize::from(to)].push(at);
            }
            None => kept.push(at),
        }
    }
    holds[node] = kept;
}
