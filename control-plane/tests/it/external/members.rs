//! Declared members, and the calls that do not apply to them.

use annulus_ring::RingName;
use annulus_test_doubles::servers::{Agent, fresh_id, hello};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_external_ring_has_its_own_defaults() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    let mut admin = cluster.admin(1);
    let create = request!(CreateRingRequest { external: true });
    admin.create_ring(create).await.unwrap();
    let name = RingName::new(RING).unwrap();
    let config = cluster
        .server(1)
        .node()
        .shared()
        .read(|state, _| state.rings[&name].config.clone());
    assert_eq!(
        (config.slot_bits, config.replication.rf, config.soak_ms),
        (8, 1, 0)
    );

    let bootstrap = admin.found_ring(request!(FoundRingRequest {})).await;
    let join = admin
        .join_node(request!(JoinNodeRequest { node: "a".into() }))
        .await;
    for (result, reason) in [(bootstrap, "NoFounders"), (join, "NotRegistered")] {
        let status = result.unwrap_err();
        assert_eq!(cause(&status).0, reason);
        assert!(
            status.message().contains("`annulus node add x "),
            "{status:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_is_refused_before_it_can_begin_a_recovery() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    let ahead = v1::Lineage {
        generation: 1,
        epoch: 99,
        ..Default::default()
    };
    for lineage in [None, Some(ahead)] {
        let hello = v1::Hello {
            ring: RING.into(),
            lineage,
            ..hello("a")
        };
        let refused = Agent::start(&cluster, hello).await.refused().await;
        assert_eq!((&*refused.name, refused.r#final), ("NotForExternal", true));
    }
    assert_eq!(client.claim().await.origin, "bootstrap");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_need_agents_are_refused_and_no_upgrade_awaits_one() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    let mut admin = client.admin();
    let scrub = request!(NodeTaskRequest {
        node: "a".into(),
        task: v1::NodeTask::Scrub.into()
    });
    let balance = request!(SetBalanceRequest {
        mode: v1::BalanceMode::On.into()
    });
    let risk = request!(SlotsAtRiskRequest { node: "a".into() });
    let plan = request!(PlanRepartitionRequest { seed: Some(7) });
    let convert = request!(ConvertRequest { seed: Some(7) });
    let reasons = [
        refusal(admin.ok_to_restart(request!(OkToRestartRequest {})).await),
        refusal(admin.run_node_task(scrub).await),
        refusal(admin.set_balance(balance).await),
        refusal(admin.get_slots_at_risk(risk).await),
        refusal(admin.plan_repartition(plan).await),
        refusal(admin.convert_ring(convert).await),
    ];
    assert_eq!(reasons, ["NotForExternal"; 6]);
    let upgrade = admin.get_upgrade_status(v1::UpgradeStatusRequest {}).await;
    assert!(upgrade.unwrap().into_inner().blockers.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_with_agents_refuses_movers_and_declarations() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    let mut admin = client.admin();
    admin
        .create_ring(request!(CreateRingRequest {}))
        .await
        .unwrap();
    let down = request!(SetAvailabilityRequest {
        node: "a".into(),
        down: Some(true)
    });
    let ahead = Some(v1::MoveToken {
        generation: 9,
        counter: 9,
    });
    let claim = request!(ClaimTaskRequest {
        newest_token: ahead
    });
    let reasons = [
        refusal(admin.declare_node(declaration("a")).await),
        refusal(admin.set_availability(down).await),
        refusal(
            admin
                .begin_recovery(request!(BeginRecoveryRequest {}))
                .await,
        ),
        refusal(client.try_claim(claim).await),
    ];
    assert_eq!(reasons, ["NotExternal"; 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_declaration_keeps_the_weight_that_it_omits() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    let mut admin = client.admin();
    for (weight, expected) in [(None, 100), (Some(30), 30), (None, 30)] {
        let request = v1::DeclareNodeRequest {
            weight,
            ..declaration("b")
        };
        admin.declare_node(request).await.unwrap();
        let status = admin.get_ring(request!(GetRingRequest {})).await.unwrap();
        let nodes = status.into_inner().nodes;
        let declared = nodes.iter().find(|node| node.node_id == "b").unwrap();
        assert_eq!(declared.weight, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_address_needs_the_old_one_and_reaches_the_next_task() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    let mut admin = client.admin();
    let mut change = declaration("a");
    change.address = "standby.example:5432".into();
    assert_eq!(
        refusal(admin.declare_node(change.clone()).await),
        "AddressDiffers"
    );
    change.old_address = Some(declaration("a").address);
    assert_eq!(
        refusal(admin.declare_node(change.clone()).await),
        "BadField"
    );
    change.zone.clear();
    assert_eq!(
        refusal(admin.declare_node(change.clone()).await),
        "StopUnconfirmed"
    );
    change.stopped = Some("powered off".into());
    admin.declare_node(change.clone()).await.unwrap();
    assert_eq!(client.claim().await.target.unwrap().address, change.address);
    assert!(
        client.records("declare_node").await[1]
            .details
            .ends_with("stopped=powered off")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_first_of_two_promotions_succeeds_and_the_dead_owner_can_be_replaced() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a", "b", "c"]).await;
    let mut admin = client.admin();
    let down = request!(SetAvailabilityRequest {
        node: "a".into(),
        down: Some(true)
    });
    let epoch = admin
        .set_availability(down)
        .await
        .unwrap()
        .into_inner()
        .epoch;
    let promote = |node: &str| {
        request!(SetOwnerRequest {
            request_id: fresh_id(),
            node: node.into(),
            from: "a".into(),
            expected_term: epoch
        })
    };
    let of_another_history = v1::SetOwnerRequest {
        expected_generation: u64::MAX,
        ..promote("b")
    };
    assert_eq!(
        refusal(admin.set_owner(of_another_history).await),
        "StaleTerm"
    );
    let first = promote("b");
    for _ in 0..2 {
        assert_eq!(
            admin
                .set_owner(first.clone())
                .await
                .unwrap()
                .into_inner()
                .epoch,
            epoch + 1
        );
    }
    assert_eq!(refusal(admin.set_owner(promote("c")).await), "BadField");
    for (first, last, reason) in [
        (0, 3, "StaleTerm"),
        (2, 1, "BadField"),
        (0, u32::MAX, "BadField"),
    ] {
        let by_slot = v1::SetOwnerRequest {
            from: String::new(),
            slots: vec![v1::SlotSpan { first, last }],
            ..promote("c")
        };
        assert_eq!(refusal(admin.set_owner(by_slot).await), reason);
    }

    let successor = v1::DeclareNodeRequest {
        zone: "zone-a".into(),
        ..declaration("d")
    };
    admin.declare_node(successor).await.unwrap();
    let removal = v1::Burial {
        stopped: Some("powered off".into()),
        ..Default::default()
    };
    let replace = request!(ReplaceNodeRequest {
        node: "a".into(),
        by: "d".into(),
        burial: Some(removal)
    });
    admin.replace_node(replace).await.unwrap();
    let copy = client.work_until("copy").await;
    let dead = copy.members.iter().filter(|member| member.dead);
    assert!(dead.map(|member| &member.node).eq(["a"]), "{copy:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_can_be_aborted_although_its_member_never_reports() {
    let cluster = one_server().await;
    let client = Client::at(&cluster, 1);
    client.bootstrap(&["a"]).await;
    client.join("b").await;
    client.work_until("delete").await;
    let drain = request!(DrainNodeRequest { node: "b".into() });
    let drain = client.admin().drain_node(drain).await.unwrap().into_inner();
    let copy = client.work_until("copy").await;
    let abort = request!(AbortChangeRequest {
        change_id: drain.change_id
    });
    client.admin().abort_change(abort).await.unwrap();
    assert_eq!(client.work_until("cancel").await.r#move, copy.r#move);
}
