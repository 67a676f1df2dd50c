//! Processes that are killed or frozen without warning.

use std::time::Duration;

use annulus_tests::{cluster::CHANGE_TIMEOUT, wait::scale_for_soak};

use crate::setup::{self, hold_fault_for, owned};

/// How long processes stay frozen, in a normal run and a soak run. Both values exceed the 15 s stream
/// timeout and every request deadline. The soak value also exceeds a hold-down.
const FROZEN: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(150));

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(soak): needs root"]
async fn smoke_killing_a_node_and_the_leader_together_loses_no_write() {
    let mut fixture = setup::start().await;
    for round in 0..scale_for_soak(2, 20) {
        let name = ["n1", "n2", "n3", "n4"][round % 4];
        let leader = fixture.cluster.leader().await;
        fixture.node(name).kill().await;
        fixture.cluster.servers[leader].kill().await;
        fixture.note(&format!(
            "round {round}: {name} and leader s{} killed",
            leader + 1
        ));
        fixture
            .wait_for_writes(100, "without a data node and the leader")
            .await;
        fixture.cluster.servers[leader].start();
        fixture.node(name).start();
        fixture.wait_until_healthy().await;
    }
    setup::finish(fixture).await;
}

/// Freezes the leader and an owner. The owner resumes unaware that its slots have failed over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(soak): needs root"]
async fn smoke_freezing_an_owner_and_the_leader_past_all_timeouts_loses_no_write() {
    let mut fixture = setup::start().await;
    let leader = fixture.cluster.leader().await;
    assert!(owned(&fixture.timeline.snapshot(), "n2") > 0);
    fixture.cluster.servers[leader].pause();
    fixture.node("n2").pause();
    hold_fault_for(scale_for_soak(FROZEN.0, FROZEN.1)).await;
    fixture
        .timeline
        .until(CHANGE_TIMEOUT, "other owners of everything", |snapshot| {
            owned(snapshot, "n2") == 0
        })
        .await;
    fixture.wait_for_writes(100, "under the new owners").await;
    fixture.node("n2").resume();
    fixture.cluster.servers[leader].resume();
    fixture.wait_for_writes(200, "with those that slept").await;
    fixture.wait_until_healthy().await;
    setup::finish(fixture).await;
}
