//! Layouts, which map keys to nodes: those of Annulus and common alternatives.
//!
//! ```text
//!   layout + nodes [+ previous map] ---> Map ---> list(key)
//! ```
//!
//! `slots` and `redis-slots` update the previous map incrementally. The other offline layouts depend only
//! on the nodes.

use std::{fmt, num::NonZeroU32};

use annulus_ring::{
    Candidate, Handle, Ketama, List, Rendezvous, Slot, SlotTable, Strategy,
    hash::{SLOTS_OF_CRC16, crc16_hash_tag_slot},
    jump, place, slots, tokens,
};

use crate::{
    InputError,
    cluster::{Node, Nodes},
    error::setting,
    hash::Hash,
};

mod adapters;
mod live;

pub use adapters::Ring;
pub use live::LiveRing;

/// The maximum number of modulo buckets, after expanding weights into repeated buckets.
const MAX_BUCKETS: u64 = 1 << 22;
const REDIS_SLOTS: usize = SLOTS_OF_CRC16 as usize;

/// An algorithm that maps keys to nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// The default layout of Annulus: the assigner distributes 2^`bits` equal slots over the nodes.
    Slots {
        /// The base-2 logarithm of the slot count.
        bits: u8,
    },
    /// Classic consistent hashing with virtual nodes (tokens).
    Tokens {
        /// Tokens per unit of weight.
        per_weight: u32,
    },
    /// Rendezvous (highest random weight) hashing, which scores every node for each key.
    Rendezvous,
    /// Jump consistent hashing over numbered buckets.
    Jump,
    /// The ketama ring used by memcached clients.
    Ketama,
    /// Hash modulo the number of nodes.
    Modulo,
    /// Redis Cluster's 16,384 slots, selected by CRC-16.
    RedisSlots,
    /// The placement of a running Annulus ring, in which `strategy` assigns 2^`bits` slots to nodes.
    Live {
        /// How slots are assigned.
        strategy: Strategy,
        /// The base-2 logarithm of the slot count.
        bits: u8,
    },
}

/// The layout, hash and replication factor of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The algorithm that maps keys to nodes.
    pub layout: Layout,
    /// The hash for keys and tokens. The ketama and Redis layouts use their own instead.
    pub hash: Hash,
    /// The hash seed.
    pub seed: u64,
    /// The replication factor.
    pub rf: u8,
}

impl Layout {
    /// The layout names that `--layout` accepts.
    pub const NAMES: [&str; 7] = [
        "slots",
        "tokens",
        "rendezvous",
        "jump",
        "ketama",
        "modulo",
        "redis-slots",
    ];

    /// Parses a layout name. `bits` and `tokens` apply only to layouts that use them.
    ///
    /// # Errors
    /// [`InputError::Setting`] if the name is unknown or a number is out of range.
    pub fn parse(name: &str, bits: u8, tokens: u32) -> Result<Self, InputError> {
        if !slots::SLOT_BITS.contains(&bits) {
            return Err(setting("--slot-bits", bits, "1 to 20"));
        }
        if tokens == 0 {
            return Err(setting("--tokens", tokens, "at least 1"));
        }
        Ok(match name {
            "slots" => Self::Slots { bits },
            "tokens" => Self::Tokens { per_weight: tokens },
            "rendezvous" => Self::Rendezvous,
            "jump" => Self::Jump,
            "ketama" => Self::Ketama,
            "modulo" => Self::Modulo,
            "redis-slots" => Self::RedisSlots,
            _ => {
                let names = Self::NAMES.join(", ");
                return Err(setting("--layout", format!("{name:?}"), names));
            }
        })
    }

    /// Reads the layout of a running ring; `tokens` is the count for a node of weight 100.
    ///
    /// # Errors
    /// [`InputError::Setting`] for what a running ring does not support.
    pub(crate) fn parse_live(
        name: &str,
        bits: u8,
        tokens: Option<u32>,
    ) -> Result<Self, InputError> {
        if !slots::SLOT_BITS.contains(&bits) {
            return Err(setting("--slot-bits", bits, "1 to 20"));
        }
        let strategy = live::strategy(name, tokens)?;
        Ok(Self::Live { strategy, bits })
    }

    /// Whether the layout supports multiple replicas, spread across zones.
    #[must_use]
    pub fn replicates(self) -> bool {
        match self {
            Self::Live { strategy, .. } => strategy != Strategy::Jump,
            Self::Slots { .. } | Self::Tokens { .. } | Self::Rendezvous => true,
            Self::Jump | Self::Ketama | Self::Modulo | Self::RedisSlots => false,
        }
    }

    /// Whether nodes may differ in weight.
    #[must_use]
    pub fn weighs(self) -> bool {
        match self {
            Self::Live { strategy, .. } => strategy != Strategy::Jump,
            _ => self != Self::Jump,
        }
    }

    /// Returns the layout's name, without its parameters.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Slots { .. } => "slots",
            Self::Tokens { .. } => "tokens",
            Self::Rendezvous => "rendezvous",
            Self::Jump => "jump",
            Self::Ketama => "ketama",
            Self::Modulo => "modulo",
            Self::RedisSlots => "redis-slots",
            Self::Live { strategy, .. } => strategy.name(),
        }
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Slots { bits } => format!("slots 2^{bits} (ours)"),
            Self::Tokens { per_weight: 1 } => "ring, 1 token".to_owned(),
            Self::Tokens { per_weight } => format!("ring, {per_weight} tokens"),
            Self::RedisSlots => "redis 16,384 slots".to_owned(),
            Self::Live { strategy, bits } => format!("live {strategy}, 2^{bits} slots"),
            layout => layout.name().to_owned(),
        };
        f.pad(&text)
    }
}

/// An immutable mapping from keys to nodes, built by applying a layout to a node set.
#[derive(Debug)]
pub enum Map {
    /// See [`Layout::Slots`].
    Slots {
        /// The key hash.
        hash: Hash,
        /// The hash seed.
        seed: u64,
        /// The replica set of each slot.
        table: SlotTable,
    },
    /// See [`Layout::Tokens`].
    Ring(Ring),
    /// See [`Layout::Rendezvous`].
    Rendezvous(Rendezvous),
    /// See [`Layout::Ketama`].
    Ketama(Ketama),
    /// Numbered buckets, for [`Layout::Jump`] and [`Layout::Modulo`].
    Numbered {
        /// The key hash.
        hash: Hash,
        /// The hash seed.
        seed: u64,
        /// True for jump hashing, false for modulo.
        jump: bool,
        /// Each bucket's node, in join order. For modulo, nodes repeat in proportion to their weight.
        handles: Vec<Handle>,
    },
    /// See [`Layout::RedisSlots`].
    Redis(Vec<Handle>),
    /// See [`Layout::Live`].
    Live(LiveRing),
}

impl Map {
    /// Builds a map. Incremental layouts start from `previous`.
    ///
    /// # Errors
    /// [`InputError::Layout`] if the layout does not support the nodes or settings.
    pub fn build(
        settings: Settings,
        nodes: &Nodes,
        previous: Option<&Self>,
    ) -> Result<Self, InputError> {
        let Settings {
            layout,
            hash,
            seed,
            rf,
        } = settings;
        let refused = |problem: String| InputError::Layout {
            layout: layout.name().to_owned(),
            problem,
        };
        if !(1..=slots::MAX_RF).contains(&rf) {
            return Err(setting("--rf", rf, "1 to 7"));
        }
        if rf > 1 && !layout.replicates() {
            return Err(refused(format!(
                "supports only rf 1, found rf {rf}; use --rf 1"
            )));
        }
        if nodes.iter().all(|node| node.weight.get() == 0) {
            return Err(refused(
                "every weight is 0, so no node can own a key".to_owned(),
            ));
        }
        if !layout.weighs() && nodes.iter().any(|node| node.weight != nodes[0].weight) {
            return Err(refused(
                "does not support weights; give every node the same weight".into(),
            ));
        }
        Ok(match layout {
            Layout::Live { strategy, bits } => {
                let previous = match previous {
                    Some(Self::Live(ring)) => Some(ring),
                    _ => None,
                };
                let ring = LiveRing::new(strategy, bits, settings, nodes, previous);
                Self::Live(ring.map_err(refused)?)
            }
            Layout::Slots { bits } => {
                let current = match previous {
                    Some(Self::Slots { table, .. }) if (table.bits(), table.rf()) == (bits, rf) => {
                        table.clone()
                    }
                    _ => SlotTable::empty(bits, rf),
                };
                let table = assign(&current, nodes).map_err(|error| refused(error.to_string()))?;
                Self::Slots { hash, seed, table }
            }
            Layout::Tokens { per_weight } => {
                let points: u64 = nodes
                    .iter()
                    .map(|node| u64::from(node.weight.get()) * u64::from(per_weight))
                    .sum();
                // Check the limit before generating tokens, which could otherwise exhaust memory.
                if points > tokens::MAX_TOKENS as u64 {
                    return Err(refused(format!(
                        "{points} tokens, at most {} are allowed; lower --tokens or the weights",
                        tokens::MAX_TOKENS
                    )));
                }
                let per_weight = NonZeroU32::new(per_weight)
                    .ok_or_else(|| setting("--tokens", per_weight, "at least 1"))?;
                let ring = Ring::new(nodes, per_weight, hash, seed, rf);
                Self::Ring(ring.map_err(|error| refused(error.to_string()))?)
            }
            Layout::Rendezvous => {
                let Hash::Named(name) = hash else {
                    return Err(refused(format!("does not support the hash {hash}")));
                };
                let rendezvous = Rendezvous::new(name, seed, rf, &adapters::ring_nodes(nodes));
                Self::Rendezvous(rendezvous.map_err(|error| refused(error.to_string()))?)
            }
            Layout::Ketama => {
                let ketama = adapters::ketama(nodes);
                Self::Ketama(ketama.map_err(|error| refused(error.to_string()))?)
            }
            Layout::Jump => {
                let handles = nodes.iter().map(|node| node.handle).collect();
                Self::Numbered {
                    hash,
                    seed,
                    jump: true,
                    handles,
                }
            }
            Layout::Modulo => {
                let unit = nodes
                    .iter()
                    .fold(0, |unit, node| gcd(unit, node.weight.get()));
                let count: u64 = nodes
                    .iter()
                    .map(|node| u64::from(node.weight.get() / unit))
                    .sum();
                if count > MAX_BUCKETS {
                    return Err(refused(
                        "the weights cannot be reduced to small whole numbers".into(),
                    ));
                }
                let handles = nodes
                    .iter()
                    .flat_map(|node| {
                        std::iter::repeat_n(node.handle, (node.weight.get() / unit) as usize)
                    })
                    .collect();
                Self::Numbered {
                    hash,
                    seed,
                    jump: false,
                    handles,
                }
            }
            Layout::RedisSlots => {
                let current = match previous {
                    Some(Self::Redis(table)) => Some(table),
                    _ => None,
                };
                Self::Redis(rebalance(current, nodes))
            }
        })
    }

    /// Writes the replicas of `key` into `list`, owner first; never empty.
    #[inline]
    pub fn list(&self, key: &[u8], list: &mut List) {
        list.clear();
        match self {
            Self::Slots { hash, seed, table } => {
                let slot = Slot::of(hash.hash(*seed, key), table.bits());
                list.extend(table.list(slot));
            }
            Self::Live(ring) => list.extend(ring.list(key)),
            Self::Ring(ring) => list.extend(ring.list(key)),
            Self::Rendezvous(rendezvous) => *list = rendezvous.choose(key).list,
            Self::Ketama(ketama) => list.push(ketama.owner(key)),
            Self::Numbered {
                hash,
                seed,
                jump,
                handles,
            } => {
                let hash = hash.hash(*seed, key);
                let at = if *jump {
                    jump::bucket(hash, handles.len() as u32).unwrap_or(0) as usize
                } else {
                    (hash % handles.len() as u64) as usize
                };
                list.push(handles[at]);
            }
            Self::Redis(table) => {
                list.push(table[usize::from(crc16_hash_tag_slot(key))]);
            }
        }
    }

    /// Estimates the size of a client's routing state, without encoding it: bit-packed handles, 8 bytes
    /// per token and 48 bytes per node.
    #[must_use]
    pub fn snapshot_bytes(&self, nodes: &Nodes) -> u64 {
        let width = handle_bits(nodes);
        let table_bytes = |table: &SlotTable| {
            (table.slot_count() as u64 * u64::from(table.rf()) * width).div_ceil(8)
        };
        let carried = match self {
            Self::Slots { table, .. } => table_bytes(table),
            Self::Live(ring) => table_bytes(&ring.table) + 8 * ring.token_count(nodes),
            Self::Ring(ring) => ring.token_count() as u64 * 8,
            Self::Redis(table) => (table.len() as u64 * width).div_ceil(8),
            Self::Rendezvous(_) | Self::Ketama(_) | Self::Numbered { .. } => 0,
        };
        carried + NODE_BYTES * nodes.len() as u64
    }

    /// Estimates the size of the update from `before` to this map: the changed slots with their replica
    /// sets, the tokens of new nodes, and one entry per changed node.
    #[must_use]
    pub(crate) fn delta_bytes(&self, before: &Self, nodes: (&Nodes, &Nodes)) -> u64 {
        let changed = changed(nodes.0, nodes.1);
        let width = handle_bits(nodes.1);
        let table_bytes = |old: &SlotTable, new: &SlotTable| {
            let slots = annulus_ring::placement::diff(old, new).len() as u64;
            // A changed slot is encoded as its distance from the previous one, in one or two bytes.
            slots * 2 + (slots * u64::from(new.rf()) * width).div_ceil(8)
        };
        let carried = match (before, self) {
            (Self::Slots { table: old, .. }, Self::Slots { table: new, .. }) => {
                table_bytes(old, new)
            }
            (Self::Live(old), Self::Live(new)) => {
                let resent = nodes.1.iter().filter(|node| !nodes.0.contains(node));
                table_bytes(&old.table, &new.table) + 8 * new.token_count(resent)
            }
            (Self::Redis(old), Self::Redis(new)) => {
                let slots = old.iter().zip(new).filter(|(old, new)| old != new).count() as u64;
                slots * 2 + (slots * width).div_ceil(8)
            }
            (Self::Ring(old), Self::Ring(new)) => {
                8 * (new.token_count() as u64).saturating_sub(old.token_count() as u64)
            }
            _ => 0,
        };
        carried + NODE_BYTES * changed
    }
}

/// The approximate size of a node's name, zone, weight, address and state in a snapshot.
const NODE_BYTES: u64 = 48;

fn handle_bits(nodes: &Nodes) -> u64 {
    let highest = nodes.iter().map(|node| node.handle.0).max().unwrap_or(0);
    u64::from(16 - (highest + 1).leading_zeros()).max(1)
}

fn changed(before: &Nodes, after: &Nodes) -> u64 {
    let missing = |from: &Nodes, other: &Nodes| {
        from.iter().filter(|node| !other.contains(node)).count() as u64
    };
    missing(before, after).max(missing(after, before))
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// Runs the control plane's assigner, then applies the handovers of primary rebalancing.
fn assign(current: &SlotTable, nodes: &Nodes) -> Result<SlotTable, place::AssignError> {
    let candidates: Vec<Candidate> = nodes
        .iter()
        .map(|node| Candidate {
            handle: node.handle,
            zone: node.zone.clone(),
            weight: node.weight,
        })
        .collect();
    let mut table = place::assign(current, &candidates, &place::Rules::default())?.table;
    for (slot, successor) in place::even_owners(&table, &candidates, &[]) {
        let mut list = List::from(table.list(slot));
        list.retain(|handle| *handle != successor);
        list.insert(0, successor);
        table.set(slot, &list);
    }
    Ok(table)
}

/// Assigns slots as Redis Cluster does: contiguously at first (`redis-cli --cluster create`). Later,
/// nodes above their share give their first slots to nodes below it (`--cluster rebalance`).
fn rebalance(current: Option<&Vec<Handle>>, nodes: &[Node]) -> Vec<Handle> {
    let shares = quotas(nodes, REDIS_SLOTS);
    let Some(current) = current else {
        let parts = nodes.iter().zip(&shares);
        return parts
            .flat_map(|(node, share)| std::iter::repeat_n(node.handle, *share))
            .collect();
    };
    let place = |handle: Handle| nodes.iter().position(|node| node.handle == handle);
    let mut held = vec![0; nodes.len()];
    let places: Vec<Option<usize>> = current.iter().map(|handle| place(*handle)).collect();
    for at in places.iter().flatten() {
        held[*at] += 1;
    }
    let mut table = current.clone();
    let mut recipient = 0;
    for (slot, at) in places.into_iter().enumerate() {
        if at.is_some_and(|at| held[at] <= shares[at]) {
            continue;
        }
        while held[recipient] >= shares[recipient] {
            recipient += 1;
        }
        if let Some(at) = at {
            held[at] -= 1;
        }
        held[recipient] += 1;
        table[slot] = nodes[recipient].handle;
    }
    table
}

/// Divides `slots` among the nodes by weight, using the largest remainder method.
fn quotas(nodes: &[Node], slots: usize) -> Vec<usize> {
    let total: u64 = nodes.iter().map(|node| u64::from(node.weight.get())).sum();
    let part = |node: &Node| u64::from(node.weight.get()) * slots as u64;
    let mut shares: Vec<usize> = nodes
        .iter()
        .map(|node| (part(node) / total) as usize)
        .collect();
    let mut order: Vec<usize> = (0..nodes.len()).collect();
    order.sort_by_key(|at| (std::cmp::Reverse(part(&nodes[*at]) % total), *at));
    let missing = slots - shares.iter().sum::<usize>();
    for at in order.into_iter().take(missing) {
        shares[at] += 1;
    }
    shares
}
