//! What the status and the metrics say about an external ring.

use super::*;

fn gauge(cluster: &Cluster, name: &str, labels: &str) -> f64 {
    let (text, series) = (
        cluster.server(1).metrics(),
        format!("annulus_{name}{{ring=\"x\"{labels}}} "),
    );
    let value = text.lines().find_map(|line| line.strip_prefix(&series));
    value.expect(&series).parse().unwrap()
}

/// A mover's report about the store `a`.
fn probes(mover: u8, address: &str, error: Option<&str>) -> v1::AuditStoresRequest {
    request!(AuditStoresRequest {
        probes: Some(v1::StoreProbes {
            mover_id: vec![mover; 16].into(),
            results: vec![v1::store_probes::Probe {
                node: "a".into(),
                address: address.into(),
                error: error.map(Into::into),
            }],
        })
    })
}

impl Client {
    async fn status(&self) -> v1::RingStatus {
        let status = self.admin().get_ring(request!(GetRingRequest {})).await;
        status.unwrap().into_inner()
    }

    async fn health_after(&self, report: v1::AuditStoresRequest) -> v1::Health {
        self.mover().audit_stores(report).await.unwrap();
        self.status().await.health()
    }

    async fn idle_ms(&self) -> u64 {
        let transition = self.status().await.transition.unwrap();
        transition.idle_ms.unwrap_or_default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_is_critical_while_no_mover_reaches_an_owner() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    let (address, refused) = ("a.example:5432", Some("refused"));
    for (report, health) in [
        (probes(1, address, refused), v1::Health::Critical),
        (probes(2, address, None), v1::Health::Ok),
        (probes(1, address, refused), v1::Health::Ok),
        (probes(2, address, refused), v1::Health::Critical),
    ] {
        assert_eq!(client.health_after(report).await, health);
    }
    let conditions = client.status().await.conditions;
    let outage = conditions
        .iter()
        .find(|condition| condition.code == "owner_unreachable")
        .unwrap();
    assert_eq!(outage.severity(), v1::Severity::Critical);
    assert_eq!(
        outage.message,
        "no mover can connect to a at a.example:5432: refused; it owns 4 slot(s)"
    );
    for report in [probes(1, address, Some("\x1b[2J")), probes(1, "", None)] {
        let refusal = client.mover().audit_stores(report).await.unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::InvalidArgument);
    }
    assert!(!cluster.server(1).metrics().contains("expect_audits"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slots_of_an_unreachable_owner_count_as_unavailable() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    client
        .health_after(probes(1, "a.example:5432", Some("refused")))
        .await;
    assert_eq!(client.status().await.unavailable_ranges, Some(4));
    assert_eq!(gauge(&cluster, "unavailable_ranges", ""), 4.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_probe_of_another_address_says_nothing_about_a_member() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    let report = probes(1, "former.example:5432", Some("refused"));
    assert_eq!(client.health_after(report).await, v1::Health::Ok);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_without_members_has_no_under_replicated_slots() {
    let cluster = one_server().await;
    let create = request!(CreateRingRequest {
        external: true,
        slot_bits: 2,
        rf: 1
    });
    Client::at(&cluster, 1)
        .admin()
        .create_ring(create)
        .await
        .unwrap();
    assert_eq!(gauge(&cluster, "under_replicated_ranges", ""), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_metrics_show_a_member_in_maintenance() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a", "b", "c"]).await;
    for _ in 0..3 {
        client.done(&client.claim().await).await;
    }
    let maintain = request!(MaintainRequest {
        node: "a".into(),
        for_ms: Some(600_000),
        accept: true
    });
    client.admin().maintain_node(maintain).await.unwrap();
    assert_eq!(
        gauge(
            &cluster,
            "member_maintenance",
            ",node=\"a\",zone=\"zone-a\""
        ),
        1.0
    );
    assert_eq!(gauge(&cluster, "members", ",liveness=\"maintenance\""), 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_reports_new_positions_is_not_idle() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    client.join("b").await;
    let copy = client.work_until("copy").await;
    let report = async |position: &str| {
        let renewal = request!(RenewTaskRequest {
            token: copy.token,
            progress: position.into()
        });
        client.mover().renew_task(renewal).await.unwrap();
    };
    until("idle time at one position", || async {
        report("1 row").await;
        (client.idle_ms().await > 3_000).then_some(())
    })
    .await;
    report("2 rows").await;
    until("the idle time to restart", || async {
        (client.idle_ms().await < 3_000).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_calls_a_member_stoppable_only_while_ok_to_restart_does() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a", "b", "c"]).await;
    for _ in 0..3 {
        client.done(&client.claim().await).await;
    }
    let maintain = request!(MaintainRequest {
        node: "a".into(),
        for_ms: Some(600_000)
    });
    client.admin().maintain_node(maintain).await.unwrap();
    let answers = || async {
        let question = request!(OkToRestartRequest {
            nodes: vec!["a".into()]
        });
        let answer = client.admin().ok_to_restart(question).await.unwrap();
        let warnings = client.status().await.warnings;
        let is_said = warnings.iter().any(|line| line.contains("can be stopped"));
        (answer.into_inner().together, is_said)
    };
    until("a has handed over its slots", || async {
        if let Some(task) = client
            .try_claim(request!(ClaimTaskRequest {}))
            .await
            .unwrap()
        {
            let mut next = client.done(&task).await.next;
            while let Some(task) = next {
                next = client.done(&task).await.next;
            }
        }
        (answers().await == (true, true)).then_some(())
    })
    .await;

    let down = request!(SetAvailabilityRequest {
        node: "b".into(),
        down: Some(true)
    });
    client.admin().set_availability(down).await.unwrap();
    assert_eq!(answers().await, (false, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_byte_metrics_of_a_copy_follow_the_reported_sizes_and_are_absent_without_them() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    client.join("b").await;
    let copy = client.work_until("copy").await;
    for name in ["moved_bytes", "migration_bytes_per_second"] {
        let series = format!("annulus_{name}{{");
        assert!(!cluster.server(1).metrics().contains(&series), "{name}");
    }

    let size = v1::StoreSize {
        node: "a".into(),
        epoch: 1,
        slots: vec![0, 1, 2, 3],
        bytes: vec![1 << 20; 4],
        room_bytes: None,
    };
    let report = request!(AuditStoresRequest { sizes: vec![size] });
    client.mover().audit_stores(report).await.unwrap();
    assert_eq!(gauge(&cluster, "moved_bytes", ""), 0.0);
    client.done(&copy).await;
    let moved = until("the copy is counted", || async {
        Some(gauge(&cluster, "moved_bytes", "")).filter(|bytes| *bytes > 0.0)
    })
    .await;
    let slots = gauge(&cluster, "ranges_copied", "");
    assert_eq!(moved, slots * f64::from(1 << 20));
    assert!(gauge(&cluster, "migration_bytes_per_second", "") > 0.0);
}
