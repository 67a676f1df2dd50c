//! Deltas on watch streams. A watcher whose base epoch the server still keeps receives a delta, which
//! must reproduce the full snapshot byte for byte.

use annulus_proto::{
    delta::{self, Held},
    snapshot::verify_and_decode,
    v1::{self, watch_event::Event},
};
use annulus_ring::{Checksum, Snapshot};
use annulus_test_doubles::servers::{
    Agent, Cluster, create, found, hello, join, next, within,
    work::{expect, ring},
};
use tonic::Streaming;

/// A watcher that keeps its last snapshot, as a client does.
struct Reader {
    stream: Streaming<v1::WatchEvent>,
    held: Option<(v1::SnapshotBytes, Snapshot)>,
    fulls: usize,
    deltas: usize,
}

fn decode(bytes: &v1::SnapshotBytes) -> Snapshot {
    verify_and_decode(bytes, expect(&ring())).expect("a snapshot")
}

fn reference(bytes: &v1::SnapshotBytes, snapshot: &Snapshot) -> v1::EpochRef {
    v1::EpochRef {
        generation: snapshot.generation.0,
        epoch: snapshot.epoch.0,
        checksum: bytes.checksum.clone(),
    }
}

impl Reader {
    async fn open(
        cluster: &Cluster,
        at: usize,
        held: Option<(v1::SnapshotBytes, Snapshot)>,
    ) -> Self {
        let have = held
            .as_ref()
            .map(|(bytes, snapshot)| reference(bytes, snapshot));
        let stream = cluster.watch(at, have).await.expect("a stream");
        Self {
            stream,
            held,
            fulls: 0,
            deltas: 0,
        }
    }

    async fn reads_to(&mut self, epoch: u64) {
        while self
            .held
            .as_ref()
            .is_none_or(|(_, held)| held.epoch.0 < epoch)
        {
            match next(&mut self.stream).await {
                Some(Event::Full(bytes)) => {
                    self.fulls += 1;
                    let snapshot = decode(&bytes);
                    self.held = Some((bytes, snapshot));
                }
                Some(Event::Delta(delta)) => {
                    self.deltas += 1;
                    let (bytes, snapshot) = self.held.as_ref().expect("a delta has a base");
                    let base = Held { bytes, snapshot };
                    self.held =
                        Some(delta::apply(base, &delta, expect(&ring())).expect("it leads on"));
                }
                Some(Event::Progress(_)) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

/// The newest snapshot and its epoch, from a linearizable read.
async fn newest(cluster: &Cluster, at: usize) -> (v1::SnapshotBytes, u64) {
    let request = v1::GetSnapshotRequest {
        ring: "r".to_owned(),
        mode: v1::ReadMode::Linearizable.into(),
        ..v1::GetSnapshotRequest::default()
    };
    let answer = within("the snapshot", cluster.admin(at).get_snapshot(request)).await;
    let bytes = answer.expect("it is there").into_inner().snapshot;
    let bytes = bytes.expect("it has bytes");
    let epoch = decode(&bytes).epoch.0;
    (bytes, epoch)
}

async fn grows(cluster: &Cluster, hello: v1::Hello) -> Agent {
    let node = hello.node_id.clone();
    let agent = Agent::start(cluster, hello).await;
    agent.welcomed().await;
    let joined = within("join", cluster.admin(1).join_node(join(&node))).await;
    joined.expect("the join is taken");
    agent
}

async fn at_rest(cluster: &Cluster, members: usize) -> (v1::SnapshotBytes, u64) {
    annulus_test_doubles::servers::until("the join to end", || async {
        let (bytes, epoch) = newest(cluster, 1).await;
        let snapshot = decode(&bytes);
        let done = snapshot.transition.is_none() && snapshot.members.len() == members;
        done.then_some((bytes, epoch))
    })
    .await
}

/// Bootstraps a ring of 1,024 slots. A join changes fewer than half of them, so the server sends a delta.
async fn founded(cluster: &Cluster) -> Vec<Agent> {
    let request = v1::CreateRingRequest {
        slot_bits: 10,
        ..create("r")
    };
    within("create", cluster.admin(1).create_ring(request))
        .await
        .expect("created");
    let mut agents = Vec::new();
    for node in ["a", "b", "c"] {
        agents.push(grows(cluster, hello(node)).await);
    }
    within("found", cluster.admin(1).found_ring(found(&[])))
        .await
        .expect("founded");
    agents
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_agent_rebuilds_the_full_view_from_deltas() {
    let cluster = Cluster::three().await;
    let agents = founded(&cluster).await;
    let joiner = v1::Hello {
        takes_deltas: true,
        ..hello("d")
    };
    let joiner = grows(&cluster, joiner).await;
    let (_, epoch) = at_rest(&cluster, 4).await;
    let (response, whole) = (joiner.sees(epoch).await, agents[0].sees(epoch).await);
    assert_eq!(whole.deltas, 0, "nobody asked for it");
    assert!(
        response.deltas >= 3,
        "{} of {}",
        response.deltas,
        response.views.len()
    );
    let mut compared = 0;
    for (epoch, view) in &whole.views {
        let same = response.views.iter().find(|(other, _)| other == epoch);
        if let Some((_, other)) = same {
            // Retained replicas and skipped epochs differ between streams, so leave them out.
            let retained = view.retained.clone();
            let other = v1::View {
                retained,
                ancestors: view.ancestors.clone(),
                ..other.clone()
            };
            assert_eq!(other, *view, "epoch {epoch}");
            compared += 1;
        }
    }
    assert!(compared >= 3, "{compared}");
    // Each view lists the epochs that its stream skipped, so that a peer can link its own to it.
    // A new stream, as after a leader change, has skipped all earlier ones.
    let mut sent = 0;
    for (epoch, view) in &response.views {
        let listed: Vec<_> = view
            .ancestors
            .iter()
            .rev()
            .map(|ancestor| ancestor.epoch)
            .collect();
        let skipped = [sent, 0].map(|sent| (sent + 1..*epoch).collect::<Vec<_>>());
        assert!(skipped.contains(&listed), "{sent} to {epoch}: {listed:?}");
        sent = *epoch;
    }
    assert!(!response.views[0].1.ancestors.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_watcher_with_a_recent_epoch_rebuilds_the_exact_snapshot_from_deltas() {
    let cluster = Cluster::three().await;
    let mut agents = founded(&cluster).await;
    let (founded, begun) = newest(&cluster, 1).await;

    // One watcher per server starts without a snapshot and follows a join.
    let mut readers = Vec::new();
    for at in 1..=3 {
        let _ = newest(&cluster, at).await;
        let mut reader = Reader::open(&cluster, at, None).await;
        reader.reads_to(begun).await;
        assert_eq!((reader.fulls, reader.deltas), (1, 0), "from nothing");
        readers.push(reader);
    }
    let mut away = Reader::open(&cluster, 2, None).await;
    agents.push(grows(&cluster, hello("d")).await);
    // Disconnect this watcher during the transition, when its snapshot includes the target replica sets.
    away.reads_to(begun + 2).await;
    let away = away.held;
    let (last, epoch) = at_rest(&cluster, 4).await;
    for reader in &mut readers {
        reader.reads_to(epoch).await;
        let (bytes, _) = reader.held.as_ref().expect("it read");
        assert_eq!(*bytes, last);
        assert!(
            reader.deltas >= 3,
            "{} deltas, {} whole",
            reader.deltas,
            reader.fulls
        );
    }

    // The watcher that was disconnected gets one delta for all the epochs that it missed.
    let missed = epoch - away.as_ref().expect("it read").1.epoch.0;
    let mut late = Reader::open(&cluster, 2, away).await;
    late.reads_to(epoch).await;
    assert_eq!(late.held.as_ref().expect("it read").0, last);
    assert_eq!((late.fulls, late.deltas), (0, 1), "over {missed} epochs");
    assert!(missed > 1, "{missed}");

    // A watcher whose base epoch no server keeps gets a full snapshot.
    let mut stranger = decode(&founded);
    stranger.epoch.0 -= 1;
    let mut other = founded;
    other.checksum = vec![7; Checksum::default().0.len()].into();
    let mut stranger = Reader::open(&cluster, 3, Some((other, stranger))).await;
    stranger.reads_to(epoch).await;
    assert_eq!((stranger.fulls, stranger.deltas), (1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_stored_epoch_comes_as_a_delta_only_from_a_stored_snapshot() {
    let cluster = Cluster::three().await;
    let _agents = founded(&cluster).await;
    let _joiner = grows(&cluster, hello("d")).await;
    let (last, epoch) = at_rest(&cluster, 4).await;
    let get = async |epoch, have| {
        let request = v1::GetSnapshotRequest {
            ring: "r".to_owned(),
            mode: v1::ReadMode::Linearizable.into(),
            epoch,
            have,
        };
        let response = within("the epoch", cluster.admin(1).get_snapshot(request)).await;
        response.unwrap().into_inner()
    };
    let bytes = get(epoch - 1, None).await.snapshot.unwrap();
    let snapshot = decode(&bytes);
    let mut have = v1::EpochRef {
        generation: snapshot.generation.0,
        epoch: epoch - 1,
        checksum: bytes.checksum.clone(),
    };

    let response = get(epoch, Some(have.clone())).await;
    assert_eq!(response.snapshot, None);
    let base = Held {
        bytes: &bytes,
        snapshot: &snapshot,
    };
    let applied = delta::apply(base, &response.delta.unwrap(), expect(&ring()));
    assert_eq!(applied.unwrap().0, last);

    have.checksum = vec![0; 32].into();
    let response = get(epoch, Some(have)).await;
    assert_eq!((response.snapshot, response.delta), (Some(last), None));
}
