//! The largest allowed ring is bootstrapped, watched, queried, grown and replicated to a new server.

use std::{
    num::NonZeroU64,
    time::{Duration, Instant},
};

use annulus_control_plane::raft::{Node, testing};
use annulus_membership::{
    Birth, Command, MAX_MEMBERS, Outcome, Registration, Reports, Request, RequestId, RingCommand,
    SLOT_BITS, bootstrap_command, founders,
};
use annulus_proto::{
    MAX_MESSAGE_BYTES,
    snapshot::{Expect, verify_and_decode},
    v1::{self, watch_client::WatchClient, watch_event::Event},
};
use annulus_ring::{Endpoint, Epoch, NodeId, RingName, Snapshot, Weight, Zone};
use annulus_test_doubles::servers::{Agent, Cluster, answered, channel, create, hello, join};
use futures::future::try_join_all;

/// Generous, because operations on this ring are slow on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The ID of the server that is added.
const LEARNER: u64 = 4;

fn name() -> RingName {
    RingName::new("r").unwrap()
}

/// Awaits `future` with a timeout and prints how long it took.
async fn timed<T>(what: &str, future: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let done = tokio::time::timeout(TIMEOUT, future).await;
    println!("{what}: {:?}", began.elapsed());
    done.unwrap_or_else(|_| panic!("{what}: not within {TIMEOUT:?}"))
}

/// Proposes with a request ID, so that a retry after a leader change is not applied twice.
async fn propose(node: &Node, command: RingCommand) -> Result<(), String> {
    let ring = name();
    let request = Request {
        request_id: Some(RequestId(fastrand::u128(..))),
        command: Command::Ring { ring, command },
    };
    let decided = answered(|| async { node.propose(request.clone(), TIMEOUT).await.ok() });
    match decided.await {
        Outcome::Applied(_) => Ok(()),
        refused => Err(format!("{refused:?}")),
    }
}

/// Bootstraps the ring with one member fewer than the limit, which leaves room for a join. The members
/// send no heartbeats, so the leader soon marks them all down at once.
async fn founded(node: &Node) {
    let members: Vec<NodeId> = (1..MAX_MEMBERS)
        .map(|at| NodeId::new(format!("node-{at:05}")).unwrap())
        .collect();
    let register = |(at, node): (usize, &NodeId)| {
        RingCommand::Register(Registration {
            node: node.clone(),
            birth: Birth(at as u128 + 1),
            endpoint: Endpoint::new(format!("{}.{node}.example:7000", "rack".repeat(40))).unwrap(),
            zone: Zone::new(format!("zone-{}", at % 9)).unwrap(),
            weight: Weight::new(1).unwrap(),
        })
    };
    for some in members.iter().enumerate().collect::<Vec<_>>().chunks(500) {
        let some = some
            .iter()
            .map(|numbered| propose(node, register(*numbered)));
        try_join_all(some).await.unwrap();
    }
    node.linearize(TIMEOUT).await.unwrap();
    let command = node.shared().read(|state, _| {
        let mut reports = Reports::default();
        for member in &members {
            let known = state.rings[&name()].registered(member).unwrap();
            reports.hello(member.clone(), known.incarnation, true, Epoch(0), 0);
        }
        let founders = founders(state, &name(), &members, &reports, 0).unwrap();
        bootstrap_command(&state.rings[&name()], founders, false).unwrap()
    });
    propose(node, command).await.unwrap();
}

/// The first snapshot that a new watcher receives, and its size.
async fn read(cluster: &Cluster, at: usize) -> (usize, Snapshot) {
    let request = v1::WatchRequest {
        ring: "r".to_owned(),
        watcher: "test".to_owned(),
        ..v1::WatchRequest::default()
    };
    let client = WatchClient::new(channel(&cluster.endpoint(at)));
    let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
    let mut stream = client.watch(request).await.unwrap().into_inner();
    loop {
        let event = stream.message().await.unwrap().unwrap().event.unwrap();
        let bytes = match event {
            Event::Full(bytes) => bytes,
            Event::Progress(_) => continue,
            other => panic!("{other:?}"),
        };
        let expect = Expect {
            cluster_id: None,
            ring: &name(),
            held: None,
        };
        let len = bytes.sections.iter().map(|section| section.len()).sum();
        return (len, verify_and_decode(&bytes, expect).unwrap());
    }
}

/// Repeats `read` until the snapshot satisfies `awaited`, because a follower may lag.
async fn read_once(
    cluster: &Cluster,
    at: usize,
    awaited: impl Fn(&Snapshot) -> bool,
) -> (usize, Snapshot) {
    loop {
        let (len, snapshot) = read(cluster, at).await;
        if awaited(&snapshot) {
            return (len, snapshot);
        }
    }
}

/// Runs `act` on the leader. Retries on the next leader, because a busy machine can cause an election.
async fn on_leader<F: Future<Output = Result<(), String>>>(
    cluster: &Cluster,
    act: impl Fn(Node) -> F,
) {
    answered(|| async {
        let leader = cluster.leader().await;
        let done = act(cluster.server(leader).node().clone()).await;
        done.inspect_err(|reason| println!("server {leader}: {reason}"))
            .ok()
    })
    .await;
}

/// Whether a join is running.
fn is_growing(snapshot: &Snapshot) -> bool {
    snapshot.transition.is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster, optimized)"]
async fn the_largest_ring_bootstraps_grows_and_replicates_to_a_new_server() {
    let cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let request = v1::CreateRingRequest {
        slot_bits: (*SLOT_BITS.end()).into(),
        ..create("r")
    };
    let mut admin = cluster
        .admin(leader)
        .max_decoding_message_size(MAX_MESSAGE_BYTES);
    admin.create_ring(request).await.unwrap();
    // Join one more node. The join is queued until the bootstrap, and the leader then plans it at once.
    let agent = Agent::start(&cluster, hello("one-more")).await;
    agent.welcomed().await;
    let joined = timed("a join", admin.join_node(join("one-more"))).await;
    joined.unwrap();
    timed("founding", founded(cluster.server(leader).node())).await;
    let began = read_once(&cluster, leader, is_growing);
    let (_, snapshot) = timed("the join's beginning", began).await;
    let _ = timed("the new node's view", agent.sees(snapshot.epoch.0)).await;

    for at in 1..=3 {
        let (bytes, snapshot) =
            timed("a reader from nothing", read_once(&cluster, at, is_growing)).await;
        println!("{bytes} bytes from server {at}");
        assert_eq!(snapshot.members.len(), MAX_MEMBERS);
    }
    let ask = v1::GetRingRequest {
        ring: "r".to_owned(),
        mode: v1::ReadMode::Linearizable.into(),
    };
    let status = answered(|| {
        let (mut admin, ask) = (admin.clone(), ask.clone());
        async move { admin.get_ring(ask).await.ok() }
    });
    let status = timed("the ring's status", status).await;
    assert_eq!(status.into_inner().nodes.len(), MAX_MEMBERS);

    // Add a server, which must catch up from the log snapshot.
    let purged = on_leader(&cluster, |leader| async move {
        while leader.standing().purged_index.is_none() {
            testing::write_ticks(&leader, 1_000).await?;
        }
        Ok(())
    });
    timed("a purge of the log", purged).await;
    let new = |config: &mut annulus_control_plane::Config| {
        config.server_id = NonZeroU64::new(LEARNER).unwrap();
    };
    let other = Cluster::start(1, new).await;
    let cluster_id = cluster
        .server(leader)
        .node()
        .shared()
        .read(|state, _| state.cluster_id)
        .unwrap();
    testing::enlist(other.server(1).node(), cluster_id)
        .await
        .unwrap();
    let added = on_leader(&cluster, |leader| {
        let address = other.endpoint(1);
        async move { testing::add_learner(&leader, LEARNER, address).await }
    });
    timed("a new server", added).await;
    // openraft counts a learner as caught up within its lag threshold, even before the snapshot is installed.
    let learner = other.server(1).node();
    let installed = answered(|| async {
        let has_state = learner.shared().read(|state, _| state.cluster_id.is_some());
        (has_state && learner.standing().initialised()).then_some(())
    });
    timed("its log snapshot", installed).await;
    let (_, snapshot) = timed("a reader of it", read_once(&other, 1, is_growing)).await;
    assert_eq!(snapshot.members.len(), MAX_MEMBERS);
}
