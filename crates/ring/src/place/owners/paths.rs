//! Finds series of handovers, at a cost that does not depend on how many slots a node owns.
//!
//! The order of the search decides the owners of a bootstrap, which servers compute again when they replay the log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Choice;

/// An index into the choices.
type At = usize;
/// The order in which a node first took a slot. The search prefers earlier ones.
type Rank = usize;

pub(super) struct Paths<'a> {
    member: &'a [bool],
    /// By node. A slot keeps its rank while it is away.
    ranks: Vec<BTreeMap<At, Rank>>,
    /// By node, and then by another node: the slots that the first can hand over to the second.
    offers: Vec<BTreeMap<u16, BTreeSet<(Rank, At)>>>,
    next_rank: Rank,
}

impl<'a> Paths<'a> {
    /// `holds` has the slots of each node. Paths stay among the nodes that are marked in `member`.
    pub(super) fn new(member: &'a [bool], choices: &[Choice], holds: &[Vec<At>]) -> Self {
        let mut paths = Self {
            member,
            ranks: vec![BTreeMap::new(); member.len()],
            offers: vec![BTreeMap::new(); member.len()],
            next_rank: 0,
        };
        for (node, held) in holds.iter().enumerate() {
            for at in held {
                paths.take(node, *at, &choices[*at]);
            }
        }
        paths
    }

    pub(super) fn take(&mut self, node: usize, at: At, choice: &Choice) {
        let rank = *self.ranks[node].entry(at).or_insert(self.next_rank);
        self.next_rank += 1;
        for to in choice.from.iter().copied() {
            if usize::from(to) != node && self.member[usize::from(to)] {
                self.offers[node].entry(to).or_default().insert((rank, at));
            }
        }
    }

    pub(super) fn give_up(&mut self, node: usize, at: At, choice: &Choice) {
        let rank = self.ranks[node][&at];
        for to in choice.from.iter() {
            if let Some(offers) = self.offers[node].get_mut(to) {
                offers.remove(&(rank, at));
            }
        }
    }

    /// A slot that returns to `node` after this ranks last.
    pub(super) fn forget_given_up(&mut self, node: usize, choices: &[Choice]) {
        self.ranks[node].retain(|at, _| choices[*at].owner.map(usize::from) == Some(node));
    }

    /// A shortest path of (choice, new owner) handovers from `start` to a node below its quota, last handover first.
    pub(super) fn shortest(
        &self,
        start: usize,
        choices: &[Choice],
        owned: &[u32],
        quota: &[u32],
    ) -> Option<Vec<(At, u16)>> {
        // For each node that is reached: the slot that it takes, and from which node.
        let mut reached: Vec<Option<(At, usize)>> = vec![None; owned.len()];
        let mut queue = VecDeque::from([start]);
        while let Some(node) = queue.pop_front() {
            let offers = self.offers[node].iter();
            let unreached = offers.filter(|(to, _)| reached[usize::from(**to)].is_none());
            let mut firsts: Vec<(Rank, At)> = unreached
                .filter_map(|(_, slots)| slots.first().copied())
                .collect();
            firsts.sort_unstable();
            for (_, at) in firsts {
                for to in choices[at].from.iter().map(|to| usize::from(*to)) {
                    if to == start || !self.member[to] || reached[to].is_some() {
                        continue;
                    }
                    reached[to] = Some((at, node));
                    if owned[to] < quota[to] {
                        return Some(trace(to, &reached));
                    }
                    queue.push_back(to);
                }
            }
        }
        None
    }
}

fn trace(mut to: usize, reached: &[Option<(At, usize)>]) -> Vec<(At, u16)> {
    let mut chain = Vec::new();
    while let Some((at, from)) = reached[to] {
        chain.push((at, to as u16));
        to = from;
    }
    chain
}
