//! Operator changes to a running ring, sent through a follower: their effect on the ring status, and the
//! reasons for which they are rejected.

use annulus_proto::v1;
use annulus_test_doubles::servers::*;
use tonic::{Code, Response, Status};

async fn shown(cluster: &Cluster) -> v1::RingStatus {
    let request = v1::GetRingRequest {
        mode: v1::ReadMode::Linearizable.into(),
        ring: "r".to_owned(),
    };
    let answer = within("show", cluster.admin(2).get_ring(request)).await;
    answer.expect("the ring is shown").into_inner()
}

/// Waits until the change in `answer` is done, and returns the ring's status.
async fn done(
    cluster: &Cluster,
    answer: Result<Response<v1::MutationResponse>, Status>,
) -> v1::RingStatus {
    let change = answer.expect("accepted").into_inner().change_id;
    assert!(change > 0);
    until("the change is done", || async {
        let ring = shown(cluster).await;
        let found = ring.changes.iter().find(|known| known.id == change);
        let state = found.map(v1::ChangeStatus::state);
        assert_ne!(state, Some(v1::ChangeState::Refused), "{found:?}");
        (state == Some(v1::ChangeState::Done)).then_some(ring)
    })
    .await
}

fn refused<T: std::fmt::Debug>(answer: Result<T, Status>, name: &str, code: Code) {
    assert_eq!(cause(&answer.unwrap_err()), (name.to_owned(), code));
}

fn slots(first: u32, last: u32) -> Vec<v1::SlotSpan> {
    vec![v1::SlotSpan { first, last }]
}

fn pin(node: &str, slots: Vec<v1::SlotSpan>, owner: bool) -> v1::PinRequest {
    v1::PinRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        node: node.to_owned(),
        slots,
        owner,
        ..Default::default()
    }
}

fn replication(rf: u32, w: u32, r: u32) -> v1::SetReplicationRequest {
    v1::SetReplicationRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        rf,
        w,
        r,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn operator_changes_to_a_running_ring_take_effect_or_are_rejected_with_a_reason() {
    let cluster = Cluster::paced(10).await;
    let mut agents = cluster.founded().await;
    let newcomer = v1::Hello {
        zone: "zone-a".to_owned(),
        ..hello("d")
    };
    agents.push(Agent::start(&cluster, newcomer).await);
    agents[3].welcomed().await;
    let mut admin = cluster.admin(cluster.follower().await);
    let joined = within("join", admin.join_node(join("d"))).await;
    done(&cluster, joined).await;

    // Pins appear in the status, take effect, and block the removal of the pinned node.
    let pinned = within("pin", admin.pin_ranges(pin("d", slots(0, 3), true))).await;
    let ring = done(&cluster, pinned).await;
    let shown_pins: Vec<_> = ring
        .pins
        .iter()
        .map(|pin| (pin.node.as_str(), pin.owner, pin.slots.clone()))
        .collect();
    assert_eq!(shown_pins, [("d", true, slots(0, 3))]);
    let answer = within("pin", admin.pin_ranges(pin("a", slots(3, 3), false))).await;
    refused(answer, "NoRoomForPin", Code::FailedPrecondition);
    let answer = within("pin", admin.pin_ranges(pin("d", slots(16, 16), false))).await;
    refused(answer, "BadSlots", Code::InvalidArgument);
    let drain = v1::DrainNodeRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        node: "d".to_owned(),
        steps: Some(2),
        ..v1::DrainNodeRequest::default()
    };
    let answer = within("drain", admin.drain_node(drain.clone())).await;
    refused(answer, "Pinned", Code::FailedPrecondition);
    let unpin = v1::UnpinRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        node: "d".to_owned(),
        all: true,
        ..Default::default()
    };
    let unpinned = within("unpin", admin.unpin_ranges(unpin)).await;
    assert!(done(&cluster, unpinned).await.pins.is_empty());

    // Change a node's zone and drain a zone. Changes that would reduce the zone spread are rejected.
    let zone = v1::SetZoneRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        node: "d".to_owned(),
        zone: "zone-b".to_owned(),
        ..v1::SetZoneRequest::default()
    };
    let moved = within("zone", admin.set_zone(zone)).await;
    let ring = done(&cluster, moved).await;
    let zone_of = |ring: &v1::RingStatus, node: &str| {
        let found = ring.nodes.iter().find(|known| known.node_id == node);
        found.map(|node| node.zone.clone())
    };
    assert_eq!(zone_of(&ring, "d").as_deref(), Some("zone-b"));
    let drain_zone = v1::DrainZoneRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        zone: "zone-a".to_owned(),
        ..v1::DrainZoneRequest::default()
    };
    let answer = within("drain zone", admin.drain_zone(drain_zone)).await;
    refused(answer, "ZoneLost", Code::FailedPrecondition);

    // Change the quorums but not the replica sets. These agents do not support a hash change.
    let answer = within("replication", admin.set_replication(replication(3, 2, 1))).await;
    refused(answer, "Replication", Code::InvalidArgument);
    let changed = within("replication", admin.set_replication(replication(3, 3, 1))).await;
    let ring = done(&cluster, changed).await;
    assert_eq!((ring.rf, ring.w, ring.r), (3, 3, 1));
    let changed = within("replication", admin.set_replication(replication(2, 2, 1))).await;
    let ring = done(&cluster, changed).await;
    assert_eq!((ring.rf, ring.w, ring.short_ranges), (2, 2, 0));
    let convert = v1::ConvertRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        hash: Some("md5-64".to_owned()),
        ..v1::ConvertRequest::default()
    };
    let answer = within("convert", admin.convert_ring(convert)).await;
    refused(answer, "CannotRepartition", Code::FailedPrecondition);

    // A stepwise drain ends with the drain itself. A weight of 1 cannot be lowered in steps.
    let weight = v1::SetWeightRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        node: "d".to_owned(),
        weight: Some(4),
        ..v1::SetWeightRequest::default()
    };
    let heavier = within("weight", admin.set_weight(weight)).await;
    done(&cluster, heavier).await;
    let drain = v1::DrainNodeRequest {
        request_id: fresh_id(),
        ..drain
    };
    let drained = within("drain", admin.drain_node(drain)).await;
    let ring = done(&cluster, drained).await;
    let last = ring.changes.iter().rev().take(2);
    let kinds: Vec<_> = last.map(|change| change.kind.as_str()).collect();
    assert_eq!(kinds, ["drain", "weight"]);
    let weights = ring.changes.iter().filter(|change| change.kind == "weight");
    assert_eq!(weights.count(), 2, "the one asked for, and the row's");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_in_maintenance_hands_over_its_slots_and_appears_in_the_status() {
    let cluster = Cluster::three().await;
    let _agents = cluster.founded().await;
    let mut admin = cluster.admin(cluster.follower().await);
    let ask = |nodes: &[&str]| v1::OkToRestartRequest {
        ring: "r".to_owned(),
        nodes: nodes.iter().map(|&node| node.to_owned()).collect(),
    };
    let answer = within("ok", admin.ok_to_restart(ask(&[]))).await;
    let answer = answer.expect("an answer").into_inner();
    let batches: Vec<_> = answer
        .batches
        .iter()
        .map(|batch| batch.nodes.clone())
        .collect();
    assert_eq!(batches, [["a"], ["b"], ["c"]], "w 2 of 3: one at a time");
    assert!(!answer.together && answer.blocked.is_empty());
    let answer = within("ok", admin.ok_to_restart(ask(&["b"]))).await;
    assert!(answer.expect("an answer").into_inner().together);
    let answer = within("ok", admin.ok_to_restart(ask(&["x"]))).await;
    refused(answer, "NotMember", Code::NotFound);

    let maintain = |node: &str, for_ms| v1::MaintainRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        node: node.to_owned(),
        for_ms,
        accept: false,
    };
    let answer = within("maintain", admin.maintain_node(maintain("a", None))).await;
    refused(answer, "NotMaintained", Code::FailedPrecondition);
    let answer = within("maintain", admin.maintain_node(maintain("a", Some(60_000)))).await;
    answer.expect("accepted");
    until("a owns nothing", || async {
        let ring = shown(&cluster).await;
        let a = ring.nodes.iter().find(|node| node.node_id == "a")?;
        assert_eq!(a.word.as_deref(), Some("maintenance"));
        (a.owned_ranges == 0 && a.maintenance_left_ms > Some(0)).then_some(())
    })
    .await;
    // The member in maintenance counts as unavailable, so a second one is rejected.
    let answer = within("maintain", admin.maintain_node(maintain("b", Some(60_000)))).await;
    refused(answer, "TooManyAway", Code::FailedPrecondition);
    let answer = within("ok", admin.ok_to_restart(ask(&["b"]))).await;
    let answer = answer.expect("an answer").into_inner();
    assert_eq!((answer.together, answer.blocked.len()), (false, 1));

    let answer = within("maintain", admin.maintain_node(maintain("a", None))).await;
    answer.expect("ended");
    until("a owns ranges again", || async {
        let ring = shown(&cluster).await;
        let a = ring.nodes.iter().find(|node| node.node_id == "a")?;
        (a.owned_ranges > 0 && a.maintenance_left_ms.is_none()).then_some(())
    })
    .await;
}

/// One transition carries out all changes requested since the last epoch, so slots move only once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn changes_requested_within_one_epoch_interval_share_a_transition() {
    let cluster = Cluster::paced(10_000).await;
    let mut agents = cluster.founded().await;
    let joiners = ["d", "e", "f"];
    for name in joiners {
        agents.push(Agent::start(&cluster, hello(name)).await);
        agents.last().expect("pushed").welcomed().await;
        let joined = within("join", cluster.admin(1).join_node(join(name))).await;
        joined.expect("accepted");
    }
    let running = until("a transition", || async {
        shown(&cluster).await.transition
    })
    .await;
    assert_eq!(running.changes.len(), joiners.len(), "{running:?}");
}

/// Incoming replicas delete their staging only once all members have adopted the abort. The leader must
/// announce that even if the abort falls within the minimum interval between epochs and no further report
/// arrives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_learn_the_epoch_that_all_have_adopted_while_the_ring_is_idle() {
    let cluster = Cluster::paced(2_000).await;
    let agents = cluster.founded().await;
    let joiner = Agent::start(&cluster, hello("d")).await;
    joiner.welcomed().await;
    let joined = within("join", cluster.admin(2).join_node(join("d"))).await;
    let change_id = joined.expect("accepted").into_inner().change_id;
    let moving = |heard: &Heard| {
        let epoch = heard.views.last().map_or(0, |view| view.0);
        let directive = heard.directives.last();
        epoch > 2 && directive.is_some_and(|known| known.everyone_adopted_epoch >= epoch)
    };
    joiner.wait("the join under way", moving).await;
    let abort = v1::AbortChangeRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        change_id,
        accept: true,
    };
    let aborted = within("abort", cluster.admin(2).abort_change(abort)).await;
    let epoch = aborted.expect("withdrawn").into_inner().epoch;
    for agent in agents.iter().chain([&joiner]) {
        agent
            .wait("to hear that all have adopted it", |heard| {
                let response = heard.directives.last();
                response.is_some_and(|known| known.everyone_adopted_epoch >= epoch)
            })
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retried_layout_conversion_returns_the_same_change_id() {
    let cluster = Cluster::paced(10).await;
    let _agents = cluster.founded().await;
    let mut admin = cluster.admin(cluster.follower().await);
    let request = v1::ConvertRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        layout: Some("tokens".to_owned()),
        tokens: Some(8),
        ..v1::ConvertRequest::default()
    };
    let accepted = within("convert", admin.convert_ring(request.clone())).await;
    let id = accepted.as_ref().expect("accepted").get_ref().change_id;
    let ring = done(&cluster, accepted).await;
    assert_eq!((ring.layout.as_str(), ring.tokens), ("tokens", Some(8)));
    assert_eq!(ring.transitions_left, None);

    let retried = within("retry", admin.convert_ring(request.clone())).await;
    assert_eq!(retried.expect("accepted").get_ref().change_id, id);
    let again = v1::ConvertRequest {
        request_id: fresh_id(),
        ..request
    };
    let answer = within("convert", admin.convert_ring(again)).await;
    refused(answer, "SameCoordinates", Code::FailedPrecondition);
}
