//! Joins, drains, and changes of the hash or slot count on a cache ring with three Redis servers.

use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    time::{Duration, Instant},
};

use annulus_client::{AdminClient, Client, admin::Read};
use annulus_control_plane::{Config, Server as ControlPlane};
use annulus_proto::v1;
use annulus_ring::{Endpoint, NodeId, RingName, Weight, Zone};
use bytes::Bytes;

use super::{DEADLINE, Redis};
use crate::{CacheClient, RedisNode, RedisNodeConfig};

mod batches;
mod dead;
mod fuzz;
mod sizes;
mod unanswered;

const RING: &str = "cache";
const KEYS: usize = 400;
const TTL: Duration = Duration::from_secs(3_600);

/// One control-plane server, and agents with their Redis servers.
struct Fleet {
    dir: tempfile::TempDir,
    control: ControlPlane,
    admin: AdminClient,
    nodes: BTreeMap<&'static str, (Redis, RedisNode)>,
}

impl Fleet {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listen = "127.0.0.1:0".parse().unwrap();
        let id = NonZeroU64::MIN;
        let mut config = Config::new(id, listen, dir.path().join("control"));
        config.limits.epoch_interval_ms = std::num::NonZeroU32::MIN;
        let control = ControlPlane::start(config).await.unwrap();
        let endpoint = Endpoint::new(control.local_addr().to_string()).unwrap();
        let admin = AdminClient::new([endpoint.clone()]).unwrap();
        admin.init_cluster([(1, endpoint)]).await.unwrap();
        Self {
            dir,
            control,
            admin,
            nodes: BTreeMap::new(),
        }
    }

    async fn bootstrap(one: Redis, two: Redis) -> Self {
        let mut fleet = Self::start().await;
        let create = v1::CreateRingRequest {
            ring: RING.to_owned(),
            slot_bits: 5,
            rf: 1,
            w: 1,
            r: 1,
            kind: "cache".to_owned(),
            warm_up: Some(v1::WarmUp {
                limit_ms: Some(60_000),
                hit_ratio_permille: 0,
            }),
            ..v1::CreateRingRequest::default()
        };
        fleet.admin.create_ring(create).await.unwrap();
        fleet.node("n1", one).await;
        fleet.node("n2", two).await;
        let found = v1::FoundRingRequest {
            ring: RING.to_owned(),
            nodes: vec!["n1".to_owned(), "n2".to_owned()],
            ..v1::FoundRingRequest::default()
        };
        fleet.admin.found_ring(found).await.unwrap();
        fleet
    }

    /// A client that has the ring's first snapshot.
    async fn client(&self) -> Client {
        let client = Client::builder(RING).endpoints([self.endpoint()]);
        let client = client.connect_lazy().unwrap();
        client.ready(DEADLINE).await.unwrap();
        client
    }

    async fn join(&mut self, name: &'static str, redis: Redis) {
        self.node(name, redis).await;
        let join = v1::JoinNodeRequest {
            ring: RING.to_owned(),
            node: name.to_owned(),
            ..v1::JoinNodeRequest::default()
        };
        self.admin.join_node(join).await.unwrap();
    }

    /// Waits until a node reports a problem that contains `text`, and returns the transition's step.
    async fn problem(&self, text: &str) -> Option<u32> {
        let (name, start) = (RingName::new(RING).unwrap(), Instant::now());
        loop {
            let ring = self.admin.ring(&name, Read::Linearizable).await.unwrap();
            if ring.nodes.iter().any(|node| node.problem().contains(text)) {
                return ring.transition.map(|transition| transition.step);
            }
            assert!(start.elapsed() < DEADLINE, "{text}: {ring:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint::new(self.control.local_addr().to_string()).unwrap()
    }

    async fn node(&mut self, name: &'static str, redis: Redis) {
        let node = RedisNode::start(
            RedisNodeConfig {
                dir: self.dir.path().join(name),
                ring: RingName::new(RING).unwrap(),
                node_id: NodeId::new(name).unwrap(),
                zone: Zone::new("z").unwrap(),
                weight: Weight::new(100).unwrap(),
                listen: "127.0.0.1:0".parse().unwrap(),
                advertise: None,
                server: redis.address.clone(),
                control: vec![self.endpoint()],
                copy_limits: crate::CopyLimits::default(),
            },
            Default::default(),
        )
        .await
        .unwrap();
        let start = Instant::now();
        while node.status().linked_to.is_none() {
            assert!(start.elapsed() < DEADLINE, "{name}: {:?}", node.status());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.nodes.insert(name, (redis, node));
    }

    /// Waits until `member` has joined or left, with no transition or retained replica remaining.
    async fn at_rest(&self, member: &str, is_member: bool) -> v1::RingStatus {
        let start = Instant::now();
        loop {
            let name = RingName::new(RING).unwrap();
            let ring = self.admin.ring(&name, Read::Linearizable).await.unwrap();
            let there = ring
                .nodes
                .iter()
                .any(|node| node.node_id == member && node.member);
            if there == is_member && ring.transition.is_none() && ring.retained_copies == 0 {
                return ring;
            }
            assert!(start.elapsed() < DEADLINE, "{member}: {ring:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until the nodes and the client have adopted a change of the hash or slot count that began
    /// after `epoch`.
    async fn converted(&self, client: &Client, epoch: u64) -> v1::RingStatus {
        let name = RingName::new(RING).unwrap();
        let start = Instant::now();
        loop {
            let ring = self.admin.ring(&name, Read::Linearizable).await.unwrap();
            let adopted = ring.nodes_at.iter().all(|at| at.epoch >= ring.epoch);
            if ring.converted_epoch > epoch && adopted {
                let before = annulus_ring::Epoch(ring.epoch - 1);
                client.wait_newer_than(before, DEADLINE).await.unwrap();
                return ring;
            }
            assert!(start.elapsed() < DEADLINE, "{ring:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// The keys in each node's Redis server.
    fn held(&self) -> BTreeMap<&'static str, Vec<Bytes>> {
        let nodes = self.nodes.iter();
        nodes
            .map(|(name, (redis, _))| (*name, redis.keys()))
            .collect()
    }
}

fn key(at: usize) -> Bytes {
    Bytes::from(format!("user:{at}"))
}

/// Entries with an even number have a TTL.
fn ttl(at: usize) -> Option<Duration> {
    at.is_multiple_of(2).then_some(TTL)
}

/// Asserts that every key is readable, stored only at its owner, and has its TTL. Counts keys by owner.
fn all_found(
    fleet: &Fleet,
    client: &Client,
    cache: &CacheClient,
    keys: usize,
) -> BTreeMap<String, usize> {
    let mut owned: BTreeMap<String, usize> = BTreeMap::new();
    for at in 0..keys {
        let key = key(at);
        let value = cache.get(&key).unwrap();
        assert_eq!(value, Some(Bytes::from(format!("value {at}"))), "{key:?}");
        let owner = client.lookup(&key).unwrap().owner().node_id.to_string();
        let (redis, _) = &fleet.nodes[owner.as_str()];
        let left: i64 = redis.query(&format!("TTL user:{at}"));
        match ttl(at) {
            Some(_) => assert!((1..=3_600).contains(&left), "{left}"),
            None => assert_eq!(left, -1, "{key:?} at {owner}"),
        }
        *owned.entry(owner).or_default() += 1;
    }
    for (node, keys) in fleet.held() {
        let owns = owned.get(node).copied().unwrap_or(0);
        assert_eq!(keys.len(), owns, "{node} holds what it does not own");
    }
    owned
}

/// Other nodes would dial their own host if the wildcard address were registered.
#[tokio::test]
async fn a_wildcard_listen_address_needs_an_advertised_address() {
    let dir = tempfile::tempdir().unwrap();
    let started = RedisNode::start(
        RedisNodeConfig {
            dir: dir.path().to_owned(),
            ring: RingName::new(RING).unwrap(),
            node_id: NodeId::new("n1").unwrap(),
            zone: Zone::new("z").unwrap(),
            weight: Weight::new(100).unwrap(),
            listen: "0.0.0.0:0".parse().unwrap(),
            advertise: None,
            server: "127.0.0.1:1".to_owned(),
            control: vec![Endpoint::new("127.0.0.1:2").unwrap()],
            copy_limits: crate::CopyLimits::default(),
        },
        Default::default(),
    );
    let refused = started.await.unwrap_err().to_string();
    assert!(refused.contains("set advertise"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn entries_follow_the_ring_through_a_join_and_a_drain() {
    let [one, two, three] = std::array::from_fn(|_| Redis::start());
    let mut fleet = Fleet::bootstrap(one, two).await;

    let client = Client::builder(RING).endpoints([fleet.endpoint()]);
    let client = client.connect_lazy().unwrap();
    let founded = fleet.at_rest("n2", true).await;
    assert_eq!(
        (founded.kind.as_str(), founded.soak_ms, founded.grace_ms),
        ("cache", 0, 0)
    );
    let addresses = |fleet: &Fleet, late: &Redis| {
        let known = fleet.nodes.iter();
        let known = known.map(|(name, (redis, _))| (*name, redis.address.clone()));
        let all = known.chain([("n3", late.address.clone())]);
        all.map(|(name, at)| (NodeId::new(name).unwrap(), at))
            .collect::<Vec<_>>()
    };
    let cache = CacheClient::new(client.clone(), addresses(&fleet, &three)).unwrap();
    let epoch = |ring: &v1::RingStatus| annulus_ring::Epoch(ring.epoch - 1);
    client
        .wait_newer_than(epoch(&founded), DEADLINE)
        .await
        .unwrap();
    for at in 0..KEYS {
        cache
            .set(&key(at), format!("value {at}").as_bytes(), ttl(at))
            .unwrap();
    }
    let owned = all_found(&fleet, &client, &cache, KEYS);
    assert_eq!(owned.keys().collect::<Vec<_>>(), ["n1", "n2"]);

    fleet.join("n3", three).await;
    let joined = fleet.at_rest("n3", true).await;
    client
        .wait_newer_than(epoch(&joined), DEADLINE)
        .await
        .unwrap();
    let owned = all_found(&fleet, &client, &cache, KEYS);
    assert!(owned["n3"] > KEYS / 10, "n3 took its share: {owned:?}");

    // The drain must move these new keys too, so it must not reuse the join's scan.
    for at in KEYS..2 * KEYS {
        cache
            .set(&key(at), format!("value {at}").as_bytes(), ttl(at))
            .unwrap();
    }
    let drain = v1::DrainNodeRequest {
        ring: RING.to_owned(),
        node: "n1".to_owned(),
        ..v1::DrainNodeRequest::default()
    };
    fleet.admin.drain_node(drain).await.unwrap();
    let drained = fleet.at_rest("n1", false).await;
    client
        .wait_newer_than(epoch(&drained), DEADLINE)
        .await
        .unwrap();
    let owned = all_found(&fleet, &client, &cache, 2 * KEYS);
    assert!(!owned.contains_key("n1"), "{owned:?}");

    // Doubling the slots keeps entries in place. Changing the hash purges them all.
    let convert = |double: bool, hash: Option<&str>| v1::ConvertRequest {
        ring: RING.to_owned(),
        hash: hash.map(str::to_owned),
        double,
        accept: hash.is_some(),
        ..v1::ConvertRequest::default()
    };
    let accepted = fleet.admin.convert_ring(convert(true, None)).await.unwrap();
    let notes = accepted.notes.concat();
    assert!(notes.contains("cache keeps its entries"), "{notes}");
    let doubled = fleet.converted(&client, drained.epoch).await;
    assert_eq!(doubled.slot_bits, 6);
    all_found(&fleet, &client, &cache, 2 * KEYS);
    let hash = convert(false, Some("md5-64"));
    let accepted = fleet.admin.convert_ring(hash).await.unwrap();
    let notes = accepted.notes.concat();
    assert!(notes.contains("the cache starts cold"), "{notes}");
    let rehashed = fleet.converted(&client, doubled.epoch).await;
    assert_eq!(rehashed.hash, "md5-64");
    assert!(
        fleet.held().values().all(Vec::is_empty),
        "{:?}",
        fleet.held()
    );
    for at in 0..KEYS {
        assert_eq!(cache.get(&key(at)).unwrap(), None, "it begins cold");
        cache
            .set(&key(at), format!("value {at}").as_bytes(), ttl(at))
            .unwrap();
    }
    all_found(&fleet, &client, &cache, KEYS);

    // A deletion reaches the key's current owner.
    cache.delete(&key(7)).unwrap();
    assert_eq!(cache.get(&key(7)).unwrap(), None);
    for (_, (_, node)) in fleet.nodes {
        node.shutdown().await;
    }
    fleet.control.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn status_names_what_blocks_a_join_and_what_it_skipped() {
    let [one, two, three] = std::array::from_fn(|_| Redis::start());
    let mut fleet = Fleet::bootstrap(one, two).await;
    let client = fleet.client().await;
    let cache = CacheClient::new(client.clone(), [])
        .unwrap()
        .retry_for(DEADLINE);
    let keys = Vec::from_iter((0..KEYS).map(key));
    keys.iter()
        .for_each(|key| cache.set(key, key, None).unwrap());
    assert!(cache.delete(b"annulus:fence").is_err());

    three.run("ACL SETUSER default -restore");
    three.run("CONFIG SET maxmemory 8mb proto-max-bulk-len 1mb");
    fleet.node("n3", three).await;
    let join = v1::JoinNodeRequest {
        ring: RING.to_owned(),
        node: "n3".to_owned(),
        accept: true,
        ..v1::JoinNodeRequest::default()
    };
    fleet.admin.join_node(join).await.unwrap();
    super::wait_for("the transition", || {
        client.current().unwrap().snapshot().transition.is_some()
    });
    assert_eq!(fleet.problem("RESTORE").await, Some(1));

    let lookup = client.current().unwrap();
    let moves_from = |node: &'static str| {
        let lookup = &lookup;
        (0..).map(|n| format!("big:{n}")).filter(move |key| {
            let owner = lookup.route(key.as_bytes()).unwrap().owner();
            owner.node_id.as_str() == node
                && lookup.sets(lookup.slot(key.as_bytes())).step.is_some()
        })
    };
    fleet.nodes["n1"].0.run("CONFIG SET rdbcompression no");
    // Too large for a message, for n3's protocol limit, and (once decompressed) for its memory.
    for (node, nth, mib) in [("n1", 0, 65), ("n1", 1, 2), ("n2", 0, 9)] {
        let key = moves_from(node).nth(nth).unwrap();
        fleet.nodes[node]
            .0
            .run(&format!("SETRANGE {key} {} x", mib << 20));
    }

    // The agent's trial commands succeed now, but real entries are still rejected.
    let n3 = &fleet.nodes["n3"].0;
    n3.run("ACL SETUSER default +restore resetkeys ~annulus:*");
    assert_eq!(fleet.problem("cannot restore").await, Some(3));
    n3.run("ACL SETUSER default allkeys");
    let joined = fleet.at_rest("n3", true).await;
    let cold =
        "the cache is colder than planned: entries skipped: 3 (2 too large, 1 on a full server)";
    assert_eq!(joined.changes.last().unwrap().reason, cold);
    let problem = |index: usize| joined.nodes[index].problem();
    assert!(problem(0).contains("too large"), "{joined:?}");
    assert!(
        problem(2).contains("too large") && problem(2).contains("maxmemory"),
        "{joined:?}"
    );
    assert_eq!(
        cache.get_many(&keys).unwrap(),
        Vec::from_iter(keys.into_iter().map(Some))
    );

    fleet.nodes.get_mut("n3").unwrap().0.kill();
    fleet.problem("refused").await;
    for (_, (_, node)) in fleet.nodes {
        node.shutdown().await;
    }
    fleet.control.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn a_server_that_holds_keys_joins_only_if_their_loss_is_accepted() {
    let mut fleet = Fleet::bootstrap(Redis::start(), Redis::start()).await;
    let used = Redis::start();
    used.run("MSET a 1 b 2 c 3");
    fleet.node("n3", used).await;
    let mut join = v1::JoinNodeRequest {
        ring: RING.to_owned(),
        node: "n3".to_owned(),
        ..v1::JoinNodeRequest::default()
    };
    let refused = fleet.admin.join_node(join.clone()).await.unwrap_err();
    assert!(refused.to_string().contains("3 on n3"), "{refused}");
    assert_eq!(fleet.held()["n3"].len(), 3);
    join.accept = true;
    fleet.admin.join_node(join.clone()).await.unwrap();
    fleet.at_rest("n3", true).await;

    // The fence that a drain leaves behind does not vouch for keys that are written later.
    let drain = v1::DrainNodeRequest {
        ring: RING.to_owned(),
        node: "n3".to_owned(),
        ..v1::DrainNodeRequest::default()
    };
    fleet.admin.drain_node(drain).await.unwrap();
    fleet.at_rest("n3", false).await;
    let (used, node) = fleet.nodes.remove("n3").unwrap();
    node.shutdown().await;
    std::fs::remove_dir_all(fleet.dir.path().join("n3")).unwrap();
    used.run("MSET a 1 b 2 c 3 d 4");
    fleet.node("n3", used).await;
    join.accept = false;
    let refused = fleet.admin.join_node(join).await.unwrap_err();
    assert!(refused.to_string().contains("4 on n3"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn entries_of_slots_larger_than_a_chunk_stay_idle_through_a_drain() {
    let fleet = Fleet::bootstrap(Redis::start(), Redis::start()).await;
    let client = fleet.client().await;
    let cache = CacheClient::new(client.clone(), [])
        .unwrap()
        .retry_for(DEADLINE);
    let [(one, _), (two, _)] = ["n1", "n2"].map(|name| &fleet.nodes[name]);
    let on_two = |key: &Bytes| client.lookup(key).unwrap().owner().node_id.as_str() == "n2";
    let keys = Vec::from_iter((0..).map(key).filter(on_two).take(100));
    two.run("CONFIG SET rdbcompression no");
    cache.set(&keys[0], &vec![0; 100_000], None).unwrap();
    let dump: Vec<u8> = two.query(&format!("DUMP {}", keys[0].escape_ascii()));
    for key in &keys {
        let restore = redis::cmd("RESTORE")
            .arg((&key[..], 0, &dump, "REPLACE", "IDLETIME", 500))
            .take();
        two.server().with("restore", |to| restore.exec(to)).unwrap();
    }
    let drain = v1::DrainNodeRequest {
        ring: RING.to_owned(),
        node: "n2".to_owned(),
        ..v1::DrainNodeRequest::default()
    };
    fleet.admin.drain_node(drain).await.unwrap();
    fleet.at_rest("n2", false).await;
    for key in &keys {
        let idle: u64 = one.query(&format!("OBJECT IDLETIME {}", key.escape_ascii()));
        assert!(idle >= 499, "{key:?} has been idle for {idle} s");
    }
}
