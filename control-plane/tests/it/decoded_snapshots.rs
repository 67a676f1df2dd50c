//! Epochs in the form that scripts read.

use annulus_proto::{
    snapshot::{self, Expect},
    v1,
};
use annulus_ring::{Handle, Slot};
use annulus_test_doubles::servers::{
    Agent, Cluster, cause, create, found, hello, join, until, within,
};
use futures::FutureExt as _;
use tonic::Status;

fn request() -> v1::GetDecodedSnapshotRequest {
    v1::GetDecodedSnapshotRequest {
        ring: "r".to_owned(),
        ..Default::default()
    }
}

async fn get(
    cluster: &Cluster,
    request: v1::GetDecodedSnapshotRequest,
) -> Result<v1::DecodedSnapshot, Status> {
    let response = within("a snapshot", cluster.admin(1).get_decoded_snapshot(request)).await;
    response.map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_a_decoded_snapshot_match_its_verified_bytes() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    let mut admin = cluster.admin(1);
    let ring = v1::CreateRingRequest {
        layout: "tokens".to_owned(),
        tokens: Some(8),
        slot_bits: 8,
        ..create("r")
    };
    admin.create_ring(ring).await.unwrap();
    let empty = get(&cluster, request()).await.unwrap();
    assert_eq!(
        (empty.members.len(), empty.slots[255].read_set.len()),
        (0, 0)
    );
    let mut agents = Vec::new();
    for (node, zone) in [("a", "x"), ("b", "y"), ("c", "z"), ("d", "x")] {
        let hello = v1::Hello {
            zone: zone.to_owned(),
            weight: 100,
            ..hello(node)
        };
        let agent = Agent::start(&cluster, hello).await;
        agent.welcomed().await;
        agents.push(agent);
    }
    admin.found_ring(found(&["a", "b", "c"])).await.unwrap();
    admin.join_node(join("d")).await.unwrap();
    let whole = until("a transition", || async {
        get(&cluster, request())
            .await
            .ok()
            .filter(|whole| !whole.step.is_empty())
    })
    .await;

    let stored = v1::GetSnapshotRequest {
        ring: "r".to_owned(),
        epoch: whole.epoch,
        ..Default::default()
    };
    let bytes = admin
        .get_snapshot(stored)
        .await
        .unwrap()
        .into_inner()
        .snapshot
        .unwrap();
    let expect = Expect {
        cluster_id: None,
        ring: &"r".parse().unwrap(),
        held: None,
    };
    let verified = snapshot::verify_and_decode(&bytes, expect).unwrap();
    assert_eq!(whole.checksum, hex::encode(&bytes.checksum));
    assert_eq!(whole.hash, verified.layout.hash.to_string());
    assert_eq!(
        (&*whole.layout, whole.slot_count, whole.next_slot),
        ("tokens", 256, None)
    );
    let members: Vec<_> = whole
        .members
        .iter()
        .map(|member| (&*member.zone, member.weight))
        .collect();
    assert_eq!(members, ["x", "y", "z", "x"].map(|zone| (zone, 100)));
    assert_eq!(whole.members[0].tokens.len(), 8);
    assert_eq!(whole.members[0].state(), v1::MemberState::Active);
    let names = |handles: &[Handle]| -> Vec<String> {
        let members = handles
            .iter()
            .map(|&handle| verified.member_by_handle(handle).unwrap());
        members.map(|member| member.node_id.to_string()).collect()
    };
    for slot in &whole.slots {
        let sets = verified.sets(Slot(slot.slot()));
        assert_eq!(slot.read_set, names(sets.read_set()));
        assert_eq!(slot.write_set, names(&sets.write_set()));
        assert_eq!(slot.target, names(sets.step.map_or(&[], |_| sets.new)));
    }
    assert!(
        whole
            .slots
            .iter()
            .any(|slot| slot.target.contains(&"d".to_owned()))
    );

    let page = |first_slot, size| v1::GetDecodedSnapshotRequest {
        epoch: whole.epoch,
        first_slot,
        page_size: Some(size),
        ..request()
    };
    let (mut slots, mut next) = (Vec::new(), Some(0));
    while let Some(first) = next {
        let page = get(&cluster, page(first, 100)).await.unwrap();
        assert!(page.slots.len() <= 100);
        assert_eq!(page.members[0].tokens.is_empty(), first > 0);
        slots.extend(page.slots);
        next = page.next_slot;
    }
    assert_eq!(slots, whole.slots);
    assert_eq!(get(&cluster, page(0, 0)).await.unwrap().next_slot, None);
    for (first, size) in [(256, 1), (u32::MAX, 1), (0, 16_385)] {
        let error = get(&cluster, page(first, size)).await.unwrap_err();
        assert_eq!(cause(&error).0, "BadField");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_can_wait_for_a_newer_epoch_or_generation() {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    let mut admin = cluster.admin(1);
    admin.create_ring(create("r")).await.unwrap();
    let first = get(&cluster, request()).await.unwrap();
    let after = |epoch, timeout_ms| v1::GetDecodedSnapshotRequest {
        after_epoch: epoch,
        after_generation: first.generation,
        timeout_ms,
        ..request()
    };
    let mut waiting = Box::pin(get(&cluster, after(first.epoch, None)));
    assert!((&mut waiting).now_or_never().is_none());
    let unchanged = get(&cluster, after(first.epoch, Some(200))).await.unwrap();
    assert_eq!(unchanged.checksum, first.checksum);
    assert!((&mut waiting).now_or_never().is_none());

    let mut agents = Vec::new();
    for node in ["a", "b", "c"] {
        let agent = Agent::start(&cluster, hello(node)).await;
        agent.welcomed().await;
        agents.push(agent);
    }
    admin.found_ring(found(&["a", "b", "c"])).await.unwrap();
    assert_eq!(waiting.await.unwrap().members.len(), 3);

    let delete = v1::DeleteRingRequest {
        ring: "r".to_owned(),
        force: true,
        ..Default::default()
    };
    let (ended, deleted) = tokio::join!(get(&cluster, after(99, None)), admin.delete_ring(delete));
    deleted.unwrap();
    assert_eq!(cause(&ended.unwrap_err()).0, "UnknownRing");
    admin.create_ring(create("r")).await.unwrap();
    assert!(get(&cluster, after(99, None)).await.unwrap().generation > first.generation);
}
