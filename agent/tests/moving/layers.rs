//! The folders of `src` are layers: each imports only those before it in [`LAYERS`].

use annulus_test_support::layers::assert_layered;

const LAYERS: [&str; 9] = [
    "types", "store", "identity", "guard", "context", "peer", "transfer", "control", "cache",
];

#[test]
fn modules_import_only_from_lower_layers() {
    assert_layered(concat!(env!("CARGO_MANIFEST_DIR"), "/src"), &LAYERS);
}
