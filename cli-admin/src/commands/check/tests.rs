//! The findings for ring statuses as a leader sends them.

use annulus_control_plane::health::{self, Times};
use annulus_membership::LONG_FENCE_MS;
use annulus_proto::v1;
use serde_json::{Value, json};

use super::*;

const WALL_MS: u64 = 1 << 40;
const MINUTE_MS: u64 = 60_000;

type Edit = fn(&mut v1::RingStatus);

fn node(name: &str) -> v1::NodeStatus {
    v1::NodeStatus {
        node_id: name.to_owned(),
        member: true,
        state: v1::MemberState::Active.into(),
        replica_ranges: 3,
        linked: Some(true),
        ready: Some(true),
        heard_ms_ago: Some(10),
        word: Some("up".to_owned()),
        ..Default::default()
    }
}

/// A healthy durable ring with the members a, b and c.
fn ring(edit: impl FnOnce(&mut v1::RingStatus)) -> v1::RingStatus {
    let mut ring = v1::RingStatus {
        ring: "r".to_owned(),
        kind: "durable".to_owned(),
        founded: true,
        rf: 3,
        serve_when_isolated: true,
        nodes: ["a", "b", "c"].map(node).into(),
        unavailable_ranges: Some(0),
        degraded_ranges: Some(0),
        conditions_known: true,
        ..Default::default()
    };
    edit(&mut ring);
    ring
}

fn add(ring: &mut v1::RingStatus, code: Code, node: &str) {
    ring.conditions.push(v1::Condition {
        code: code.as_str().to_owned(),
        node: node.to_owned(),
        slot_count: 3,
        ..Default::default()
    });
}

fn stop(node: &mut v1::NodeStatus) {
    node.set_availability(v1::Availability::Down);
    (node.linked, node.word) = (Some(false), Some("down".to_owned()));
}

fn recover(node: &mut v1::NodeStatus) {
    node.set_availability(v1::Availability::Down);
    (node.recovering_left_ms, node.word) = (Some(8_000), Some("recovering".to_owned()));
}

fn maintain(node: &mut v1::NodeStatus) {
    (node.maintenance_left_ms, node.word) = (Some(MINUTE_MS), Some("maintenance".to_owned()));
}

fn balance(ring: &mut v1::RingStatus, state: &str, waiting_for: &str, state_ms: u64) {
    ring.balance = Some(v1::BalanceStatus {
        mode: v1::BalanceMode::On.into(),
        every_ms: MINUTE_MS,
        state: state.to_owned(),
        waiting_for: waiting_for.to_owned(),
        state_ms,
        ..Default::default()
    });
}

fn idle(ring: &mut v1::RingStatus, minutes: u64) {
    ring.transition.get_or_insert_default().idle_ms = Some(minutes * MINUTE_MS);
}

/// Makes the ring external, and returns its only move.
fn with_move<'a>(ring: &'a mut v1::RingStatus, origin: &str, task: &str) -> &'a mut v1::MoveStatus {
    let moves = &mut ring.external.get_or_insert_default().moves;
    moves.push(v1::MoveStatus {
        origin: origin.to_owned(),
        task: task.to_owned(),
        ..Default::default()
    });
    &mut moves[0]
}

fn judged(mut ring: v1::RingStatus) -> v1::RingStatus {
    let (wall_ms, published_ms) = (WALL_MS, WALL_MS);
    health::judge(
        &mut ring,
        Some(Times {
            wall_ms,
            published_ms,
        }),
    );
    ring
}

fn cluster(ring: v1::RingStatus) -> ClusterView {
    let mut cluster = quorum::tests::voters(3);
    cluster.freshness.linearizable = true;
    cluster.rings.push(ring.into());
    cluster
}

/// The JSON report of the checks that need only the status.
async fn report(ring: v1::RingStatus) -> Value {
    let cluster = cluster(ring);
    let report = Report::new([
        quorum::check(&cluster),
        reachability::check(&cluster, false).await.0,
        replication::check(&cluster, &replicas::Snapshots::new(), &[]),
        changes::of_status(&cluster, None),
        load::check(&cluster),
    ]);
    serde_json::to_value(report).expect("JSON")
}

async fn findings(ring: v1::RingStatus) -> Vec<Value> {
    report(ring).await["findings"]
        .as_array()
        .expect("findings")
        .clone()
}

/// The codes of the findings, sorted and joined by spaces.
async fn codes(edit: impl FnOnce(&mut v1::RingStatus)) -> String {
    let found = findings(judged(ring(edit))).await;
    let mut codes = Vec::from_iter(found.iter().filter_map(|one| one["code"].as_str()));
    codes.sort_unstable();
    codes.join(" ")
}

async fn remedy(code: &str, ring: &v1::RingStatus) -> String {
    let found = findings(judged(ring.clone())).await;
    let finding = found.iter().find(|one| one["code"] == code).expect(code);
    finding["remedy"].to_string()
}

/// A ring that has a condition with `code`, in the case in which that is most severe.
fn ring_with(code: Code) -> v1::RingStatus {
    let implied: Option<Edit> = match code {
        Code::RingRecovery => Some(|it| it.recovery = Some("restored".to_owned())),
        Code::NotBootstrapped => Some(|it| it.founded = false),
        Code::SlotsUnavailable => Some(|it| it.unavailable_ranges = Some(1)),
        Code::SlotsDegraded => Some(|it| it.degraded_ranges = Some(1)),
        Code::UnderReplicated => Some(|it| it.short_ranges = 1),
        Code::ZoneSpread => Some(|it| it.unspread_ranges = 1),
        Code::NodeDown => Some(|it| stop(&mut it.nodes[0])),
        Code::NodeSuspect => Some(|it| it.nodes[0].word = Some("suspect".to_owned())),
        Code::NodeNoHeartbeat => Some(|it| it.nodes[0].heard_ms_ago = None),
        Code::ReplicaAway => Some(|it| {
            maintain(&mut it.nodes[0]);
            it.nodes[0].linked = Some(false);
        }),
        Code::ProblemReported => Some(|it| it.nodes[0].problem = Some("slow".to_owned())),
        Code::DataLoss => Some(|it| it.nodes[0].data_loss = Some("slot 7".to_owned())),
        Code::StateLost => Some(|it| it.state_losses.push(v1::StateLoss::default())),
        Code::WebsocketsUnchecked => Some(|it| it.unchecked_websockets.push("a".to_owned())),
        Code::ChangeStuck => Some(|it| idle(it, 5)),
        Code::BalanceUnsupported => Some(|it| balance(it, "unsupported", "", 0)),
        Code::BalanceUnmeasured => Some(|it| balance(it, "waiting", "unmeasured", 3 * MINUTE_MS)),
        Code::BalanceNodeExcluded => Some(|it| {
            balance(it, "idle", "", 0);
            it.balance
                .get_or_insert_default()
                .excluded
                .push("a".to_owned());
        }),
        _ => None,
    };
    if let Some(edit) = implied {
        return ring(edit);
    }
    ring(|it| {
        add(it, code, "a");
        match code {
            Code::SlotsFenced => {
                with_move(it, "transition", "fence").fenced_ms = Some(LONG_FENCE_MS)
            }
            Code::MembersUnactivated => with_move(it, "recovery", "activate").id = 1,
            Code::StoreDiverged
            | Code::OwnerUnreachable
            | Code::StoreUnverified
            | Code::StoreNotice
            | Code::OwnersUneven
            | Code::TooFewSlots => it.external = Some(Default::default()),
            Code::NodeRecovering => recover(&mut it.nodes[0]),
            Code::DrainedNodeDown => idle(it, 0),
            Code::NodeMaintenance => {
                (it.kind, it.rf, it.auto_remove_ms) = ("cache".to_owned(), 1, Some(5_000))
            }
            _ => {}
        }
    })
}

#[tokio::test]
async fn each_condition_has_the_same_severity_in_the_rpc_the_metric_and_check() {
    let name = |severity: v1::Severity| match severity {
        v1::Severity::Unspecified => Value::Null,
        known => json!(known.as_str_name().replace("SEVERITY_", "").to_lowercase()),
    };
    let mut without_severity = 0;
    for &code in Code::ALL {
        let status = judged(ring_with(code));
        let condition = status
            .conditions
            .iter()
            .find(|one| one.code == code.as_str());
        let severity = condition
            .unwrap_or_else(|| panic!("no {code:?}"))
            .severity();
        without_severity += usize::from(severity == v1::Severity::Unspecified);

        let gauges = health::by_code(&status).find(|(other, ..)| *other == code);
        assert_eq!(gauges, Some((code, 1, severity)));

        let health = status
            .health()
            .as_str_name()
            .replace("HEALTH_", "")
            .to_lowercase();
        let report = report(status).await;
        assert_eq!(report["status"], health, "{code:?}");
        let mut found = report["findings"].as_array().into_iter().flatten();
        let finding = found
            .find(|one| one["condition"] == code.as_str())
            .unwrap_or(&Value::Null);
        assert_eq!(finding["severity"], name(severity), "{code:?}");
        let remedy = finding["remedy"].to_string();
        assert!(
            !remedy.contains("follow the message, or see"),
            "{code:?} has no remedy of its own"
        );
    }
    assert_eq!(without_severity, 20, "the codes that only describe work");
}

#[tokio::test]
async fn a_condition_from_a_newer_server_is_printed_with_its_severity() {
    for (severity, expected) in [
        (0, Value::Null),
        (1, json!("notice")),
        (3, json!("critical")),
        (9, json!("warning")),
    ] {
        let mut status = judged(ring(|_| ()));
        status.conditions.push(v1::Condition {
            code: "from_the_future".to_owned(),
            message: "what it means".to_owned(),
            severity,
            ..Default::default()
        });
        let finding = &report(status).await["findings"][0];
        assert_eq!(finding["severity"], expected);
        if severity > 0 {
            assert_eq!(
                [&finding["code"], &finding["message"]],
                ["from_the_future", "what it means"]
            );
        }
    }
}

#[tokio::test]
async fn a_ring_in_recovery_has_no_other_finding() {
    let found = codes(|it| {
        (it.recovery, it.unavailable_ranges) = (Some("restored".to_owned()), Some(3));
        add(it, Code::DiskFull, "a");
        stop(&mut it.nodes[0]);
    });
    assert_eq!(found.await, "ring_recovery");
}

#[tokio::test]
async fn the_short_fence_of_an_ordinary_move_is_no_finding() {
    for (ms, expected) in [(LONG_FENCE_MS - 1, ""), (LONG_FENCE_MS, "slots_fenced")] {
        let found = codes(|it| {
            add(it, Code::SlotsFenced, "a");
            with_move(it, "transition", "fence").fenced_ms = Some(ms);
        });
        assert_eq!(found.await, expected);
    }
}

#[tokio::test]
async fn an_outage_is_a_finding_of_its_own_only_if_no_failover_will_end_it() {
    for (code, recoverable, expected) in [
        (Code::OwnerDown, true, "slots_unavailable"),
        (
            Code::OwnerCutOff,
            false,
            "failover_blocked slots_unavailable",
        ),
        (
            Code::OwnerDiskFull,
            false,
            "failover_blocked slots_unavailable",
        ),
        (
            Code::NoWriteQuorum,
            false,
            "no_write_quorum slots_unavailable",
        ),
    ] {
        let found = codes(|it| {
            add(it, code, "a");
            (it.conditions[0].recoverable, it.unavailable_ranges) = (recoverable, Some(3));
        });
        assert_eq!(found.await, expected);
    }
}

#[tokio::test]
async fn a_copy_that_a_mover_is_working_on_is_stuck_only_after_an_hour() {
    for (is_claimed, failures, minutes, limit, expected) in [
        (true, 0, 4, None, ""),
        (true, 0, 59, None, "long_copy"),
        (true, 0, 60, None, "change_stuck"),
        (true, 0, 60, Some(120), ""),
        (true, 0, 2, Some(1), "change_stuck"),
        (true, 3, 5, None, "change_stuck"),
        (false, 0, 5, None, "change_stuck"),
    ] {
        let edit = |it: &mut v1::RingStatus| {
            idle(it, minutes);
            let copy = with_move(it, "transition", "copy");
            (copy.token, copy.failures) = (is_claimed.then(Default::default), failures);
        };
        let limit_ms = limit.map(|minutes| minutes * MINUTE_MS);
        if limit.is_none() {
            assert_eq!(codes(edit).await, expected, "by the leader");
        }
        let status = if limit.is_some() {
            judged(ring(edit))
        } else {
            ring(edit)
        };
        let cluster = cluster(status);
        let mut check = changes::of_status(&cluster, limit_ms.map(Duration::from_millis));
        changes::idle(&mut check, &cluster.rings[0], minutes * MINUTE_MS, limit_ms);
        assert_eq!(check.codes().concat(), expected, "by the CLI");
    }
}

#[tokio::test]
async fn a_balancer_that_is_on_but_cannot_work_is_a_warning() {
    for (state, waiting_for, state_ms, expected) in [
        ("waiting", "unmeasured", 179_000, ""),
        ("waiting", "change", 900_000, ""),
        ("full", "", 0, "balance_full"),
    ] {
        assert_eq!(
            codes(|it| balance(it, state, waiting_for, state_ms)).await,
            expected
        );
    }
    let suggesting = codes(|it| {
        balance(it, "unsupported", "", 0);
        it.balance
            .get_or_insert_default()
            .set_mode(v1::BalanceMode::Suggest);
    });
    assert_eq!(suggesting.await, "");
}

#[tokio::test]
async fn check_warns_until_a_new_leader_has_heard_from_every_node() {
    let disconnected = |heard_ms_ago| {
        move |it: &mut v1::RingStatus| {
            (it.nodes[0].linked, it.nodes[0].heard_ms_ago) = (Some(false), heard_ms_ago)
        }
    };
    assert_eq!(
        codes(disconnected(None)).await,
        "incomplete leader_new node_no_heartbeat"
    );
    assert_eq!(codes(disconnected(Some(5))).await, "incomplete");
    let report = report(ring(disconnected(None))).await.to_string();
    assert!(report.contains("unavailable: unknown"), "{report}");
}

#[tokio::test]
async fn a_live_agent_with_a_dead_server_is_not_called_out_of_contact() {
    for (heard_ms, cause) in [
        (0, "problem with their store or service"),
        (MINUTE_MS, "out of contact"),
    ] {
        let status = ring(|it| {
            let node = &mut it.nodes[0];
            (node.word, node.heard_ms_ago) = (Some("suspect".to_owned()), Some(heard_ms));
            node.problem = Some("connection refused".to_owned());
        });
        let report = report(status).await.to_string();
        assert!(report.contains(cause), "{report}");
    }
}

#[tokio::test]
async fn maintenance_hides_neither_data_loss_nor_the_failure_of_an_owner() {
    for (owned, heard_ms, problem, loss, expected) in [
        (1, 0, false, false, ""),
        (0, 0, true, false, ""),
        (0, 0, true, true, "data_loss"),
        (1, 0, true, false, "incomplete node_problem"),
        (1, MINUTE_MS, false, false, "incomplete"),
    ] {
        let found = codes(|it| {
            let node = &mut it.nodes[0];
            maintain(node);
            (node.owned_ranges, node.heard_ms_ago) = (owned, Some(heard_ms));
            node.problem = problem.then(|| "connection refused".to_owned());
            node.data_loss = loss.then(|| "slot 7".to_owned());
        });
        assert_eq!(found.await, expected);
    }
}

#[tokio::test]
async fn a_stalled_disk_is_reported_without_advising_removal_of_the_running_node() {
    let edit = |it: &mut v1::RingStatus| {
        stop(&mut it.nodes[0]);
        (it.nodes[0].linked, it.nodes[0].problem) = (Some(true), Some("stalled".to_owned()));
        add(it, Code::DiskStalled, "a");
    };
    assert_eq!(codes(edit).await, "disk_stalled node_down");
    assert!(!report(ring(edit)).await.to_string().contains("--dead"));
}

#[tokio::test]
async fn no_removal_or_rebuild_is_advised_without_a_leader() {
    let closed = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let mut cluster = cluster(ring(|it| {
        it.nodes.truncate(1);
        stop(&mut it.nodes[0]);
        it.nodes[0].endpoint = closed.local_addr().expect("an address").to_string();
    }));
    drop(closed);
    cluster.freshness.linearizable = false;
    let (check, _) = reachability::check(&cluster, true).await;
    assert_eq!(check.codes(), ["node_unreachable"]);
    assert!(!format!("{check:?}").contains("annulus node"), "{check:?}");
}

#[tokio::test]
async fn a_restart_is_advised_only_for_nodes_that_have_failed_and_can_return() {
    let cases: [(Edit, &str); 9] = [
        (|_| (), "the nodes are running"),
        (|it| stop(&mut it.nodes[1]), "that are down (b)"),
        (|it| recover(&mut it.nodes[1]), "do not restart"),
        (
            |it| {
                recover(&mut it.nodes[0]);
                stop(&mut it.nodes[1]);
            },
            "that are down (b)",
        ),
        (
            |it| {
                stop(&mut it.nodes[0]);
                add(it, Code::NodeDeclaredDead, "a");
            },
            "wait for the forced removal",
        ),
        // A cache's node is marked down before its agent exits.
        (
            |it| {
                maintain(&mut it.nodes[0]);
                it.nodes[0].set_availability(v1::Availability::Down);
            },
            "finish the planned restart",
        ),
        (
            |it| {
                stop(&mut it.nodes[0]);
                maintain(&mut it.nodes[0]);
                recover(&mut it.nodes[1]);
            },
            "finish the planned restart",
        ),
        (
            |it| {
                it.nodes[..2].iter_mut().for_each(stop);
                maintain(&mut it.nodes[0]);
            },
            "that are down (b)",
        ),
        (
            |it| {
                maintain(&mut it.nodes[0]);
                it.nodes[0].linked = Some(false);
            },
            "finish the planned restart",
        ),
    ];
    for (edit, expected) in cases {
        let mut status = ring(edit);
        status.degraded_ranges = Some(3);
        let remedy = remedy("slots_degraded", &status).await;
        assert!(remedy.contains(expected), "{remedy}, expected {expected}");
    }
}

#[tokio::test]
async fn nodes_without_usable_replicas_are_neither_restarted_nor_awaited() {
    for fault in [stop, recover] {
        let mut status = ring(|it| {
            fault(&mut it.nodes[0]);
            (it.nodes[0].replica_ranges, it.degraded_ranges) = (0, Some(3));
            recover(&mut it.nodes[1]);
            for code in [
                Code::OwnerDataOld,
                Code::ReplicaLost,
                Code::ReplicaUntrusted,
            ] {
                add(it, code, "b");
            }
        });
        assert!(
            remedy("slots_degraded", &status)
                .await
                .contains("files back")
        );
        recover(&mut status.nodes[2]);
        assert!(
            remedy("slots_degraded", &status)
                .await
                .contains("wait for the recovering")
        );
    }
}

#[test]
fn an_incomplete_check_fails_without_strict_but_another_warning_does_not() {
    let mut check = Check::new("test", "");
    check.warn("node_down", None, "", "");
    assert!(super::exit_status(&Report::new([check.clone()]), false).is_ok());
    check.incomplete(None, "no response");
    assert!(super::exit_status(&Report::new([check]), false).is_err());
}
