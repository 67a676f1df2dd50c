//! Forged commands that restart a transition without one of its nodes, with or without a valid reason.

use annulus_membership::{RingCommand, RingState, TransitionState};
use annulus_ring::{Availability, Member, Step};

use super::{Forgery, pick_of};
use crate::{moves::transition, suite::World};

pub const FORGERIES: &[Forgery] = &[
    // Legal before the switch, although a real leader would wait longer.
    ("replan-without-a-joiner", |world, pick| {
        without(world, pick, |_, transition, member| {
            member.availability == Availability::Down
                && transition.joining.contains(&member.node_id)
        })
    }),
    // Legal in every step, although a real leader would need a reason.
    ("requeue", |world, _| {
        let transition = transition(world)?.1.id;
        Some(world.on_ring(RingCommand::Requeue { transition }))
    }),
    ("replan-after-the-switch", |world, pick| {
        let switched = |transition: &TransitionState| transition.step >= Step::Switched;
        without(world, pick, |_, transition, _| switched(transition))
    }),
    ("replan-for-nothing", |world, pick| {
        without(world, pick, |ring, transition, member| {
            let goes = transition.joining.contains(&member.node_id)
                || ring.is_force_removed(&member.node_id);
            member.availability == Availability::Down && transition.step < Step::Switched && !goes
        })
    }),
];

fn without(
    world: &World,
    pick: usize,
    fits: impl Fn(&RingState, &TransitionState, &Member) -> bool,
) -> Option<annulus_membership::Command> {
    let (ring, running) = transition(world)?;
    let fitting = ring
        .members
        .values()
        .filter(|member| fits(ring, running, member));
    let node = pick_of(fitting, pick)?.node_id.clone();
    Some(world.on_ring(RingCommand::Replan {
        transition: running.id,
        without: node,
    }))
}
