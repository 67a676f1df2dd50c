//! Layout changes, and aborts of changes that run as a chain of transitions.

use annulus_membership::{Change, Command, RingCommand};
use annulus_ring::{FeatureLevel, Step, Strategy};

use crate::{
    suite::World,
    verb::{Verb, Words, one_of},
};

pub const VERBS: &[Verb] = &[
    // Syntax: `upgrades [LEVEL]`
    Verb {
        name: "upgrades",
        weight: 0,
        draw: |_, _| None,
        act: |world, words| {
            let level = words
                .number(0)
                .map_or(FeatureLevel::NEWEST, |level| FeatureLevel(level as u32));
            world.apply(None, Command::RaiseLevel { level });
            world.varies_layout = true;
        },
    },
    // Syntax: `layout LAYOUT [planned]`
    Verb {
        name: "layout",
        weight: 24,
        draw: |world, rng| {
            let names = [
                "slots",
                "slots",
                "tokens:1",
                "tokens:8",
                "tokens:0",
                "rendezvous",
                "jump",
            ];
            let how = ["", "", "", " planned"][rng.usize(..4)];
            let name = one_of(&names, rng)?;
            world.varies_layout.then(|| format!("{name}{how}"))
        },
        act: |world, words| {
            let Some(to) = words.get(0).and_then(strategy) else {
                return;
            };
            match words.get(1) {
                Some(_) => super::changes::plans(world, &[Change::Layout { to }]),
                None => super::changes::asks(world, Change::Layout { to }),
            }
        },
    },
    // Aborts a change after its switch, a moment that the other aborts rarely hit.
    Verb {
        name: "rolls-back",
        weight: 25,
        draw: |world, rng| {
            let (ring, link) =
                super::transition(world).filter(|(_, link)| link.step == Step::Switched)?;
            let running: Vec<_> = ring.chained().chain(link.changes.iter().copied()).collect();
            Some(one_of(&running, rng)?.to_string())
        },
        act: abort,
    },
    // Syntax: `abort-chained CHANGE`
    Verb {
        name: "abort-chained",
        weight: 20,
        draw: |world, rng| {
            let chained: Vec<_> = world.ring_state()?.chained().collect();
            Some(one_of(&chained, rng)?.to_string())
        },
        act: abort,
    },
];

fn abort(world: &mut World, words: Words<'_>) {
    if let Some(change) = words.change(0) {
        world.request(RingCommand::Abort { change });
    }
}

/// Parses a strategy's name, or `tokens:COUNT`.
pub fn strategy(word: &str) -> Option<Strategy> {
    match word.strip_prefix("tokens:") {
        Some(count) => count.parse().ok().map(|count| Strategy::Tokens { count }),
        None => word.parse().ok(),
    }
}
