//! The load that nodes report, and its skew across a ring.

use std::collections::BTreeMap;

use annulus_membership::plan::space::Disks;
use annulus_proto::v1;
use annulus_ring::{MemberState, NodeId};

use crate::context::{Context, view::RingView};

const MAX_HOT_RANGES: usize = 8;
/// Far above any real request rate, and low enough that sums of squares stay finite.
const MAX_RATE: f64 = 1e12;

/// Bounds a report's size and drops rates that would corrupt the ring's statistics.
pub(super) fn sanitized(load: v1::Load) -> v1::Load {
    let is_rate = |rate: &f64| (0.0..=MAX_RATE).contains(rate);
    let mut hot_ranges: Vec<_> = load
        .hot_ranges
        .iter()
        .take(MAX_HOT_RANGES)
        .copied()
        .collect();
    hot_ranges.retain(|range| is_rate(&range.requests_per_second));
    hot_ranges.sort_by(|a, b| b.requests_per_second.total_cmp(&a.requests_per_second));
    v1::Load {
        requests_per_second: load.requests_per_second.filter(is_rate),
        hot_ranges,
        free_bytes: None,
        room_bytes: None,
        ..load
    }
}

/// The load of a ring's nodes, and its skew. Empty unless this server is the leader.
pub(crate) struct RingLoad {
    pub(crate) nodes: BTreeMap<NodeId, v1::Load>,
    pub(crate) keys: Option<v1::Skew>,
    pub(crate) bytes: Option<v1::Skew>,
    pub(crate) requests: Option<v1::Skew>,
}

impl RingLoad {
    pub(crate) fn of(context: &Context, view: &RingView) -> Self {
        let (ring, now_ms) = (view.ring(), context.clock.now_ms());
        let heard_since_ms = now_ms.saturating_sub(ring.config.liveness.down_ms);
        let mut nodes = context.streams.loads(&view.name, heard_since_ms);
        if let Some(reports) = view.reports() {
            for (node, report) in reports.nodes() {
                if report.linked && report.heard_ms >= heard_since_ms && report.free().is_some() {
                    let load = nodes.entry(node.clone()).or_default();
                    (load.free_bytes, load.room_bytes) = (report.free(), report.room());
                }
            }
            for (node, disk) in Disks::of_stores(ring, &view.totals, reports, now_ms).0 {
                let load = nodes.entry(node).or_default();
                (load.bytes, load.room_bytes) = (disk.held, disk.room);
            }
        }
        nodes.retain(|node, _| ring.registered(node).is_some());
        for load in nodes.values_mut() {
            load.hot_ranges
                .retain(|range| (range.slot as usize) < ring.slots.slot_count());
        }
        let skew_of = |value: fn(&v1::Load) -> Option<f64>| {
            // Joining, draining and zero-weight members are expected to carry less.
            let values: Vec<_> = ring
                .members
                .iter()
                .filter(|(_, member)| {
                    member.state == MemberState::Active && member.weight.get() > 0
                })
                .filter_map(|(node, _)| Some((node.as_str(), value(nodes.get(node)?)?)))
                .collect();
            skew(&values)
        };
        Self {
            keys: skew_of(|load| Some(load.keys? as f64)),
            bytes: skew_of(|load| Some(load.bytes? as f64)),
            requests: skew_of(|load| load.requests_per_second),
            nodes,
        }
    }
}

/// How unevenly `values` are spread across nodes. `None` without values, or if all are zero.
fn skew(values: &[(&str, f64)]) -> Option<v1::Skew> {
    let (max_node, max) = *values.iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
    let count = values.len() as f64;
    let mean = values.iter().map(|(_, value)| value).sum::<f64>() / count;
    let squares = values.iter().map(|(_, value)| (value - mean).powi(2));
    (mean > 0.0).then(|| v1::Skew {
        max_over_mean: max / mean,
        cv: (squares.sum::<f64>() / count).sqrt() / mean,
        mean,
        max_node: max_node.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_is_absent_without_load() {
        assert_eq!(skew(&[]), None);
        assert_eq!(skew(&[("a", 0.0), ("b", 0.0)]), None);
    }

    #[test]
    fn load_report_drops_invalid_rates_and_excess_hot_slots() {
        for invalid in [f64::NAN, f64::INFINITY, f64::MAX, -1.0] {
            let range = |slot: u32| v1::HotRange {
                slot,
                requests_per_second: if slot == 3 { invalid } else { slot.into() },
            };
            let load = sanitized(v1::Load {
                requests_per_second: Some(invalid),
                hot_ranges: (0..100).map(range).collect(),
                ..v1::Load::default()
            });
            assert_eq!(load.requests_per_second, None);
            assert_eq!(load.hot_ranges, [7, 6, 5, 4, 2, 1, 0].map(range));
        }
    }
}
