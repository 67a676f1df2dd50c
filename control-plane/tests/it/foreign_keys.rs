//! Requests that would delete a cache's keys, such as those that a new member's store already holds.

use annulus_proto::v1::{self, planned_change::Change};
use annulus_test_doubles::servers::*;

fn load(keys: u64, foreign_keys: u64) -> v1::Load {
    v1::Load {
        keys: Some(keys),
        bytes: Some(keys * 10),
        foreign_keys,
        ..Default::default()
    }
}

fn uncounted() -> v1::Load {
    v1::Load {
        foreign_keys_unknown: true,
        ..Default::default()
    }
}

async fn start(cluster: &Cluster, node: &str, load: v1::Load) -> Agent {
    let hello = v1::Hello {
        zone: "z".to_owned(),
        service: format!("{node}:6379"),
        load: Some(load),
        ..hello(node)
    };
    let agent = Agent::start(cluster, hello).await;
    agent.welcomed().await;
    agent
}

async fn create_cache(cluster: &Cluster) {
    let request = v1::CreateRingRequest {
        kind: "cache".to_owned(),
        rf: 1,
        warm_up: Some(v1::WarmUp {
            limit_ms: Some(60_000),
            hit_ratio_permille: 0,
        }),
        accept: true,
        ..create("r")
    };
    let created = within("create", cluster.admin(1).create_ring(request)).await;
    created.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_server_refuses_to_add_a_node_with_foreign_keys_unless_that_is_accepted() {
    let cluster = Cluster::three().await;
    create_cache(&cluster).await;
    let _a = start(&cluster, NODE_WITHOUT_SIZES, load(1_600, 0)).await;
    let _b = start(&cluster, "b", load(900, 900)).await;
    let mut admin = cluster.admin(1);
    within("bootstrap", admin.found_ring(found(&[NODE_WITHOUT_SIZES])))
        .await
        .unwrap();
    let change = Change::Join(v1::PlannedJoin {
        node: "b".to_owned(),
        ..Default::default()
    });
    let request = v1::MakePlanRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        changes: vec![v1::PlannedChange {
            change: Some(change),
        }],
    };
    let made = within("plan", admin.make_plan(request)).await.unwrap();
    let plan_id = made.get_ref().plan_id;
    let commit = |accept| v1::PlanRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        plan_id,
        accept,
        ..Default::default()
    };

    let request = v1::GetPlanRequest {
        ring: "r".to_owned(),
        plan_id,
        ..Default::default()
    };
    let shown = within("show", admin.get_plan(request)).await.unwrap();
    let outlook = shown.into_inner().plan.unwrap().outlook.unwrap();
    assert!(outlook.warnings.concat().contains("b holds 900 key(s)"));
    let b = outlook.nodes.iter().find(|node| node.node == "b").unwrap();
    let keys = |load: &Option<v1::PlanLoad>| load.as_ref().unwrap().held.as_ref().unwrap().keys;
    assert_eq!((keys(&b.before), keys(&b.after)), (900, 450 + 800));
    assert_eq!(outlook.copied.unwrap().bytes, 8_000);

    for at in 1..=3 {
        let mut admin = cluster.admin(at);
        let replace = v1::ReplaceNodeRequest {
            ring: "r".to_owned(),
            node: NODE_WITHOUT_SIZES.to_owned(),
            by: "b".to_owned(),
            ..Default::default()
        };
        let joined = within("join", admin.join_node(join("b"))).await;
        let replaced = within("replace", admin.replace_node(replace)).await;
        let committed = within("commit", admin.commit_plan(commit(false))).await;
        let placed = v1::JoinNodeRequest {
            accept: true,
            keep_keys: true,
            ..join("b")
        };
        let placed = within("join", admin.join_node(placed)).await;
        for refused in [joined, placed, replaced, committed] {
            assert_eq!(cause(&refused.unwrap_err()).0, "ForeignKeys");
        }
    }
    within("commit", admin.commit_plan(commit(true)))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_initial_members_need_consent_unless_they_are_known_to_hold_no_keys() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    create_cache(&cluster).await;
    let mut admin = cluster.admin(1);
    let a = start(&cluster, "a", uncounted()).await;
    let _b = start(&cluster, "b", load(0, 0)).await;
    let mut hurried = tonic::Request::new(found(&["a", "b"]));
    hurried.set_timeout(std::time::Duration::from_secs(1));
    let refused = within("bootstrap", admin.found_ring(hurried)).await;
    assert_eq!(cause(&refused.unwrap_err()).0, "KeysUnknown");

    a.report_load(load(5, 5));
    let refused = within("bootstrap", admin.found_ring(found(&["a", "b"]))).await;
    assert_eq!(cause(&refused.unwrap_err()).0, "ForeignKeys");
    let accepted = v1::FoundRingRequest {
        accept: true,
        ..found(&["a", "b"])
    };
    let founded = within("bootstrap", admin.found_ring(accepted)).await;
    assert!(founded.unwrap().get_ref().notes.concat().contains("5 on a"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_count_from_before_the_bootstrap_holds_back_no_change() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    create_cache(&cluster).await;
    let mut admin = cluster.admin(1);
    let _a = start(&cluster, "a", load(5, 5)).await;
    let founded = within("bootstrap", admin.found_ring(found(&["a"]))).await;
    founded.unwrap();
    let request = v1::SetWeightRequest {
        ring: "r".to_owned(),
        node: "a".to_owned(),
        weight: Some(200),
        ..Default::default()
    };
    within("weight", admin.set_weight(request)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_hash_for_a_cache_needs_consent() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    create_cache(&cluster).await;
    let mut admin = cluster.admin(1);
    let _a = start(&cluster, "a", load(5, 0)).await;
    let founded = within("bootstrap", admin.found_ring(found(&["a"]))).await;
    founded.unwrap();
    let convert = |accept| v1::ConvertRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        hash: Some("md5-64".to_owned()),
        accept,
        ..Default::default()
    };
    let refused = within("convert", admin.convert_ring(convert(false))).await;
    assert_eq!(cause(&refused.unwrap_err()).0, "EmptiesCache");
    let accepted = within("convert", admin.convert_ring(convert(true))).await;
    accepted.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn turning_on_automatic_removal_of_only_replicas_needs_consent() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    create_cache(&cluster).await;
    let mut admin = cluster.admin(1);
    let remove = |after_ms, accept| v1::AutoRemoveRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        after_ms,
        accept,
        ..Default::default()
    };
    let set = admin.set_auto_remove(remove(Some(5_000), false));
    let refused = within("auto-remove", set).await.unwrap_err();
    assert_eq!(cause(&refused).0, "RemovalLosesState");
    let _a = start(&cluster, "a", load(5, 0)).await;
    let founded = within("bootstrap", admin.found_ring(found(&["a"]))).await;
    founded.unwrap();
    let set = admin.set_auto_remove(remove(Some(5_000), false));
    let refused = within("auto-remove", set).await.unwrap_err();
    assert_eq!(cause(&refused).0, "RemovalLosesState");
    for (after_ms, accept) in [(5_000, true), (9_000, false)] {
        let set = admin.set_auto_remove(remove(Some(after_ms), accept));
        within("auto-remove", set).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_doubling_that_empties_a_store_needs_consent() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    create_cache(&cluster).await;
    let mut admin = cluster.admin(1);
    let by_slot = v1::Load {
        doubling_empties_store: true,
        ..load(5, 0)
    };
    let _a = start(&cluster, "a", by_slot).await;
    let founded = within("bootstrap", admin.found_ring(found(&["a"]))).await;
    founded.unwrap();
    let double = |accept| v1::ConvertRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        double: true,
        accept,
        ..Default::default()
    };
    let refused = within("convert", admin.convert_ring(double(false))).await;
    assert_eq!(cause(&refused.unwrap_err()).0, "EmptiesStore");
    let accepted = within("convert", admin.convert_ring(double(true))).await;
    accepted.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_whose_target_lacks_memory_needs_consent() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    create_cache(&cluster).await;
    let mut admin = cluster.admin(1);
    let _a = start(&cluster, "a", load(10_000, 0)).await;
    let small = v1::Load {
        memory_room_bytes: Some(100),
        ..load(0, 0)
    };
    let _b = start(&cluster, "b", small).await;
    let founded = within("bootstrap", admin.found_ring(found(&["a"]))).await;
    founded.unwrap();
    let refused = within("join", admin.join_node(join("b"))).await;
    assert_eq!(cause(&refused.unwrap_err()).0, "NotEnoughMemory");
    let accepted = v1::JoinNodeRequest {
        accept: true,
        ..join("b")
    };
    let joined = within("join", admin.join_node(accepted)).await.unwrap();
    assert!(joined.get_ref().notes.concat().contains("b has 100 B"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_with_two_risks_needs_both_names() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    create_cache(&cluster).await;
    let mut admin = cluster.admin(1);
    let _a = start(&cluster, "a", load(10_000, 0)).await;
    let small = v1::Load {
        memory_room_bytes: Some(100),
        ..load(1, 1)
    };
    let _b = start(&cluster, "b", small).await;
    let founded = within("bootstrap", admin.found_ring(found(&["a"]))).await;
    founded.unwrap();
    let request = |accept, names: &[&str]| v1::JoinNodeRequest {
        accept,
        accept_risks: names.iter().map(ToString::to_string).collect(),
        ..join("b")
    };
    for (accept, names, expected) in [
        (false, &[][..], "ForeignKeys"),
        (true, &[], "ForeignKeys"),
        (false, &["dropped-keys"], "ForeignKeys"),
        (true, &["foreign-keys"], "NotEnoughMemory"),
    ] {
        let refused = within("join", admin.join_node(request(accept, names))).await;
        let refused = refused.unwrap_err();
        assert_eq!(cause(&refused).0, expected);
        assert!(refused.message().contains("b has 100 B"), "{refused}");
        let metadata = annulus_proto::grpc::error_metadata(&refused);
        assert_eq!(metadata["risks"], "foreign-keys,dropped-keys");
    }
    let unknown = within("join", admin.join_node(request(false, &["all"]))).await;
    assert_eq!(cause(&unknown.unwrap_err()).0, "BadField");
    let both = request(false, &["foreign-keys", "dropped-keys"]);
    within("join", admin.join_node(both)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lowering_rf_to_one_or_weakening_the_quorums_needs_consent() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    let mut admin = cluster.admin(1);
    let request = v1::CreateRingRequest {
        rf: 2,
        w: 2,
        r: 1,
        safety_window_ms: Some(60_000),
        ..create("r")
    };
    within("create", admin.create_ring(request)).await.unwrap();
    let _a = start(&cluster, "a", load(0, 0)).await;
    let _b = start(&cluster, "b", load(0, 0)).await;
    let one_zone = v1::FoundRingRequest {
        accept: true,
        ..found(&["a", "b"])
    };
    let founded = within("bootstrap", admin.found_ring(one_zone)).await;
    assert_eq!(founded.unwrap().get_ref().accepted_risks, ["fewer-zones"]);
    let set = |rf, accept| v1::SetReplicationRequest {
        ring: "r".to_owned(),
        rf,
        w: 1,
        r: rf,
        accept,
        ..Default::default()
    };
    for rf in [2, 1] {
        let refused = within("replication", admin.set_replication(set(rf, false))).await;
        assert_eq!(cause(&refused.unwrap_err()).0, "WeakensReplication");
    }
    let lowered = within("replication", admin.set_replication(set(1, true))).await;
    assert_eq!(
        lowered.unwrap().get_ref().accepted_risks,
        ["fewer-replicas"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_initial_member_keeps_its_keys_and_a_join_needs_their_count() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    create_cache(&cluster).await;
    let mut admin = cluster.admin(1);
    let _a = start(&cluster, "a", load(5, 5)).await;
    let founded = within("bootstrap", admin.found_ring(found(&["a"]))).await;
    assert!(!founded.unwrap().get_ref().notes.concat().contains("5 on a"));

    let c = start(&cluster, "c", uncounted()).await;
    let mut hurried = tonic::Request::new(join("c"));
    hurried.set_timeout(std::time::Duration::from_secs(2));
    let refused = within("join", admin.join_node(hurried)).await;
    assert_eq!(cause(&refused.unwrap_err()).0, "KeysUnknown");

    // Keys that the ring wrote earlier need no confirmation.
    c.report_load(load(70, 0));
    within("join", admin.join_node(join("c"))).await.unwrap();
}
