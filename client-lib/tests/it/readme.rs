//! The README's Rust must compile, so each line comes from a doc test or an example.

const README: &str = include_str!("../../../README.md");

fn rust_block(number: usize) -> Vec<&'static str> {
    let block = README
        .split("```rust\n")
        .nth(number + 1)
        .expect("a Rust block");
    block.lines().take_while(|line| *line != "```").collect()
}

#[test]
fn the_readme_service_is_the_ledger_example() {
    let sources = [
        include_str!("../../../examples/ledger/src/node.rs"),
        include_str!("../../../examples/ledger/src/client.rs"),
    ]
    .concat();
    for line in rust_block(0) {
        assert!(line.starts_with("//") || sources.contains(line), "{line}");
    }
}

#[test]
fn the_readme_example_is_a_doc_test_on_the_front_page() {
    let example = rust_block(1);
    let front_page: Vec<_> = include_str!("../../src/lib.rs")
        .lines()
        .filter_map(|line| line.strip_prefix("//! "))
        .collect();
    let mut windows = front_page.windows(example.len());
    assert!(
        windows.any(|lines| lines == example.as_slice()),
        "copy the Rust example from README.md into the first doc test of client-lib/src/lib.rs"
    );
}
