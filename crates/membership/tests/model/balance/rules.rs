//! When the balancer's commands are allowed, and when a leader may propose them. This is independent of
//! `decide` and of the reconciler.

use std::collections::BTreeSet;

use annulus_balance::MAX_MOVES;
use annulus_membership::{
    HandOver, PinKind, Reports, RingCommand, RingState, State,
    balance::{Mode, Moves, Transfer},
    balancing::Unsupported,
    health::Purpose,
    loads::Activity,
};
use annulus_ring::{Availability, Member, MemberState, NodeId, Slot};

use super::traffic::Traffic;
use crate::invariants::ensure;

/// A rule's name, and whether it is broken.
type Rule = (&'static str, bool);

fn is_supported(ring: &RingState) -> bool {
    let config = &ring.config;
    config.strategy.is_slots() && (config.replication.rf > 1 || config.exclusive)
}

pub fn is_on(ring: &RingState) -> bool {
    ring.balance.settings.mode == Mode::On && is_supported(ring)
}

pub fn has_open_change(ring: &RingState) -> bool {
    ring.changes.values().any(|record| !record.phase.ended())
}

pub fn carries_load(member: &Member) -> bool {
    member.state != MemberState::Draining && member.weight.get() > 0
}

pub fn is_down(member: &Member) -> bool {
    member.availability == Availability::Down
}

fn has_fixed_owner(ring: &RingState, slot: Slot) -> bool {
    let mut pins = ring.pins.iter().filter(|(pinned, ..)| *pinned == slot);
    pins.any(|(_, _, kind)| kind == PinKind::Owner || ring.config.exclusive)
}

/// The rules that a command of the balancer breaks. `None` for any other command.
pub fn broken_by(
    state: &State,
    ring: &RingState,
    command: &RingCommand,
) -> Option<BTreeSet<&'static str>> {
    let mut rules: Vec<Rule> = match command {
        RingCommand::SetBalance { mode, every_ms, .. } => {
            let is_out_of_range = |ms: u64| !(2_000..=3_600_000).contains(&ms);
            vec![
                ("round length", every_ms.is_some_and(is_out_of_range)),
                ("kind of ring", *mode != Mode::Off && !is_supported(ring)),
            ]
        }
        RingCommand::Balance {
            base_layout_epoch,
            moves,
        } => {
            let mut rules = of_moves(ring, moves);
            rules.extend(of_ring(ring));
            rules.push(("layout epoch", *base_layout_epoch != ring.layout_epoch));
            rules
        }
        _ => return None,
    };
    rules.push(("level", state.feature_level.0 < 3));
    let broken = rules.into_iter().filter(|(_, is_broken)| *is_broken);
    Some(broken.map(|(name, _)| name).collect())
}

/// The coverage row of a command that breaks exactly one rule, and so tests that rule.
pub fn rejection_row(state: &State, ring: &RingState, command: &RingCommand) -> Option<String> {
    let broken = broken_by(state, ring, command).filter(|broken| broken.len() == 1)?;
    Some(format!("rejected: {}", broken.first()?))
}

fn of_ring(ring: &RingState) -> [Rule; 9] {
    [
        ("mode", ring.balance.settings.mode != Mode::On),
        ("kind of ring", !is_supported(ring)),
        ("pause", ring.paused.is_some()),
        ("open change", has_open_change(ring)),
        ("transition", ring.transition.is_some()),
        ("batch", !ring.batches.is_empty()),
        ("chain", ring.chain.is_some()),
        ("conversion", ring.conversion.is_some()),
        ("repartition", ring.repartition.is_some()),
    ]
}

fn of_moves(ring: &RingState, moves: &Moves) -> Vec<Rule> {
    let mut rules = vec![("size", !(1..=MAX_MOVES).contains(&moves.slot_count()))];
    let mut seen = BTreeSet::new();
    let is_ineligible =
        |to: &Member| to.state != MemberState::Active || to.weight.get() == 0 || is_down(to);
    for Transfer {
        from, to, slots, ..
    } in &moves.transfers
    {
        rules.extend([
            ("size", slots.is_empty()),
            ("order", !slots.is_sorted()),
            ("receiver", ring.members.get(to).is_none_or(is_ineligible)),
            ("maintenance", ring.maintenance.contains_key(to)),
        ]);
        for &slot in slots {
            if slot.index() >= ring.slots.slot_count() || !seen.insert(slot) {
                rules.push(("order", true));
                continue;
            }
            let position = |node: &NodeId| {
                let handle = ring.members.get(node)?.handle;
                ring.slots
                    .list(slot)
                    .iter()
                    .position(|replica| *replica == handle)
            };
            rules.extend([
                ("owner", position(from) != Some(0) || from == to),
                ("pin", has_fixed_owner(ring, slot)),
                ("copy", position(to).is_none() && !ring.config.exclusive),
            ]);
        }
    }
    rules
}

/// Checks a command that the current leader proposes. A round needs every member to be healthy and measured, or to
/// have a fault and no part in the round. While load
/// replaces slot counts, each handover outside a transition is forced or belongs to the last round.
pub fn check_proposal(
    ring: &RingState,
    reports: &Reports,
    traffic: &Traffic,
    command: &RingCommand,
    now_ms: u64,
) -> Result<(), String> {
    let gave_up = matches!(
        reports.loads().activity(),
        Activity::Unsupported(Unsupported::Unmeasured(node)) if !traffic.is_measured(node, now_ms)
    );
    let is_by_load = is_on(ring) && reports.loads().unsupported(ring).is_none() && !gave_up;
    match command {
        RingCommand::Balance { moves, .. } => {
            ensure(is_by_load, || "a round on an unsupported ring".to_owned())?;
            for member in ring.members.values().filter(|member| carries_load(member)) {
                let node = &member.node_id;
                let mut transfers = moves.transfers.iter();
                let is_left_out = !reports.health(ring, member).allows(Purpose::Balancing)
                    && transfers.all(|transfer| transfer.from != *node && transfer.to != *node);
                ensure(
                    is_left_out || (!is_down(member) && traffic.is_measured(node, now_ms)),
                    || format!("a round while {node} is down or not measured"),
                )?;
            }
            Ok(())
        }
        RingCommand::HandOvers(steps)
            if is_by_load && ring.transition.is_none() && ring.repartition.is_none() =>
        {
            let mut steps = steps.iter();
            steps.try_for_each(|step| check_handover(ring, reports, step))
        }
        _ => Ok(()),
    }
}

fn check_handover(ring: &RingState, reports: &Reports, step: &HandOver) -> Result<(), String> {
    let HandOver::Begin {
        owner,
        successor,
        slots,
    } = step
    else {
        return Ok(());
    };
    let (member, report) = (&ring.members[owner], reports.node(owner));
    if is_down(member)
        || !carries_load(member)
        || ring.maintenance.contains_key(owner)
        || report.is_some_and(|report| report.full || report.stopping_ms.is_some())
    {
        return Ok(());
    }
    let may_balance = !has_open_change(ring) && !ring.maintenance.contains_key(successor);
    let round = ring.balance.rounds.back().filter(|_| may_balance);
    for slot in slots {
        let mut transfers = round.iter().flat_map(|round| &round.moves.transfers);
        let is_planned = transfers.any(|transfer| {
            transfer.from == *owner && transfer.to == *successor && transfer.slots.contains(slot)
        });
        let pinned = ring.pins.owner(*slot);
        ensure(pinned.map_or(is_planned, |node| node == successor), || {
            format!("slot {slot} goes from {owner} to {successor} without a reason")
        })?;
    }
    Ok(())
}
