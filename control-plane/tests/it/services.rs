//! Cache rings in front of existing services.

use annulus_proto::{snapshot, v1};
use annulus_test_doubles::servers::{Agent, Cluster, create, found, fresh_id, hello, join, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_addresses_are_validated_and_published_and_a_join_without_warm_up_warns() {
    let cluster = Cluster::three().await;
    let mut admin = cluster.admin(1);
    let request = v1::CreateRingRequest {
        kind: "cache".to_owned(),
        rf: 1,
        accept: true,
        ..create("r")
    };
    within("create", admin.create_ring(request)).await.unwrap();
    let get = v1::GetRingRequest {
        ring: "r".to_owned(),
        ..Default::default()
    };
    let ring = within("get", admin.get_ring(get)).await.unwrap();
    assert_eq!(ring.get_ref().warm_up.unwrap().limit_ms(), 86_400_000);
    let off = v1::SetWarmUpRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        ..Default::default()
    };
    within("off", admin.set_warm_up(off)).await.unwrap();
    let start = |node, service: &str| {
        Agent::start(
            &cluster,
            v1::Hello {
                service: service.to_owned(),
                ..hello(node)
            },
        )
    };
    let refused = start("x", "redis://x").await.refused().await;
    assert!(refused.message.contains("service"), "{refused:?}");
    let (a, b) = (start("a", "a:6379").await, start("b", "b:6379").await);
    a.welcomed().await;
    b.welcomed().await;

    let founded = within("bootstrap", admin.found_ring(found(&["a"])))
        .await
        .unwrap();
    let (_, view) = a.sees(founded.get_ref().epoch).await.views.pop().unwrap();
    let services = snapshot::services(&view.snapshot.unwrap()).unwrap();
    assert_eq!(
        services
            .values()
            .map(|endpoint| endpoint.as_str())
            .collect::<Vec<_>>(),
        ["a:6379"]
    );

    let joined = within("join", admin.join_node(join("b"))).await.unwrap();
    assert!(joined.get_ref().notes.concat().contains("no warm-up"));
}
