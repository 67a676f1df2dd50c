//! C39 on the servers' side: the largest ring that there can be is founded, read, asked about, given to a
//! server that is new, and grows.

use std::{
    num::NonZeroU64,
    time::{Duration, Instant},
};

use annulus_control_plane::raft::{Node, testing};
use annulus_membership::{
    Birth, Command, MAX_MEMBERS, Outcome, Registration, Reports, Request, RequestId, RingCommand,
    SLOT_BITS, found_command, founders,
};
use annulus_proto::{
    MAX_MESSAGE_BYTES,
    snapshot::{Expect, verify_and_decode},
    v1::{self, watch_client::WatchClient, watch_event::Event},
};
use annulus_ring::{Endpoint, Epoch, NodeId, RingName, Snapshot, Weight, Zone};
use futures::future::try_join_all;

use crate::support::{Agent, Cluster, answered, channel, create, hello, join};

/// What is large takes its time on a busy machine, but not minutes.
const PATIENCE: Duration = Duration::from_secs(300);
/// The server that is new.
const LEARNER: u64 = 4;

fn name() -> RingName {
    RingName::new("r").unwrap()
}

/// Says how long it took.
async fn timed<T>(what: &str, future: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let done = tokio::time::timeout(PATIENCE, future).await;
    println!("{what}: {:?}", began.elapsed());
    done.unwrap_or_else(|_| panic!("{what}: not within {PATIENCE:?}"))
}

/// Under an id: whoever leads may change meanwhile, and what was done is not done again.
async fn propose(node: &Node, command: RingCommand) -> Result<(), String> {
    let ring = name();
    let request = Request {
        request_id: Some(RequestId(fastrand::u128(..))),
        command: Command::Ring { ring, command },
    };
    let decided = answered(|| async { node.propose(request.clone(), PATIENCE).await.ok() });
    match decided.await {
        Outcome::Applied(_) => Ok(()),
        refused => Err(format!("{refused:?}")),
    }
}

/// Nodes that were there once and say no more, so that the leader soon finds them down all at once; the last
/// place is left to one that joins.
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
        let some = some.iter().map(|one| propose(node, register(*one)));
        try_join_all(some).await.unwrap();
    }
    node.linearize(PATIENCE).await.unwrap();
    let command = node.shared().read(|state, _| {
        let mut reports = Reports::default();
        for member in &members {
            let known = state.rings[&name()].registered(member).unwrap();
            reports.hello(member.clone(), known.incarnation, true, Epoch(0), 0);
        }
        let founders = founders(state, &name(), &members, &reports, 0).unwrap();
        found_command(&state.rings[&name()], founders, false).unwrap()
    });
    propose(node, command).await.unwrap();
}

/// What a stream begins with, for a reader that has nothing.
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

/// The same, as soon as this server has applied what is awaited: a follower may be behind.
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

/// Does as leader what only a leader can: on a busy machine one may stop leading meanwhile, and it is tried
/// again at the next.
async fn led<F: Future<Output = Result<(), String>>>(cluster: &Cluster, act: impl Fn(Node) -> F) {
    answered(|| async {
        let leader = cluster.leader().await;
        let done = act(cluster.server(leader).node().clone()).await;
        done.inspect_err(|reason| println!("server {leader}: {reason}"))
            .ok()
    })
    .await;
}

/// A join is under way.
fn is_growing(snapshot: &Snapshot) -> bool {
    snapshot.transition.is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn c39_the_largest_ring_is_founded_and_grows_and_reaches_a_new_server() {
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
    // One more node than is founded. It waits for that, and is planned at the leader's first look.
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

    // One more server, from the log snapshot.
    let purged = led(&cluster, |leader| async move {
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
    let added = led(&cluster, |leader| {
        let address = other.endpoint(1);
        async move { testing::add_learner(&leader, LEARNER, address).await }
    });
    timed("a new server", added).await;
    let (_, snapshot) = timed("a reader of it", read_once(&other, 1, is_growing)).await;
    assert_eq!(snapshot.members.len(), MAX_MEMBERS);
}
