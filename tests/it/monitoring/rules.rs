//! The alert rules, without a cluster.

use super::{RULES, captures, prometheus::promtool, read};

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
