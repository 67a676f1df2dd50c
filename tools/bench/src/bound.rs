//! Lower bounds on data movement, computed from integer quotas independently of the assigner.
//!
//! A node's share is its zone's share times its fraction of the zone's weight. A zone's share follows its
//! weight, capped at one replica per slot (rf is at most the zone count here). A table is balanced when
//! every node holds its share, rounded down or up. To get there, each node must copy at least as many
//! slots as it lacks.

/// A node as (handle, zone, weight).
pub type Spec = (u16, u8, u32);

/// A node's exact, possibly fractional, share of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The share, rounded down.
    pub whole: u64,
    /// Whether the share has a fractional part.
    pub fraction: bool,
    numerator: u128,
    denominator: u128,
}

impl Share {
    fn new(numerator: u128, denominator: u128) -> Self {
        Self {
            whole: (numerator / denominator) as u64,
            fraction: !numerator.is_multiple_of(denominator),
            numerator,
            denominator,
        }
    }

    /// The share as a number, for printing and ratios.
    pub fn value(self) -> f64 {
        self.numerator as f64 / self.denominator as f64
    }
}

/// Share of replicas per node, in the order of `specs`.
///
/// # Panics
/// If there are fewer zones than `rf`, because a zone would then hold several replicas of a slot.
pub fn replicas(specs: &[Spec], slots: u64, rf: u64) -> Vec<Share> {
    let zones = specs
        .iter()
        .map(|spec| usize::from(spec.1) + 1)
        .max()
        .unwrap_or(0);
    let mut weight = vec![0_u128; zones];
    for spec in specs {
        weight[usize::from(spec.1)] += u128::from(spec.2);
    }
    assert!(
        weight.iter().filter(|weight| **weight > 0).count() as u64 >= rf,
        "this bound is for rf up to the number of zones"
    );
    // Cap each zone's share at one replica per slot, and redistribute the excess.
    let mut full = vec![false; zones];
    let (total, of) = loop {
        let rest = u128::from(slots)
            * (u128::from(rf) - full.iter().filter(|full| **full).count() as u128);
        let open: u128 = (0..zones)
            .filter(|zone| !full[*zone])
            .map(|zone| weight[zone])
            .sum();
        let above = |zone: &usize| !full[*zone] && weight[*zone] * rest > u128::from(slots) * open;
        let above: Vec<_> = (0..zones).filter(above).collect();
        if above.is_empty() {
            break (rest, open);
        }
        above.into_iter().for_each(|zone| full[zone] = true);
    };
    let share = |spec: &Spec| {
        let (zone, own) = (usize::from(spec.1), u128::from(spec.2));
        if full[zone] {
            Share::new(u128::from(slots) * own, weight[zone])
        } else {
            Share::new(total * own, of.max(1))
        }
    };
    specs.iter().map(share).collect()
}

/// Returns each node's share of owned slots: by weight, but capped at the replicas that it holds.
pub fn owners(specs: &[Spec], slots: u64, held: &[u64]) -> Vec<Share> {
    let mut full = vec![false; specs.len()];
    let (rest, open) = loop {
        let given: u128 = (0..specs.len())
            .filter(|at| full[*at])
            .map(|at| u128::from(held[at]))
            .sum();
        let rest = u128::from(slots) - given;
        let open: u128 = (0..specs.len())
            .filter(|at| !full[*at])
            .map(|at| u128::from(specs[at].2))
            .sum();
        let above = |at: &usize| {
            !full[*at] && u128::from(specs[*at].2) * rest > u128::from(held[*at]) * open
        };
        let above: Vec<_> = (0..specs.len()).filter(above).collect();
        if above.is_empty() {
            break (rest, open);
        }
        above.into_iter().for_each(|at| full[at] = true);
    };
    let share = |at: usize| {
        if full[at] {
            Share::new(held[at].into(), 1)
        } else {
            Share::new(rest * u128::from(specs[at].2), open.max(1))
        }
    };
    (0..specs.len()).map(share).collect()
}

/// Returns the minimum number of slots that nodes must gain so that each holds its share, rounded down or
/// up, and the counts sum to `total`. `held` gives the current counts.
pub fn least_gain(shares: &[Share], held: &[u64], total: u64) -> u64 {
    let floor: u64 = shares.iter().map(|share| share.whole).sum();
    let lacking: u64 = shares
        .iter()
        .zip(held)
        .map(|(share, held)| share.whole.saturating_sub(*held))
        .sum();
    let free = shares
        .iter()
        .zip(held)
        .filter(|(share, held)| share.fraction && **held > share.whole)
        .count() as u64;
    lacking + (total - floor).saturating_sub(free)
}

/// The cost of primary rebalancing in one zone, as a function of how many shares are rounded up.
#[derive(Default)]
struct ZoneOwners {
    /// The total distance between the nodes' owned slots and their rounded-down shares.
    apart: u64,
    /// How many nodes get one slot closer to their share if it is rounded up, and how many get further.
    nearer: u64,
    further: u64,
}

impl ZoneOwners {
    fn cost(&self, up: u64) -> u64 {
        self.apart - up.min(self.nearer) + up.saturating_sub(self.nearer)
    }
}

/// Returns the minimum number of handovers that balance owners, over all ways to round the shares.
///
/// Replica sets must have at most one member per zone. Every handover then crosses zones, so none can fix
/// both a surplus and a deficit in the same zone.
pub fn least_hand_overs(specs: &[Spec], shares: &[Share], owned: &[u64], total: u64) -> u64 {
    let count = specs
        .iter()
        .map(|spec| usize::from(spec.1) + 1)
        .max()
        .unwrap_or(0);
    let mut zones: Vec<ZoneOwners> = (0..count).map(|_| ZoneOwners::default()).collect();
    for ((spec, share), owned) in specs.iter().zip(shares).zip(owned) {
        let zone = &mut zones[usize::from(spec.1)];
        zone.apart += owned.abs_diff(share.whole);
        if share.fraction && *owned > share.whole {
            zone.nearer += 1;
        } else if share.fraction {
            zone.further += 1;
        }
    }
    let up = total - shares.iter().map(|share| share.whole).sum::<u64>();
    let feasible = |limit: u64| {
        // For each zone, find the fewest and most shares that can be rounded up within the cost limit.
        let (mut fewest, mut near, mut most) = (0, 0, 0);
        for zone in &zones {
            let Some(slack) = limit.checked_sub(zone.cost(zone.nearer)) else {
                return false;
            };
            fewest += zone.nearer.saturating_sub(slack);
            near += zone.nearer;
            most += zone.nearer + slack.min(zone.further);
        }
        // Each handover affects two nodes, so it reduces the total distance by at most two.
        let apart: u64 = zones.iter().map(|zone| zone.apart).sum();
        let all = apart - up.min(near) + up.saturating_sub(near);
        (fewest..=most).contains(&up) && all <= 2 * limit
    };
    (least_gain(shares, owned, total)..=total)
        .find(|limit| feasible(*limit))
        .unwrap_or(total)
}
