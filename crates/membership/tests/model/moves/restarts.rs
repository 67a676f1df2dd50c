//! Planned restarts, stores that are busy or loading, and rebuilds of members that lost their disks.

use annulus_membership::{
    Birth, RingCommand,
    reports::{Problem, Severity},
};

use super::{ROUNDS_UNTIL_DOWN, agents, any_name, member};
use crate::verb::Verb;

pub const VERBS: &[Verb] = &[
    // `occupied NODE busy|loading`: a cache's store serves nothing for longer than the down time.
    Verb {
        name: "occupied",
        weight: 3,
        draw: |world, rng| {
            let cause = ["busy", "loading"][rng.usize(..2)];
            Some(format!("{} {cause}", member(world, rng, None)?))
        },
        act: |world, words| {
            let Some(id) = words.node(0).filter(|_| world.is_cache()) else {
                return;
            };
            let problem = Problem {
                severity: match words.get(1) {
                    Some("busy") => Severity::Busy,
                    _ => Severity::Loading,
                },
                message: String::new(),
                data_loss: None,
            };
            world.reports.set_problem(&id, Some(problem), world.now_ms);
            for _ in 0..ROUNDS_UNTIL_DOWN + 3 {
                world.now_ms += 1_000;
                world.all_nodes_act();
                world.leader_acts();
            }
            world.reports.set_problem(&id, None, world.now_ms);
        },
    },
    // `reports-loss NODE [cleared]`: a member reports lost records, or withdraws that report.
    Verb {
        name: "reports-loss",
        weight: 0,
        draw: |world, rng| {
            let cleared = if rng.u8(..3) == 0 { " cleared" } else { "" };
            Some(format!("{}{cleared}", member(world, rng, None)?))
        },
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            let problem = words.get(1).is_none().then(|| Problem {
                severity: Severity::Warning,
                message: String::new(),
                data_loss: Some("lost records".to_owned()),
            });
            world.reports.set_problem(&id, problem, world.now_ms);
            world.leader_acts();
        },
    },
    // `stops NODE ROUNDS [announced]`: the process asks to hand over its slots, and exits after that many rounds.
    Verb {
        name: "stops",
        weight: 14,
        draw: |world, rng| {
            let (node, rounds) = (agents::victim(world, rng)?, rng.u8(..8));
            let how = if world.is_cache() && rng.bool() {
                " announced"
            } else {
                ""
            };
            Some(format!("{node} {rounds}{how}"))
        },
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            let Some(node) = world.nodes.get_mut(&id).filter(|node| node.runs) else {
                return;
            };
            node.stopping = true;
            if words.get(2).is_some() {
                world.request(RingCommand::Maintain {
                    node: id,
                    for_ms: Some(20_000),
                    accept: true,
                });
            }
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
            let is_lost =
                registered.is_some_and(|registration| registration.lost) && words.get(1).is_none();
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
