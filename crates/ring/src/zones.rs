//! The rule by which `tokens` and `rendezvous` spread a replica set over zones.

use crate::{Zone, slots::MAX_RF};

/// The numbered zones, and how many replicas of one set each may hold.
///
/// Nodes are taken in order of preference, each at most once and at most `ceil(rf / zones)` per zone. If
/// a full pass leaves the replica set short, the cap rises by one and another pass starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Zones {
    pub rf: usize,
    /// Eligible nodes per zone, never 0. Zones are numbered in name order.
    pub sizes: Vec<usize>,
    first_cap: usize,
}

/// How many replicas and zones one replica set lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shortage {
    /// Replicas missing up to rf.
    pub replicas: u8,
    /// Zones missing up to min(rf, zones with an eligible node). This can be nonzero if the per-zone cap
    /// is above 1: with rf 4 and three zones, two zones may provide two replicas each.
    pub zones: u8,
}

impl Shortage {
    /// Whether the replica set lacks nothing.
    #[must_use]
    pub fn is_none(self) -> bool {
        self == Self::default()
    }
}

impl Zones {
    /// Numbers the zones of eligible nodes and gives each node its zone's number, in order.
    pub fn number<'a>(rf: u8, zones: impl Iterator<Item = &'a Zone>) -> (Self, Vec<usize>) {
        let zones: Vec<_> = zones.collect();
        let mut names = zones.clone();
        names.sort_unstable();
        names.dedup();
        let mut sizes = vec![0; names.len()];
        let number = |zone: &&Zone| {
            let number = names.partition_point(|name| name < zone);
            sizes[number] += 1;
            number
        };
        let numbers = zones.iter().map(number).collect();
        let rf = usize::from(rf);
        let first_cap = rf.div_ceil(sizes.len().max(1));
        (
            Self {
                rf,
                sizes,
                first_cap,
            },
            numbers,
        )
    }

    /// Starts at one replica per zone, so that every replica set spans as many zones as it can.
    pub fn one_per_round(self) -> Self {
        Self {
            first_cap: 1,
            ..self
        }
    }

    /// The maximum replicas per zone in the first pass.
    pub fn first_cap(&self) -> usize {
        self.first_cap
    }

    /// The size of every replica set: min(rf, nodes).
    pub fn length(&self) -> usize {
        self.sizes.iter().sum::<usize>().min(self.rf)
    }

    /// Computes a replica set's shortage from the zones of its members.
    pub fn shortage(&self, zones: impl Iterator<Item = usize>) -> Shortage {
        let mut found: smallvec::SmallVec<usize, { MAX_RF as usize }> = zones.collect();
        let replicas = self.rf.saturating_sub(found.len());
        found.sort_unstable();
        found.dedup();
        let best = self.rf.min(self.sizes.len());
        // Both are at most rf, which is at most MAX_RF.
        Shortage {
            replicas: replicas as u8,
            zones: best.saturating_sub(found.len()) as u8,
        }
    }
}
