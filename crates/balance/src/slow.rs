//! Finds slow nodes. They admit fewer requests, so their load alone would make them look idle.

use std::collections::BTreeMap;

use annulus_ring::Handle;

use crate::sample::Totals;

/// A slow node's mean latency is above this multiple of the median node's.
const FACTOR: u64 = 3;
/// It is also this far above the median, because a fast store's latency easily triples.
const MARGIN_US: u64 = 2_000;
/// A node that spent less time on requests has too few of them to judge.
const MIN_BUSY_US: u64 = 100_000;

/// The nodes that were slow in this round.
pub(crate) fn slow_nodes(round: &BTreeMap<Handle, Totals>) -> Vec<Handle> {
    let latency = |totals: &Totals| totals.busy_us.checked_div(totals.timed_requests);
    let mut latencies: Vec<u64> = round.values().filter_map(latency).collect();
    latencies.sort_unstable();
    // The lower median, so that one of two nodes can be slow.
    let Some(median) = latencies.get(latencies.len().saturating_sub(1) / 2) else {
        return Vec::new();
    };
    let limit = median
        .saturating_mul(FACTOR)
        .max(median.saturating_add(MARGIN_US));
    round
        .iter()
        .filter(|(_, totals)| totals.busy_us >= MIN_BUSY_US && latency(totals) > Some(limit))
        .map(|(handle, _)| *handle)
        .collect()
}
