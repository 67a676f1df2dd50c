//! Which layouts a seed exercises.

use annulus_ring::Strategy;

use crate::layout::TOKENS;

/// A simulated ring's initial layout and the kinds of reconfiguration that the operator may request. The
/// default is a durable ring that keeps the slots layout.
#[derive(Clone, Copy, Debug, Default)]
pub struct Layouts {
    /// The layout at bootstrap.
    pub initial: Strategy,
    /// Whether the operator changes the ring's layout.
    pub converts: bool,
    /// Whether the ring starts with two nodes per zone. A conversion then replaces all replicas
    /// of some slots, which takes a chain of transitions.
    pub chains: bool,
    /// Whether the operator changes the ring's hash and seed.
    pub repartitions: bool,
    /// Whether the ring is durable with one replica.
    pub single: bool,
    /// Whether the operator doubles the slots.
    pub doubles: bool,
    /// Whether the operator changes the replication factor.
    pub replicates: bool,
    /// Whether the ring is a cache, whatever its layout.
    pub caches: bool,
    /// Whether that cache's warm-up has a limit above 0.
    pub warms_up: bool,
    /// Whether it has no warm-up at all, so that the leader aborts its planned moves.
    pub warm_up_is_off: bool,
    /// Whether the ring has hash tags, and clients that run transactions.
    pub has_tags: bool,
    /// Whether the ring, if it is durable, has a safety window.
    pub has_window: bool,
    /// Its rf and w, if it has several replicas.
    pub cache_quorum: Option<(u32, u32)>,
}

impl Layouts {
    /// Chooses a seed's ring. Any eight consecutive seeds cover every layout, a repartition, a ring with one
    /// replica and a doubling of the slots.
    #[must_use]
    pub fn of_sweep(seed: u64) -> Self {
        let (lap, kind) = (seed / 8, seed % 8);
        let ring = match kind {
            0..5 => Self::of(lap * 5 + kind),
            _ => Self {
                initial: [Strategy::Slots, Strategy::Slots, TOKENS][(lap % 3) as usize],
                repartitions: kind != 6 || lap % 2 == 1,
                single: kind == 6,
                ..Self::default()
            },
        };
        Self {
            doubles: seed.is_multiple_of(5),
            replicates: matches!(kind, 1 | 7),
            has_window: seed % 13 < 4 && !ring.is_cache(),
            ..ring
        }
    }

    /// Chooses a seed's ring, whose hash, slot count and replication factor stay fixed. Any five consecutive
    /// seeds cover every layout.
    #[must_use]
    pub fn of(seed: u64) -> Self {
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

    /// Whether the ring is a cache, as jump requires.
    #[must_use]
    pub fn is_cache(self) -> bool {
        self.caches || self.initial == Strategy::Jump
    }

    /// Randomly decides whether the next ring change is a layout change, and returns the new layout if so.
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
