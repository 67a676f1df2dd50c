//! Node load and its skew across a ring.

use crate::output::views::NodeState;
use std::io::{self, Write};

use annulus_proto::v1;
use serde::Serialize;

use super::{
    render::{Wide, grouped, size},
    views::NodeView,
};

/// The columns that `LoadView::cells` fills.
pub const COLUMNS: [&str; 3] = ["KEYS", "BYTES", "REQ/S"];
/// How many of the busiest slots are shown for a whole ring.
const HOTTEST: usize = 3;
const SLOTS_PER_LINE: usize = 4;

/// What a node reports about its load. An absent value is unknown.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LoadView {
    /// Keys in all of its replicas.
    pub keys: Option<Wide>,
    /// Bytes in all of its replicas.
    pub bytes: Option<Wide>,
    /// Recent client requests.
    pub requests_per_second: Option<f64>,
    /// The node's busiest slots, in descending order.
    pub hot_ranges: Vec<HotRangeView>,
}

/// One of a node's busiest slots.
#[derive(Clone, Debug, Serialize)]
pub struct HotRangeView {
    /// The slot number.
    pub slot: u32,
    /// Recent client requests for it on that node.
    pub requests_per_second: f64,
}

/// How unevenly load is spread over a ring's members. A quantity is absent if it is unknown or zero everywhere.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RingSkewView {
    /// Stored keys.
    pub keys: Option<SkewView>,
    /// Stored bytes.
    pub bytes: Option<SkewView>,
    /// Requests per second.
    pub requests: Option<SkewView>,
}

/// How unevenly one quantity is spread over the members.
#[derive(Clone, Debug, Serialize)]
pub struct SkewView {
    /// The maximum divided by the mean. 1 is perfectly even.
    pub max_over_mean: f64,
    /// Standard deviation divided by the mean.
    pub cv: f64,
    /// The mean per member.
    pub mean: f64,
    /// The member with the highest value.
    pub max_node: String,
}

impl From<v1::Load> for LoadView {
    fn from(load: v1::Load) -> Self {
        let hot = load.hot_ranges.into_iter().map(|hot| HotRangeView {
            slot: hot.slot,
            requests_per_second: hot.requests_per_second,
        });
        Self {
            keys: load.keys.map(Wide),
            bytes: load.bytes.map(Wide),
            requests_per_second: load.requests_per_second,
            hot_ranges: hot.collect(),
        }
    }
}

impl From<v1::Skew> for SkewView {
    fn from(skew: v1::Skew) -> Self {
        Self {
            max_over_mean: skew.max_over_mean,
            cv: skew.cv,
            mean: skew.mean,
            max_node: skew.max_node,
        }
    }
}

impl LoadView {
    pub(crate) fn cells(&self) -> [Option<String>; 3] {
        [
            self.keys.map(|keys| grouped(keys.0)),
            self.bytes.map(|bytes| size(bytes.0)),
            self.requests_per_second.map(rate),
        ]
    }
}

/// Formats a rate, with a decimal only if it is small.
pub fn rate(per_second: f64) -> String {
    if per_second < 100.0 {
        format!("{per_second:.1}")
    } else {
        grouped(per_second.round() as u64)
    }
}

/// Writes a ring's total load, its skew and its hottest slots, as far as they are known.
pub fn write_summary(
    out: &mut dyn Write,
    indent: &str,
    nodes: &[NodeView],
    skew: &RingSkewView,
) -> io::Result<()> {
    let loads = || nodes.iter().filter_map(|node| node.load.as_ref());
    let add = |a: Wide, b: Wide| Wide(a.0.saturating_add(b.0));
    let total = LoadView {
        keys: loads().filter_map(|load| load.keys).reduce(add),
        bytes: loads().filter_map(|load| load.bytes).reduce(add),
        requests_per_second: loads()
            .filter_map(|load| load.requests_per_second)
            .reduce(|a, b| a + b),
        hot_ranges: Vec::new(),
    };
    let totals: Vec<String> = std::iter::zip(total.cells(), [" keys", "", " requests/s"])
        .filter_map(|(value, unit)| Some(value? + unit))
        .collect();
    if !totals.is_empty() {
        let (totals, count) = (totals.join(", "), loads().count());
        let all = nodes
            .iter()
            .filter(|node| node.load.is_some() || node.replica_ranges > 0)
            .count();
        writeln!(
            out,
            "{indent}load        {totals} on {count} of {all} nodes, counting every replica"
        )?;
    }
    let mut label = "skew";
    let active = || {
        nodes
            .iter()
            .filter(|node| node.state == NodeState::Active && node.weight > 0)
    };
    let reporting = |known: fn(&LoadView) -> bool| {
        active()
            .filter(|node| node.load.as_ref().is_some_and(known))
            .count()
    };
    for (name, skew, count) in [
        ("keys", &skew.keys, reporting(|load| load.keys.is_some())),
        ("bytes", &skew.bytes, reporting(|load| load.bytes.is_some())),
        (
            "requests",
            &skew.requests,
            reporting(|load| load.requests_per_second.is_some()),
        ),
    ] {
        let Some(skew) = skew else { continue };
        let coverage = match active().count() {
            all if count < all => format!("  (on {count} of {all} nodes)"),
            _ => String::new(),
        };
        writeln!(
            out,
            "{indent}{label:<12}{name:<9} max/mean {:.2}  CV {:.2}  highest {}{coverage}",
            skew.max_over_mean, skew.cv, skew.max_node
        )?;
        label = "";
    }
    write_hottest(out, indent, nodes, HOTTEST)
}

/// Writes the `limit` busiest slots of `nodes`.
pub fn write_hottest(
    out: &mut dyn Write,
    indent: &str,
    nodes: &[NodeView],
    limit: usize,
) -> io::Result<()> {
    let mut slots = Vec::new();
    for node in nodes {
        let ranges = node.load.iter().flat_map(|load| &load.hot_ranges);
        slots.extend(ranges.map(|hot| (hot.requests_per_second, hot.slot, &node.node)));
    }
    slots.sort_by(|a, b| b.0.total_cmp(&a.0));
    let shown: Vec<String> = slots
        .into_iter()
        .take(limit)
        .map(|(requests, slot, node)| match nodes {
            [_] => format!("slot {slot} {}/s", rate(requests)),
            _ => format!("slot {slot} on {node} {}/s", rate(requests)),
        })
        .collect();
    let mut label = "hottest";
    for line in shown.chunks(SLOTS_PER_LINE) {
        writeln!(out, "{indent}{label:<12}{}", line.join(", "))?;
        label = "";
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_omits_unknown_quantities_and_ranks_slots_across_nodes() {
        let nodes = [("a", 1, 2.5), ("b", 2, 1200.0)].map(|(name, slot, rate)| NodeView {
            node: name.to_owned(),
            load: Some(LoadView {
                requests_per_second: Some(rate),
                hot_ranges: vec![HotRangeView {
                    slot,
                    requests_per_second: rate,
                }],
                ..LoadView::default()
            }),
            ..NodeView::default()
        });
        let mut out = Vec::new();
        write_summary(&mut out, "", &nodes, &RingSkewView::default()).expect("memory");
        assert_eq!(
            String::from_utf8_lossy(&out),
            "load        1,203 requests/s on 2 of 2 nodes, counting every replica\n\
             hottest     slot 2 on b 1,200/s, slot 1 on a 2.5/s\n"
        );
    }

    #[test]
    fn partial_load_summary_says_how_many_nodes_reported() {
        let node = NodeView {
            state: NodeState::Active,
            weight: 1,
            replica_ranges: 1,
            ..NodeView::default()
        };
        let mut nodes = vec![node; 4];
        nodes[0].load = Some(LoadView {
            keys: Some(Wide(7)),
            ..LoadView::default()
        });
        let skew = RingSkewView {
            keys: Some(v1::Skew::default().into()),
            ..RingSkewView::default()
        };
        let mut out = Vec::new();
        write_summary(&mut out, "", &nodes, &skew).expect("memory");
        let text = String::from_utf8_lossy(&out);
        assert_eq!(text.matches("on 1 of 4 nodes").count(), 2, "{text}");
    }

    #[test]
    fn one_nodes_hot_slots_wrap_and_omit_its_name() {
        let hot = (0..5).map(|slot| HotRangeView {
            slot,
            requests_per_second: 1.0,
        });
        let node = NodeView {
            load: Some(LoadView {
                hot_ranges: hot.collect(),
                ..LoadView::default()
            }),
            ..NodeView::default()
        };
        let mut out = Vec::new();
        write_hottest(&mut out, "", &[node], 8).expect("memory");
        let text = String::from_utf8_lossy(&out);
        assert!(
            text.ends_with(", slot 3 1.0/s\n            slot 4 1.0/s\n"),
            "{text}"
        );
    }
}
