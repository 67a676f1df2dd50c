//! The current code keeps every released command, and allows a new one only at a later feature level.

use std::collections::BTreeSet;

use annulus_membership::{
    Change, Command, HandOver, RingCommand,
    external::{ExternalCommand, TaskResult},
    refill::RefillCommand,
};
use annulus_ring::FeatureLevel;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::fixture::{self, object};

/// The levels whose `commands.json` lists the variants of every nested enum.
const RELEASED: [FeatureLevel; 4] = [
    FeatureLevel(5),
    FeatureLevel(6),
    FeatureLevel(7),
    FeatureLevel(8),
];

/// Each variant that 0.4.0 lacks, as `Enum::Variant`, with the JSON of a [`Command`] that uses it.
const LATER_COMMANDS: &[(&str, &str)] = &[
    (
        "RingCommand::SetLoss",
        r#"{"Ring":{"ring":"r","command":{"SetLoss":{"node":"n1","birth":"2","report":null}}}}"#,
    ),
    (
        "ExternalCommand::RenewEpoch",
        r#"{"Ring":{"ring":"r","command":{"External":{"RenewEpoch":{"needed":2}}}}}"#,
    ),
    (
        "ExternalCommand::SetMoveLimit",
        r#"{"Ring":{"ring":"r","command":{"External":{"SetMoveLimit":{"moves":8}}}}}"#,
    ),
    (
        "ExternalCommand::EvenOwners",
        r#"{"Ring":{"ring":"r","command":{"External":"EvenOwners"}}}"#,
    ),
    (
        "ExternalCommand::OwnersEven",
        r#"{"Ring":{"ring":"r","command":{"External":"OwnersEven"}}}"#,
    ),
    (
        "ExternalCommand::OpenHandover",
        r#"{"Ring":{"ring":"r","command":{"External":{"OpenHandover":{"owner":1,"slots":[0]}}}}}"#,
    ),
    (
        "ExternalCommand::Redirect",
        r#"{"Ring":{"ring":"r","command":{"External":{"Redirect":{"id":1}}}}}"#,
    ),
    (
        "ExternalCommand::Detour",
        r#"{"Ring":{"ring":"r","command":{"External":{"Detour":{"transition":1,"goals":[]}}}}}"#,
    ),
    (
        "RefillCommand::EnableWithoutWarmUp",
        r#"{"Ring":{"ring":"r","command":{"Refill":"EnableWithoutWarmUp"}}}"#,
    ),
];

/// Lists an enum's variants as `name::Variant`. Serde quotes them after the unknown one in its error.
fn variants<T: DeserializeOwned>(name: &str) -> Vec<String> {
    let error = serde_json::from_value::<T>(json!("?")).err().unwrap();
    let error = error.to_string();
    let quoted = error.split('`').skip(3).step_by(2);
    quoted.map(|variant| format!("{name}::{variant}")).collect()
}

/// The compiler demands a level for a new `RingCommand`, but a variant of a nested enum can inherit a released one.
#[test]
fn a_command_that_a_release_cannot_read_needs_a_later_feature_level() {
    let current = BTreeSet::from_iter(
        [
            variants::<Command>("Command"),
            variants::<RingCommand>("RingCommand"),
            variants::<Change>("Change"),
            variants::<HandOver>("HandOver"),
            variants::<ExternalCommand>("ExternalCommand"),
            variants::<TaskResult>("TaskResult"),
            variants::<RefillCommand>("RefillCommand"),
        ]
        .concat(),
    );
    for level in RELEASED {
        let recorded = fixture::expected(&format!("format-{level}/commands"));
        let mut known: BTreeSet<_> = object(&recorded["variants"]).keys().cloned().collect();
        known.retain(|name| !name.starts_with("Rejection::"));
        for (name, example) in LATER_COMMANDS {
            let command: Command = serde_json::from_str(example).unwrap();
            if known.insert((*name).to_owned()) {
                assert!(command.level() > level, "level {level} lacks {name}");
            }
        }
        let differing: Vec<_> = current.symmetric_difference(&known).collect();
        assert!(
            differing.is_empty(),
            "{differing:?}: keep every command of level {level}, and list each new one in LATER_COMMANDS"
        );
    }
}
