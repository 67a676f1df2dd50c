//! The load balancer on an exclusive ring: what disturbs it, and what its transitions must do.

use annulus_membership::{
    Change, Command, HandOver, PinKind, Request, RingCommand, RingState, Spans, TransitionState,
    balance::Mode,
};
use annulus_ring::{Member, Slot, Step};

use super::{moves, suite::World};
use crate::balance::{
    forgeries, rules,
    traffic::{FAULTS, SAMPLE_MS},
};

fn balancing(ring: &RingState) -> Option<&TransitionState> {
    ring.transition
        .as_ref()
        .filter(|transition| transition.balances)
}

/// Whether the balancer's transition has switched some of its slots, but not all.
fn is_halfway(ring: &RingState) -> bool {
    let round = ring.balance.rounds.back();
    balancing(ring).is_some_and(|transition| !transition.target.is_empty())
        && round.is_some_and(|round| !round.moved.is_empty())
}

fn set_mode(world: &mut World, mode: Mode) -> bool {
    let every_ms = Some(SAMPLE_MS);
    let command = RingCommand::SetBalance {
        mode,
        every_ms,
        by: None,
    };
    world.propose(command).is_ok()
}

/// Turns the balancer on under skewed load. Returns false if the ring's layout rules that out.
pub fn start(world: &mut World) -> bool {
    if world.one_in(2) {
        // With one replica, even this kind of pin fixes the owner.
        let pin = Change::Pin {
            node: moves::any_node(world),
            slots: Spans::of([Slot(0), Slot(1)]),
            kind: PinKind::Member,
        };
        moves::request(world, pin);
    }
    shift_load(world);
    set_mode(world, Mode::On)
}

fn shift_load(world: &mut World) {
    let (hot, faulty) = (moves::any_node(world), moves::any_node(world));
    world
        .suite
        .traffic
        .heat(&world.state.rings[&world.ring], &hot);
    // Two shifts in three leave every node's samples correct.
    let fault = FAULTS.get(world.rng.usize(..3 * FAULTS.len())).copied();
    world.traffic.fault = fault.map(|(_, fault)| (faulty, fault));
    world.note("load shift", &(hot, world.traffic.fault.clone()));
}

/// Leaves the ring calm enough for rounds to start, and then disturbs their transitions.
pub fn disturb(world: &mut World) {
    let ring = world.ring();
    let (is_balancing, is_halfway) = (balancing(ring).is_some(), is_halfway(ring));
    let needs_operator = ring.paused.is_some() || ring.members.values().any(rules::is_down);
    let is_on = rules::is_on(ring);
    let rounds_between = match (is_balancing, needs_operator) {
        (true, _) => 1,
        (false, true) => 4,
        (false, false) => 25,
    };
    if world.one_in(rounds_between) {
        moves::disturb(world);
    }
    if is_balancing && world.one_in(if is_halfway { 10 } else { 40 }) {
        interrupt(world);
    }
    if !is_on && world.one_in(6) {
        set_mode(world, Mode::On);
    }
    if world.one_in(25) {
        shift_load(world);
    }
    if world.one_in(12) {
        let ring = &world.state.rings[&world.ring];
        if let Some(command) = forgeries::large_round(&world.state, ring, &mut world.suite.rng) {
            world.propose(command).unwrap();
        }
    }
    forged_command_is_rejected(world);
}

/// An operator does something that the balancer must give way to.
fn interrupt(world: &mut World) {
    match world.rng.u8(..3) {
        0 => moves::change(world),
        1 => {
            let mode = [Mode::Off, Mode::Suggest][world.rng.usize(..2)];
            set_mode(world, mode);
        }
        _ => {
            let ring = world.ring();
            let target =
                balancing(ring).and_then(|transition| transition.target.values().next_back());
            if let Some(receiver) = target.and_then(|list| ring.by_handle(list[0])) {
                let command = RingCommand::Maintain {
                    node: receiver.node_id.clone(),
                    for_ms: Some(15_000),
                    accept: true,
                };
                world.propose(command).unwrap();
            }
        }
    }
}

fn forged_command_is_rejected(world: &mut World) {
    let (state, ring) = (&world.state, &world.state.rings[&world.ring]);
    let Some(command) = forgeries::illegal(state, ring, &mut world.suite.rng) else {
        return;
    };
    let row = rules::rejection_row(state, ring, &command);
    let request = Request {
        request_id: None,
        command: Command::Ring {
            ring: world.ring.clone(),
            command,
        },
    };
    assert!(
        state.check(&request).is_err(),
        "BALANCE: accepted {request:?}"
    );
    if let Some(row) = row {
        world.count(&row);
    }
}

/// What in the replicated state requires the balancer's transition to end.
fn reason_to_stop(ring: &RingState) -> Option<&'static str> {
    let transition = balancing(ring)?;
    let is_maintained_receiver = |member: &Member| {
        ring.maintenance.contains_key(&member.node_id) && transition.lists(member.handle)
    };
    let takes_part = |member: &Member| {
        let mut slots = transition.target.keys();
        transition.lists(member.handle)
            || slots.any(|slot| ring.slots.list(*slot)[0] == member.handle)
    };
    let has_failed = |member: &Member| {
        rules::is_down(member) && rules::carries_load(member) && takes_part(member)
    };
    if rules::has_open_change(ring) {
        Some("a change")
    } else if !rules::is_on(ring) {
        Some("the mode")
    } else if ring.members.values().any(is_maintained_receiver) {
        Some("maintenance")
    } else {
        (ring.paused.is_none() && ring.members.values().any(has_failed)).then_some("a fault")
    }
}

/// Checks what the leader is about to propose. Once the balancer's transition must end, only liveness
/// changes, ends of batches and a dead member's removal may go first.
pub fn check_proposal(world: &mut World, command: Option<&RingCommand>) {
    let ring = world.ring();
    if let Some(command) = command {
        rules::check_proposal(ring, &world.reports, &world.traffic, command, world.now_ms)
            .expect("BALANCE");
    }
    let reason = reason_to_stop(ring);
    let gives_way = match command {
        Some(RingCommand::HandOvers(steps)) => steps
            .iter()
            .all(|step| !matches!(step, HandOver::Begin { .. })),
        Some(
            RingCommand::Requeue { .. }
            | RingCommand::Availability { .. }
            | RingCommand::WindowRanOut { .. }
            | RingCommand::Reassign { .. },
        ) => true,
        _ => false,
    };
    assert!(
        reason.is_none() || gives_way,
        "BALANCE: the leader ignores {reason:?}, and proposes {command:?}"
    );
    let mut rows = Vec::new();
    match command {
        Some(RingCommand::Balance { .. }) => rows.push("planned round".to_owned()),
        Some(RingCommand::Requeue { .. }) if balancing(ring).is_some() => {
            rows.push(format!("stopped by {}", reason.unwrap_or("a fault")));
            rows.extend(is_halfway(ring).then(|| "stopped halfway".to_owned()));
            rows.extend(
                ring.batches
                    .first()
                    .map(|_| "stopped in a batch".to_owned()),
            );
        }
        _ => {}
    }
    rows.iter().for_each(|row| world.count(row));
}

/// Checks that the balancer's transition moves only its own slots, by batches, and never moves one back.
/// `before` is the ring as of the epoch before `command`.
pub fn after_entry(world: &mut World, before: &RingState, command: &RingCommand) {
    let Some(transition) = balancing(before) else {
        return;
    };
    if matches!(command, RingCommand::Reassign { .. }) {
        return;
    }
    let ring = world.ring();
    assert!(
        balancing(ring).is_none_or(|transition| transition.step != Step::FlippingBack),
        "BALANCE: the transition rolls back"
    );
    let has_moved = |slot: &Slot| before.slots.list(*slot) != ring.slots.list(*slot);
    let moved: Vec<_> = ring.slots.slots().filter(has_moved).collect();
    for slot in &moved {
        let planned = transition.target.get(slot).map(|list| list[0]);
        assert!(
            matches!(command, RingCommand::HandOvers(_))
                && planned == Some(ring.slots.list(*slot)[0])
                // A recovery keeps the transition, but not the record of its round.
                && (ring.balance.last_round == 0 || ring.balance.cause(*slot, ring.epoch).is_some()),
            "BALANCE: slot {slot} moved outside the round"
        );
    }
    let has_ended = ring.transition.is_none();
    if has_ended && matches!(command, RingCommand::Advance { .. }) {
        assert!(transition.target.is_empty(), "BALANCE: slots were left");
        world.count("finished round");
    }
    moved.iter().for_each(|_| world.count("balancing move"));
}
