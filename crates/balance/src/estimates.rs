//! Turns each round's samples into smoothed loads per slot.

use std::collections::BTreeMap;

use annulus_ring::{Handle, SlotTable};

use crate::sample::{RATE_UNIT, Totals};
use crate::{saturate, scale};

/// The sum of a [`Profile`]'s loads. A fixed sum keeps the planner precise and free of overflow in any
/// unit of cost.
pub(crate) const WHOLE: u64 = 1 << 40;
/// A ring is idle below this many requests per second per node.
const MIN_REQUEST_RATE: u64 = 10;
/// The idle rounds for which the last busy profile stays unchanged.
const LULL_ROUNDS: u64 = 10;
/// Each later idle round replaces one part in this many with uniform load.
const FADE: u64 = 16;

/// How the load is distributed, in parts of [`WHOLE`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Profile {
    pub slots: Vec<u64>,
    pub fixed: BTreeMap<Handle, u64>,
    /// The load of one observed request. A load `x` has a sampling variance of `x * quantum`.
    pub quantum: u64,
}

impl Profile {
    pub fn uniform(slots: usize) -> Self {
        Self {
            slots: vec![WHOLE / slots as u64; slots],
            ..Self::default()
        }
    }

    fn fade(&mut self) {
        let uniform = WHOLE / self.slots.len() as u64;
        let faded = |load: u64| load * (FADE - 1) / FADE;
        for load in &mut self.slots {
            *load = faded(*load) + uniform / FADE;
        }
        for load in self.fixed.values_mut() {
            *load = faded(*load);
        }
        self.quantum = faded(faded(self.quantum));
    }
}

/// One node's rates, in [`RATE_UNIT`]s.
#[derive(Clone, Copy, Debug, Default)]
struct NodeRates {
    fixed: u64,
    requests: u64,
    /// The sampling variance of `requests`, divided by [`RATE_UNIT`].
    variance: u64,
    /// The request rate in the node's last sampled round, not smoothed.
    last_requests: u64,
    /// The rate of a slot that none of that round's samples listed.
    unlisted: u64,
}

/// The smoothed load of a ring.
#[derive(Clone, Debug, Default)]
pub(crate) struct Estimates {
    /// Rates by slot, in [`RATE_UNIT`]s.
    slots: Vec<u64>,
    /// The owners at the end of the previous round.
    owners: Vec<Handle>,
    nodes: BTreeMap<Handle, NodeRates>,
    idle_rounds: u64,
    pub is_busy: bool,
    /// The sum of all rates, in [`RATE_UNIT`]s.
    pub total: u128,
    pub profile: Profile,
}

/// One node's slots, each weighted by the number of samples that did not list it.
#[derive(Clone, Copy, Default)]
struct Unlisted {
    /// The slots that it owned throughout the round.
    kept: u64,
    /// The slots that it gained or lost.
    changed: u64,
}

impl Estimates {
    /// Whether the estimates belong to a table of another size.
    pub fn is_stale(&self, table: &SlotTable) -> bool {
        !self.slots.is_empty() && self.slots.len() != table.slot_count()
    }

    pub fn update(&mut self, table: &SlotTable, round: &BTreeMap<Handle, Totals>) {
        let owners: Vec<Handle> = table
            .slots()
            .map(|slot| table.list(slot).first().copied().unwrap_or(Handle::NONE))
            .collect();
        if self.slots.is_empty() {
            self.slots = vec![0; owners.len()];
            self.owners.clone_from(&owners);
            self.profile = Profile::uniform(owners.len());
        }
        if !round.is_empty() {
            self.smooth(&owners, round);
            self.forget_former_members(table, round);
            self.update_profile();
        }
        self.owners = owners;
    }

    fn smooth(&mut self, owners: &[Handle], round: &BTreeMap<Handle, Totals>) {
        // Both owners of a slot that moved may list it, each for a part of the round.
        let mut rates = vec![0_u64; owners.len()];
        let mut listings = vec![0_u64; owners.len()];
        for totals in round.values() {
            for (slot, listed) in &totals.slots {
                if let Some(rate) = rates.get_mut(slot.index()) {
                    *rate = rate.saturating_add(totals.rate(listed.cost));
                    listings[slot.index()] += listed.samples;
                }
            }
        }

        let handles = round
            .keys()
            .last()
            .map_or(0, |last| usize::from(last.0) + 1);
        let mut samples = vec![0; handles];
        for (handle, totals) in round {
            samples[usize::from(handle.0)] = totals.samples;
        }
        let samples_of = |node: Handle| samples.get(usize::from(node.0)).copied().unwrap_or(0);
        let mut unlisted = vec![Unlisted::default(); handles];
        for ((&old, &new), &listings) in self.owners.iter().zip(owners).zip(&listings) {
            let mut count = |node: Handle| {
                if let Some(unlisted) = unlisted.get_mut(usize::from(node.0)) {
                    let weight = samples_of(node).saturating_sub(listings);
                    if old == new {
                        unlisted.kept += weight;
                    } else {
                        unlisted.changed += weight;
                    }
                }
            };
            count(new);
            if old != new {
                count(old);
            }
        }

        let mut is_first = vec![false; handles];
        let mut unlisted_rates = vec![0; handles];
        for (handle, totals) in round {
            let index = usize::from(handle.0);
            let previous = self.nodes.get(handle).copied();
            let node = NodeRates::next(previous, totals, unlisted[index]);
            is_first[index] = previous.is_none();
            unlisted_rates[index] = node.unlisted;
            self.nodes.insert(*handle, node);
        }

        for (index, estimate) in self.slots.iter_mut().enumerate() {
            // The previous owner's rest is the one known to cover this slot.
            let (old, new) = (self.owners[index], owners[index]);
            if samples_of(old) == 0 || samples_of(new) == 0 {
                continue;
            }
            let (samples, old) = (samples_of(old), usize::from(old.0));
            let missed = samples.saturating_sub(listings[index]);
            let rate = rates[index].saturating_add(scale(unlisted_rates[old], missed, samples));
            *estimate = if is_first[old] && *estimate == 0 {
                rate
            } else {
                estimate.midpoint(rate)
            };
        }
    }

    fn forget_former_members(&mut self, table: &SlotTable, round: &BTreeMap<Handle, Totals>) {
        if self.nodes.len() == round.len() {
            return;
        }
        let mut holds = vec![false; 1 << u16::BITS];
        for handle in table.slots().flat_map(|slot| table.list(slot)) {
            holds[usize::from(handle.0)] = true;
        }
        self.nodes
            .retain(|handle, _| holds[usize::from(handle.0)] || round.contains_key(handle));
    }

    fn update_profile(&mut self) {
        let sum = |rate: fn(&NodeRates) -> u64| -> u128 {
            self.nodes.values().map(|node| u128::from(rate(node))).sum()
        };
        let owned: u128 = self.slots.iter().map(|&rate| u128::from(rate)).sum();
        let total = owned + sum(|node| node.fixed);
        let minimum = u128::from(MIN_REQUEST_RATE * RATE_UNIT) * self.nodes.len() as u128;
        self.total = total;
        self.is_busy = total > 0 && sum(|node| node.last_requests) >= minimum;
        if !self.is_busy {
            self.idle_rounds += 1;
            if self.idle_rounds > LULL_ROUNDS {
                self.profile.fade();
            }
            return;
        }
        self.idle_rounds = 0;
        let requests = saturate(sum(|node| node.requests));
        // The number of independent requests that would give the same relative variance.
        let observed = scale(requests, requests, saturate(sum(|node| node.variance))) / RATE_UNIT;
        let part = |rate: u64| saturate(u128::from(rate) * u128::from(WHOLE) / total);
        self.profile = Profile {
            slots: self.slots.iter().map(|&rate| part(rate)).collect(),
            fixed: (self.nodes.iter())
                .map(|(handle, node)| (*handle, part(node.fixed)))
                .collect(),
            quantum: WHOLE / observed.max(1),
        };
    }
}

impl NodeRates {
    fn next(previous: Option<Self>, totals: &Totals, slots: Unlisted) -> Self {
        // Slots that moved account for an unknown part of the rest, from none to their full weight. Within
        // that range, the rate closest to the previous one is the best guess.
        let rest = totals.rate(totals.rest);
        let lowest = scale(rest, totals.samples, slots.kept + slots.changed);
        let highest = match slots.kept {
            0 if slots.changed > 0 => u64::MAX,
            kept => scale(rest, totals.samples, kept),
        };
        let requests = totals.rate(totals.requests);
        let current = Self {
            fixed: totals.rate(totals.fixed),
            requests,
            variance: scale(requests, 1000, totals.window_ms),
            last_requests: requests,
            unlisted: previous.map_or(lowest, |node| node.unlisted.clamp(lowest, highest)),
        };
        previous.map_or(current, |previous| Self {
            fixed: previous.fixed.midpoint(current.fixed),
            requests: previous.requests.midpoint(current.requests),
            variance: previous.variance.midpoint(current.variance) / 2,
            ..current
        })
    }
}
