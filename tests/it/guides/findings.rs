//! Generates the table of codes in `docs/operations/health.md`, and checks that it has every code.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs,
};

use annulus_membership::condition::Code;
use serde::Deserialize;

use super::documentation::{assert_all_parse, regex, root};

const CHECKS: &str = "cli-admin/src/commands/check";
const SOURCE: &str = "cli-admin/src/commands/check/codes.toml";
const PAGE: &str = "docs/operations/health.md";
const TABLE_HEAD: &str = "| Code | Severity | Meaning | Remedy |\n|---|---|---|---|\n";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    check: Option<String>,
    severity: String,
    meaning: String,
    remedy: String,
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect("a text file")
}

fn rows() -> BTreeMap<String, Row> {
    toml::from_str(&read(SOURCE)).expect("valid rows")
}

/// The codes that the checks add themselves. Every one-word string in their source counts as a code unless it is
/// excluded here, so that a new code cannot be overlooked.
fn codes_of_checks() -> BTreeSet<String> {
    let ignored =
        regex(r"(?m)^.*(const NAME|#\[serde).*|(?s:#\[cfg\(test\)\]\n[^\n]*mod tests \{.*)");
    let other_words = ["expired", "expires", "ok", "skipped", "unknown"];
    let word = regex(r#""([a-z][a-z_]+)""#);
    let mut codes = BTreeSet::new();
    for entry in fs::read_dir(root().join(CHECKS)).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.extension() == Some("rs".as_ref()) && !path.ends_with("tests.rs") {
            let source = fs::read_to_string(path).expect("a text file");
            let source = ignored.replace_all(&source, "");
            codes.extend(word.captures_iter(&source).map(|found| found[1].to_owned()));
        }
    }
    codes.retain(|code| !other_words.contains(&code.as_str()));
    codes
}

fn table() -> String {
    let mut table = TABLE_HEAD.to_owned();
    for (code, row) in rows() {
        let mark = Code::from_name(&code).map_or(" †", |_| "");
        let check = row.check.map(|check| format!(" (`{check}`)"));
        let severity = row.severity + &check.unwrap_or_default();
        let (meaning, remedy) = (row.meaning, row.remedy);
        writeln!(
            table,
            "| `{code}`{mark} | {severity} | {meaning} | {remedy} |"
        )
        .expect("a string");
    }
    table
}

#[test]
fn every_code_has_a_row_and_every_row_a_code() {
    let mut codes = codes_of_checks();
    codes.extend(Code::ALL.iter().map(|code| code.as_str().to_owned()));
    let rows: BTreeSet<String> = rows().into_keys().collect();
    let missing: Vec<_> = codes.difference(&rows).collect();
    assert!(missing.is_empty(), "add {missing:?} to {SOURCE}");
    let unused: Vec<_> = rows.difference(&codes).collect();
    assert!(unused.is_empty(), "remove {unused:?} from {SOURCE}");
}

#[test]
fn every_command_in_a_remedy_parses() {
    let commands: Vec<_> = regex("`(annulus [^`]*)`")
        .captures_iter(&table())
        .map(|found| (SOURCE.into(), found[1].to_owned()))
        .collect();
    assert_all_parse(&commands);
}

#[test]
fn the_table_of_codes_is_current() {
    let page = read(PAGE);
    let (before, rest) = page.split_once(TABLE_HEAD).expect("the table's head");
    let (_, after) = rest.split_once("\n\n").expect("text after the table");
    let current = format!("{before}{}\n{after}", table());
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(root().join(PAGE), &current).expect("a writable page");
    }
    assert!(
        read(PAGE) == current,
        "{PAGE} is stale; run `cargo x golden`"
    );
}
