//! A ring's slot table, run-length encoded for drawing.

use std::collections::{HashMap, HashSet};

use annulus_ring::{Placement, Slot, Snapshot};
use serde::Serialize;

use crate::output::render::Wide;

/// The owner of every slot at one epoch.
#[derive(Serialize)]
pub struct Layout<'a> {
    epoch: Wide,
    checksum: String,
    slot_bits: u8,
    nodes: Vec<Node<'a>>,
    /// Each run is (first slot, owner's index in `nodes` or -1, 1 if the replica set is changing).
    runs: Vec<(u32, i32, u8)>,
}

#[derive(Serialize)]
struct Node<'a> {
    node: &'a str,
    zone: &'a str,
}

impl<'a> Layout<'a> {
    pub fn new(snapshot: &'a Snapshot, placement: &Placement, checksum: &[u8]) -> Self {
        let (members, table) = (&snapshot.members, &snapshot.layout.slots);
        let indexes: HashMap<_, _> = members
            .iter()
            .map(|member| member.handle)
            .zip(0..)
            .collect();
        let changes = placement.waiting(snapshot);
        let moving: HashSet<_> = changes.map(|change| change.slot).collect();
        let run = |slot: Slot| {
            let owner = table.list(slot).first();
            let index = owner.and_then(|handle| indexes.get(handle).copied());
            let is_moving = moving.contains(&slot);
            (slot.0, index.unwrap_or(-1), u8::from(is_moving))
        };
        let mut runs: Vec<_> = table.slots().map(run).collect();
        runs.dedup_by_key(|&mut (_, owner, moving)| (owner, moving));
        let nodes = members.iter().map(|member| Node {
            node: member.node_id.as_str(),
            zone: member.zone.as_str(),
        });
        Self {
            epoch: Wide(snapshot.epoch.0),
            checksum: hex::encode(checksum),
            slot_bits: table.bits(),
            nodes: nodes.collect(),
            runs,
        }
    }
}
