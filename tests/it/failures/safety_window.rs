//! With w = 1, an owner stops serving when its safety window expires, and only then does another node
//! take over.

use annulus_kv::pb::{
    self, kv_client::KvClient as Node, refused::Cause, write_result::Result as Written,
};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, json_u64},
    history::servers_agree,
    wait::until,
};
use tonic::transport::{Channel, Endpoint};

const RING: &str = "window";
const NODES: [(&str, &str); 4] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];

/// A client that never refreshes its snapshot.
struct Frozen {
    node: Node<Channel>,
    stamp: pb::Stamp,
    key: Vec<u8>,
}

impl Frozen {
    /// Creates a client that sends writes of one key directly to `owner`, the key's current owner.
    async fn at(cluster: &Cluster, owner: &str) -> Self {
        let client = cluster.client(RING).await;
        let lookup = client.current().expect("it is ready");
        let snapshot = lookup.snapshot();
        let owned = |key: &Vec<u8>| {
            let owner_of = snapshot.sets(lookup.slot(key)).owner();
            let member = owner_of.and_then(|handle| snapshot.member_by_handle(handle));
            member.is_some_and(|member| member.node_id.as_str() == owner)
        };
        let mut keys = (0..10_000_u32).map(|number| number.to_be_bytes().to_vec());
        let endpoint = format!("http://{}", cluster.node_endpoint(owner));
        let channel = Endpoint::from_shared(endpoint).expect("an address");
        Self {
            node: Node::new(channel.connect_lazy()),
            stamp: pb::Stamp {
                ring: RING.to_owned(),
                generation: snapshot.generation.0,
                epoch: snapshot.epoch.0,
                // One hop marks a client's first attempt, which the node may forward once.
                hops: 1,
            },
            key: keys.find(owned).expect("it owns a range"),
        }
    }

    /// Writes the key. Returns the cause of the rejection if the write is not acknowledged.
    async fn write(&self) -> Result<(), Option<Cause>> {
        let request = pb::PutRequest {
            stamp: Some(self.stamp.clone()),
            key: self.key.clone().into(),
            value: b"by its old ring".as_slice().into(),
            timeout_ms: 2_000,
        };
        let answer = self.node.clone().put(request).await;
        let answer = answer.expect("the node answers").into_inner().result;
        match answer.and_then(|one| one.result) {
            Some(Written::Written(_)) => Ok(()),
            Some(Written::Refused(refused)) => Err(refused.cause),
            None => Err(None),
        }
    }
}

async fn founded() -> Cluster {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let create = [
        "ring",
        "create",
        RING,
        "--slot-bits",
        "4",
        "--w",
        "1",
        "--soak",
        "200ms",
        "--grace",
        "1s",
    ];
    let refused = cluster.annulus(&create).await;
    let _ = refused.refused(&["w=1 must be more than half of rf=3", "--safety-window"]);
    let short = [&create[..], &["--safety-window", "1s"]].concat();
    let _ = cluster
        .annulus(&short)
        .await
        .refused(&["safety window of 1000 ms", "5 s"]);
    let create = [&create[..], &["--safety-window", "5s"]].concat();
    let _ = cluster.annulus(&create).await.done();
    cluster.add_nodes(RING, &NODES).await;
    let found = ["ring", "bootstrap", RING, "n1", "n2", "n3", "n4"];
    let _ = cluster.annulus(&found).await.done();
    cluster.adopted(RING).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_owner_frozen_past_its_safety_window_acknowledges_no_write() {
    let cluster = founded().await;
    let client = Frozen::at(&cluster, "n1").await;
    assert_eq!(client.write().await, Ok(()), "w = 1: it needs nobody");

    let asleep = &cluster.nodes["n1"].process;
    asleep.pause();
    // Only n1 may hold some acknowledged writes, so the removal needs `--lost`. Without `--stopped`, it
    // must wait for n1's safety window to expire.
    let remove = [
        "node", "remove", RING, "n1", "--dead", "--detach", "-o", "json",
    ];
    let quote = until(CHANGE_TIMEOUT, "n1 to be down", async || {
        let ran = cluster.annulus(&remove).await;
        let quote = ran.stderr.split("--lost ").nth(1).map(str::to_owned);
        quote.ok_or_else(|| format!("{ran:?}"))
    })
    .await;
    let in_quote = |letter: &char| letter.is_ascii_digit() || ",-".contains(*letter);
    let slots: String = quote.chars().take_while(in_quote).collect();
    let accepted = [&remove[..], &["--lost", &slots]].concat();
    let accepted = cluster.annulus(&accepted).await.json();
    until(
        CHANGE_TIMEOUT,
        "the window to be what is waited for",
        async || {
            let show = cluster.show(RING).await.to_string();
            let message = "n1 was declared dead, but may serve until its safety window";
            show.contains(message).then_some(()).ok_or(show)
        },
    )
    .await;
    cluster
        .change_is(RING, json_u64(&accepted["change_id"]), "done")
        .await;

    // n1 resumes unaware that other nodes now own its slots.
    asleep.resume();
    for _ in 0..50 {
        match client.write().await {
            Ok(()) => panic!("acknowledged beside the new owner"),
            Err(Some(Cause::Unavailable(why))) if why.message.contains("safety window") => {}
            // n1 has learned of its removal.
            Err(Some(Cause::NotMember(_) | Cause::Stale(_))) => {}
            Err(other) => panic!("{other:?}"),
        }
    }
    servers_agree(&cluster.endpoints, RING).await;
    cluster.assert_no_panics();
}

/// Heartbeats renew the safety window, so it never expires for a connected node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_connected_owner_keeps_serving_beyond_one_safety_window() {
    let cluster = founded().await;
    let client = Frozen::at(&cluster, "n1").await;
    let begun = std::time::Instant::now();
    let mut written = 0;
    while begun.elapsed() < std::time::Duration::from_secs(7) {
        assert_eq!(client.write().await, Ok(()), "after {:?}", begun.elapsed());
        written += 1;
    }
    println!("{written} writes");
}
