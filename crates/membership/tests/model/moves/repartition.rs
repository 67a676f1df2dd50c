//! Moves for repartitions, for switches with one replica, and for deliberate faults in nodes. Only the
//! episodes of `episode/level_two.rs` draw them.

use annulus_membership::{NodeEvidence, RingCommand};
use annulus_ring::{Epoch, HashName, SessionId};

use crate::{
    suite::{Mutant, World},
    verb::{Verb, Words, one_of, plain},
};

pub const VERBS: &[Verb] = &[
    // Syntax: `repartition hash|seed|both|nothing [incapable]`
    Verb {
        name: "repartition",
        weight: 0,
        draw: |_, rng| {
            let words = ["hash", "seed", "both", "hash", "nothing", "seed incapable"];
            one_of(&words, rng).map(ToString::to_string)
        },
        act: repartition,
    },
    Verb {
        name: "abort-repartition",
        weight: 0,
        draw: plain,
        act: |world, _| {
            world.request(RingCommand::AbortRepartition);
        },
    },
    // `cutover AGE`: starts a cutover without waiting for reports, for the session AGE before the newest.
    Verb {
        name: "cutover",
        weight: 0,
        draw: |_, rng| Some(rng.u8(..2).to_string()),
        act: |world, words| {
            if let (Some(ring), Some(age)) = (world.ring_state(), words.number(0)) {
                let session = SessionId(ring.last_transition.0.saturating_sub(age));
                let _ = world.propose(RingCommand::BeginCutover { session });
            }
        },
    },
    // Members acknowledge the cutover's stop, but their evidence names no repartition.
    Verb {
        name: "finishes-unflushed",
        weight: 0,
        draw: plain,
        act: finishes_unflushed,
    },
    // `unseal AGE`: lifts the seal of the joint step that began AGE epochs before the running step.
    Verb {
        name: "unseal",
        weight: 0,
        draw: |_, rng| Some(rng.u8(..3).to_string()),
        act: |world, words| {
            let step =
                super::transition(world).map_or(0, |(_, transition)| transition.step_epoch.0);
            let entered = Epoch(step.saturating_sub(words.number(0).unwrap_or_default()));
            let _ = world.propose(RingCommand::Unseal { entered });
        },
    },
    // Syntax: `mutant no-flush|no-seal`
    Verb {
        name: "mutant",
        weight: 0,
        draw: |_, _| None,
        act: |world, words| {
            world.mutant = match words.get(0) {
                Some("no-flush") => Some(Mutant::NoFlush),
                Some("no-seal") => Some(Mutant::NoSeal),
                _ => None,
            };
        },
    },
];

fn repartition(world: &mut World, words: Words<'_>) {
    let Some(ring) = world.ring_state() else {
        return;
    };
    let changes = |what| words.get(0) == Some(what) || words.get(0) == Some("both");
    let other = match ring.config.hash {
        HashName::SipHash24 => HashName::Xxh3_64,
        _ => HashName::SipHash24,
    };
    let incapable = usize::from(words.get(1).is_some());
    world.request(RingCommand::Repartition {
        hash: changes("hash").then_some(other),
        seed: changes("seed").then_some(ring.config.seed + 1),
        capable: ring.members.keys().skip(incapable).cloned().collect(),
    });
}

fn finishes_unflushed(world: &mut World, _: Words<'_>) {
    let Some(ring) = world.ring_state().filter(|ring| ring.repartition.is_some()) else {
        return;
    };
    let begun = ring
        .conversion
        .as_ref()
        .map_or(ring.epoch, |conversion| conversion.begun);
    let evidence = ring.members.values().map(|member| NodeEvidence {
        node: member.node_id.clone(),
        incarnation: member.incarnation,
        session: SessionId(0),
        acked_epoch: begun,
        hit_permille: None,
    });
    let evidence = evidence.collect();
    let _ = world.propose(RingCommand::FinishConversion { begun, evidence });
}
