//! Generates the metrics reference from what running daemons export.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

use annulus_proto::v1::{self, admin_client::AdminClient};
use annulus_tests::{cluster::STARTUP_TIMEOUT, dial, wait::until};

use super::{captures, exercise, get, read};
use crate::{
    guides::documentation::root,
    security::{RING, deployment::Deployment},
};

const PAGE: &str = "docs/reference/metrics.md";
const INTRODUCTION: &str = "# Metrics reference

Generated from running daemons by `cargo x golden`. [Monitoring](../operations/monitoring.md) explains how to scrape and
read these metrics. In metric names, `range` means slot. A metric with labels appears only once it has a value.
The metrics of the [Redis gateway](../redis/reference.md#metrics), the [mover](../external/mover.md#metrics) and [`annulus-shard`](../external/rust.md#metrics) are listed on their own pages.
";

/// Metrics that appear only after a periodic report, with the role that exports them.
const DELAYED: [(&str, &str); 9] = [
    ("server", "annulus_adoption_seconds"),
    ("relay", "annulus_adoption_seconds"),
    ("server", "annulus_watcher_news_age_seconds"),
    ("relay", "annulus_watcher_news_age_seconds"),
    ("server", "annulus_load_max_over_mean"),
    ("server", "annulus_balance_skew"),
    ("server", "annulus_member_hottest_range_requests_per_second"),
    ("node", "annulus_agent_keys"),
    ("node", "annulus_agent_hottest_range_requests_per_second"),
];

#[derive(Default)]
struct Metric {
    kind: String,
    help: String,
    samples: String,
    roles: BTreeSet<String>,
}

fn scrape(deployment: &Deployment) -> Result<BTreeMap<String, Metric>, String> {
    let mut metrics = BTreeMap::<String, Metric>::new();
    for daemon in &deployment.daemons {
        let (role, _) = daemon.identity.split_once('/').expect("ROLE/NAME");
        for family in get(&daemon.metrics, "/metrics")?.split("# HELP ").skip(1) {
            let mut lines = family.lines();
            let (name, help) = lines
                .next()
                .and_then(|line| line.split_once(' '))
                .expect("HELP");
            let (_, kind) = lines
                .next()
                .and_then(|line| line.rsplit_once(' '))
                .expect("TYPE");
            let metric = metrics.entry(name.to_owned()).or_default();
            kind.clone_into(&mut metric.kind);
            help.trim_end_matches('.').clone_into(&mut metric.help);
            metric.samples.extend(lines);
            metric.roles.insert(role.to_owned());
        }
    }
    for (role, name) in DELAYED {
        if !metrics
            .get(name)
            .is_some_and(|one| one.roles.contains(role))
        {
            return Err(format!("no {role} exports {name}"));
        }
    }
    Ok(metrics)
}

/// The position and title of a metric's section.
fn section(name: &str, metric: &Metric) -> (u8, &'static str) {
    let roles: Vec<_> = metric.roles.iter().map(String::as_str).collect();
    match roles[..] {
        ["server"] => (0, "Servers"),
        ["relay", "server"] => (1, "Servers and relays"),
        ["relay"] => (2, "Relays and Rust clients"),
        ["node"] if name.starts_with("annulus_agent_") => (3, "Nodes"),
        ["node"] => (4, "Key-value nodes"),
        ["node", "relay", "server"] => (5, "Daemons with TLS"),
        _ => panic!("no section for {name}, which is exported by {roles:?}"),
    }
}

fn render(metrics: &BTreeMap<String, Metric>) -> String {
    let mut sections = BTreeMap::<_, String>::new();
    for (name, metric) in metrics {
        let mut labels = captures(r#"[{,](\w+)=""#, &metric.samples);
        labels.remove("le");
        let labels = Vec::from_iter(labels).join(", ");
        let Metric { kind, help, .. } = metric;
        let rows = sections.entry(section(name, metric)).or_default();
        writeln!(rows, "| `{name}` | {kind} | {labels} | {help} |").expect("a string");
    }
    let mut page = INTRODUCTION.to_owned();
    for ((_, title), rows) in sections {
        let header = "| Metric | Type | Labels | Meaning |\n|---|---|---|---|";
        write!(page, "\n## {title}\n\n{header}\n{rows}").expect("a string");
    }
    page
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the periodic reports of a whole cluster"]
async fn the_metrics_reference_is_current() {
    let deployment = Deployment::secure().await;
    let _writer = exercise(&deployment).await;
    let suggest = v1::SetBalanceRequest {
        ring: RING.to_owned(),
        mode: v1::BalanceMode::Suggest.into(),
        every_ms: Some(2_000),
        ..Default::default()
    };
    let mut admin = AdminClient::new(dial::channel(&deployment.cluster.endpoints[0]));
    admin.set_balance(suggest).await.expect("a replicated ring");
    let metrics = until(STARTUP_TIMEOUT, "all metrics", || async {
        scrape(&deployment)
    })
    .await;
    let expected = render(&metrics);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(root().join(PAGE), &expected).expect("a writable page");
    }
    let found = read(PAGE);
    let [old, new] = [&found, &expected].map(|page| page.lines().collect::<BTreeSet<_>>());
    let changed: Vec<_> = old.symmetric_difference(&new).collect();
    assert!(found == expected, "run `cargo x golden`: {changed:#?}");
}
