//! The current code keeps the moves and the maintenance that the releases left unfinished on external rings.
//!
//! The Python tests named `test_released_*.py` finish them, except those of `annulus-shard`.

use std::path::Path;

use annulus_counter::subscriber::Counters;
use annulus_tests::{cluster::json_u64, process::Process};
use serde_json::Value;

use crate::fixture::{Fixture, object, text};

/// The fields of `move list` that do not depend on the time.
fn lasting_fields(moves: &Value) -> Vec<[&Value; 6]> {
    let fields = ["id", "origin", "task", "source", "target", "slots"];
    let moves = moves.as_array().expect("a list of moves").iter();
    moves.map(|one| fields.map(|field| &one[field])).collect()
}

async fn assert_unchanged(fixture: &Fixture, name: &str) {
    let found = fixture.query(&["move", "list", fixture.ring()]).await;
    assert_eq!(
        lasting_fields(&found["moves"]),
        lasting_fields(&fixture.expected["moves"]),
        "{name}"
    );
    fixture.assert_checksums().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_server_killed_during_an_external_join_keeps_every_move_at_its_task() {
    for name in [
        "format-5/sqlite-move",
        "format-5/postgres-move",
        "format-8/sqlite-move",
        "format-8/postgres-move",
        "format-8/shard-move",
    ] {
        assert_unchanged(&Fixture::start(name).await, name).await;
    }
}

#[tokio::test]
#[ignore = "long(compatibility)"]
async fn servers_of_levels_6_and_7_keep_every_move_at_its_task() {
    for name in [
        "format-6/sqlite-move",
        "format-6/postgres-move",
        "format-7/sqlite-move",
        "format-7/postgres-move",
        "format-7/shard-move",
    ] {
        assert_unchanged(&Fixture::start(name).await, name).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_server_killed_during_a_maintenance_keeps_it_and_its_handover() {
    const HOUR_MS: u64 = 3_600_000;
    let name = "format-6/maintenance";
    let fixture = Fixture::start(name).await;
    assert_unchanged(&fixture, name).await;
    let show = fixture.show().await;
    let nodes = show["nodes"].as_array().expect("a list of nodes").iter();
    let hours_left: Vec<_> = nodes
        .map(|node| (&node["node"], &node["maintenance_left_ms"]))
        .filter(|(_, left_ms)| !left_ms.is_null())
        .map(|(node, left_ms)| (node, json_u64(left_ms).div_ceil(HOUR_MS)))
        .collect();
    assert_eq!(hours_left, [(&fixture.expected["maintained"], 24)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn shard_nodes_killed_during_a_join_finish_it_with_every_count() {
    finish_shard_join("format-8/shard-move").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(compatibility)"]
async fn shard_nodes_of_level_7_finish_their_join_with_every_count() {
    finish_shard_join("format-7/shard-move").await;
}

async fn finish_shard_join(name: &str) {
    let mut fixture = Fixture::start(name).await;
    let (server, ring) = (fixture.endpoints[0].clone(), fixture.ring().to_owned());
    let (dir, expected) = (fixture.dir.path().to_owned(), fixture.expected.clone());
    let node = Path::new(env!("CARGO_BIN_EXE_counter_under_test"));
    for (name, address) in object(&expected["addresses"]) {
        let file = dir.join(name).join("counters").display().to_string();
        let args = [&server, &ring, name, text(address), &file].map(str::to_owned);
        fixture.start_node(Process::new(name, node, &dir, args.into()));
    }
    let args = ["mover", "--ring", &ring, "--endpoints", &server].map(str::to_owned);
    fixture.start_node(Process::new(
        "mover",
        Path::new(crate::BINARY),
        &dir,
        args.into(),
    ));
    fixture.wait_for_change(text(&expected["join"])).await;

    let mut counters = Counters::new(fixture.client().await);
    for (key, count) in object(&expected["keys"]) {
        assert_eq!(
            counters.add(key).await.unwrap(),
            count.as_u64().unwrap() + 1,
            "{key}"
        );
    }
}
