//! Stops and starts stores. Several faults can hold one store down, and it runs again after the last of them.

use std::collections::BTreeMap;

use super::{State, operations::zone_of};

/// How a stopped store appears to the others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    /// It keeps its slots, and the servers are not told.
    Unnoticed,
    /// Other replicas take over its slots, and the reporter marks it down.
    Detected,
}

#[derive(Default)]
pub(super) struct Outages {
    by_node: BTreeMap<String, Vec<Outage>>,
    /// For each node whose availability the reporter has yet to report, whether it is down.
    pub unreported: BTreeMap<String, bool>,
}

impl Outages {
    /// The nodes with a detected outage.
    pub fn failed(&self) -> impl Iterator<Item = &String> {
        let nodes = self.by_node.iter();
        nodes.filter_map(|(node, outages)| outages.contains(&Outage::Detected).then_some(node))
    }
}

impl State {
    pub fn stop_store(&mut self, node: &str, outage: Outage) {
        self.store.node(node).is_up = false;
        let outages = self.outages.by_node.entry(node.to_owned()).or_default();
        outages.push(outage);
        if outage == Outage::Detected {
            self.outages.unreported.insert(node.to_owned(), true);
        }
    }

    /// Ends an outage that [`Self::stop_store`] began.
    pub fn start_store(&mut self, node: &str, outage: Outage) {
        let outages = self.outages.by_node.entry(node.to_owned()).or_default();
        let position = outages.iter().position(|begun| *begun == outage);
        outages.remove(position.expect("the outage has begun"));
        if outage == Outage::Detected && !outages.contains(&outage) {
            self.outages.unreported.insert(node.to_owned(), false);
        }
        self.store.node(node).is_up = outages.is_empty();
    }

    /// The stores in a zone, including those that are not members.
    pub fn stores_in(&self, zone: &str) -> Vec<String> {
        let nodes = self.store.nodes.keys();
        nodes
            .filter(|node| zone_of(node) == zone)
            .cloned()
            .collect()
    }
}
