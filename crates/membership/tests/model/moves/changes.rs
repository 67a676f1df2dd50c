//! Operator moves other than joins and drains: forced removals, pins, zones, quorums, maintenance,
//! stepwise changes and plans.

use annulus_membership::{
    Change, ForcedRemoval, PinKind, PlanId, RingCommand, Spans, plan_command, removal::AtRisk,
};
use annulus_ring::{Availability, HashName, NodeId, Replication, Slot};
use fastrand::Rng;

use super::{ROUNDS_UNTIL_DOWN, any_node, member, newcomer};
use crate::{
    suite::World,
    verb::{Verb, Words, one_of},
};

/// Slots are doubled up to this many bits. More would cost time and test nothing new.
const MAX_SLOT_BITS: u8 = 4;

pub const VERBS: &[Verb] = &[
    // The live nodes keep sending heartbeats until the dead ones are marked down.
    Verb {
        name: "waits",
        weight: 14,
        draw: |world, _| {
            let dead = world.nodes.values().any(|node| !node.runs);
            dead.then(String::new)
        },
        act: |world, _| {
            for _ in 0..ROUNDS_UNTIL_DOWN {
                world.now_ms += 1_000;
                world.all_nodes_act();
            }
            world.leader_acts();
        },
    },
    // Syntax: `remove NODE [lost=SLOT+SLOT..] [empty=SLOT+SLOT..] [stopped=WHO]`
    Verb {
        name: "remove",
        weight: 30,
        draw: |world, rng| {
            let node = dead(world, rng)?;
            Some(format!("{node}{}", removal_options(world, rng, &node)))
        },
        act: |world, words| {
            if let Some(node) = words.node(0) {
                let removal = removal(words);
                asks(world, Change::Remove { node, removal });
            }
        },
    },
    // Syntax: `replace-dead NODE BY [lost=SLOT+SLOT..] [empty=SLOT+SLOT..] [stopped=WHO]`
    Verb {
        name: "replace-dead",
        weight: 20,
        draw: |world, rng| {
            let (node, by) = (dead(world, rng)?, newcomer(world, rng)?);
            Some(format!("{node} {by}{}", removal_options(world, rng, &node)))
        },
        act: |world, words| {
            if let (Some(node), Some(by)) = (words.node(0), words.node(1)) {
                let removal = Some(removal(words));
                asks(
                    world,
                    Change::Replace {
                        node,
                        by,
                        removal,
                        accept: false,
                    },
                );
            }
        },
    },
    // `auto-remove [MS]`: sets the delay for removing dead nodes. Without `MS`, disables the removal.
    Verb {
        name: "auto-remove",
        weight: 3,
        draw: |_, rng| Some(["600000", "600000", "1000", ""][rng.usize(..4)].to_owned()),
        act: |world, words| {
            let after_ms = words.number(0);
            world.request(RingCommand::AutoRemove { after_ms });
        },
    },
    // Enough time passes for dead nodes to be removed automatically. The live nodes then report again.
    Verb {
        name: "ages",
        weight: 6,
        draw: |world, _| {
            let ring = world.ring_state()?;
            let down = |member: &annulus_ring::Member| member.availability == Availability::Down;
            let waits = ring.auto_remove_ms.is_some() && ring.members.values().any(down);
            waits.then(String::new)
        },
        act: |world, _| {
            world.now_ms += annulus_membership::MIN_AUTO_REMOVE_MS;
            world.all_nodes_act();
            world.leader_acts();
        },
    },
    // Syntax: `pin NODE member|owner SLOT+SLOT..`
    Verb {
        name: "pin",
        weight: 26,
        draw: |world, rng| {
            let kind = ["member", "owner"][rng.usize(..2)];
            Some(format!(
                "{} {kind} {}",
                pick_node(world, rng)?,
                slots(world, rng)?
            ))
        },
        act: |world, words| {
            let kind = match words.get(1) {
                Some("owner") => PinKind::Owner,
                _ => PinKind::Member,
            };
            if let (Some(node), Some(slots)) = (words.node(0), words.get(2)) {
                let slots = spans(slots);
                asks(world, Change::Pin { node, slots, kind });
            }
        },
    },
    // Syntax: `unpin NODE [SLOT+SLOT..]`
    Verb {
        name: "unpin",
        weight: 8,
        draw: |world, rng| {
            let pinned: Vec<NodeId> = world
                .ring_state()?
                .pins
                .iter()
                .map(|pin| pin.1.clone())
                .collect();
            let node = match one_of(&pinned, rng) {
                Some(node) if rng.u8(..4) > 0 => node.clone(),
                _ => pick_node(world, rng)?,
            };
            let some = match rng.u8(..3) {
                0 => slots(world, rng)?,
                _ => String::new(),
            };
            Some(format!("{node} {some}"))
        },
        act: |world, words| {
            if let Some(node) = words.node(0) {
                let slots = words.get(1).map(spans);
                asks(world, Change::Unpin { node, slots });
            }
        },
    },
    // Syntax: `zone NODE ZONE [accept]`
    Verb {
        name: "zone",
        weight: 8,
        draw: |world, rng| {
            let node = pick_node(world, rng)?;
            Some(format!("{node} z{}{}", rng.u8(1..5), accepts(rng)))
        },
        act: |world, words| {
            if let (Some(node), Some(zone)) = (words.node(0), words.zone(1)) {
                let accept = words.get(2).is_some();
                asks(world, Change::Zone { node, zone, accept });
            }
        },
    },
    // Syntax: `zone-drain ZONE [accept]`
    Verb {
        name: "zone-drain",
        weight: 8,
        draw: |_, rng| Some(format!("z{}{}", rng.u8(1..5), accepts(rng))),
        act: |world, words| {
            if let Some(zone) = words.zone(0) {
                let accept = words.get(1).is_some();
                asks(world, Change::DrainZone { zone, accept });
            }
        },
    },
    // Syntax: `replication RF W R [accept]`
    Verb {
        name: "replication",
        weight: 6,
        draw: |_, rng| {
            let choices = [
                "2 2 1", "2 1 2", "3 2 2", "3 3 1", "4 3 2", "5 3 3", "3 1 1", "9 0 1",
            ];
            let choice = choices[rng.usize(..choices.len())];
            Some(format!("{choice}{}", accepts(rng)))
        },
        act: |world, words| {
            let part = |at| u8::try_from(words.number(at)?).ok();
            if let (Some(rf), Some(w), Some(r)) = (part(0), part(1), part(2)) {
                let (to, accept) = (Replication { rf, w, r }, words.get(3).is_some());
                asks(world, Change::Replication { to, accept });
            }
        },
    },
    // Syntax: `maintain NODE MS|over [accept]`
    Verb {
        name: "maintain",
        weight: 8,
        draw: |world, rng| {
            let time = ["1000", "5000", "20000", "over", "0"][rng.usize(..5)];
            Some(format!("{} {time}{}", pick_node(world, rng)?, accepts(rng)))
        },
        act: |world, words| {
            if let Some(node) = words.node(0) {
                let (for_ms, accept) = (words.number(1), words.get(2).is_some());
                world.request(RingCommand::Maintain {
                    node,
                    for_ms,
                    accept,
                });
            }
        },
    },
    // A stepwise change: `row STEPS drain NODE` or `row STEPS weight NODE WEIGHT`.
    Verb {
        name: "row",
        weight: 8,
        draw: |world, rng| {
            let (steps, node) = ([2, 3, 4, 1][rng.usize(..4)], pick_node(world, rng)?);
            let what = match rng.u8(..8) {
                0..2 => format!("join {}", newcomer(world, rng)?),
                2..5 => format!("drain {node}"),
                _ => format!("weight {node} {}", [0, 50, 200][rng.usize(..3)]),
            };
            Some(format!("{steps} {what}"))
        },
        act: |world, words| {
            let steps = words.number(0).and_then(|steps| u32::try_from(steps).ok());
            let what = words
                .all()
                .split_once(' ')
                .and_then(|(_, what)| planned(what));
            if let (Some(steps), Some(change)) = (steps, what) {
                world.request(RingCommand::ChangeBySteps {
                    change,
                    steps,
                    expected_layout_epoch: None,
                });
            }
        },
    },
    // Syntax: `plans CHANGE [, CHANGE]`
    Verb {
        name: "plans",
        weight: 10,
        draw: |world, rng| {
            let change = |rng: &mut Rng| {
                Some(match rng.u8(..4) {
                    0 => format!("join {}", newcomer(world, rng)?),
                    1 => format!("drain {}", pick_node(world, rng)?),
                    _ => format!(
                        "weight {} {}",
                        pick_node(world, rng)?,
                        [50, 100, 200][rng.usize(..3)]
                    ),
                })
            };
            let first = change(rng)?;
            Some(match rng.u8(..3) {
                0 => format!("{first}, {}", change(rng)?),
                _ => first,
            })
        },
        act: |world, words| {
            let changes: Vec<Change> = words.all().split(", ").filter_map(planned).collect();
            plans(world, &changes);
        },
    },
    Verb {
        name: "commits-plan",
        weight: 14,
        draw: any_plan,
        act: |world, words| {
            if let Some(plan) = words.number(0).map(PlanId) {
                world.request(RingCommand::CommitPlan { plan });
            }
        },
    },
    Verb {
        name: "drops-plan",
        weight: 4,
        draw: any_plan,
        act: |world, words| {
            if let Some(plan) = words.number(0).map(PlanId) {
                world.request(RingCommand::DropPlan { plan });
            }
        },
    },
    // Syntax: `convert double|hash|layout|nothing`
    Verb {
        name: "convert",
        weight: 32,
        draw: |world, rng| {
            let few = world.ring_state()?.slots.bits() < MAX_SLOT_BITS;
            let words = ["hash", "layout", "nothing", "double", "double", "double"];
            let word = words[rng.usize(..words.len())];
            (few || word != "double").then(|| word.to_owned())
        },
        act: |world, words| {
            world.request(RingCommand::Convert {
                hash: (words.get(0) == Some("hash")).then_some(HashName::SipHash24),
                layout: (words.get(0) == Some("layout")).then(|| "tokens".to_owned()),
                double: words.get(0) == Some("double"),
            });
        },
    },
    // Aborts the running conversion.
    Verb {
        name: "gives-up-converting",
        weight: 300,
        draw: |world, _| {
            let runs = world.ring_state()?.conversion.is_some();
            runs.then(String::new)
        },
        act: |world, _| {
            let ring = world.ring_state();
            if let Some(begun) = ring.and_then(|ring| Some(ring.conversion.as_ref()?.begun)) {
                let _ = world.propose(RingCommand::AbortConversion { begun });
            }
        },
    },
];

pub fn plans(world: &mut World, changes: &[Change]) {
    let Some(ring) = world.ring_state() else {
        return;
    };
    match plan_command(&world.ring, ring, changes) {
        Ok(command) => {
            world.request(command);
        }
        Err(rejection) => {
            world.refuse(&rejection);
        }
    }
}

pub fn asks(world: &mut World, change: Change) {
    world.request(RingCommand::Change {
        change,
        expected_layout_epoch: None,
    });
}

/// A random node, usually a member.
fn pick_node(world: &World, rng: &mut Rng) -> Option<NodeId> {
    match rng.u8(..8) {
        0 => any_node(world, rng),
        _ => member(world, rng, None),
    }
}

/// A random node, usually a member that is down.
fn dead(world: &World, rng: &mut Rng) -> Option<NodeId> {
    let members = world.ring_state()?.members.values();
    let down: Vec<&NodeId> = members
        .filter(|member| member.availability == Availability::Down)
        .map(|member| &member.node_id)
        .collect();
    match one_of(&down, rng) {
        Some(node) => Some((*node).clone()),
        None if rng.u8(..16) == 0 => pick_node(world, rng),
        None => None,
    }
}

/// Random options for a forced removal: whether the operator accepts the loss of the slots at risk, and
/// confirms that the process is stopped.
fn removal_options(world: &World, rng: &mut Rng, node: &NodeId) -> String {
    let [lost, empty] = quotes(world, node);
    let mut options = String::new();
    if !lost.is_empty() && rng.u8(..3) > 0 {
        options.push_str(&lost);
    }
    if !empty.is_empty() && rng.u8(..3) > 0 {
        options.push_str(&empty);
    } else if rng.u8(..16) == 0 {
        // Invalid input: give up a slot that still has a live replica.
        options.push_str(" empty=0");
    }
    if rng.u8(..3) == 0 {
        options.push_str(" stopped=ops");
    }
    options
}

/// The `lost` and `empty` slots that a forced removal of this member must list.
pub fn quotes(world: &World, node: &NodeId) -> [String; 2] {
    let doubt = world.ring_state().and_then(|ring| {
        let member = ring.members.get(node)?;
        Some(AtRisk::about(ring, member))
    });
    let AtRisk { too_few, nobody } = doubt.unwrap_or_default();
    [("lost", too_few), ("empty", nobody)].map(|(word, slots)| {
        let slots: Vec<String> = slots.iter().map(Slot::to_string).collect();
        match slots.is_empty() {
            true => String::new(),
            false => format!(" {word}={}", slots.join("+")),
        }
    })
}

fn removal(words: Words<'_>) -> ForcedRemoval {
    ForcedRemoval {
        lost: words.option("lost").map(spans).unwrap_or_default(),
        empty: words.option("empty").map(spans).unwrap_or_default(),
        stopped: words.option("stopped").map(str::to_owned),
        accepts_zone_loss: false,
    }
}

fn spans(text: &str) -> Spans {
    let slots = text.split('+').filter_map(|word| word.parse().ok());
    Spans::of(slots.map(Slot))
}

/// A few random slots, occasionally including one that is out of range.
fn slots(world: &World, rng: &mut Rng) -> Option<String> {
    let count = world.ring_state()?.slots.slot_count() as u32;
    let most = count + u32::from(rng.u8(..8) == 0);
    let some: Vec<String> = (0..rng.u32(1..4))
        .map(|_| rng.u32(..most).to_string())
        .collect();
    Some(some.join("+"))
}

fn accepts(rng: &mut Rng) -> &'static str {
    if rng.bool() { " accept" } else { "" }
}

fn any_plan(world: &World, rng: &mut Rng) -> Option<String> {
    let last = world.ring_state()?.last_plan.0;
    let plan = match rng.u8(..3) {
        0 => rng.u64(1..=last + 1),
        _ => last,
    };
    (last > 0).then(|| plan.to_string())
}

/// Parses `join NODE`, `drain NODE` or `weight NODE WEIGHT`.
fn planned(text: &str) -> Option<Change> {
    let words = Words(text);
    let node = words.node(1)?;
    match words.get(0)? {
        "join" => Some(Change::Join {
            node,
            zone: None,
            weight: None,
            accept: true,
        }),
        "drain" => Some(Change::Drain { node }),
        "weight" => Some(Change::Weight {
            node,
            weight: words.weight(2)?,
        }),
        _ => None,
    }
}
