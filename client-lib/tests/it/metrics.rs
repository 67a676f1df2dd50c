//! The exported metrics of a client and its routers.

use std::{sync::Arc, time::Duration};

use annulus_client::{CallError, Heat, HeatConfig, Metrics};
use annulus_ring::Epoch;

use crate::{
    router::{cut_off, router},
    stub::{CLOSED_ENDPOINT, builder},
};

const HOUR: Duration = Duration::from_secs(3_600);

fn value(text: &str, name: &str, labels: &str) -> Option<f64> {
    let series = format!("annulus_client_{name}{{ring=\"cache\"{labels}}} ");
    let mut values = text.lines().filter_map(|line| line.strip_prefix(&series));
    let value = values.next()?;
    assert_eq!(values.next(), None, "duplicate series {series}");
    Some(value.parse().unwrap())
}

fn samples(text: &str, source: &str) -> Option<f64> {
    value(
        text,
        "lookup_duration_seconds_count",
        &format!(",source=\"{source}\""),
    )
}

#[tokio::test]
async fn routed_requests_are_counted_and_their_lookups_sampled() {
    let client = cut_off();
    let heat = Heat::new(HeatConfig {
        window: HOUR,
        hot: 91,
        ..HeatConfig::default()
    });
    let router = router(client.clone()).with_heat(Arc::new(heat));
    let mut failures = vec![CallError::Sealed, CallError::Stale { epoch: Epoch(3) }];
    for _ in 0..100 {
        let attempt = |_| std::future::ready(failures.pop().map_or(Ok(()), Err));
        router.call(b"key", HOUR, attempt).await.unwrap();
    }
    let text = Metrics::text(&[client.clone(), client]);
    for (name, expected) in [
        ("epoch", 2.0),
        ("connected", 0.0),
        ("requests_total", 100.0),
        ("retries_total", 2.0),
        ("stale_responses_total", 1.0),
        ("hot_key_requests_total", 10.0),
    ] {
        assert_eq!(value(&text, name, ""), Some(expected), "{name}");
    }
    assert!(value(&text, "snapshot_age_seconds", "").is_some());
    assert_eq!(samples(&text, "router"), Some(2.0));
    assert_eq!(samples(&text, "probe"), Some(16.0));
}

#[tokio::test]
async fn a_client_without_a_snapshot_has_no_age_or_latency() {
    let text = Metrics::text(&[builder([CLOSED_ENDPOINT]).connect_lazy().unwrap()]);
    assert_eq!(value(&text, "epoch", ""), Some(0.0));
    assert_eq!(value(&text, "snapshot_age_seconds", ""), None);
    assert_eq!(samples(&text, "probe"), Some(0.0));
}
