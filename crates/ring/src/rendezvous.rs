//! The `rendezvous` layout: every node gets a pseudo-random score ("bid") for each key, and the best win.
//!
//! ```text
//!   node hash   the layout's hash, under its seed, of: 1 byte length of id, id
//!   bid         mix64(hash of the key XOR node hash)
//!   cost        (64 - log2(bid)) / weight, in fixed point (see `log`); the lowest wins
//! ```
//!
//! `64 - log2` of a uniform value is exponentially distributed, so after dividing by the weight, each
//! node wins in proportion to its weight. A bid depends only on the key and the node, so changing one
//! node moves only keys to or from that node. Costs are compared by cross-multiplying in 128 bits, and
//! the lower node ID wins a tie. Zones limit a replica set as in [`crate::tokens`].
//!
//! (Thaler, Ravishankar: Using name-based mappings to increase hit rates, 1998; the weighting by
//! the logarithm: Schindelhauer, Schomaker: Weighted distributed hash tables, 2005.)
//!
//! A running ring applies it to slots instead of keys: see [`crate::strategy`].

use std::cmp::Ordering;

use smallvec::SmallVec;

use crate::{
    Handle, HashName, List, NodeId, Weight, Zone,
    hash::mix64,
    log,
    slots::MAX_RF,
    tokens::{TokensError, named_bytes},
    zones::{Shortage, Zones},
};

/// A member that may hold keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RendezvousNode {
    /// The node's name, which determines its scores.
    pub node_id: NodeId,
    /// The node's handle.
    pub handle: Handle,
    /// The node's failure domain.
    pub zone: Zone,
    /// The node's relative share. With weight 0 it holds nothing.
    pub weight: Weight,
}

/// Weighted rendezvous hashing over a set of nodes. Memory: 32 bytes per node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rendezvous {
    hash: HashName,
    seed: u64,
    zones: Zones,
    /// Eligible nodes in the order of their ids.
    nodes: Vec<Bidder>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Bidder {
    hash: u64,
    handle: Handle,
    weight: u32,
    zone: usize,
}

/// The replicas chosen for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The replica set, owner first. Never empty.
    pub list: List,
    /// The replicas and zones that the set lacks.
    pub shortage: Shortage,
}

#[derive(Clone, Copy)]
struct Bid {
    node: u16,
    cost: u64,
    weight: u32,
    zone: usize,
}

impl Rendezvous {
    /// Builds the layout. The order of `nodes` does not matter.
    ///
    /// # Errors
    /// [`TokensError::NoEligibleNode`], [`TokensError::Handle`], [`TokensError::Twice`].
    ///
    /// # Panics
    /// If `rf` is outside 1 to 7.
    pub fn new(
        hash: HashName,
        seed: u64,
        rf: u8,
        nodes: &[RendezvousNode],
    ) -> Result<Self, TokensError> {
        assert!((1..=MAX_RF).contains(&rf), "rf {rf}");
        let mut handles: Vec<_> = nodes.iter().map(|node| node.handle).collect();
        crate::tokens::distinct(&mut handles)?;
        let mut sorted: Vec<_> = nodes.iter().collect();
        sorted.sort_unstable_by(|a, b| a.node_id.cmp(&b.node_id));
        if let Some(pair) = sorted
            .windows(2)
            .find(|pair| pair[0].node_id == pair[1].node_id)
        {
            let node = pair[0].node_id.clone();
            return Err(TokensError::Twice { node });
        }
        sorted.retain(|node| node.weight.get() > 0);
        if sorted.is_empty() {
            return Err(TokensError::NoEligibleNode);
        }
        let (zones, numbers) = Zones::number(rf, sorted.iter().map(|node| &node.zone));
        let bidder = |(node, zone): (&&RendezvousNode, usize)| Bidder {
            hash: node_hash(hash, seed, &node.node_id),
            handle: node.handle,
            weight: node.weight.get(),
            zone,
        };
        Ok(Self {
            hash,
            seed,
            zones,
            nodes: sorted.iter().zip(numbers).map(bidder).collect(),
        })
    }

    /// Takes at most one node per zone in each round, so that replica sets span as many zones as they can.
    pub(crate) fn one_per_round(self) -> Self {
        Self {
            zones: self.zones.one_per_round(),
            ..self
        }
    }

    /// The replica set of `key`. O(nodes x rf) per round; zone limits may require several rounds.
    #[must_use]
    pub fn choose(&self, key: &[u8]) -> Choice {
        self.choose_hash(self.hash.hash(self.seed, key))
    }

    /// Like [`Rendezvous::choose`], for a key's hash.
    #[must_use]
    pub fn choose_hash(&self, key: u64) -> Choice {
        let mut chosen: SmallVec<Bid, { MAX_RF as usize }> = SmallVec::new();
        let mut cap = self.zones.first_cap();
        while chosen.len() < self.zones.length() {
            // Replicas chosen in earlier rounds keep their positions.
            let kept = chosen.len();
            for (node, bidder) in (0..).zip(&self.nodes) {
                if chosen[..kept].iter().any(|bid| bid.node == node) {
                    continue;
                }
                let bid = Bid {
                    node,
                    cost: log::cost(mix64(key ^ bidder.hash)),
                    weight: bidder.weight,
                    zone: bidder.zone,
                };
                self.offer(&mut chosen, kept, cap, bid);
            }
            cap += 1;
        }
        let handle = |bid: &Bid| self.nodes[usize::from(bid.node)].handle;
        Choice {
            list: chosen.iter().map(handle).collect(),
            shortage: self.zones.shortage(chosen.iter().map(|bid| bid.zone)),
        }
    }

    /// Inserts a node's score (`bid`) if it is among the best, keeping `chosen[kept..]` sorted by cost and
    /// within rf and the per-zone limit.
    fn offer(
        &self,
        chosen: &mut SmallVec<Bid, { MAX_RF as usize }>,
        kept: usize,
        cap: usize,
        bid: Bid,
    ) {
        let of_zone = chosen.iter().filter(|other| other.zone == bid.zone).count();
        // Evict the zone's worst-scoring node if the zone is full, or the overall worst if the replica set is
        // full.
        let worst = if of_zone >= cap {
            let same = chosen[kept..]
                .iter()
                .rposition(|other| other.zone == bid.zone);
            match same {
                Some(at) => Some(kept + at),
                None => return,
            }
        } else if chosen.len() == self.zones.rf {
            Some(chosen.len() - 1)
        } else {
            None
        };
        if let Some(at) = worst {
            if order(&bid, &chosen[at]) != Ordering::Less {
                return;
            }
            chosen.remove(at);
        }
        let place =
            kept + chosen[kept..].partition_point(|other| order(other, &bid) == Ordering::Less);
        chosen.insert(place, bid);
    }
}

/// The hash of a node's ID, which is mixed with a key's hash to score the node.
#[must_use]
pub fn node_hash(hash: HashName, seed: u64, node: &NodeId) -> u64 {
    hash.hash(seed, &named_bytes(node))
}

/// Orders the nodes' scores by cost / weight, best first.
fn order(a: &Bid, b: &Bid) -> Ordering {
    // cost < 2^64 and weight < 2^32: the products fit.
    let left = u128::from(a.cost) * u128::from(b.weight);
    let right = u128::from(b.cost) * u128::from(a.weight);
    left.cmp(&right).then(a.node.cmp(&b.node))
}
