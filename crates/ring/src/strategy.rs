//! The layout strategies of a running ring.
//!
//! Every running ring routes keys and moves data by slot. Its strategy decides only which nodes
//! hold each slot. Except for [`Strategy::Slots`], the table is a function of the nodes and the
//! seed, evaluated at each slot's last hash.
//!
//! Token and rendezvous rings rank the nodes, then take the best remaining node of each zone, in
//! rank order, in rounds until the replica set is full. The first node is the owner.
//!
//! These functions are part of the published format: their results must never change.

use std::{collections::BTreeMap, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

pub use crate::rendezvous::RendezvousNode as Node;
use crate::{
    Candidate, HashName, List, Member, NodeId, Rendezvous, Slot, SlotChange, SlotTable, Snapshot,
    Token, TokenNode, TokenTable, TokensError, Weight, hash::mix64, jump, place, tokens,
    zones::Zones,
};

/// Tokens of a node of weight 100, unless the ring sets another count.
pub const DEFAULT_TOKENS: u32 = 256;
/// The largest token count for a node of weight 100.
pub const MAX_TOKEN_COUNT: u32 = 16_384;
/// The most tokens in one running ring. They add about 5 MB to a snapshot.
pub const MAX_RING_TOKENS: u64 = 1 << 19;
/// The largest product of slots and nodes in a rendezvous ring, which scores every such pair.
pub(crate) const MAX_RENDEZVOUS_PAIRS: u64 = 1 << 26;

/// The hash applied to node IDs. It is independent of the key hash, because a weak hash would cluster the
/// tokens of similar names.
const NODE_HASH: HashName = HashName::Xxh3_64;

/// How a ring assigns its slots to nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Strategy {
    /// Balances to within one slot and moves as little as possible. Depends on the ring's history.
    #[default]
    Slots,
    /// Walks clockwise over the nodes' tokens.
    Tokens {
        /// Tokens of a node of weight 100.
        count: u32,
    },
    /// Ranks the nodes by a weighted hash of node and slot.
    Rendezvous,
    /// Jump consistent hashing over numbered nodes: one replica, no weights and no zones.
    Jump,
}

/// Why a strategy cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StrategyError {
    /// No strategy has this name.
    #[error("unknown layout {0:?} for a running ring, expected slots, tokens, rendezvous or jump")]
    Unknown(String),
    /// The token count is out of range.
    #[error("invalid token count {0}, expected 1 to {MAX_TOKEN_COUNT}")]
    TokenCount(u32),
    /// The nodes would have this many tokens in total.
    #[error("{0} tokens, at most {MAX_RING_TOKENS} are allowed; lower the token count or weights")]
    TooManyTokens(u64),
    /// Slots times nodes would be this large.
    #[error("slots x nodes is {0}, but a rendezvous ring allows at most {MAX_RENDEZVOUS_PAIRS}")]
    TooManyPairs(u64),
    /// The nodes have no weight or are not distinct.
    #[error(transparent)]
    Nodes(#[from] TokensError),
    /// The slots strategy's assigner rejected the nodes.
    #[error(transparent)]
    Assign(#[from] place::AssignError),
}

impl Strategy {
    /// The name used in flags, JSON and snapshots.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Slots => "slots",
            Self::Tokens { .. } => "tokens",
            Self::Rendezvous => "rendezvous",
            Self::Jump => "jump",
        }
    }

    /// Whether this is the default strategy.
    #[must_use]
    pub fn is_slots(&self) -> bool {
        *self == Self::Slots
    }

    /// How many tokens a node has: proportional to its weight, rounded down, and at least one
    /// unless the weight is 0. Other strategies have none.
    #[must_use]
    pub fn token_count(self, weight: Weight) -> u64 {
        match self {
            Self::Tokens { count } if weight != Weight::ZERO => {
                (u64::from(count) * u64::from(weight.get()) / 100).max(1)
            }
            _ => 0,
        }
    }

    /// Checks the size limits for 2^`bits` slots and nodes of these weights, without allocating.
    ///
    /// # Errors
    /// The limit that is exceeded.
    pub fn check(
        self,
        bits: u8,
        weights: impl Iterator<Item = Weight>,
    ) -> Result<(), StrategyError> {
        match self {
            Self::Tokens { count } if !(1..=MAX_TOKEN_COUNT).contains(&count) => {
                Err(StrategyError::TokenCount(count))
            }
            Self::Tokens { .. } => match weights.map(|weight| self.token_count(weight)).sum() {
                0..=MAX_RING_TOKENS => Ok(()),
                found => Err(StrategyError::TooManyTokens(found)),
            },
            Self::Rendezvous => match (weights.count() as u64) << bits {
                0..=MAX_RENDEZVOUS_PAIRS => Ok(()),
                found => Err(StrategyError::TooManyPairs(found)),
            },
            Self::Slots | Self::Jump => Ok(()),
        }
    }

    /// A node's tokens, sorted. Call [`Strategy::check`] first: the result is cut off at
    /// [`MAX_RING_TOKENS`].
    #[must_use]
    pub fn tokens(self, seed: u64, node: &NodeId, weight: Weight) -> Vec<Token> {
        let count = self.token_count(weight).min(MAX_RING_TOKENS) as u32;
        let token = |index| tokens::token(NODE_HASH, seed, node, index);
        let mut tokens: Vec<Token> = (0..count).map(token).collect();
        tokens.sort_unstable();
        tokens
    }

    /// The table of 2^`bits` slots that a ring of these nodes settles on, owners first. For
    /// [`Strategy::Slots`] it is the table at bootstrap. Only [`Strategy::Jump`] depends on the
    /// order of `nodes`, which numbers its buckets.
    ///
    /// Cost: O((tokens + slots) x log tokens) for tokens, O(slots x nodes) for rendezvous.
    ///
    /// # Errors
    /// A limit of [`Strategy::check`], or unusable nodes.
    ///
    /// # Panics
    /// As [`SlotTable::empty`].
    pub fn table(
        self,
        seed: u64,
        bits: u8,
        rf: u8,
        nodes: &[Node],
    ) -> Result<SlotTable, StrategyError> {
        self.check(bits, nodes.iter().map(|node| node.weight))?;
        let fill = |replicas: &dyn Fn(u64) -> List| {
            let mut table = SlotTable::empty(bits, rf);
            for slot in table.slots() {
                table.set(slot, &replicas(slot.range(bits).end.0));
            }
            table
        };
        Ok(match self {
            Self::Slots => {
                let candidates = nodes.iter().map(|node| Candidate {
                    handle: node.handle,
                    zone: node.zone.clone(),
                    weight: node.weight,
                });
                place::assign(
                    &SlotTable::empty(bits, rf),
                    &candidates.collect::<Vec<_>>(),
                    &place::Rules::default(),
                )?
                .table
            }
            Self::Tokens { .. } => {
                let nodes = nodes.iter().map(|node| TokenNode {
                    node_id: node.node_id.clone(),
                    handle: node.handle,
                    zone: node.zone.clone(),
                    weight: node.weight,
                    tokens: self.tokens(seed, &node.node_id, node.weight),
                });
                let ring = TokenTable::walk(rf, &nodes.collect::<Vec<_>>(), Zones::one_per_round)?;
                fill(&|hash| List::from(ring.ranges().lookup(hash)))
            }
            Self::Rendezvous => {
                let ranking = Rendezvous::new(NODE_HASH, seed, rf, nodes)?.one_per_round();
                fill(&|hash| ranking.choose_hash(hash).list)
            }
            Self::Jump if nodes.is_empty() => return Err(TokensError::NoEligibleNode.into()),
            // Each slot is placed by its last hash value. Those values differ only in their top bits, too few
            // for jump hashing, so mix them first.
            Self::Jump => fill(&|hash| {
                let bucket = jump::bucket(mix64(hash ^ seed), nodes.len() as u32);
                bucket
                    .map(|bucket| nodes[bucket as usize].handle)
                    .into_iter()
                    .collect()
            }),
        })
    }
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tokens { count } => write!(f, "tokens ({count} at weight 100)"),
            other => f.write_str(other.name()),
        }
    }
}

/// Parses a [name](Strategy::name). `tokens` gets [`DEFAULT_TOKENS`].
impl FromStr for Strategy {
    type Err = StrategyError;

    fn from_str(name: &str) -> Result<Self, StrategyError> {
        let count = DEFAULT_TOKENS;
        [
            Self::Slots,
            Self::Tokens { count },
            Self::Rendezvous,
            Self::Jump,
        ]
        .into_iter()
        .find(|strategy| strategy.name() == name)
        .ok_or_else(|| StrategyError::Unknown(name.to_owned()))
    }
}

impl From<&Member> for Node {
    fn from(member: &Member) -> Self {
        Self {
            node_id: member.node_id.clone(),
            handle: member.handle,
            zone: member.zone.clone(),
            weight: member.weight,
        }
    }
}

/// The parts of a published snapshot that are not needed to find a key's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Placement {
    /// The ring's strategy.
    pub strategy: Strategy,
    /// Token rings: each member's tokens, sorted. Members without tokens are absent.
    pub tokens: BTreeMap<NodeId, Vec<Token>>,
    /// Jump rings: each member's bucket, from 0. A joining node has none yet.
    pub buckets: BTreeMap<NodeId, u32>,
    /// The members' service addresses.
    pub services: crate::Services,
    /// How many slots in the transition's target have already moved. An external ring keeps them there
    /// during a large change, so that the target need not be sent again after each move.
    pub finished_slots: usize,
    /// External rings: for each member, the generation and counter of the fence that last switched slots to it.
    pub received: BTreeMap<NodeId, (crate::Generation, u64)>,
}

impl Placement {
    /// The entries of `snapshot`'s target that have yet to take effect. O(target).
    pub fn waiting<'a>(
        &self,
        snapshot: &'a Snapshot,
    ) -> impl Iterator<Item = &'a SlotChange> + use<'a> {
        let target = snapshot
            .transition
            .iter()
            .flat_map(|running| &running.target);
        let current = |change: &SlotChange| snapshot.layout.slots.list(change.slot);
        let moves_data = move |change: &SlotChange| {
            let old = current(change);
            old.len() != change.to.len() || !old.iter().all(|member| change.to.contains(member))
        };
        let has_finished = self.finished_slots > 0;
        // Owners move only after all data has. Until then, a finished slot may have any of its replicas as owner.
        let moves_owners = has_finished && !target.clone().any(moves_data);
        target.filter(move |change| {
            !has_finished
                || moves_data(change)
                || (moves_owners && current(change).first() != change.to.first())
        })
    }

    /// The token at which the walk for `slot` starts, and its node. O(members x log tokens).
    #[must_use]
    pub fn token_of(&self, slot: Slot, bits: u8) -> Option<(Token, &NodeId)> {
        let start = slot.range(bits).end;
        let nearest = self.tokens.iter().filter_map(|(node, tokens)| {
            let next = tokens.get(tokens.partition_point(|token| *token < start));
            Some((*next.or(tokens.first())?, node))
        });
        nearest.min_by_key(|(token, _)| token.0.wrapping_sub(start.0))
    }
}
