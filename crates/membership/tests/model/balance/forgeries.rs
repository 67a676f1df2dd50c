//! Random commands of the balancer that no planner made.

use annulus_membership::{
    RingCommand, RingState, State,
    balance::{Mode, Moves, Transfer},
};
use annulus_ring::{Epoch, Slot};
use fastrand::Rng;

use super::rules::broken_by;

/// A command that breaks a rule, often only one. Most are rounds that only the ring's state forbids.
pub fn illegal(state: &State, ring: &RingState, rng: &mut Rng) -> Option<RingCommand> {
    let (mut forged, mut epoch) = (transfer(ring, rng)?, ring.layout_epoch);
    let mut transfers = Vec::new();
    match rng.u8(..20) {
        0 => epoch = Epoch(epoch.0 - 1),
        1 => forged.slots.clear(),
        2 => forged.slots.push(Slot(ring.slots.slot_count() as u32)),
        3 => transfers.push(forged.clone()),
        4 => std::mem::swap(&mut forged.from, &mut forged.to),
        5 => forged.to = forged.from.clone(),
        6 => return Some(setting(rng)).filter(|command| !is_legal(state, ring, command)),
        _ => {}
    }
    transfers.push(forged);
    Some(round(epoch, transfers)).filter(|command| !is_legal(state, ring, command))
}

/// A legal round of several slots between arbitrary nodes, whatever the load and their health.
pub fn large_round(state: &State, ring: &RingState, rng: &mut Rng) -> Option<RingCommand> {
    let mut transfers = Vec::new();
    for _ in 0..8 {
        transfers.push(transfer(ring, rng)?);
        if !is_legal(state, ring, &round(ring.layout_epoch, transfers.clone())) {
            transfers.pop();
        }
    }
    (!transfers.is_empty()).then(|| round(ring.layout_epoch, transfers))
}

fn is_legal(state: &State, ring: &RingState, command: &RingCommand) -> bool {
    broken_by(state, ring, command).is_some_and(|broken| broken.is_empty())
}

fn setting(rng: &mut Rng) -> RingCommand {
    let lengths = [None, Some(0), Some(1_999), Some(3_600_001), Some(u64::MAX)];
    RingCommand::SetBalance {
        mode: [Mode::Off, Mode::Suggest, Mode::On][rng.usize(..3)],
        every_ms: lengths[rng.usize(..lengths.len())],
        by: None,
    }
}

fn round(base_layout_epoch: Epoch, transfers: Vec<Transfer>) -> RingCommand {
    RingCommand::Balance {
        base_layout_epoch,
        moves: Moves {
            skew_permille: u64::MAX,
            expected_permille: 0,
            transfers,
        },
    }
}

/// A move of one slot from its owner, usually to another replica if it has any. Pinned slots are favored.
fn transfer(ring: &RingState, rng: &mut Rng) -> Option<Transfer> {
    let pinned: Vec<_> = ring.pins.iter().map(|(slot, ..)| slot).collect();
    let slot = match rng.choice(pinned) {
        Some(slot) if rng.u8(..5) == 0 => slot,
        _ => Slot(rng.u32(..ring.slots.slot_count() as u32)),
    };
    let (owner, others) = ring.slots.list(slot).split_first()?;
    let to = match rng.choice(others) {
        Some(replica) if rng.u8(..5) > 0 => ring.by_handle(*replica)?,
        _ => rng.choice(ring.members.values())?,
    };
    Some(Transfer {
        from: ring.by_handle(*owner)?.node_id.clone(),
        to: to.node_id.clone(),
        from_permille: u64::MAX,
        to_permille: 0,
        slots: vec![slot],
    })
}
