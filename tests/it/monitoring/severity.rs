//! The status RPC, the leader's metrics and `annulus check` agree on a ring's health.

use std::collections::BTreeSet;

use annulus_tests::{cluster::CHANGE_TIMEOUT, wait::until};
use serde_json::Value;

use super::{captures, get};
use crate::security::{RING, deployment::Deployment};

/// Writes each item that has both fields as `CODE SEVERITY`.
fn severities(items: &Value, code: &str) -> BTreeSet<String> {
    let items = items.as_array().into_iter().flatten();
    let pair = |one: &Value| {
        Some(format!(
            "{} {}",
            one[code].as_str()?,
            one["severity"].as_str()?
        ))
    };
    items.filter_map(pair).collect()
}

/// Waits until all three show exactly `expected`.
async fn agree(deployment: &Deployment, health: &str, expected: &[&str]) {
    let cluster = &deployment.cluster;
    let expected = BTreeSet::from_iter(expected.iter().map(ToString::to_string));
    until(CHANGE_TIMEOUT, format!("{expected:?}"), || async {
        let status = cluster.show(RING).await;
        let check = cluster.annulus(&["check", "-o", "json"]).await;
        let report: Value =
            serde_json::from_str(&check.stdout).map_err(|_| format!("{check:?}"))?;
        let page = get(
            &deployment.daemons[cluster.leader().await].metrics,
            "/metrics",
        )?;
        let gauges = ["notice", "warning", "critical"]
            .into_iter()
            .zip(1..)
            .flat_map(|(name, value)| {
                let pattern =
                    format!(r#"(?m)^annulus_condition_severity\{{.*code="(\w+)"\}} {value}"#);
                captures(&pattern, &page)
                    .into_iter()
                    .map(move |code| format!("{code} {name}"))
            });
        let found = [
            severities(&status["conditions"], "code"),
            severities(&report["findings"], "condition"),
            gauges.collect(),
        ];
        let agrees = found.iter().all(|one| *one == expected)
            && status["health"] == health
            && report["status"] == health;
        agrees.then_some(()).ok_or(format!("{found:?} {report}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for failure detection on real processes"]
async fn the_rpc_the_metrics_and_check_give_each_condition_one_severity() {
    let mut deployment = Deployment::secure().await;
    agree(&deployment, "ok", &[]).await;

    for line in [
        format!("ring liveness {RING} --down-after 3s"),
        format!("ring hold {RING} --reason test"),
    ] {
        let _ = deployment
            .cluster
            .annulus(&Vec::from_iter(line.split(' ')))
            .await
            .done();
    }
    let mut expected = vec!["deletion_held warning"];
    agree(&deployment, "warning", &expected).await;

    let node = deployment.cluster.nodes.get_mut("n1").expect("a member");
    node.process.kill().await;
    expected.extend(["node_down warning", "slots_degraded warning"]);
    agree(&deployment, "warning", &expected).await;

    let node = deployment.cluster.nodes.get_mut("n2").expect("a member");
    node.process.kill().await;
    expected.extend([
        "slots_unavailable critical",
        "owner_down critical",
        "no_write_quorum critical",
    ]);
    agree(&deployment, "critical", &expected).await;
}
