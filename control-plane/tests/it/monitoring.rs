//! Load, skew and availability in the admin API and in the metrics.

use annulus_proto::v1;
use annulus_test_doubles::servers::{Agent, Cluster, fresh_id, hello, join, next_full, until};

fn value(cluster: &Cluster, server: usize, series: &str) -> Option<f64> {
    let (text, prefix) = (
        cluster.server(server).metrics(),
        format!("annulus_{series} "),
    );
    let value = text.lines().find_map(|line| line.strip_prefix(&prefix))?;
    Some(value.parse().unwrap())
}

async fn ring_when(cluster: &Cluster, ready: impl Fn(&v1::RingStatus) -> bool) -> v1::RingStatus {
    until("the expected ring status", || async {
        let request = v1::GetRingRequest {
            ring: "r".to_owned(),
            ..Default::default()
        };
        let mut admin = cluster.admin(cluster.leader().await);
        Some(admin.get_ring(request).await.ok()?.into_inner()).filter(&ready)
    })
    .await
}

async fn until_absent(cluster: &Cluster, server: usize, text: &str) {
    until(&format!("no series with {text}"), || async {
        (!cluster.server(server).metrics().contains(text)).then_some(())
    })
    .await;
}

async fn single_server() -> (Cluster, Vec<Agent>) {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    let agents = cluster.founded().await;
    (cluster, agents)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_and_skew_statistics_count_only_connected_members() {
    let (cluster, mut agents) = single_server().await;
    let outsider = Agent::start(&cluster, hello("d")).await;
    agents[2].report_load(v1::Load {
        keys: Some(160),
        ..v1::Load::default()
    });
    for (agent, rate) in [(&agents[0], 300.0), (&agents[1], 100.0), (&outsider, 0.0)] {
        let range = |slot| v1::HotRange {
            slot,
            requests_per_second: rate / 2.0,
        };
        agent.report_load(v1::Load {
            keys: Some(40),
            bytes: None,
            requests_per_second: Some(rate),
            hot_ranges: vec![range(15), range(16)],
            ..v1::Load::default()
        });
    }
    let ring = ring_when(&cluster, |ring| {
        let keys = ["a", "b", "c", "d"].map(|node| ring.node_load.get(node)?.keys);
        keys == [40, 40, 160, 40].map(Some)
    })
    .await;
    assert_eq!(
        ring.node_load["a"].hot_ranges.len(),
        1,
        "there is no slot 16"
    );
    assert_eq!(ring.node_load["c"].requests_per_second, None);
    let expected = v1::Skew {
        max_over_mean: 1.5,
        cv: 0.5,
        mean: 200.0,
        max_node: "a".to_owned(),
    };
    assert_eq!(ring.requests_skew, Some(expected));
    for (series, expected) in [
        (r#"load_max_over_mean{ring="r",resource="keys"}"#, Some(2.0)),
        (
            r#"member_keys{ring="r",node="a",zone="zone-a"}"#,
            Some(40.0),
        ),
        (
            r#"member_stored_bytes{ring="r",node="a",zone="zone-a"}"#,
            None,
        ),
    ] {
        assert_eq!(value(&cluster, 1, series), expected, "{series}");
    }

    drop(agents.remove(0));
    let ring = ring_when(&cluster, |ring| !ring.node_load.contains_key("a")).await;
    assert_eq!(ring.requests_skew.unwrap().max_node, "b");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn losing_two_of_three_replicas_makes_every_slot_unavailable() {
    let (cluster, mut agents) = single_server().await;
    let ring = ring_when(&cluster, |ring| ring.founded).await;
    assert_eq!(
        (ring.degraded_ranges, ring.unavailable_ranges),
        (Some(0), Some(0))
    );
    let request = v1::SetLivenessRequest {
        ring: "r".to_owned(),
        down_ms: Some(2_000),
        ..Default::default()
    };
    cluster.admin(1).set_liveness(request).await.unwrap();
    agents.truncate(1);
    ring_when(&cluster, |ring| ring.unavailable_ranges == Some(16)).await;
    for (series, expected) in [
        (r#"unavailable_ranges{ring="r"}"#, 16.0),
        (r#"degraded_ranges{ring="r"}"#, 16.0),
        (r#"members{ring="r",liveness="down"}"#, 2.0),
        (r#"member_up{ring="r",node="b",zone="zone-b"}"#, 0.0),
    ] {
        assert_eq!(value(&cluster, 1, series), Some(expected), "{series}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_transition_shows_its_backlog_and_idle_time() {
    let (cluster, mut agents) = single_server().await;
    let joiner = Agent::start(&cluster, hello("d")).await;
    joiner.welcomed().await;
    agents.pop();
    cluster.admin(1).join_node(join("d")).await.unwrap();
    let is_idle = |running: &v1::TransitionStatus| running.idle_ms > Some(1_100);
    let ring = ring_when(&cluster, |ring| {
        ring.transition.as_ref().is_some_and(is_idle)
    })
    .await;
    assert_eq!(ring.transition.unwrap().bytes_per_second, Some(0));
    assert!(value(&cluster, 1, r#"migration_backlog_ranges{ring="r"}"#) > Some(0.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_ring_leaves_no_metric_series() {
    let (cluster, _agents) = single_server().await;
    let mut stream = cluster.watch(1, None).await.unwrap();
    next_full(&mut stream).await;
    assert_eq!(value(&cluster, 1, r#"watch_streams{ring="r"}"#), Some(1.0));
    let request = v1::DeleteRingRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        force: true,
    };
    cluster.admin(1).delete_ring(request).await.unwrap();
    until_absent(&cluster, 1, "ring=").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_current_leader_exports_member_metrics() {
    let mut cluster = Cluster::three().await;
    let _agents = cluster.founded().await;
    let leader = cluster.leader().await;
    for series in [
        r#"members{ring="r",liveness="up"}"#,
        "commit_duration_seconds_count",
        "log_fsync_duration_seconds_count",
        "elections_total",
        "leader_changes_total",
    ] {
        assert!(value(&cluster, leader, series) >= Some(1.0), "{series}");
    }
    for follower in (1..=3).filter(|id| *id != leader) {
        until_absent(&cluster, follower, "annulus_member").await;
        cluster.stop(follower).await;
    }
    until_absent(&cluster, leader, "annulus_member").await;
    assert_eq!(value(&cluster, leader, "has_leader"), Some(0.0));
}
