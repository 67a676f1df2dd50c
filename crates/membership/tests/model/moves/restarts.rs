//! Planned restarts, and rebuilds of members that lost their disks.

use annulus_membership::{Birth, RingCommand};

use super::{ROUNDS_UNTIL_DOWN, agents, any_name, member};
use crate::verb::Verb;

pub const VERBS: &[Verb] = &[
    // `stops NODE ROUNDS`: the process asks to hand over its slots, and exits after that many rounds.
    Verb {
        name: "stops",
        weight: 14,
        draw: |world, rng| Some(format!("{} {}", agents::victim(world, rng)?, rng.u8(..8))),
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            let Some(node) = world.nodes.get_mut(&id).filter(|node| node.runs) else {
                return;
            };
            node.stopping = true;
            for _ in 0..words.number(1).unwrap_or(0) {
                world.all_nodes_act();
                world.now_ms += 100;
                world.leader_acts();
            }
            agents::dies(world, words);
        },
    },
    // The operator declares a member's directory lost, whether or not it is.
    Verb {
        name: "declares",
        weight: 6,
        draw: any_name,
        act: |world, words| {
            if let Some(node) = words.node(0) {
                let stopped = None;
                world.request(RingCommand::Rebuild { node, stopped });
            }
        },
    },
    // `rebuilds NODE [mistaken]`: a member dies, is declared lost, and returns with an empty directory,
    // or with its old one.
    Verb {
        name: "rebuilds",
        weight: 8,
        draw: |world, rng| {
            let mistaken = if rng.u8(..4) == 0 { " mistaken" } else { "" };
            Some(format!("{}{mistaken}", member(world, rng, None)?))
        },
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            agents::dies(world, words);
            for _ in 0..ROUNDS_UNTIL_DOWN {
                world.now_ms += 1_000;
                world.all_nodes_act();
            }
            world.leader_acts();
            let (node, stopped) = (id.clone(), None);
            world.request(RingCommand::Rebuild { node, stopped });
            let (birth, living) = (Birth(world.fresh_id()), agents::living(world, &id));
            let registered = world.ring_state().and_then(|ring| ring.registered(&id));
            let is_lost = registered.is_some_and(|one| one.lost) && words.get(1).is_none();
            let Some(node) = world.nodes.get_mut(&id) else {
                return;
            };
            if is_lost {
                node.empty_disk(birth, living);
            }
            node.runs = true;
            world.link(&id);
        },
    },
];
