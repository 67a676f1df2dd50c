//! The folders of `src` are layers: each imports only those before it in [`LAYERS`]. Replayed rules
//! therefore cannot depend on the leader's unreplicated reports.

use annulus_test_support::layers::assert_layered;

const LAYERS: [&str; 11] = [
    "model",
    "rules",
    "evolve",
    "decide",
    "reports",
    "health",
    "reconcile",
    "plan",
    "condition",
    "query",
    "recovery",
];

#[test]
fn modules_import_only_from_lower_layers() {
    assert_layered(concat!(env!("CARGO_MANIFEST_DIR"), "/src"), &LAYERS);
}
