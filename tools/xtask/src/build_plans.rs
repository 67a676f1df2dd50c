//! Checks which features the demo's build and the release build have. Cargo only plans these builds.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::run::{Cargo, root};

/// A crate or build script, as one build compiles it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Unit {
    package: String,
    target: String,
    features: Vec<String>,
}

impl Unit {
    fn parse(unit: &Value) -> Self {
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        Self {
            package: text(&unit["pkg_id"]),
            target: text(&unit["target"]["name"]),
            features: array(&unit["features"]).iter().map(text).collect(),
        }
    }
}

fn array(value: &Value) -> &[Value] {
    value.as_array().expect("an array")
}

/// The pairs of a unit and one of its dependencies, in the build of a Cargo command.
fn dependencies(command: &str) -> BTreeSet<(Unit, Unit)> {
    let cargo = Cargo::new(["-Zunstable-options"]).env("RUSTC_BOOTSTRAP", "1");
    let cargo = command.split(' ').fold(cargo, Cargo::arg).dir(&root());
    let graph = cargo.arg("--unit-graph").read().expect("a unit graph");
    let graph: Value = serde_json::from_str(&graph).expect("JSON");
    let units = array(&graph["units"]);
    let mut pairs = BTreeSet::new();
    for unit in units {
        for dependency in array(&unit["dependencies"]) {
            let index = dependency["index"].as_u64().expect("an index") as usize;
            pairs.insert((Unit::parse(unit), Unit::parse(&units[index])));
        }
    }
    pairs
}

/// The build of the `demo` alias. `cargo run` does not support `--unit-graph`.
fn demo_build() -> String {
    let config = std::fs::read_to_string(root().join(".cargo/config.toml")).expect("the aliases");
    let (_, alias) = config.split_once("demo = \"run").expect("the alias");
    let (flags, _) = alias.split_once(" -- ").expect("the binary's arguments");
    format!("build --bin annulus{flags}")
}

fn test_features(command: &str) -> BTreeSet<String> {
    dependencies(command)
        .into_iter()
        .flat_map(|(_, dependency)| dependency.features)
        .filter(|feature| feature == "conformance" || feature == "test-util")
        .collect()
}

#[test]
fn the_tests_reuse_every_library_that_the_demo_builds() {
    let demo = dependencies(&demo_build());
    let tests = dependencies("test --workspace");
    let rebuilt: BTreeSet<&Unit> = demo
        .difference(&tests)
        .filter(|(unit, _)| unit.target != "annulus")
        .map(|(_, dependency)| dependency)
        .collect();
    assert!(
        rebuilt.is_empty(),
        "the tests build these or their users differently; extend the `demo` feature in tests/Cargo.toml: {rebuilt:#?}"
    );
}

#[test]
fn the_released_binary_has_no_test_feature() {
    assert_eq!(test_features(&demo_build()).len(), 2);
    let release = test_features("build --release --package annulus-cli");
    assert!(release.is_empty(), "the release enables {release:?}");
}
