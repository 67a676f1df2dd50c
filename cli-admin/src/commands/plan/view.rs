//! The printed forms of a plan. Scripts read these fields as JSON, so add fields but never rename them.

use crate::output::labels::labels;
use annulus_proto::v1;
use annulus_ring::Slot;
use serde::Serialize;

use super::syntax;
use crate::output::{
    hints,
    render::{Hex64, Wide},
    views::TransitionView,
};

/// The summary shared by every view of a plan.
#[derive(Clone, Debug, Serialize)]
pub struct Head {
    /// The ring's name.
    pub ring: String,
    /// The plan's ID.
    pub plan: Wide,
    /// The changes, in command-line syntax.
    pub changes: Vec<String>,
    /// The layout epoch that the plan was made for. It can be committed only at this epoch.
    pub base_layout_epoch: Wide,
    /// The ring's current layout epoch.
    pub layout_epoch: Wide,
    /// A plan is stale if the layout has changed since it was made.
    pub state: PlanState,
    /// The IDs of the changes that committing the plan created.
    pub committed: Vec<Wide>,
    /// When the plan was stored, in Unix milliseconds.
    pub created_at_ms: Wide,
    /// The version of the slot assignment algorithm that computed the plan.
    pub assigner_version: u32,
    /// Slots whose replica set changes.
    pub changed_ranges: u32,
}

labels! {
    /// Whether a plan can be committed.
    pub enum PlanState {
        Open = "open",
        Stale = "stale",
        Committed = "committed",
    }
}

impl Head {
    /// Converts the server's response.
    pub fn new(ring: &str, plan: &v1::PlanStatus) -> Self {
        let stale = plan.base_layout_epoch != plan.layout_epoch;
        Self {
            ring: ring.to_owned(),
            plan: plan.id.into(),
            changes: plan.changes.iter().map(syntax::show).collect(),
            base_layout_epoch: plan.base_layout_epoch.into(),
            layout_epoch: plan.layout_epoch.into(),
            state: match (plan.committed.is_empty(), stale) {
                (false, _) => PlanState::Committed,
                (true, true) => PlanState::Stale,
                (true, false) => PlanState::Open,
            },
            committed: plan.committed.iter().copied().map(Wide).collect(),
            created_at_ms: plan.created_at_ms.into(),
            assigner_version: plan.assigner_version,
            changed_ranges: plan.changed_ranges,
        }
    }
}

/// A plan and its predicted effects.
#[derive(Clone, Debug, Serialize)]
pub struct PlanView {
    /// The plan's summary.
    #[serde(flatten)]
    pub head: Head,
    /// Absent if the plan's base layout is no longer stored.
    pub outlook: Option<Outlook>,
}

/// An estimated amount of data.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Amount {
    /// Bytes of keys and values.
    pub bytes: Wide,
    /// Live keys, excluding tombstones.
    pub keys: Wide,
}

/// A plan's predicted effects. Amounts and times are estimates, and null if unknown.
#[derive(Clone, Debug, Serialize)]
pub struct Outlook {
    /// Whether the ring is external. It then has no data sizes, soak or handover batches.
    #[serde(skip)]
    pub external: bool,
    /// Copies to make: one per slot and incoming replica.
    pub copies: u32,
    /// The total data to copy.
    pub copied: Option<Amount>,
    /// A lower bound on the copying time.
    pub copy_ms: Option<Wide>,
    /// How long outgoing replicas keep receiving writes after the switch.
    pub soak_ms: Wide,
    /// How long outgoing replicas are retained after the soak.
    pub grace_ms: Wide,
    /// The transfers between each pair of nodes.
    pub pairs: Vec<Pair>,
    /// The nodes that hold slots before or after the plan.
    pub nodes: Vec<Node>,
    /// The zones of those nodes.
    pub zones: Vec<Zone>,
    /// Slots with too few replicas.
    pub short_ranges: BeforeAfter,
    /// Slots that span fewer zones than possible.
    pub unspread_ranges: BeforeAfter,
    /// Slots that are handed over before copying, because their owner leaves.
    pub leaving_hand_overs: u32,
    /// The number of batches for those handovers.
    pub leaving_waves: u32,
    /// Slots that are handed over afterwards, to rebalance primaries.
    pub evening_hand_overs: u32,
    /// How to undo the plan at each transition step.
    pub undo: Vec<Undo>,
    /// Members whose data size is unknown.
    pub unknown: Vec<String>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// A count before and after the plan.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct BeforeAfter {
    /// The current count.
    pub before: u32,
    /// The count once the plan is done.
    pub after: u32,
}

/// What one node copies from another.
#[derive(Clone, Debug, Serialize)]
pub struct Pair {
    /// The slots' owner, which sends the data.
    pub source: String,
    /// The incoming replica.
    pub gainer: String,
    /// The number of slots.
    pub ranges: u32,
    /// The data in those slots.
    pub amount: Option<Amount>,
    /// Whether the two nodes are in different zones.
    pub crosses_zones: bool,
}

/// A node's load.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Load {
    /// Slots of which the node has a replica.
    pub ranges: u32,
    /// Slots that the node owns.
    pub owned: u32,
    /// The node's share of all replicas, in parts per million.
    pub share_ppm: u32,
    /// The data that the node holds.
    pub held: Option<Amount>,
}

/// A plan's effect on one node.
#[derive(Clone, Debug, Serialize)]
pub struct Node {
    /// The node's name.
    pub node: String,
    /// Its zone.
    pub zone: String,
    /// Null if the node is not yet a member.
    pub weight_before: Option<u32>,
    /// Null if the node leaves.
    pub weight_after: Option<u32>,
    /// The current load.
    pub before: Load,
    /// The load once the plan is done.
    pub after: Load,
    /// Slots that the node receives.
    pub gained: u32,
    /// The data in the received slots.
    pub gained_amount: Option<Amount>,
    /// Slots that the node gives up.
    pub lost: u32,
    /// Replicas that the node retains from earlier transitions.
    pub retained: u32,
    /// Peak disk use during the plan.
    pub peak_bytes: Option<Wide>,
    /// Current free disk space.
    pub free_bytes: Option<Wide>,
    /// The disk space that the node lacks for the plan, or 0.
    pub lacking_bytes: Wide,
    /// The node's copy rate limit, or 0 if unlimited.
    pub copy_bytes_per_second: Wide,
    /// The node's copying time at that rate.
    pub copy_ms: Option<Wide>,
}

/// A plan's effect on one zone.
#[derive(Clone, Debug, Serialize)]
pub struct Zone {
    /// The zone's name.
    pub zone: String,
    /// Nodes with a nonzero weight.
    pub nodes: BeforeAfter,
    /// Sum of weights before.
    pub weight_before: Wide,
    /// Sum of weights after.
    pub weight_after: Wide,
    /// Replicas in the zone.
    pub ranges: BeforeAfter,
    /// Copies from other zones.
    pub copies_in: u32,
}

/// How to undo a plan at one transition step.
#[derive(Clone, Debug, Serialize)]
pub struct Undo {
    /// The step's number: 0 is before the first step, and 8 is after the soak.
    pub step: u32,
    /// The step's name.
    pub step_name: &'static str,
    /// "drop", "abort", "flip back" or "new change".
    pub way: String,
    /// Copies that the undo needs.
    pub copies: u32,
    /// An upper bound on the data already copied that the undo discards.
    pub wasted: Option<Amount>,
    /// A description of the cost.
    pub words: String,
}

/// A slot whose replica set changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ListView {
    /// The slot number.
    pub slot: u32,
    /// The exclusive start of the slot's hash range.
    pub start: Hex64,
    /// The inclusive end of the slot's hash range.
    pub end: Hex64,
    /// The old replica set, owner first. Empty if the plan's base layout is no longer stored.
    pub before: Vec<String>,
    /// The new replica set, owner first.
    pub after: Vec<String>,
}

/// A complete plan, for other programs to read.
#[derive(Clone, Debug, Serialize)]
pub struct Export {
    /// The document's format version. Within a version, fields may be added but never change meaning.
    pub format: u32,
    /// The plan and its effects.
    #[serde(flatten)]
    pub plan: PlanView,
    /// The ring has 2^`slot_bits` slots.
    pub slot_bits: u32,
    /// The changed replica sets, in slot order.
    pub lists: Vec<ListView>,
}

impl PlanView {
    /// Converts the server's response.
    pub fn new(ring: &str, mut plan: v1::PlanStatus) -> Self {
        if let Some(outlook) = &mut plan.outlook {
            let undo = outlook.undo.iter_mut().map(|undo| &mut undo.words);
            hints::fill_all(undo.chain(&mut outlook.warnings), ring);
        }
        Self {
            head: Head::new(ring, &plan),
            outlook: plan.outlook.map(Outlook::from),
        }
    }
}

impl Export {
    pub(super) fn new(ring: &str, plan: v1::PlanStatus) -> Self {
        Self {
            format: 1,
            slot_bits: plan.slot_bits,
            lists: lists(&plan),
            plan: PlanView::new(ring, plan),
        }
    }
}

/// Returns a plan's changed replica sets, in slot order.
pub(super) fn lists(plan: &v1::PlanStatus) -> Vec<ListView> {
    // A valid server sends 1 to 20. Clamp other values, so that they cannot cause a panic.
    let bits = u8::try_from(plan.slot_bits).unwrap_or(1).clamp(1, 20);
    let list = |list: &v1::PlannedList| {
        let range = Slot(list.slot).range(bits);
        ListView {
            slot: list.slot,
            start: Hex64(range.start.0),
            end: Hex64(range.end.0),
            before: list.before.clone(),
            after: list.after.clone(),
        }
    };
    plan.lists.iter().map(list).collect()
}

impl From<v1::Amount> for Amount {
    fn from(amount: v1::Amount) -> Self {
        Self {
            bytes: amount.bytes.into(),
            keys: amount.keys.into(),
        }
    }
}

impl From<v1::PlanOutlook> for Outlook {
    fn from(outlook: v1::PlanOutlook) -> Self {
        let pair = |before, after| BeforeAfter { before, after };
        Self {
            external: outlook.external,
            copies: outlook.copies,
            copied: outlook.copied.map(Into::into),
            copy_ms: outlook.copy_ms.map(Into::into),
            soak_ms: outlook.soak_ms.into(),
            grace_ms: outlook.grace_ms.into(),
            pairs: outlook.pairs.into_iter().map(Into::into).collect(),
            nodes: outlook.nodes.into_iter().map(Into::into).collect(),
            zones: outlook.zones.into_iter().map(Into::into).collect(),
            short_ranges: pair(outlook.short_ranges_before, outlook.short_ranges_after),
            unspread_ranges: pair(
                outlook.unspread_ranges_before,
                outlook.unspread_ranges_after,
            ),
            leaving_hand_overs: outlook.leaving_hand_overs,
            leaving_waves: outlook.leaving_waves,
            evening_hand_overs: outlook.evening_hand_overs,
            undo: outlook.undo.into_iter().map(Into::into).collect(),
            unknown: outlook.unknown,
            warnings: outlook.warnings,
        }
    }
}

impl From<v1::PlanPair> for Pair {
    fn from(pair: v1::PlanPair) -> Self {
        Self {
            source: pair.source,
            gainer: pair.gainer,
            ranges: pair.ranges,
            amount: pair.amount.map(Into::into),
            crosses_zones: pair.crosses_zones,
        }
    }
}

impl From<v1::PlanLoad> for Load {
    fn from(load: v1::PlanLoad) -> Self {
        Self {
            ranges: load.ranges,
            owned: load.owned,
            share_ppm: load.share_ppm,
            held: load.held.map(Into::into),
        }
    }
}

impl From<v1::PlanNode> for Node {
    fn from(node: v1::PlanNode) -> Self {
        Self {
            node: node.node,
            zone: node.zone,
            weight_before: node.weight_before,
            weight_after: node.weight_after,
            before: node.before.unwrap_or_default().into(),
            after: node.after.unwrap_or_default().into(),
            gained: node.gained,
            gained_amount: node.gained_amount.map(Into::into),
            lost: node.lost,
            retained: node.retained,
            peak_bytes: node.peak_bytes.map(Into::into),
            free_bytes: node.free_bytes.map(Into::into),
            lacking_bytes: node.lacking_bytes.into(),
            copy_bytes_per_second: node.copy_bytes_per_second.into(),
            copy_ms: node.copy_ms.map(Into::into),
        }
    }
}

impl From<v1::PlanZone> for Zone {
    fn from(zone: v1::PlanZone) -> Self {
        let pair = |before, after| BeforeAfter { before, after };
        Self {
            zone: zone.zone,
            nodes: pair(zone.nodes_before, zone.nodes_after),
            weight_before: zone.weight_before.into(),
            weight_after: zone.weight_after.into(),
            ranges: pair(zone.ranges_before, zone.ranges_after),
            copies_in: zone.copies_in,
        }
    }
}

impl From<v1::PlanUndo> for Undo {
    fn from(undo: v1::PlanUndo) -> Self {
        Self {
            step: undo.step,
            step_name: match undo.step {
                0 => "not begun",
                8 => "settled",
                step => TransitionView::name_of(step),
            },
            way: undo.way,
            copies: undo.copies,
            wasted: undo.wasted.map(Into::into),
            words: undo.words,
        }
    }
}
