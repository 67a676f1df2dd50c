//! The `tokens` layout: classic consistent hashing with virtual nodes. Placement depends only on the
//! current nodes, not on the ring's history.
//!
//! Token i of a node is the layout's hash, under the layout's seed, of these bytes:
//!
//! ```text
//!    1 byte        1 to 63 bytes    4 bytes
//!    length of id  node id          i, little-endian, from 0
//! ```
//!
//! The length prefix makes the bytes unique for each (ID, i). A node has `tokens_per_weight` x weight
//! tokens, so a change of weight only adds or removes its last tokens.
//!
//! A hash belongs to the first token at or after it. A clockwise walk from there finds its replica set,
//! taking each node at most once and at most `ceil(rf / zones)` nodes per zone. If a full circle leaves
//! the set short, the walk raises that cap by one and continues.
//!
//! ```text
//!   rf 2, a and b in z1, c in z2:      tokens  a@100  b@200  c@300  a@400
//!     (400,100] a c    (100,200] b c    (200,300] c a    (300,400] a c
//! ```
//!
//! (Karger, Lehman, Leighton, Panigrahy, Levine, Lewin: Consistent Hashing and Random Trees,
//! 1997; virtual nodes and preference lists: DeCandia et al., Dynamo, 2007, section 4.)

use std::num::NonZeroU32;

use smallvec::SmallVec;

use crate::{
    Handle, HashName, List, NodeId, RangeTable, Token, Weight, Zone,
    place::Shortfall,
    ranges::bad_handle,
    zones::{Shortage, Zones},
};

mod walk;

/// The maximum number of tokens in one table. Building such a table takes about 100 MB at rf 3.
pub const MAX_TOKENS: usize = 1 << 22;

/// A member with its tokens, as a snapshot carries them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenNode {
    /// The node's name, which breaks ties between equal tokens.
    pub node_id: NodeId,
    /// The node's handle.
    pub handle: Handle,
    /// The node's failure domain.
    pub zone: Zone,
    /// The node's relative share. With weight 0 it holds nothing, and its tokens are ignored.
    pub weight: Weight,
    /// The node's tokens. They need not be sorted or distinct.
    pub tokens: Vec<Token>,
}

/// A token and its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    /// The position in the hash space.
    pub token: Token,
    /// The node that has this token.
    pub handle: Handle,
}

/// The replica set of each token range, derived from the members' tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenTable {
    /// Sorted by (token, node id, i).
    points: Vec<Point>,
    /// Distinct tokens with their replica sets, with handovers applied.
    ranges: RangeTable,
    /// Replica sets that a handover reordered, sorted by token, each once.
    overrides: Vec<Override>,
    shortfall: Shortfall,
    zones: Zones,
    /// Zone number by handle, for eligible nodes.
    zone_of: Vec<Option<u16>>,
}

/// A replica set that a handover has reordered, so that its owner is not the one that the token walk gives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Override {
    /// The token that ends the range.
    pub token: Token,
    /// The replica set in its current order.
    pub list: List,
    /// The same replicas in the walk's order.
    walked: List,
}

/// Why a table cannot be built from the given nodes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokensError {
    /// No node has a nonzero weight.
    #[error("no eligible node: every weight is 0; join a node with a nonzero weight")]
    NoEligibleNode,
    /// Two nodes share a handle, or one has the reserved [`Handle::NONE`].
    #[error("handle {handle} is reserved or assigned to two nodes")]
    Handle {
        /// The offending handle.
        handle: u16,
    },
    /// Two nodes share a name.
    #[error("node {node} is listed twice")]
    Twice {
        /// The offending name.
        node: NodeId,
    },
    /// A node with a nonzero weight has no tokens.
    #[error("node {node} has weight {weight} and no tokens")]
    NoTokens {
        /// The node without tokens.
        node: NodeId,
        /// The node's weight.
        weight: Weight,
    },
    /// More tokens than a ring may have.
    #[error("{found} tokens, at most {MAX_TOKENS} are allowed; lower tokens_per_weight or weights")]
    TooMany {
        /// The number of tokens given or requested.
        found: u64,
    },
}

/// Why a replica set cannot be reordered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverrideError {
    /// No range ends at the given token.
    #[error("no range ends at token {:016x}", .token.0)]
    NoSuchToken {
        /// The given token.
        token: Token,
    },
    /// The given replicas differ from the current ones. A handover may change only their order.
    #[error("the given replicas differ from the replica set of token {:016x}", .token.0)]
    OtherMembers {
        /// The range's token.
        token: Token,
    },
}

/// The bytes that are hashed to get token `index` of a node: 6 to 68 bytes.
#[must_use]
pub fn token_bytes(node: &NodeId, index: u32) -> SmallVec<u8, 68> {
    let mut bytes = named_bytes(node);
    bytes.extend(&index.to_le_bytes());
    bytes
}

/// A node's ID, prefixed with its length.
pub(crate) fn named_bytes(node: &NodeId) -> SmallVec<u8, 68> {
    let name = node.as_str().as_bytes();
    let length = u8::try_from(name.len()).expect("a node id has at most 63 bytes");
    let mut bytes = SmallVec::new();
    bytes.push(length);
    bytes.extend(name);
    bytes
}

/// Token `index` of a node. One hash of at most 68 bytes.
#[must_use]
pub fn token(hash: HashName, seed: u64, node: &NodeId, index: u32) -> Token {
    Token(hash.hash(seed, &token_bytes(node, index)))
}

/// All tokens of a node of this weight, in index order. Empty for weight 0.
///
/// # Errors
/// [`TokensError::TooMany`] when one node alone would have more than [`MAX_TOKENS`].
pub fn tokens(
    hash: HashName,
    seed: u64,
    node: &NodeId,
    tokens_per_weight: NonZeroU32,
    weight: Weight,
) -> Result<Vec<Token>, TokensError> {
    let found = u64::from(tokens_per_weight.get()) * u64::from(weight.get());
    if found > MAX_TOKENS as u64 {
        return Err(TokensError::TooMany { found });
    }
    let count = found as u32; // at most MAX_TOKENS
    Ok((0..count)
        .map(|index| token(hash, seed, node, index))
        .collect())
}

impl TokenTable {
    /// Computes the replica set of every range. The order of `nodes` does not matter.
    ///
    /// Cost: O(tokens x log tokens + tokens x rf x min(rf, zones)).
    ///
    /// # Errors
    /// The first [`TokensError`] found.
    ///
    /// # Panics
    /// If `rf` is outside 1 to 7.
    pub fn place(rf: u8, nodes: &[TokenNode]) -> Result<Self, TokensError> {
        Self::walk(rf, nodes, |zones| zones)
    }

    /// As [`TokenTable::place`], with an adjusted zone rule.
    pub(crate) fn walk(
        rf: u8,
        nodes: &[TokenNode],
        rule: fn(Zones) -> Zones,
    ) -> Result<Self, TokensError> {
        let nodes = sorted(nodes)?;
        let (zones, numbers) = Zones::number(rf, nodes.iter().map(|node| &node.zone));
        let zones = rule(zones);
        let mut points: Vec<(Token, u16)> = Vec::new();
        for (at, node) in (0..).zip(&nodes) {
            points.extend(node.tokens.iter().map(|token| (*token, at)));
        }
        // Nodes are indexed in ID order, so equal tokens sort by node ID.
        points.sort_unstable();

        let mut ranges = RangeTable::empty(rf);
        let mut shortfall = Shortfall::default();
        let zone = |node: u16| numbers[usize::from(node)];
        let handle = |node: u16| nodes[usize::from(node)].handle;
        for (token, row) in walk::lists(&points, &numbers, &zones) {
            let short = zones.shortage(row.iter().copied().map(zone));
            shortfall.short += u32::from(short.replicas > 0);
            shortfall.unspread += u32::from(short.zones > 0);
            let list: List = row.iter().copied().map(handle).collect();
            ranges.push(token, &list);
        }
        let highest = nodes.iter().map(|node| node.handle.index()).max();
        let mut zone_of = vec![None; highest.map_or(0, |highest| highest + 1)];
        for (node, number) in nodes.iter().zip(&numbers) {
            zone_of[node.handle.index()] = u16::try_from(*number).ok();
        }
        let point = |(token, node)| Point {
            token,
            handle: handle(node),
        };
        Ok(Self {
            points: points.into_iter().map(point).collect(),
            ranges,
            overrides: Vec::new(),
            shortfall,
            zones,
            zone_of,
        })
    }

    /// All tokens of eligible nodes, including duplicates, sorted by token and then node ID.
    #[must_use]
    pub fn points(&self) -> &[Point] {
        &self.points
    }

    /// The distinct tokens and their replica sets, owner first, with handovers applied.
    #[must_use]
    pub fn ranges(&self) -> &RangeTable {
        &self.ranges
    }

    /// The replica sets whose order differs from the walk's, sorted by token.
    #[must_use]
    pub fn overrides(&self) -> &[Override] {
        &self.overrides
    }

    /// How many ranges are short of replicas, or spread worse than zones would allow.
    #[must_use]
    pub fn shortfall(&self) -> Shortfall {
        self.shortfall
    }

    /// The replica set of a hash (owner first, never empty), and the replicas and zones that it lacks. A
    /// binary search.
    #[must_use]
    pub fn lookup(&self, hash: u64) -> (&[Handle], Shortage) {
        let list = self.ranges.lookup(hash);
        let zones = list
            .iter()
            .filter_map(|handle| self.zone_of.get(handle.index()).copied().flatten());
        (list, self.zones.shortage(zones.map(usize::from)))
    }

    /// Reorders the replica set of the range that ends at `token`, as a handover does. Passing the walk's
    /// own order removes the override.
    ///
    /// # Errors
    /// [`OverrideError`] if there is no such range or the replicas differ. The table is then unchanged.
    pub fn reorder(&mut self, token: Token, list: &[Handle]) -> Result<(), OverrideError> {
        let Ok(at) = self.ranges.tokens().binary_search(&token) else {
            return Err(OverrideError::NoSuchToken { token });
        };
        let now = self.ranges.list(at);
        if !same_members(now, list) {
            return Err(OverrideError::OtherMembers { token });
        }
        match self
            .overrides
            .binary_search_by_key(&token, |entry| entry.token)
        {
            Ok(place) if self.overrides[place].walked.as_slice() == list => {
                self.overrides.remove(place);
            }
            Ok(place) => self.overrides[place].list = List::from(list),
            Err(_) if now == list => {}
            Err(place) => {
                let (list, walked) = (List::from(list), List::from(now));
                let entry = Override {
                    token,
                    list,
                    walked,
                };
                self.overrides.insert(place, entry);
            }
        }
        self.ranges.set(at, list);
        Ok(())
    }

    /// Copies the previous table's overrides for ranges that still have the same end token and replicas.
    /// Returns the number of overrides dropped.
    pub fn keep_overrides(&mut self, before: &Self) -> usize {
        let mut left = 0;
        for Override { token, list, .. } in &before.overrides {
            left += usize::from(self.reorder(*token, list).is_err());
        }
        left
    }
}

/// Validates the nodes, and returns those with a nonzero weight, sorted by ID.
fn sorted(nodes: &[TokenNode]) -> Result<Vec<&TokenNode>, TokensError> {
    let mut handles: Vec<_> = nodes.iter().map(|node| node.handle).collect();
    distinct(&mut handles)?;
    let mut sorted: Vec<_> = nodes.iter().collect();
    sorted.sort_unstable_by(|a, b| a.node_id.cmp(&b.node_id));
    let twice = sorted
        .windows(2)
        .find(|pair| pair[0].node_id == pair[1].node_id);
    if let Some(pair) = twice {
        let node = pair[0].node_id.clone();
        return Err(TokensError::Twice { node });
    }
    sorted.retain(|node| node.weight.get() > 0);
    if let Some(bare) = sorted.iter().find(|node| node.tokens.is_empty()) {
        let (node, weight) = (bare.node_id.clone(), bare.weight);
        return Err(TokensError::NoTokens { node, weight });
    }
    let found = sorted.iter().map(|node| node.tokens.len() as u64).sum();
    if found > MAX_TOKENS as u64 {
        return Err(TokensError::TooMany { found });
    }
    if sorted.is_empty() {
        return Err(TokensError::NoEligibleNode);
    }
    Ok(sorted)
}

/// Checks that the handles are unique and none is reserved.
pub(crate) fn distinct(handles: &mut [Handle]) -> Result<(), TokensError> {
    handles.sort_unstable();
    let twice = handles.windows(2).find(|pair| pair[0] == pair[1]);
    let last = handles.last().filter(|last| **last == Handle::NONE);
    match twice.map(|pair| pair[0]).or(last.copied()) {
        Some(handle) => Err(TokensError::Handle { handle: handle.0 }),
        None => Ok(()),
    }
}

fn same_members(a: &[Handle], b: &[Handle]) -> bool {
    a.len() == b.len() && bad_handle(b).is_none() && b.iter().all(|handle| a.contains(handle))
}
