//! Operator moves, such as joins, drains, aborts and pauses.

use annulus_membership::{Change, ChangePhase, RingCommand};
use annulus_ring::{Epoch, MemberState, Step};
use fastrand::Rng;

use super::{any_node, member, newcomer, transition};
use crate::{
    coverage::Failure,
    suite::World,
    verb::{Verb, Words, one_of, plain},
};

pub const VERBS: &[Verb] = &[
    // Syntax: `join NODE [accept] [zone=Z] [weight=W] [layout=EPOCH]`
    Verb {
        name: "join",
        weight: 40,
        draw: |world, rng| {
            let node = match rng.u8(..12) {
                0 => return Some("nobody".to_owned()),
                1 => any_node(world, rng)?,
                _ => newcomer(world, rng)?,
            };
            let accept = if rng.u8(..4) > 0 { " accept" } else { "" };
            let facts = facts(rng);
            Some(format!("{node}{accept}{facts}{}", layout(world, rng)))
        },
        act: |world, words| {
            let Some(node) = words.node(0) else { return };
            let zone = words.option("zone");
            let weight = words.option("weight").and_then(|word| word.parse().ok());
            let join = Change::Join {
                node,
                zone: zone.and_then(|zone| annulus_ring::Zone::new(zone).ok()),
                weight: weight.and_then(annulus_ring::Weight::new),
                accept: words.get(1) == Some("accept"),
            };
            change(world, words, join);
        },
    },
    Verb {
        name: "drain",
        weight: 26,
        draw: |world, rng| {
            let node = pick_node(world, rng)?;
            Some(format!("{node}{}", layout(world, rng)))
        },
        act: |world, words| {
            if let Some(node) = words.node(0) {
                change(world, words, Change::Drain { node });
            }
        },
    },
    // Syntax: `weight NODE WEIGHT`
    Verb {
        name: "weight",
        weight: 24,
        draw: |world, rng| {
            let (node, weight) = (pick_node(world, rng)?, [0, 50, 100, 200][rng.usize(..4)]);
            Some(format!("{node} {weight}{}", layout(world, rng)))
        },
        act: |world, words| {
            if let (Some(node), Some(weight)) = (words.node(0), words.weight(1)) {
                change(world, words, Change::Weight { node, weight });
            }
        },
    },
    // Syntax: `replace NODE BY`
    Verb {
        name: "replace",
        weight: 30,
        draw: |world, rng| {
            let by = newcomer(world, rng)?;
            let ring = world.ring_state()?;
            let zone = &ring.registered(&by)?.zone;
            // Usually pick a member in the new node's zone, because other replacements are rejected.
            let fits = |id: &&annulus_ring::NodeId| ring.members[*id].zone == *zone;
            let fitting: Vec<_> = ring.members.keys().filter(fits).collect();
            let node = match rng.u8(..4) {
                0 => pick_node(world, rng)?,
                _ => (*one_of(&fitting, rng)?).clone(),
            };
            Some(format!("{node} {by}{}", layout(world, rng)))
        },
        act: |world, words| {
            if let (Some(node), Some(by)) = (words.node(0), words.node(1)) {
                change(
                    world,
                    words,
                    Change::Replace {
                        node,
                        by,
                        removal: None,
                        accept: false,
                    },
                );
            }
        },
    },
    // Syntax: `abort CHANGE`
    Verb {
        name: "abort",
        weight: 14,
        draw: |world, rng| {
            let ring = world.ring_state()?;
            let step = ring.transition.as_ref().map(|transition| transition.step);
            let goes_back = matches!(step, Some(Step::Switched | Step::FlippingBack));
            let id = match rng.u8(..10) {
                0 => ring.next_change.0,
                1 => {
                    ring.changes
                        .keys()
                        .nth(rng.usize(..ring.changes.len().max(1)))?
                        .0
                }
                2..=4 if !goes_back => {
                    let waits = |id: &&annulus_membership::ChangeId| {
                        ring.changes[*id].phase == ChangePhase::Queued
                    };
                    let waiting: Vec<_> = ring.changes.keys().filter(waits).collect();
                    one_of(&waiting, rng)?.0
                }
                // Aborting any part of a stepwise change aborts all of it.
                5 if !goes_back => {
                    let mut rows = ring.changes.values().filter(|record| !record.phase.ended());
                    rows.find_map(|record| record.after)?.0
                }
                _ => one_of(&ring.transition.as_ref()?.changes, rng)?.0,
            };
            Some(id.to_string())
        },
        act: |world, words| {
            if let Some(change) = words.change(0) {
                let checked = world.ring_state().map(|ring| {
                    annulus_membership::check_abort(ring, change, &Default::default(), 0)
                });
                // The operator accepts the risk and retries.
                if let Some(Err(rejection)) = checked {
                    world.refuse(&rejection);
                }
                world.request(RingCommand::Abort { change });
            }
        },
    },
    Verb {
        name: "settle",
        weight: 6,
        draw: |world, rng| {
            let is_soaking =
                transition(world).is_some_and(|(_, transition)| transition.step == Step::Switched);
            (is_soaking || rng.u8(..4) == 0).then(String::new)
        },
        act: |world, _| {
            world.request(RingCommand::Settle);
        },
    },
    // `pause [REASON]`: without a reason, resumes the ring.
    Verb {
        name: "pause",
        weight: 9,
        draw: |_, rng| {
            let reasons = ["a look", "a look", "", "\u{7}"];
            Some(reasons[rng.usize(..4)].to_owned())
        },
        act: |world, words| {
            let reason = Some(words.all().to_owned());
            world.request(RingCommand::Pause { reason });
            if world.ring_state().is_some_and(|ring| ring.paused.is_some()) {
                world.failure(Failure::Paused);
            }
        },
    },
    Verb {
        name: "resume",
        weight: 40,
        draw: |world, rng| {
            let is_paused = world.ring_state()?.paused.is_some();
            (is_paused || rng.u8(..8) == 0).then(String::new)
        },
        act: |world, _| {
            world.request(RingCommand::Pause { reason: None });
        },
    },
    // `discard [NODE]`: discards the node's retained replicas, or those of all nodes.
    Verb {
        name: "discard",
        weight: 5,
        draw: |world, rng| {
            let keep: Vec<_> = world.ring_state()?.retained.iter().collect();
            match (rng.u8(..4), one_of(&keep, rng)) {
                (0, _) => Some(any_node(world, rng)?.to_string()),
                (1, _) => Some(String::new()),
                (_, copies) => Some(copies?.node.to_string()),
            }
        },
        act: |world, words| {
            let node = words.node(0);
            world.request(RingCommand::DiscardRetained { node });
        },
    },
    Verb {
        name: "hold",
        weight: 4,
        draw: plain,
        act: |world, _| {
            let reason = Some("an audit".to_owned());
            world.request(RingCommand::Hold { reason });
        },
    },
    Verb {
        name: "unhold",
        weight: 20,
        draw: |world, rng| {
            let is_held = world.ring_state()?.held.is_some();
            (is_held || rng.u8(..8) == 0).then(String::new)
        },
        act: |world, _| {
            world.request(RingCommand::Hold { reason: None });
        },
    },
];

/// A random node, usually an active member.
fn pick_node(world: &World, rng: &mut Rng) -> Option<annulus_ring::NodeId> {
    match rng.u8(..8) {
        0 => any_node(world, rng),
        1 => member(world, rng, None),
        _ => member(world, rng, Some(MemberState::Active)),
    }
}

fn facts(rng: &mut Rng) -> String {
    match rng.u8(..16) {
        0 => format!(" zone=z{}", rng.u8(1..4)),
        1 => format!(" weight={}", [50, 100][rng.usize(..2)]),
        _ => String::new(),
    }
}

/// Occasionally makes the change conditional on a layout epoch, which may be stale.
fn layout(world: &World, rng: &mut Rng) -> String {
    let Some(ring) = world.ring_state() else {
        return String::new();
    };
    match rng.u8(..16) {
        0 => format!(" layout={}", ring.layout_epoch),
        1 => format!(" layout={}", ring.layout_epoch.0.saturating_sub(1)),
        _ => String::new(),
    }
}

fn change(world: &mut World, words: Words<'_>, change: Change) {
    let layout = words.option("layout").and_then(|word| word.parse().ok());
    world.request(RingCommand::Change {
        change,
        expected_layout_epoch: layout.map(Epoch),
    });
}
