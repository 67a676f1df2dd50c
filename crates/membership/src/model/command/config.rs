//! The settings with which a ring is created.

use annulus_ring::{HashName, Replication, RingKind, Strategy};
use serde::{Deserialize, Serialize};

use crate::model::Liveness;

/// A ring's settings. The kind, mode, behavior in isolation and safety window never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingConfig {
    /// The ring has 2^`slot_bits` slots.
    pub slot_bits: u8,
    /// The hash function for keys.
    pub hash: HashName,
    /// The seed of the hash function.
    pub seed: u64,
    /// The replication factor and the write and read quorums.
    pub replication: Replication,
    /// How long the old replica sets keep receiving writes after the switch, in ms of ring time. A longer
    /// soak allows an instant rollback for longer, at the cost of writing to both sets.
    pub soak_ms: u64,
    /// How long an outgoing replica retains its data after a transition ends, in ms of ring time.
    pub grace_ms: u64,
    /// Whether the ring holds durable data or a cache. Read this, `exclusive` and `external` through [`Self::mode`].
    #[serde(default, skip_serializing_if = "RingKind::is_durable")]
    pub kind: RingKind,
    /// For cache rings: how long incoming replicas are filled before the switch. A longer warm-up means
    /// fewer misses afterward, but a longer transition.
    #[serde(default, skip_serializing_if = "WarmUp::is_none")]
    pub warm_up: WarmUp,
    /// For cache rings: whether a node keeps serving while it cannot reach the control plane. `false`
    /// gives up those hits so that the node never serves an entry that was invalidated elsewhere.
    #[serde(default = "yes", skip_serializing_if = "is_yes")]
    pub serve_when_isolated: bool,
    /// For durable and exclusive rings: how long a member keeps serving without the control plane, in ms, within
    /// [`crate::SAFETY_WINDOW_MS`]. `None` means indefinitely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub safety_window_ms: Option<u64>,
    /// How slots are assigned to nodes.
    #[serde(default, skip_serializing_if = "Strategy::is_slots")]
    pub strategy: Strategy,
    /// Failure-detection times.
    #[serde(default, skip_serializing_if = "Liveness::is_default")]
    pub liveness: Liveness,
    /// See [`annulus_ring::Layout::hash_tags`]. Never changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hash_tags: bool,
    /// For cache rings: whether at most one service serves a slot at a time, and moves lose nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exclusive: bool,
    /// For durable rings: whether the members run no agent, and a mover performs their moves. Never changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
}

fn yes() -> bool {
    true
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_yes(value: &bool) -> bool {
    *value
}

impl Default for RingConfig {
    fn default() -> Self {
        Self {
            slot_bits: 14,
            hash: HashName::Xxh3_64,
            seed: 0,
            replication: Replication { rf: 3, w: 2, r: 2 },
            soak_ms: 10 * 60 * 1000,
            grace_ms: 24 * 60 * 60 * 1000,
            kind: RingKind::Durable,
            warm_up: WarmUp::None,
            serve_when_isolated: true,
            safety_window_ms: None,
            strategy: Strategy::Slots,
            liveness: Liveness::default(),
            hash_tags: false,
            exclusive: false,
            external: false,
        }
    }
}

/// How long a cache ring's incoming replicas are filled before the switch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WarmUp {
    /// No warm-up: incoming replicas start cold, and their misses reach the backing store.
    #[default]
    None,
    /// Copy entries until all are copied or a time limit expires.
    Time {
        /// The time limit, in ms of ring time.
        time_ms: u64,
    },
    /// Copy entries until every incoming replica reaches a hit ratio, or a time limit expires.
    HitRatio {
        /// The required hits per 1,000 lookups, from 1 to 1,000.
        hit_ratio_permille: u16,
        /// The time limit, in ms of ring time.
        limit_ms: u64,
    },
}

impl WarmUp {
    /// Whether there is no warm-up.
    #[must_use]
    pub fn is_none(&self) -> bool {
        *self == Self::None
    }

    /// The time limit, in ms of ring time.
    #[must_use]
    pub fn limit_ms(self) -> u64 {
        match self {
            Self::None => 0,
            Self::Time { time_ms } => time_ms,
            Self::HitRatio { limit_ms, .. } => limit_ms,
        }
    }

    /// The hits per 1,000 lookups that end the warm-up early, if configured.
    #[must_use]
    pub fn hit_ratio_permille(self) -> Option<u16> {
        match self {
            Self::None | Self::Time { .. } => None,
            Self::HitRatio {
                hit_ratio_permille, ..
            } => Some(hit_ratio_permille),
        }
    }
}
