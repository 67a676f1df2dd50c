//! Kills all servers at each step of a join and of a drain, on a loaded ring with the default number of
//! slots. Only sealed slots may stop, and the history must stay linearizable.

use std::time::Duration;

use annulus_kv::{KvClient, KvClientConfig};
use annulus_membership::MAX_SEALED;
use annulus_ring::{Slot, Step};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, STARTUP_TIMEOUT},
    load::Plan,
    loaded_cluster::LoadedCluster,
    wait::until,
};
use bytes::Bytes;
use futures::{StreamExt, stream};

const RING: &str = "calm";
const NODES: [(&str, &str); 4] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];
/// The number of keys that each check writes and reads.
const KEYS: usize = 512;
const CALM_WITHIN: Duration = Duration::from_secs(30);

/// Needs an optimized build.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster)"]
async fn only_sealed_slots_stop_when_the_servers_die_at_any_step_of_a_default_ring() {
    let mut fixture = start(&[]).await;
    let steps = Step::ALL
        .into_iter()
        .filter(|step| *step != Step::FlippingBack);
    let steps = Vec::from_iter(steps);
    run_change(&mut fixture, "join", &steps).await;
    run_change(&mut fixture, "drain", &steps).await;
    finish(fixture).await;
}

async fn start(options: &[&str]) -> LoadedCluster {
    let binary = std::env::var("ANNULUS_BIN").unwrap_or_else(|_| crate::BINARY.to_owned());
    let mut cluster = Cluster::start(&binary).await;
    let create = [&["ring", "create", RING], options].concat();
    let _ = cluster.annulus(&create).await.done();
    cluster.bootstrap(RING, &NODES[..3]).await;
    cluster.add_nodes(RING, &NODES[3..]).await;
    let plan = Plan {
        writers: 16,
        keys: 200,
        writes_per_s: 400,
        ..Plan::default()
    };
    LoadedCluster::start(cluster, RING, 1, plan, 500).await
}

async fn finish(mut fixture: LoadedCluster) {
    fixture.stop_load().await.read_back_and_check().await;
    fixture.check_and_stop().await;
}

async fn run_change(fixture: &mut LoadedCluster, kind: &str, steps: &[Step]) {
    let asked = fixture.cluster.change(kind, RING, "n4");
    let (change, ()) = tokio::join!(asked, reach(fixture, steps[0]));
    for (at, step) in steps.iter().enumerate() {
        reach(fixture, *step).await;
        fixture.cluster.kill_servers().await;
        let found = fixture
            .timeline
            .snapshot()
            .transition
            .as_ref()
            .map(|one| one.step);
        let sealed = only_sealed_slots_stop(fixture, "with every node running").await;
        let restarted = NODES[at % NODES.len()].0;
        fixture.node(restarted).kill().await;
        fixture.node(restarted).start();
        only_sealed_slots_stop(fixture, "after a node's restart").await;
        fixture.note(&format!(
            "{kind}, step {step} (found {found:?}): {sealed} of {KEYS} keys are sealed, and {restarted} resumed"
        ));
        fixture.cluster.start_servers();
    }
    fixture.cluster.leader().await;
    until(STARTUP_TIMEOUT, "the soak to be settled", || async {
        let settled = fixture.cluster.annulus(&["change", "settle", RING]).await;
        (settled.code == 0).then_some(()).ok_or(settled.stderr)
    })
    .await;
    fixture.cluster.change_is(RING, change, "done").await;
}

/// Returns as soon as a watcher has `step` or a later one, whether or not the nodes have it.
async fn reach(fixture: &LoadedCluster, step: Step) {
    let mut epochs = fixture.timeline.client().epochs();
    let reached = epochs.wait_for(|_| {
        let snapshot = fixture.timeline.snapshot();
        snapshot
            .transition
            .as_ref()
            .is_some_and(|one| one.step >= step)
    });
    let reached = tokio::time::timeout(CHANGE_TIMEOUT, reached).await;
    assert!(
        reached.is_ok_and(|held| held.is_ok()),
        "step {step} never began"
    );
}

/// Waits until every key can be written and read, or is rejected as sealed. Returns the number of those.
async fn only_sealed_slots_stop(fixture: &LoadedCluster, when: &str) -> usize {
    let client = fixture.timeline.client();
    let config = KvClientConfig {
        deadline: Duration::from_secs(2),
        ..KvClientConfig::default()
    };
    let kv = KvClient::with_config(client.clone(), config);
    let try_key = async |at: usize| {
        let key = format!("probe-{at}").into_bytes();
        let served = async {
            kv.put(&key, Bytes::from_static(b"x")).await?;
            kv.get(&key).await
        };
        let error = served.await.err()?;
        Some((
            client.lookup(&key).expect("a snapshot").slot,
            error.to_string(),
        ))
    };
    until(
        CALM_WITHIN,
        format!("every unsealed slot to serve {when}"),
        || async {
            let failed = stream::iter(0..KEYS).map(try_key).buffer_unordered(64);
            let failed: Vec<(Slot, String)> = failed.filter_map(std::future::ready).collect().await;
            if let Some((slot, error)) = failed.iter().find(|(_, error)| !error.contains("sealed"))
            {
                return Err(format!(
                    "{} keys fail, such as one in slot {slot}: {error}",
                    failed.len()
                ));
            }
            // A node that cannot prove its directory also answers that the slot is sealed.
            let slots = fixture.timeline.snapshot().layout.slots.slot_count();
            if failed.len() > 2 * KEYS * MAX_SEALED / slots {
                return Err(format!("{} keys are sealed", failed.len()));
            }
            Ok(failed.len())
        },
    )
    .await
}
