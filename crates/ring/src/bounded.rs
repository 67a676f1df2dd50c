//! Bounded load: picks a node from a replica set so that no node gets far more than the mean load.
//!
//! A node's capacity is `ceil(c x total / nodes)`, and a request goes to the first replica that is below
//! its capacity. The caller defines the load, for example as requests in flight. (Mirrokni, Thorup,
//! Zadimoghaddam: Consistent Hashing with Bounded Loads, 2018, which picks from the whole ring.)

use crate::Handle;

/// The load factor c, a fraction of at least 1. With 5/4, a node may have 25% more than the mean load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bound {
    numerator: u32,
    denominator: u32,
}

impl Bound {
    /// Returns `None` if the denominator is 0, or if the fraction is below 1, because the total load
    /// would then exceed the total capacity.
    #[must_use]
    pub fn new(numerator: u32, denominator: u32) -> Option<Self> {
        (denominator > 0 && numerator >= denominator).then_some(Self {
            numerator,
            denominator,
        })
    }

    /// A node's maximum load: `ceil(c x total / nodes)`. `total` is the load of all nodes, including the
    /// request being placed. Returns 0 if `nodes` is 0, and saturates at `u64::MAX`.
    #[must_use]
    pub fn capacity(self, total: u64, nodes: u64) -> u64 {
        self.share(total, 1, nodes)
    }

    /// Like [`Bound::capacity`], but weighted: `ceil(c x total x weight / weights)`.
    #[must_use]
    pub fn share(self, total: u64, weight: u32, weights: u64) -> u64 {
        // Saturate in case the product of 64, 32 and 32 bits overflows.
        let parts =
            (u128::from(total) * u128::from(self.numerator)).saturating_mul(u128::from(weight));
        let whole = u128::from(self.denominator) * u128::from(weights);
        match whole {
            0 => 0,
            whole => u64::try_from(parts.div_ceil(whole)).unwrap_or(u64::MAX),
        }
    }
}

/// The node chosen for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placed {
    /// The chosen node.
    pub handle: Handle,
    /// Every replica was at capacity, and this one has the lowest load relative to its capacity.
    pub over: bool,
}

/// Picks the first node of `list` whose load is below its capacity. If all are full, picks the first one
/// with the lowest ratio of load to capacity. Returns `None` for an empty list.
///
/// Calls `load` and `capacity` once per node, in order, until a node has room.
#[must_use]
pub fn choose(
    list: &[Handle],
    load: impl Fn(Handle) -> u64,
    capacity: impl Fn(Handle) -> u64,
) -> Option<Placed> {
    let mut least: Option<(Handle, u64, u64)> = None;
    for handle in list.iter().copied() {
        let (load, capacity) = (load(handle), capacity(handle));
        if load < capacity {
            let over = false;
            return Some(Placed { handle, over });
        }
        let less = least.is_none_or(|(_, other, of)| {
            // Compare load / capacity by cross-multiplying. A capacity of 0 counts as the fullest.
            let crosswise =
                u128::from(load) * u128::from(of) < u128::from(other) * u128::from(capacity);
            capacity > 0 && (of == 0 || crosswise)
        });
        if less {
            least = Some((handle, load, capacity));
        }
    }
    least.map(|(handle, ..)| Placed { handle, over: true })
}
