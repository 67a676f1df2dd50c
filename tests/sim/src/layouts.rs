//! Which layouts a seed exercises.

use annulus_ring::Strategy;

use crate::layout::TOKENS;

/// A simulated ring's first layout and its conversions. The default stays a durable slots ring.
#[derive(Clone, Copy, Debug, Default)]
pub struct Layouts {
    /// The layout at bootstrap.
    pub initial: Strategy,
    /// Whether the operator converts the ring.
    pub converts: bool,
    /// Whether the ring starts with two nodes per zone. A conversion then replaces all replicas
    /// of some slots, which takes a chain of transitions.
    pub chains: bool,
    /// Whether the operator changes the ring's hash and seed.
    pub repartitions: bool,
    /// Whether the ring is durable with one replica.
    pub single: bool,
}

/// The first seed whose ring is repartitioned.
pub const REPARTITION_SEEDS: u64 = 1_000_000_000_000;
/// The first seed whose ring is durable with one replica. Every other one is also repartitioned.
pub const SINGLE_REPLICA_SEEDS: u64 = 2 * REPARTITION_SEEDS;

impl Layouts {
    /// Below [`REPARTITION_SEEDS`], any five consecutive seeds cover every layout.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        if seed >= REPARTITION_SEEDS {
            let single = seed >= SINGLE_REPLICA_SEEDS;
            return Self {
                initial: [Strategy::Slots, Strategy::Slots, TOKENS][(seed % 3) as usize],
                repartitions: !single || seed % 2 == 1,
                single,
                ..Self::default()
            };
        }
        let (initial, chains) = match seed % 5 {
            1 => return Self::default(),
            2 => (TOKENS, seed % 2 == 1),
            3 => (Strategy::Rendezvous, seed.is_multiple_of(2)),
            4 => (Strategy::Jump, false),
            _ => (Strategy::Slots, true),
        };
        Self {
            initial,
            converts: true,
            chains,
            ..Self::default()
        }
    }

    /// Whether the ring is a cache with one replica, as jump requires.
    #[must_use]
    pub fn is_cache(self) -> bool {
        self.initial == Strategy::Jump
    }

    /// Draws whether the next change is a conversion, and to which layout.
    pub fn conversion(self, random: &mut fastrand::Rng) -> Option<Strategy> {
        if !self.converts || random.bool() {
            return None;
        }
        Some(match random.u8(..if self.is_cache() { 5 } else { 3 }) {
            0 => Strategy::Slots,
            1 => Strategy::Tokens {
                count: 1 << random.u8(..=8),
            },
            2 => Strategy::Rendezvous,
            _ => Strategy::Jump,
        })
    }
}
