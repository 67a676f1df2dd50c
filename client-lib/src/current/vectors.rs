//! Runs the shared test vectors for snapshots, deltas and rejections against this client.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use prost::Message as _;
use serde_json::Value;

use super::*;
use crate::route::Route;

fn cases(name: &str) -> Vec<Value> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../proto/vectors")
        .join(name);
    let text = std::fs::read_to_string(path).unwrap();
    let mut file: Value = serde_json::from_str(&text).unwrap();
    match file["cases"].take() {
        Value::Array(cases) if !cases.is_empty() => cases,
        other => panic!("proto/vectors/{name}: {other}"),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn unhex(value: &Value) -> Vec<u8> {
    hex::decode(text(value)).unwrap()
}

fn sent(case: &Value) -> v1::SnapshotBytes {
    let sections = case["sections"].as_array().unwrap();
    v1::SnapshotBytes {
        format: case["format"].as_u64().unwrap().try_into().unwrap(),
        checksum: unhex(&case["checksum"]).into(),
        sections: sections
            .iter()
            .map(|section| unhex(section).into())
            .collect(),
    }
}

/// The snapshots by name.
fn snapshots() -> BTreeMap<String, Value> {
    let named = |case: Value| (text(&case["name"]).to_owned(), case);
    cases("snapshots.json").into_iter().map(named).collect()
}

/// Creates a `Current` that starts from the snapshot `held`, if given.
fn holding(ring: &Value, cluster: &Value, held: Option<&Value>) -> Current {
    let cluster_id = cluster.as_str().map(|text| {
        let number = u128::from_str_radix(text, 16).unwrap();
        ClusterId(number)
    });
    let current = Current::new(RingName::new(text(ring)).unwrap(), cluster_id);
    if let Some(held) = held {
        current.offer(&sent(held)).unwrap();
    }
    current
}

fn delta(case: &Value) -> v1::Delta {
    v1::Delta::decode(unhex(&case["delta"]).as_slice()).unwrap()
}

fn kind(refused: &SnapshotRefused) -> &'static str {
    match refused {
        SnapshotRefused::Damaged(damaged) => damaged.kind(),
        SnapshotRefused::Delta(delta) => delta.kind(),
        SnapshotRefused::Compile { .. } => "sense",
    }
}

#[test]
fn snapshot_vectors_are_accepted_and_route_keys_as_expected() {
    for (name, case) in snapshots() {
        let header = &case["header"];
        let current = holding(&header["ring"], &header["cluster"], Some(&case));
        let held = current.held().unwrap();
        assert_eq!(format!("{:016x}", held.epoch.0), header["epoch"], "{name}");
        assert_eq!(held.checksum.to_string(), case["checksum"], "{name}");
        let lookups = case["lookups"].as_array().unwrap();
        assert!(!lookups.is_empty(), "{name}");
        for lookup in lookups {
            let nodes: Vec<String> = match Route::find(&current, &unhex(&lookup["key"])) {
                Ok(route) => {
                    assert_eq!(format!("{:016x}", route.hash), lookup["hash"], "{name}");
                    assert_eq!(u64::from(route.slot.0), lookup["slot"], "{name}");
                    route
                        .members()
                        .map(|member| member.node_id.to_string())
                        .collect()
                }
                Err(_) => Vec::new(),
            };
            assert_eq!(Value::from(nodes), lookup["nodes"], "{name}: {lookup}");
        }
    }
}

#[test]
fn delta_vectors_produce_the_expected_snapshots() {
    let snapshots = snapshots();
    for case in cases("deltas.json") {
        let (base, to) = (
            &snapshots[text(&case["base"])],
            &snapshots[text(&case["to"])],
        );
        let header = &base["header"];
        let current = holding(&header["ring"], &header["cluster"], Some(base));
        let (held, bytes) = current.offer_delta(&delta(&case)).unwrap();
        assert_eq!(bytes, sent(to), "{}", case["name"]);
        assert_eq!(
            held.checksum.to_string(),
            to["checksum"],
            "{}",
            case["name"]
        );
    }
}

#[test]
fn invalid_vectors_are_rejected_with_the_expected_reason_and_change_nothing() {
    let snapshots = snapshots();
    for case in cases("refusals.json") {
        let name = &case["name"];
        let held = case["held"].as_str().map(|held| &snapshots[held]);
        let current = holding(&case["ring"], &case["cluster"], held);
        let (before, table) = (current.held(), current.swap().load_full());
        let why = match text(&case["kind"]) {
            "snapshot" => kind(&current.offer(&sent(&case)).expect_err(text(name))),
            "delta" => kind(&current.offer_delta(&delta(&case)).expect_err(text(name))),
            other => panic!("{name}: kind {other}"),
        };
        assert_eq!(why, case["why"], "{name}");
        assert_eq!(current.held(), before, "{name}");
        let same = match (&table, &*current.swap().load()) {
            (Some(before), Some(after)) => Arc::ptr_eq(before, after),
            (before, after) => before.is_none() && after.is_none(),
        };
        assert!(same, "{name}: another table");
    }
}

#[test]
fn strategies_and_tokens_match_the_vectors() {
    let mut previous = None;
    for case in &cases("strategies.json") {
        let (name, header) = (&case["name"], &case["header"]);
        let base = previous.replace(case).filter(|_| case["delta"].is_string());
        let current = holding(&header["ring"], &header["cluster"], base.or(Some(case)));
        if base.is_some() {
            assert_eq!(current.offer_delta(&delta(case)).unwrap().1, sent(case));
        }
        let lookups = case["lookups"].as_array().unwrap();
        for lookup in lookups {
            let route = Route::find(&current, &unhex(&lookup["key"])).unwrap();
            let nodes: Value = route
                .members()
                .map(|member| member.node_id.as_str())
                .collect();
            assert_eq!(nodes, lookup["nodes"], "{name}");
        }
        if case["strategy"] == "future" {
            assert_eq!(current.placement().unwrap_err().kind(), "unknown_strategy");
            continue;
        }
        let placed = current.placement().unwrap().unwrap();
        let placement = &placed.placement;
        let hex = |token: &annulus_ring::Token| format!("{:016x}", token.0);
        let tokens = placement.tokens.iter();
        let tokens =
            tokens.map(|(node, own)| (node.as_str(), own.iter().map(hex).collect::<Value>()));
        assert_eq!(tokens.collect::<Value>(), case["tokens"], "{name}");
        assert_eq!(placement.strategy.name(), case["strategy"], "{name}");
        assert_eq!(
            serde_json::json!(placement.buckets),
            case["buckets"],
            "{name}"
        );
        for lookup in lookups {
            let found = placed.token_of(&unhex(&lookup["key"]));
            let found = found.map(|(token, node)| vec![hex(&token), node.to_string()]);
            let slot = lookup["slot"].as_u64().unwrap() as usize;
            assert_eq!(Value::from(found), case["slot_tokens"][slot], "{name}");
        }
        current.withhold(true);
        assert!(current.placement().unwrap().is_none());
    }
}

#[test]
fn services_and_hash_tags_match_the_vectors() {
    for case in cases("services.json") {
        let current = holding(&case["ring"], &Value::Null, None);
        let bytes = v1::SnapshotBytes::decode(unhex(&case["snapshot"]).as_slice()).unwrap();
        current.offer(&bytes).unwrap();
        for lookup in case["lookups"].as_array().unwrap() {
            let route = Route::find(&current, &unhex(&lookup["key"])).unwrap();
            assert_eq!(route.slot.0, lookup["slot"], "{}", case["name"]);
            let service = case["services"][text(&lookup["owner"])].as_str();
            assert_eq!(route.service().map(|found| found.as_str()), service);
        }
    }
}
