//! The alert rules, without a cluster.

use std::{collections::BTreeSet, fs, path::Path};

use regex::Regex;

use super::{RULES, captures, prometheus::promtool, read};
use crate::guides::documentation::root;

const RULE_TESTS: &str = "deploy/prometheus/alerts_test.yml";

#[test]
fn every_alert_has_a_runbook_and_a_test_in_which_it_fires() {
    let rules = read(RULES);
    let alerts = captures(r"- alert: (\w+)", &rules);
    assert!(!alerts.is_empty());
    let runbooks = read("docs/operations/alerts.md");
    assert_eq!(alerts, captures(r"(?m)^### (\w+)", &runbooks));
    let fires = r"alertname: (\w+)\s+exp_alerts:\s+- ";
    assert_eq!(alerts, captures(fires, &read(RULE_TESTS)));
    for rule in rules.split("- alert: ").skip(1) {
        let anchor = rule.lines().next().expect("a name").to_lowercase();
        assert!(rule.contains(&format!("alerts.md#{anchor}\n")), "{rule}");
    }
}

/// The codes of the critical findings in the source under `path`. Panics at any use of that severity whose
/// code it cannot tell, so that no finding escapes.
fn critical_codes(path: &Path) -> BTreeSet<String> {
    if let Ok(entries) = fs::read_dir(path) {
        let paths = entries.map(|entry| entry.expect("an entry").path());
        return paths
            .filter(|path| !path.ends_with("tests.rs") && !path.ends_with("codes.toml"))
            .flat_map(|path| critical_codes(&path))
            .collect();
    }
    let source = fs::read_to_string(path).expect("a source file");
    let ignored = r"(?ms)^(mod tests|pub enum Status) \{.*?^\}|^use .*?;|^ *//.*?$|Critical =>( Self::Critical)?";
    let source = Regex::new(ignored)
        .expect("a pattern")
        .replace_all(&source, "");
    let codes = captures(r#"\bCritical\b(?:,\s*")?(\w*)"#, &source);
    assert!(
        !codes.contains(""),
        "{path:?}: write each critical finding as `Critical, \"its_code\"`"
    );
    codes
}

#[test]
fn every_critical_finding_that_is_no_condition_has_its_own_alert() {
    let (rules, runbooks) = (read(RULES), read("docs/operations/alerts.md"));
    let mut mapped = BTreeSet::new();
    for rule in rules
        .split("- alert: ")
        .filter(|rule| rule.contains("severity: critical"))
    {
        let name = rule.lines().next().expect("a name");
        for row in captures(&format!(r"(?m)^\| (.*) \| \[{name}\]"), &runbooks) {
            mapped.extend(captures(r"`(\w+)`", &row));
        }
    }
    let commands = root().join("cli-admin/src/commands");
    let mut found = critical_codes(&commands.join("check"));
    found.extend(critical_codes(&commands.join("check.rs")));
    let unmatched = Vec::from_iter(found.symmetric_difference(&mapped));
    assert!(
        unmatched.is_empty(),
        "the table in alerts.md must give a critical alert for exactly the critical findings: {unmatched:?}"
    );
}

#[test]
#[ignore = "needs promtool"]
fn the_configuration_and_the_rule_tests_pass_promtool() {
    for args in [
        ["check", "config", "deploy/prometheus/prometheus.yml"],
        ["test", "rules", RULE_TESTS],
    ] {
        let output = promtool(&args, "");
        let report = [output.stdout, output.stderr].concat();
        let report = String::from_utf8_lossy(&report);
        assert!(output.status.success(), "{report}");
    }
}
