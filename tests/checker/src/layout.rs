//! Compares a ring's slot table with the one that its layout prescribes.

use annulus_ring::{Handle, List, MemberState, Placement, Snapshot, Strategy, strategy::Node};

/// The token layout with the default number of tokens.
pub const TOKENS: Strategy = Strategy::Tokens {
    count: annulus_ring::strategy::DEFAULT_TOKENS,
};

/// Checks that no transition runs and that every slot has the owner and replica set of `strategy`.
/// On a jump ring, buckets are assumed to be in handle order. The `slots` layout allows any assignment.
///
/// # Errors
/// The first difference.
pub fn check_settled(snapshot: &Snapshot, strategy: Strategy) -> Result<(), String> {
    let mut placement = Placement::default();
    placement.strategy = strategy;
    check(snapshot, &placement, |found, expected| {
        found.first() == expected.first() && sorted(found) == sorted(expected)
    })
}

/// Like [`check_settled`], but allows any owner, as after a recent failover.
///
/// # Errors
/// The first difference.
pub fn check_replica_sets(snapshot: &Snapshot, placement: &Placement) -> Result<(), String> {
    check(snapshot, placement, |found, expected| {
        sorted(found) == sorted(expected)
    })
}

fn check(
    snapshot: &Snapshot,
    placement: &Placement,
    agree: fn(&[Handle], &[Handle]) -> bool,
) -> Result<(), String> {
    let strategy = placement.strategy;
    if let Some(transition) = &snapshot.transition {
        return Err(format!("a transition is at step {}", transition.step));
    }
    if strategy.is_slots() {
        return Ok(());
    }
    let members = snapshot.members.iter();
    let active = members.filter(|member| member.state == MemberState::Active);
    let mut nodes: Vec<Node> = active.map(Node::from).collect();
    nodes.sort_by_key(|node| (placement.buckets.get(&node.node_id), node.handle));
    let layout = &snapshot.layout;
    let table = strategy
        .table(
            layout.seed,
            layout.slots.bits(),
            layout.replication.rf,
            &nodes,
        )
        .map_err(|error| error.to_string())?;
    for slot in table.slots() {
        let (found, expected) = (layout.slots.list(slot), table.list(slot));
        if !agree(found, expected) {
            return Err(format!(
                "slot {slot} has {found:?}, expected {expected:?} for {strategy}"
            ));
        }
    }
    Ok(())
}

/// A replica set without its order.
#[must_use]
pub fn sorted(replicas: &[Handle]) -> List {
    let mut replicas = List::from(replicas);
    replicas.sort_unstable();
    replicas
}
