//! Moves in which clients send requests to nodes.

use annulus_ring::admission::Intent;

use crate::{
    client::News,
    suite::{CLIENTS, World},
    verb::{Verb, one_of},
};

/// The number of distinct keys, enough to reach most slots of a typical test ring.
const KEYS: usize = 64;

const INTENTS: &[(&str, Intent)] = &[
    ("writes", Intent::Write),
    ("reads", Intent::ReadExact),
    ("looks", Intent::ReadAny),
];

const NEWS: &[(&str, News)] = &[
    ("hears", News::Comes),
    ("early", News::Early),
    ("deaf", News::Never),
];

pub const VERBS: &[Verb] = &[
    // Syntax: `client CLIENT writes|reads|looks KEY hears|early|deaf`
    Verb {
        name: "client",
        weight: 24,
        draw: |world, rng| {
            // These clients expect durable reads.
            if world.is_cache() {
                return None;
            }
            let (intent, news) = (one_of(INTENTS, rng)?.0, one_of(NEWS, rng)?.0);
            let (client, key) = (rng.usize(..CLIENTS), rng.usize(..KEYS));
            Some(format!("{client} {intent} k{key} {news}"))
        },
        act: |world, words| {
            let client = words.number(0).and_then(|at| usize::try_from(at).ok());
            if let (Some(client), Some(intent), Some(key), Some(news)) = (
                client.filter(|at| *at < CLIENTS),
                named(INTENTS, words.get(1)),
                words.get(2),
                named(NEWS, words.get(3)),
            ) {
                world.ask(client, intent, key.as_bytes(), news);
            }
        },
    },
];

fn named<T: Copy>(table: &[(&str, T)], word: Option<&str>) -> Option<T> {
    let found = table.iter().find(|(name, _)| Some(*name) == word);
    found.map(|(_, value)| *value)
}

/// Checks that an idle ring serves every client's requests, whatever epoch the client holds.
pub fn all_are_served(world: &mut World) {
    for client in 0..CLIENTS {
        for (name, intent) in INTENTS {
            let key = format!("k{client}");
            let held = world.clients[client].as_ref().map(|held| held.epoch());
            let is_served = world.ask(client, *intent, key.as_bytes(), News::Comes);
            if !is_served {
                let what = format!("nothing moves, and nobody {name} {key} by epoch {held:?}");
                world.fail("NEVER-STUCK", what);
            }
        }
    }
}
