//! Measures load and movement for all maps in a single pass over the keys.

use std::collections::BTreeMap;

use annulus_ring::{Handle, List};

use crate::{
    InputError,
    cluster::{Node, Nodes},
    keys::{Record, Source, Totals},
    layout::{Map, Settings},
    progress::Progress,
};

/// Limits on the number and total size of the keys sampled for timing lookups.
const SAMPLE_KEYS: usize = 1 << 16;
const SAMPLE_BYTES: usize = 8 << 20;
/// With more nodes than this, the load after a failover is not measured, because that needs n^2 counters.
pub(crate) const MAX_TAKEOVER_NODES: usize = 1_024;

/// A node set and the map built for it.
#[derive(Debug)]
pub struct Stage {
    /// The nodes at this stage.
    pub nodes: Nodes,
    /// The mapping from keys to these nodes.
    pub map: Map,
}

impl Stage {
    /// Builds the map for `nodes`. Incremental layouts start from `previous`.
    pub(crate) fn build(
        settings: Settings,
        nodes: Nodes,
        previous: Option<&Map>,
    ) -> Result<Self, InputError> {
        let map = Map::build(settings, &nodes, previous)?;
        Ok(Self { nodes, map })
    }
}

/// Per-node load counters, indexed by handle.
#[derive(Clone, Debug, Default)]
pub struct Load {
    /// Keys owned.
    pub keys: Vec<u64>,
    /// Bytes owned.
    pub bytes: Vec<u64>,
    /// Requests to owned keys.
    pub requests: Vec<u64>,
    /// Keys stored, as owner or as another replica.
    pub held_keys: Vec<u64>,
    /// Bytes stored, as owner or as another replica.
    pub held_bytes: Vec<u64>,
}

impl Load {
    pub(crate) fn new(handles: usize) -> Self {
        let zeroes = || vec![0; handles];
        Self {
            keys: zeroes(),
            bytes: zeroes(),
            requests: zeroes(),
            held_keys: zeroes(),
            held_bytes: zeroes(),
        }
    }

    #[inline]
    pub(crate) fn add(&mut self, list: &[Handle], record: &Record<'_>) {
        let owner = list[0].index();
        self.requests[owner] += record.requests;
        if record.is_data() {
            let keys = u64::from(record.first);
            self.keys[owner] += keys;
            self.bytes[owner] += record.bytes;
            for handle in list {
                self.held_keys[handle.index()] += keys;
                self.held_bytes[handle.index()] += record.bytes;
            }
        }
    }
}

/// The data that moves between two maps.
#[derive(Clone, Debug, Default)]
pub struct Movement {
    /// The number of keys that change owner.
    pub keys: u64,
    /// The bytes that change owner.
    pub bytes: u64,
    /// The requests for keys that change owner.
    pub requests: u64,
    /// The number of new (key, replica) pairs, each of which must be copied.
    pub copies: u64,
    /// The bytes that must be copied.
    pub copied_bytes: u64,
    /// The requests for cold keys, which are keys whose new owner was not a replica before.
    pub cold_requests: u64,
    /// The cold keys, grouped by request count.
    pub cold_keys: RequestHistogram,
}

impl Movement {
    #[inline]
    pub(crate) fn add(&mut self, before: &[Handle], after: &[Handle], record: &Record<'_>) {
        let keys = u64::from(record.first);
        if record.is_data() {
            let new = after
                .iter()
                .filter(|handle| !before.contains(handle))
                .count() as u64;
            self.copies += new * keys;
            self.copied_bytes += new * record.bytes;
        }
        if before[0] != after[0] {
            self.requests += record.requests;
            self.keys += keys;
            self.bytes += record.bytes;
            if !before.contains(&after[0]) {
                self.cold_requests += record.requests;
                self.cold_keys.add(record.requests);
            }
        }
    }
}

/// A histogram of keys by request count, with 32 buckets per doubling, so its size is bounded.
#[derive(Clone, Debug, Default)]
pub struct RequestHistogram {
    /// The key count and request total of each bucket.
    steps: BTreeMap<u32, (u64, u64)>,
}

impl RequestHistogram {
    fn add(&mut self, requests: u64) {
        let bits = u64::BITS - requests.leading_zeros();
        // Counts below 64 get their own bucket. Larger ones are bucketed by their top six bits.
        let step = match bits.checked_sub(6) {
            None | Some(0) => requests as u32,
            Some(shift) => (shift << 6) | ((requests >> shift) as u32 & 63),
        };
        let (keys, sum) = self.steps.entry(step).or_insert((0, 0));
        *keys += 1;
        *sum += requests;
    }

    /// Returns the expected cache misses per second, `seconds` after these keys became cold.
    ///
    /// `rate` is the overall requests per second, and `total` is the trace's request count. Arrivals are
    /// Poisson: a key requested x times per second is still cold with probability e^(-x t).
    #[must_use]
    pub fn misses(&self, seconds: f64, rate: f64, total: u64) -> f64 {
        let per_request = rate / total.max(1) as f64;
        let steps = self.steps.values();
        steps
            .map(|(keys, sum)| {
                let rate = *sum as f64 / *keys as f64 * per_request;
                *keys as f64 * rate * (-rate * seconds).exp()
            })
            .sum()
    }
}

/// The impact of losing each node or zone in the initial map.
#[derive(Clone, Debug)]
pub struct Losses {
    /// The impact of losing each node, indexed by handle.
    pub nodes: Vec<Loss>,
    /// The impact of losing each zone, sorted by name.
    pub zones: Vec<(String, Loss)>,
    /// The requests that each node would take over from a failed owner, as a row-major matrix indexed by
    /// (owner, second replica). Empty for large rings or rf 1.
    pub takeover: Vec<u64>,
}

/// The impact of losing one node or zone.
#[derive(Clone, Copy, Debug, Default)]
pub struct Loss {
    /// Requests to keys whose owner is lost.
    pub requests: u64,
    /// The number of keys with no replica left.
    pub gone_keys: u64,
    /// The bytes with no replica left.
    pub gone_bytes: u64,
    /// The number of keys left without a majority of their replicas.
    pub unwritable_keys: u64,
}

/// The most requested key.
#[derive(Clone, Debug, Default)]
pub struct Hottest {
    /// The key.
    pub key: Vec<u8>,
    /// The key's request count.
    pub requests: u64,
}

/// The results of one pass over the keys.
#[derive(Debug)]
pub struct Measured {
    /// The key, byte and request totals of the source.
    pub totals: Totals,
    /// The load under each map.
    pub loads: Vec<Load>,
    /// The movement between each pair of consecutive stages.
    pub movements: Vec<Movement>,
    /// The impact of failures in the initial map.
    pub losses: Losses,
    /// The most requested key.
    pub hottest: Hottest,
    /// The first keys of the source, for timing lookups.
    pub sample: Vec<Vec<u8>>,
}

/// Looks up every key of `source` in every map. Measures movement between consecutive `stages`, but only
/// load for `others`. In the result, the loads of `others` follow those of `stages`.
///
/// # Errors
/// Any error from reading `source`.
pub fn measure(
    source: &Source,
    stages: &[Stage],
    others: &[Stage],
    rf: u8,
    progress: &dyn Progress,
) -> Result<Measured, InputError> {
    let all = stages.iter().chain(others);
    let handles = all
        .flat_map(|stage| stage.nodes.iter().map(|node| node.handle.index() + 1))
        .max()
        .unwrap_or(0);
    let mut loads = vec![Load::new(handles); stages.len() + others.len()];
    let mut movements = vec![Movement::default(); stages.len().saturating_sub(1)];
    let mut counter = LossCounter::new(
        stages.first().map_or(&[][..], |stage| &stage.nodes),
        rf,
        handles,
    );
    let mut hottest = Hottest::default();
    let mut sample = Vec::new();
    let mut sample_bytes = 0;
    let (mut before, mut list) = (List::new(), List::new());

    let totals = source.visit(progress, |record| {
        for (at, stage) in stages.iter().enumerate() {
            stage.map.list(record.key, &mut list);
            loads[at].add(&list, &record);
            match at.checked_sub(1) {
                None => counter.add(&list, &record),
                Some(step) => movements[step].add(&before, &list, &record),
            }
            std::mem::swap(&mut before, &mut list);
        }
        for (stage, load) in others.iter().zip(&mut loads[stages.len()..]) {
            stage.map.list(record.key, &mut list);
            load.add(&list, &record);
        }
        if record.so_far > hottest.requests {
            hottest.requests = record.so_far;
            hottest.key.clear();
            hottest.key.extend_from_slice(record.key);
        }
        if sample.len() < SAMPLE_KEYS && sample_bytes < SAMPLE_BYTES {
            sample_bytes += record.key.len();
            sample.push(record.key.to_vec());
        }
    })?;
    Ok(Measured {
        totals,
        loads,
        movements,
        losses: counter.losses,
        hottest,
        sample,
    })
}

/// Accumulates [`Losses`] for the initial map, one key at a time.
struct LossCounter {
    zone_of: Vec<usize>,
    losses: Losses,
    majority: usize,
    handles: usize,
}

impl LossCounter {
    fn new(nodes: &[Node], rf: u8, handles: usize) -> Self {
        let mut names: Vec<_> = nodes.iter().map(|node| &node.zone).collect();
        names.sort_unstable();
        names.dedup();
        let mut zone_of = vec![0; handles];
        for node in nodes {
            zone_of[node.handle.index()] = names.partition_point(|zone| *zone < &node.zone);
        }
        let takeover = if rf > 1 && handles <= MAX_TAKEOVER_NODES {
            vec![0; handles * handles]
        } else {
            Vec::new()
        };
        Self {
            zone_of,
            losses: Losses {
                nodes: vec![Loss::default(); handles],
                zones: names
                    .iter()
                    .map(|zone| (zone.to_string(), Loss::default()))
                    .collect(),
                takeover,
            },
            majority: usize::from(rf) / 2 + 1,
            handles,
        }
    }

    #[inline]
    fn add(&mut self, list: &[Handle], record: &Record<'_>) {
        let owner = list[0].index();
        self.losses.nodes[owner].requests += record.requests;
        self.losses.zones[self.zone_of[owner]].1.requests += record.requests;
        if let (Some(next), false) = (list.get(1), self.losses.takeover.is_empty()) {
            self.losses.takeover[owner * self.handles + next.index()] += record.requests;
        }
        if !record.is_data() {
            return;
        }
        for (at, handle) in list.iter().enumerate() {
            let count = |loss: &mut Loss, left: usize| {
                if left == 0 {
                    loss.gone_keys += u64::from(record.first);
                    loss.gone_bytes += record.bytes;
                }
                loss.unwritable_keys += u64::from(record.first && left < self.majority);
            };
            count(&mut self.losses.nodes[handle.index()], list.len() - 1);
            let zone = self.zone_of[handle.index()];
            let same = |other: &&Handle| self.zone_of[other.index()] == zone;
            // Count each zone once, at its first replica.
            if !list[..at].iter().any(|other| same(&other)) {
                let left = list.len() - list.iter().filter(same).count();
                count(&mut self.losses.zones[zone].1, left);
            }
        }
    }
}

/// How evenly load is spread, based on each node's ratio of actual share to fair share.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub struct Balance {
    /// The highest ratio of actual to fair share. 1 is perfect.
    pub max_over_mean: f64,
    /// The lowest ratio of actual to fair share.
    pub min_over_mean: f64,
    /// Coefficient of variation: standard deviation over mean of these ratios.
    pub cv: f64,
}

impl Balance {
    /// Computes the balance of `counts`, indexed by handle. Nodes with a fair share of 0 are skipped.
    #[must_use]
    pub fn of(counts: &[u64], nodes: &[Node], fair: &[f64]) -> Self {
        let total: u64 = nodes.iter().map(|node| counts[node.handle.index()]).sum();
        let whole: f64 = fair.iter().sum();
        let eligible = nodes.iter().zip(fair).filter(|(_, fair)| **fair > 0.0);
        let ratios: Vec<f64> = eligible
            .map(|(node, fair)| {
                counts[node.handle.index()] as f64 / (total.max(1) as f64 * fair / whole)
            })
            .collect();
        Self::of_ratios(&ratios)
    }

    /// Computes the balance from each node's ratio of actual to fair share.
    #[must_use]
    pub(crate) fn of_ratios(ratios: &[f64]) -> Self {
        let count = ratios.len().max(1) as f64;
        let mean = ratios.iter().sum::<f64>() / count;
        let variance = ratios
            .iter()
            .map(|ratio| (ratio - mean).powi(2))
            .sum::<f64>()
            / count;
        Self {
            max_over_mean: ratios.iter().copied().fold(0.0, f64::max),
            min_over_mean: ratios.iter().copied().fold(f64::INFINITY, f64::min),
            cv: if mean > 0.0 {
                variance.sqrt() / mean
            } else {
                0.0
            },
        }
    }
}

/// Returns nanoseconds per lookup over `sample`.
pub(crate) fn lookup_ns(map: &Map, sample: &[Vec<u8>]) -> f64 {
    let mut list = List::new();
    ns_per_key(sample, |key| {
        map.list(key, &mut list);
        std::hint::black_box(&list);
    })
}

/// Returns the nanoseconds that `work` takes per key of `sample`, on one thread, as the best of 3 rounds.
pub(crate) fn ns_per_key(sample: &[Vec<u8>], mut work: impl FnMut(&[u8])) -> f64 {
    let round = |_| {
        let start = std::time::Instant::now();
        sample.iter().for_each(|key| work(key));
        start.elapsed().as_nanos() as f64 / sample.len().max(1) as f64
    };
    (0..3).map(round).fold(f64::INFINITY, f64::min)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::regular;

    #[test]
    fn balance_compares_each_count_with_its_weighted_fair_share() {
        let nodes = regular(4, 1, &[1]).expect("fine");
        let balance = Balance::of(&[10, 10, 20, 0], &nodes, &[0.25; 4]);
        assert_eq!(balance.max_over_mean, 2.0);
        assert_eq!(balance.min_over_mean, 0.0);
        assert!((balance.cv - 0.5_f64.sqrt()).abs() < 1e-12);
        // With weights 3:1, counts of 30 and 10 are perfectly balanced.
        let nodes = regular(2, 1, &[3, 1]).expect("fine");
        let balance = Balance::of(&[30, 10], &nodes, &[0.75, 0.25]);
        assert_eq!((balance.max_over_mean, balance.cv), (1.0, 0.0));
    }

    #[test]
    fn cold_key_misses_decay_with_the_request_rate() {
        let mut cold_keys = RequestHistogram::default();
        cold_keys.add(50);
        cold_keys.add(50);
        // The trace has 100 requests, replayed at 10 per second, so each key gets 5 per second.
        assert!((cold_keys.misses(0.0, 10.0, 100) - 10.0).abs() < 1e-9);
        let later = 10.0 * (-5.0_f64 * 0.2).exp();
        assert!((cold_keys.misses(0.2, 10.0, 100) - later).abs() < 1e-9);
    }

    #[test]
    fn request_histogram_stays_small_and_preserves_the_total() {
        let mut cold_keys = RequestHistogram::default();
        let mut sum = 0;
        for at in 0..10_000_u64 {
            let requests = at * at * at;
            sum += requests;
            cold_keys.add(requests);
        }
        assert!(cold_keys.steps.len() < 2_500, "{}", cold_keys.steps.len());
        assert_eq!(
            cold_keys.steps.values().map(|(_, sum)| sum).sum::<u64>(),
            sum
        );
        for (keys, sum) in cold_keys.steps.values() {
            assert!(*keys > 0 && *sum < u64::MAX);
        }
    }
}
