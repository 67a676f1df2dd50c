//! Extracts a procedure's commands from the runbooks.

use regex::{Captures, Regex};

use crate::guides::documentation::shell_blocks;

const PAGES: [&str; 2] = [
    include_str!("../../../docs/operations/servers.md"),
    include_str!("../../../docs/operations/backup.md"),
];

/// The heading and shell text of each section that has commands.
fn sections() -> impl Iterator<Item = (&'static str, String)> {
    PAGES
        .iter()
        .flat_map(|page| page.split("\n## "))
        .filter_map(|section| section.split_once('\n'))
        .map(|(heading, body)| (heading, shell_blocks(body)))
        .filter(|(_, script)| !script.is_empty())
}

/// The shell text under `heading`.
pub fn script(heading: &str) -> String {
    let found = sections().find(|(found, _)| *found == heading);
    found
        .unwrap_or_else(|| panic!("no runbook has commands under {heading:?}"))
        .1
}

/// The arguments of each `annulus` command under `heading`. Each `(documented, actual)` pair
/// renumbers a server in IDs, host names and directories.
pub fn commands(heading: &str, renumber: &[(usize, usize)]) -> Vec<String> {
    let script = script(heading);
    let server = Regex::new(r"( |cp)([1-9])\b").expect("a valid pattern");
    let script = server.replace_all(&script, |found: &Captures<'_>| {
        let number = found[2].parse().expect("a digit");
        let pair = renumber.iter().find(|pair| pair.0 == number);
        format!("{}{}", &found[1], pair.map_or(number, |pair| pair.1))
    });
    script
        .replace("\\\n", " ")
        .lines()
        .filter_map(|line| line.split('#').next().map(str::trim))
        .filter(|line| !line.is_empty())
        .map(|line| match line.strip_prefix("annulus ") {
            Some(args) => args.to_owned(),
            None => panic!("{heading}: `{line}` is not an annulus command"),
        })
        .collect()
}

#[test]
fn every_runbook_section_with_commands_is_run_by_a_test() {
    let tests = concat!(
        include_str!("servers.rs"),
        include_str!("restore.rs"),
        include_str!("../rings/store_maps.rs"),
        include_str!("../cli/kv.rs")
    );
    for (heading, _) in sections() {
        assert!(
            tests.contains(&format!("\"{heading}\"")),
            "no test runs {heading:?}"
        );
    }
}
