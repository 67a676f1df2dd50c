//! Raft between distant servers, in simulated time.

use std::{collections::BTreeMap, time::Duration};

use annulus_control_plane::raft::{
    self, MemoryStorage, Node, NodeConfig, Storage, Timing, testing,
};
use annulus_ring::{ClusterId, FeatureLevel};
use annulus_sim::net;
use futures::{FutureExt, future::LocalBoxFuture};
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Server;

const SERVERS: [u64; 3] = [1, 2, 3];
const DEADLINE: Duration = Duration::from_secs(30);
const LEASE: Duration = Duration::from_millis(2 * Timing::DEFAULT.election_timeout_ms as u64);

type Job = Box<dyn FnOnce(Node) -> LocalBoxFuture<'static, ()>>;

fn host(id: u64) -> String {
    format!("server-{id}")
}

fn endpoint(id: u64) -> String {
    net::endpoint(&host(id)).to_string()
}

struct Cluster {
    sim: turmoil::Sim<'static>,
    jobs: BTreeMap<u64, mpsc::Sender<Job>>,
    disks: BTreeMap<u64, MemoryStorage>,
}

impl Cluster {
    fn start(seed: u64, round_trip_ms: u64, timing: Timing) -> Self {
        Self::start_at(FeatureLevel::NEWEST, seed, round_trip_ms, timing)
    }

    fn start_at(level: FeatureLevel, seed: u64, round_trip_ms: u64, timing: Timing) -> Self {
        let mut cluster = Self::launch(&SERVERS, seed, round_trip_ms, timing);
        cluster.init(SERVERS, level);
        cluster
    }

    /// Starts servers that belong to no cluster.
    fn launch(ids: &[u64], seed: u64, round_trip_ms: u64, timing: Timing) -> Self {
        raft::seed_this_thread(seed);
        let one_way = Duration::from_millis(round_trip_ms / 2);
        let mut sim = turmoil::Builder::new()
            .simulation_duration(Duration::MAX)
            .min_message_latency(one_way)
            .max_message_latency(one_way * 11 / 10)
            .tick_duration(Duration::from_millis(5))
            .tcp_capacity(4_096)
            .rng_seed(seed)
            .build();
        let (mut jobs, mut disks) = (BTreeMap::new(), BTreeMap::new());
        for &id in ids {
            let disk = MemoryStorage::default();
            disk.set_sync(Duration::from_millis(5));
            disks.insert(id, disk.clone());
            let config = NodeConfig {
                dial: raft::Dial::new(|address| Ok(net::connect(&raft::dial::endpoint(address)?))),
                snapshot_every: 20,
                keep_log: 20,
                timing,
                ..NodeConfig::new(id, Storage::Memory(disk))
            };
            let (sender, queue) = mpsc::channel::<Job>(1);
            jobs.insert(id, sender);
            let queue = std::rc::Rc::new(tokio::sync::Mutex::new(queue));
            sim.host(host(id), move || {
                let (config, queue) = (config.clone(), queue.clone());
                async move {
                    if queue.lock().await.is_closed() {
                        return std::future::pending().await;
                    }
                    let node = Node::start(config).await?;
                    let server = Server::builder().add_service(node.service());
                    tokio::spawn(server.serve_with_incoming(net::listen().await?));
                    while let Some(job) = queue.lock().await.recv().await {
                        job(node.clone()).await;
                    }
                    Ok(())
                }
            });
        }
        Self { sim, jobs, disks }
    }

    fn init(&mut self, voters: [u64; 3], level: FeatureLevel) -> ClusterId {
        let servers = voters.map(|id| (id, endpoint(id)));
        self.idle(voters[0], 1);
        self.on(voters[0], async move |node| {
            node.init_at(servers.into(), Some(level), DEADLINE).await
        })
        .unwrap()
    }

    /// Runs `job` on a server's own host, with that host's clock and network.
    fn on<T: 'static>(&mut self, id: u64, job: impl AsyncFnOnce(Node) -> T + 'static) -> T {
        let (sender, mut result) = oneshot::channel();
        let job: Job = Box::new(|node| async { drop(sender.send(job(node).await)) }.boxed_local());
        self.jobs[&id].try_send(job).unwrap();
        let limit = self.sim.elapsed() + DEADLINE * 2;
        loop {
            self.sim.step().unwrap();
            if let Ok(result) = result.try_recv() {
                return result;
            }
            assert!(self.sim.elapsed() < limit, "server {id} did not finish");
        }
    }

    fn idle(&mut self, id: u64, seconds: u64) {
        self.on(id, async move |_| {
            tokio::time::sleep(Duration::from_secs(seconds)).await
        });
    }

    /// The leader and term after a linearizable read at `id`.
    fn read(&mut self, id: u64) -> (u64, u64) {
        self.on(id, async |node| {
            node.linearize(DEADLINE).await.unwrap();
            let standing = node.standing();
            (standing.leader.unwrap().id, standing.term)
        })
    }

    /// Asserts that the leader and term stay the same across several writes. The writes are not retried, so
    /// even a brief expiry of the leader's lease fails the test.
    fn assert_stable(&mut self) {
        let (leader, term) = self.read(1);
        for bytes in [1, 1, 1, 7 << 20, 1] {
            self.idle(leader, 3);
            self.on(leader, async move |node| {
                testing::write_bytes(&node, bytes).await
            })
            .unwrap();
            for id in SERVERS {
                assert_eq!(self.read(id), (leader, term));
            }
        }
    }

    /// Holds back the messages between `id` and each of `others` for `time`, then runs for a second.
    fn delay(&mut self, id: u64, others: &[u64], time: Duration) {
        for other in others {
            self.sim.hold(host(id), host(*other));
        }
        self.on(id, async move |_| tokio::time::sleep(time).await);
        for other in others {
            self.sim.release(host(id), host(*other));
        }
        self.idle(id, 1);
    }

    fn stall(&mut self, id: u64, time: Duration) {
        let others = Vec::from_iter(SERVERS.into_iter().filter(|other| *other != id));
        self.delay(id, &others, time);
    }

    /// Crashes the host, so that it stops responding.
    fn power_off(&mut self, id: u64) {
        net::ending(|| self.sim.crash(host(id)));
    }

    /// Kills the server but leaves its host up, so that the host refuses connections.
    fn kill_process(&mut self, id: u64) {
        self.jobs.remove(&id);
        net::ending(|| self.sim.bounce(host(id)));
    }

    /// Stops the leader. Returns it, its successor and the time until a read succeeded.
    fn fail_over(&mut self, stop: fn(&mut Self, u64)) -> (u64, u64, Duration) {
        self.idle(1, 1);
        let (old, _) = self.read(1);
        let killed = self.sim.elapsed();
        stop(self, old);
        let (new, _) = self.read(old % 3 + 1);
        (old, new, self.sim.elapsed() - killed)
    }
}

#[test]
fn default_timing_keeps_a_stable_leader_at_150_ms_round_trip() {
    Cluster::start(1, 150, Timing::DEFAULT).assert_stable();
}

#[test]
fn a_longer_election_timeout_keeps_a_stable_leader_at_500_ms_round_trip() {
    let timing = Timing {
        election_timeout_ms: 1_000,
        ..Timing::DEFAULT
    };
    Cluster::start(1, 500, timing).assert_stable();
}

#[test]
fn a_killed_leader_is_replaced_and_catches_up_by_snapshot_at_150_ms_round_trip() {
    for seed in 1..=3 {
        let mut cluster = Cluster::start(seed, 150, Timing::DEFAULT);
        let (old, new, took) = cluster.fail_over(Cluster::power_off);
        assert!(took < Duration::from_secs(5), "seed {seed}: {took:?}");
        let before = cluster.on(new, async |node| node.standing());
        cluster
            .on(new, async |node| testing::write_ticks(&node, 80).await)
            .unwrap();
        cluster.idle(new, 3);
        let after = cluster.on(new, async |node| node.standing());
        assert!(after.purged_index > before.last_log_index, "{after:?}");
        net::ending(|| cluster.sim.bounce(host(old)));
        assert_eq!(cluster.read(old), (new, before.term));
    }
}

#[test]
fn a_leader_that_refuses_connections_is_replaced_well_within_its_lease() {
    for seed in 1..=5 {
        let mut cluster = Cluster::start(seed, 2, Timing::DEFAULT);
        let (_, term) = cluster.read(1);
        let (old, new, took) = cluster.fail_over(Cluster::kill_process);
        assert_ne!(old, new);
        assert!(took < LEASE * 2 / 3, "seed {seed}: {took:?}");
        assert_eq!(
            cluster.read(new),
            (new, term + 1),
            "seed {seed}: split vote"
        );
    }
}

#[test]
fn a_punctual_leader_that_falls_silent_is_replaced_within_its_lease() {
    for seed in 1..=5 {
        let mut cluster = Cluster::start(seed, 2, Timing::DEFAULT);
        let (_, term) = cluster.read(1);
        let (_, new, took) = cluster.fail_over(Cluster::power_off);
        assert!(took < LEASE, "seed {seed}: {took:?}");
        assert_eq!(cluster.read(new), (new, term + 1), "seed {seed}");
    }
}

#[test]
fn a_learner_does_not_campaign_when_the_leader_stops() {
    let stops = [Cluster::kill_process, Cluster::power_off];
    for (seed, stop) in (1..=6).zip(stops.into_iter().cycle()) {
        // Servers campaign in the order of their IDs, so the learner has the lowest.
        let mut cluster = Cluster::launch(&[1, 2, 3, 4], seed, 2, Timing::DEFAULT);
        let name = cluster.init([2, 3, 4], FeatureLevel::NEWEST);
        let (old, term) = cluster.read(2);
        let enlist = async move |node| testing::enlist(&node, name).await;
        cluster.on(1, enlist).unwrap();
        let add = async |node| testing::add_learner(&node, 1, endpoint(1)).await;
        cluster.on(old, add).unwrap();
        cluster.idle(1, 1);
        stop(&mut cluster, old);
        let (new, new_term) = cluster.read(1);
        assert_ne!(new, 1, "seed {seed}");
        assert_eq!(new_term, term + 1, "seed {seed}: split vote");
    }
}

#[test]
fn a_proposal_forwarded_to_a_silent_leader_is_retried_as_soon_as_it_is_replaced() {
    let mut cluster = Cluster::start(1, 2, Timing::DEFAULT);
    cluster.idle(1, 1);
    let (old, _) = cluster.read(1);
    cluster.power_off(old);
    let propose = async |node: Node| testing::propose_tick(&node, 1, LEASE).await;
    assert_eq!(cluster.on(old % 3 + 1, propose), Ok(()));
}

#[test]
fn a_leader_that_was_late_recently_survives_stalls_as_long_as_its_lease() {
    for seed in 1..=5 {
        let mut cluster = Cluster::start(seed, 2, Timing::DEFAULT);
        let (leader, term) = cluster.read(1);
        for stall in [LEASE * 2 / 5, LEASE, LEASE, LEASE] {
            cluster.stall(leader, stall);
            assert_eq!(cluster.read(1), (leader, term), "seed {seed}");
        }
        let (_, _, took) = cluster.fail_over(Cluster::power_off);
        assert!(took > LEASE && took < LEASE * 4, "seed {seed}: {took:?}");
    }
}

#[test]
fn a_leader_is_punctual_again_a_minute_after_a_stall() {
    let mut cluster = Cluster::start(1, 2, Timing::DEFAULT);
    let (leader, _) = cluster.read(1);
    cluster.stall(leader, LEASE * 2 / 5);
    cluster.idle(1, 30);
    cluster.idle(1, 30);
    let (_, _, took) = cluster.fail_over(Cluster::power_off);
    assert!(took < LEASE, "{took:?}");
}

#[test]
fn followers_that_suspect_the_leader_at_different_times_keep_its_lease() {
    let mut cluster = Cluster::start(1, 2, Timing::DEFAULT);
    let (leader, term) = cluster.read(1);
    for follower in SERVERS.into_iter().filter(|id| *id != leader) {
        cluster.delay(leader, &[follower], LEASE * 2);
    }
    for _ in 0..10 {
        cluster.stall(leader, LEASE);
    }
    assert_eq!(cluster.read(1), (leader, term));
}

#[test]
fn a_follower_partitioned_from_the_leader_cannot_depose_it() {
    let mut cluster = Cluster::start(1, 2, Timing::DEFAULT);
    let (leader, term) = cluster.read(1);
    let follower = leader % 3 + 1;
    cluster.idle(leader, 1);
    // turmoil refuses new connections across a partition. Keepalives end the open ones within 5 s.
    cluster.sim.partition(host(leader), host(follower));
    cluster.idle(leader, 10);
    cluster.sim.repair(host(leader), host(follower));
    assert_eq!(cluster.read(follower), (leader, term));
}

#[test]
fn a_write_does_not_wait_for_the_round_trip_of_the_previous_one() {
    let mut cluster = Cluster::start(1, 150, Timing::DEFAULT);
    let (leader, _) = cluster.read(1);
    let slowest = cluster.on(leader, async |node| {
        testing::write_ticks(&node, 1).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let write = async |delay_ms| {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            let start = tokio::time::Instant::now();
            testing::write_ticks(&node, 1).await.unwrap();
            start.elapsed()
        };
        let (first, second) = tokio::join!(write(0), write(20));
        first.max(second)
    });
    assert!(slowest < Duration::from_millis(225), "{slowest:?}");
}

#[test]
fn the_leader_does_not_keep_reading_its_log_snapshot_for_a_dead_server() {
    for stop in [Cluster::kill_process, Cluster::power_off] {
        let mut cluster = Cluster::start(1, 2, Timing::DEFAULT);
        let (leader, _) = cluster.read(1);
        stop(&mut cluster, leader % 3 + 1);
        let before = cluster.disks[&leader].snapshot_reads();
        let write = async |node| testing::write_ticks(&node, 80).await;
        cluster.on(leader, write).unwrap();
        cluster.idle(leader, 30);
        assert_eq!(cluster.disks[&leader].snapshot_reads() - before, 1);
    }
}
