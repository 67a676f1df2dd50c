//! Forged commands, which a correct leader would not propose: one detail is stale, missing or altered.
//! Most must be rejected. Any that is accepted must still satisfy the invariants.

use super::forgeries::{self, Forgery};
use crate::{
    coverage::Failure,
    suite::World,
    verb::{Verb, Words},
};

/// How many forged commands are tried to find one that applies to the current state.
const TRIES: usize = 16;

pub const VERBS: &[Verb] = &[
    // Syntax: `forges NAME PICK`
    Verb {
        name: "forges",
        weight: 95,
        draw: |world, rng| {
            // Half of the time, pick among the forged commands that apply to few states.
            let all: Vec<&Forgery> = match rng.bool() {
                true => forgeries::rare().collect(),
                false => forgeries::all().collect(),
            };
            (0..TRIES).find_map(|_| {
                let (name, forge) = all[rng.usize(..all.len())];
                let pick = rng.usize(..1_000);
                forge(world, pick).map(|_| format!("{name} {pick}"))
            })
        },
        act: forges,
    },
];

fn forges(world: &mut World, words: Words<'_>) {
    let (Some(name), Some(pick)) = (words.get(0), words.number(1)) else {
        return;
    };
    let mut all = forgeries::all();
    let Some((_, forge)) = all.find(|(known, _)| *known == name) else {
        return;
    };
    if let Some(command) = forge(world, pick as usize) {
        world.failure(Failure::ForgedCommand);
        world.apply(None, command);
    }
}
