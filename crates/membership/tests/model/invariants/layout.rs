//! LAYOUT: every transition of a durable ring with rf above 1 keeps a replica of each slot, each
//! transition of a chain shortens the chain, and an idle ring has the replica sets that its layout
//! prescribes.

use annulus_membership::{RingCommand, RingState};
use annulus_ring::strategy::{Node, Strategy};

use super::{Memory, Seen, as_set, ensure, is_single};

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let (Some((before, after)), Some(command)) = (seen.rings(), seen.done()) else {
        return Ok(());
    };
    let strategy = after.config.strategy;
    ensure(strategy.is_slots() || after.pins.is_empty(), || {
        format!("a {strategy} ring has pins")
    })?;
    let is_released_format = strategy.is_slots() && after.chain.is_none();
    ensure(
        is_released_format || !seen.after.feature_level.is_first(),
        || "a layout or chain exists at level 1".to_owned(),
    )?;
    ensure(
        before.epoch != after.epoch || before.placement() == after.placement(),
        || "the placement changed without an epoch".to_owned(),
    )?;
    if let RingCommand::Realign {
        base_layout_epoch, ..
    } = command
    {
        let is_current = before.chain.is_some() && *base_layout_epoch == before.layout_epoch;
        ensure(is_current, || "a stale Realign was accepted".to_owned())?;
    }
    let (None, Some(link)) = (&before.transition, &after.transition) else {
        return Ok(());
    };
    for (slot, new) in &link.target {
        let keeps = after.slots.list(*slot).iter().any(|old| new.contains(old));
        ensure(
            keeps || !after.config.kind.is_durable() || is_single(seen, after),
            || format!("slot {slot} keeps no replica"),
        )?;
    }
    // A chain that began when the slot count doubled has no length yet.
    let was = before
        .chain
        .as_ref()
        .map_or(0, |chain| chain.transitions_left);
    let left = link.afterwards.transitions_left;
    ensure(!link.changes.is_empty() || was == 0 || left < was, || {
        format!("{left} transitions follow the first of {was}")
    })
}

/// Checks an idle ring on which every node is up.
pub fn at_rest(ring: &RingState) -> Result<(), String> {
    let config = &ring.config;
    let nodes: Vec<Node> = match config.strategy {
        Strategy::Slots => return Ok(()),
        Strategy::Jump => ring
            .buckets
            .iter()
            .map(|id| Node::from(&ring.members[id]))
            .collect(),
        _ => ring.members.values().map(Node::from).collect(),
    };
    ensure(nodes.len() == ring.members.len(), || {
        format!("buckets {:?} are not the members", ring.buckets)
    })?;
    let table = config
        .strategy
        .table(config.seed, config.slot_bits, config.replication.rf, &nodes);
    let table = table.map_err(|error| error.to_string())?;
    for slot in table.slots() {
        let (found, expected) = (ring.slots.list(slot), table.list(slot));
        let first = ring.by_handle(expected[0]).unwrap();
        let owns = found[0] == first.handle || ring.maintenance.contains_key(&first.node_id);
        ensure(owns && as_set(found) == as_set(expected), || {
            format!(
                "slot {slot} is on {found:?}, but {} gives {expected:?}",
                config.strategy
            )
        })?;
    }
    Ok(())
}
