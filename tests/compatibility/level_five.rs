//! The current code keeps the commands of feature level 5, and the moves that 0.4.0 left unfinished.
//!
//! `tests/external/test_released_move.py` and `tests/postgres/test_released_guard.py` finish those moves.

use std::collections::BTreeSet;

use annulus_membership::{
    Change, Command, HandOver, RingCommand,
    external::{ExternalCommand, TaskResult},
    refill::RefillCommand,
};
use annulus_ring::FeatureLevel;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::fixture::{self, Fixture, object};

/// Each variant that 0.4.0 lacks, as `Enum::Variant`, with the JSON of a [`Command`] that uses it.
const LATER_COMMANDS: &[(&str, &str)] = &[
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
];

/// Lists an enum's variants as `name::Variant`. Serde quotes them after the unknown one in its error.
fn variants<T: DeserializeOwned>(name: &str) -> Vec<String> {
    let error = serde_json::from_value::<T>(json!("?")).err().unwrap();
    let error = error.to_string();
    let quoted = error.split('`').skip(3).step_by(2);
    quoted.map(|variant| format!("{name}::{variant}")).collect()
}

/// The compiler demands a level for a new `RingCommand`, but a variant of a nested enum inherits level 5.
#[test]
fn a_command_that_the_release_cannot_read_needs_a_later_feature_level() {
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
    let recorded = fixture::expected("format-5/commands");
    let mut known = BTreeSet::from_iter(object(&recorded["variants"]).keys().cloned());
    known.retain(|name| !name.starts_with("Rejection::"));
    for (name, example) in LATER_COMMANDS {
        let command: Command = serde_json::from_str(example).unwrap();
        assert!(command.level() > FeatureLevel(5), "{name}");
        known.insert((*name).to_owned());
    }
    let differing = Vec::from_iter(current.symmetric_difference(&known));
    assert!(
        differing.is_empty(),
        "{differing:?}: keep every released command, and list each new one in LATER_COMMANDS"
    );
}

/// The fields of `move list` that do not depend on the time.
fn lasting_fields(moves: &Value) -> Vec<[&Value; 6]> {
    let fields = ["id", "origin", "task", "source", "target", "slots"];
    let moves = moves.as_array().expect("a list of moves").iter();
    moves.map(|one| fields.map(|field| &one[field])).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_server_killed_during_an_external_join_keeps_every_move_at_its_task() {
    for name in ["format-5/sqlite-move", "format-5/postgres-move"] {
        let fixture = Fixture::start(name).await;
        let found = fixture.query(&["move", "list", fixture.ring()]).await;
        assert_eq!(
            lasting_fields(&found["moves"]),
            lasting_fields(&fixture.expected["moves"]),
            "{name}"
        );
        fixture.assert_checksums().await;
    }
}
