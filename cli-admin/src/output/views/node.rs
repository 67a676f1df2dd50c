//! The view of a data node, and node tables.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use serde::Serialize;

use super::{Liveness, LoadView, NodeState, TlsView};
use crate::output::{
    load,
    render::{self, Wide, or_dash, span},
};

/// A data node. Fields marked "leader only" are empty in a follower's response.
#[derive(Clone, Debug, Default, Serialize)]
pub struct NodeView {
    /// The node's name.
    pub node: String,
    /// The node's incarnation, which identifies one lifetime of its data.
    pub incarnation: Wide,
    /// Its zone.
    pub zone: String,
    /// The node's weight, which determines its share of the slots.
    pub weight: u32,
    /// The node's address.
    pub endpoint: String,
    /// Where applications reach its service.
    pub service: Option<String>,
    /// The problem that its agent reports. Leader only.
    pub problem: Option<String>,
    /// The part of `problem` about records that may be lost.
    pub data_loss: Option<String>,
    /// Its state if it is a member, else "registered".
    pub state: NodeState,
    /// Whether the node is a member, as opposed to only registered.
    pub member: bool,
    /// Whether the node is marked down, so that clients try it last.
    pub down: bool,
    /// The remaining maintenance time, if the node is in maintenance.
    pub maintenance_left_ms: Option<Wide>,
    /// A member's liveness. Leader only.
    pub word: Option<Liveness>,
    /// For a recovering node: the minimum time until it is marked up.
    pub recovering_left_ms: Option<Wide>,
    /// Slots of which the node has a replica.
    pub replica_ranges: u32,
    /// Slots that the node owns.
    pub owned_ranges: u32,
    /// Whether the node's control stream is connected. Leader only.
    pub linked: Option<bool>,
    /// Whether the node is connected, has caught up since it started and is not stopping. Leader only.
    pub ready: Option<bool>,
    /// Time since the node's last heartbeat. Leader only.
    pub heard_ms_ago: Option<Wide>,
    /// The epoch that the node has adopted. Leader only.
    pub adopted_epoch: Option<Wide>,
    /// The TLS state last reported to the leader. Absent without a certificate.
    pub tls: Option<TlsView>,
    /// The load last reported to the leader. Absent if the node is not connected.
    pub load: Option<LoadView>,
    /// The time until the last grace period of its retained replicas ends, if one is running.
    pub grace_left_ms: Option<Wide>,
    /// Whether it sends heartbeats or handshakes, even if it is still marked down.
    #[serde(skip)]
    pub is_running: bool,
    /// Whether it has handed over its slots and is stopped for maintenance.
    #[serde(skip)]
    pub is_away: bool,
    /// Whether it counts as up only because the leader is new.
    #[serde(skip)]
    pub is_presumed_up: bool,
    /// External rings: whether a mover has recently connected to its store. Leader only.
    pub store_reached: Option<bool>,
    /// External rings: whether its first activation is not done.
    pub unactivated: bool,
}

impl NodeView {
    /// What a recovering node still waits for.
    pub(super) fn recovery(&self) -> Option<String> {
        self.recovering_left_ms.map(|left| match left.0 {
            0 => "catching up".to_owned(),
            ms => format!("{} left", span(ms)),
        })
    }

    /// Formats the time since the node's last heartbeat.
    #[must_use]
    pub fn heard(&self) -> String {
        self.heard_ms_ago
            .map_or("unknown".to_owned(), |ms| format!("{} ago", span(ms.0)))
    }
}

/// Counts nodes by state in lifecycle order, as in "1 copying, 5 active".
#[must_use]
pub fn nodes_by_state(nodes: &[NodeView]) -> String {
    use NodeState::{Active, CatchingUp, Copying, Draining, Joining, Registered, Removed};

    let lifecycle = [
        Registered, Joining, Copying, CatchingUp, Active, Draining, Removed,
    ];
    let mut counts = BTreeMap::<usize, usize>::new();
    for node in nodes {
        let place = lifecycle
            .iter()
            .position(|state| *state == node.state)
            .unwrap_or(lifecycle.len() - 1);
        *counts.entry(place).or_default() += 1;
    }
    let words: Vec<String> = counts
        .into_iter()
        .map(|(place, count)| format!("{count} {}", lifecycle[place]))
        .collect();
    let down = nodes
        .iter()
        .filter(|node| node.down && node.state != NodeState::Removed);
    match down.count() {
        _ if words.is_empty() => "none".to_owned(),
        0 => words.join(", "),
        down => format!("{} ({down} down)", words.join(", ")),
    }
}

/// Sorts n2 before n10.
fn name_order(name: &str) -> (&str, usize, &str) {
    let stem = name.trim_end_matches(|last: char| last.is_ascii_digit());
    (stem, name.len(), name)
}

/// Writes a table of nodes.
///
/// # Errors
/// Any error from `out`.
pub fn write_nodes(out: &mut dyn Write, nodes: &[NodeView]) -> io::Result<()> {
    let mut header = vec![
        "NODE",
        "ZONE",
        "WEIGHT",
        "STATE",
        "OWNED",
        "REPLICAS",
        "EPOCH",
        "HEARTBEAT",
        "ENDPOINT",
    ];
    let services = nodes.iter().any(|node| node.service.is_some());
    header.extend(services.then_some("SERVICE"));
    header.extend(load::COLUMNS);
    let mut table = render::columns(&header);
    let mut nodes: Vec<&NodeView> = nodes.iter().collect();
    nodes.sort_by_key(|node| name_order(&node.node));
    for node in nodes {
        let state = match (&node.word, node.down) {
            (Some(Liveness::Up) | None, false) => node.state.to_string(),
            (Some(word), _) => match node.recovery() {
                Some(left) => format!("{} ({word}, {left})", node.state),
                None => format!("{} ({word})", node.state),
            },
            (None, true) => format!("{} (down)", node.state),
        };
        let mut row = vec![
            node.node.clone(),
            node.zone.clone(),
            node.weight.to_string(),
            state,
            node.owned_ranges.to_string(),
            node.replica_ranges.to_string(),
            or_dash(node.adopted_epoch),
            or_dash(node.heard_ms_ago.map(|ms| format!("{} ago", span(ms.0)))),
            node.endpoint.clone(),
        ];
        row.extend(services.then(|| or_dash(node.service.clone())));
        let load = node.load.as_ref().map(LoadView::cells);
        row.extend(load.unwrap_or_default().map(or_dash));
        table.add_row(row);
    }
    render::write_table(out, &table)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, state: &str) -> NodeView {
        NodeView {
            node: name.to_owned(),
            state: NodeState::of(state),
            ..NodeView::default()
        }
    }

    #[test]
    fn node_states_are_counted_in_lifecycle_order() {
        let nodes = [
            node("a", "active"),
            node("b", "copying"),
            node("c", "active"),
        ];
        assert_eq!(nodes_by_state(&nodes), "1 copying, 2 active");
        assert_eq!(nodes_by_state(&[]), "none");
        let down = NodeView {
            down: true,
            ..node("d", "active")
        };
        assert_eq!(nodes_by_state(&[down]), "1 active (1 down)");
    }

    #[test]
    fn numbered_nodes_are_listed_in_numeric_order() {
        let mut out = Vec::new();
        let nodes = ["m3", "n10", "n2"].map(|name| node(name, "active"));
        write_nodes(&mut out, &nodes).expect("memory");
        let text = String::from_utf8(out).expect("text");
        let names = text
            .lines()
            .filter_map(|line| line.split_whitespace().next());
        assert_eq!(names.collect::<Vec<_>>(), ["NODE", "m3", "n2", "n10"]);
    }
}
