//! Raft keeps its leader while the servers' other work occupies all of their async threads.

use std::{num::NonZeroU64, sync::mpsc, time::Duration};

use annulus_control_plane::{Config, Server, raft::testing};
use annulus_test_doubles::servers::{DEADLINE, until};
use tokio::runtime::{Builder, Runtime};

/// Three servers, each on a runtime of its own with one worker.
struct Servers {
    servers: Vec<(Server, Runtime)>,
    _dirs: tempfile::TempDir,
}

fn runtime() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().unwrap()
}

impl Servers {
    fn start() -> Self {
        Self::start_with(|_| {})
    }

    fn start_with(configure: impl Fn(&mut Config)) -> Self {
        annulus_test_support::cluster_limit::wait_for_turn();
        let dirs = tempfile::tempdir().unwrap();
        let start = |id: u64| {
            let (listen, dir) = (
                "127.0.0.1:0".parse().unwrap(),
                dirs.path().join(id.to_string()),
            );
            let mut config = Config::new(NonZeroU64::new(id).unwrap(), listen, dir);
            configure(&mut config);
            let runtime = runtime();
            (runtime.block_on(Server::start(config)).unwrap(), runtime)
        };
        let servers: Vec<_> = (1..=3).map(start).collect();
        let endpoints = servers
            .iter()
            .map(|(server, _)| server.local_addr().to_string());
        let (first, runtime) = &servers[0];
        let init = first.node().init((1..).zip(endpoints).collect(), DEADLINE);
        runtime.block_on(init).unwrap();
        Self {
            servers,
            _dirs: dirs,
        }
    }

    /// The place and term of a leader that both followers answer, other than the one at `excluded`.
    fn leader(&self, excluded: Option<usize>) -> (usize, u64) {
        runtime().block_on(until("a leader", || async {
            let mut nodes = self
                .servers
                .iter()
                .map(|(server, _)| server.node())
                .enumerate();
            let (at, leader) =
                nodes.find(|(at, node)| Some(*at) != excluded && node.standing().is_leader())?;
            let is_settled = excluded.is_some() || leader.answered().len() == 2;
            is_settled.then(|| (at, leader.standing().term))
        }))
    }

    /// Occupies the only worker of a server until the returned sender is dropped.
    fn occupy(&self, at: usize) -> mpsc::Sender<()> {
        let (release, released) = mpsc::channel();
        self.servers[at].1.spawn(async move { released.recv() });
        release
    }

    fn commit(&self, at: usize, id: u128) {
        let (server, runtime) = &self.servers[at];
        // A proposal gives up before a slow election ends, and its ID makes a repeat safe.
        let tick = || testing::propose_tick(server.node(), id, DEADLINE);
        runtime.block_on(until("a commit", || async { tick().await.ok() }));
    }

    fn stop(self) {
        for (server, runtime) in self.servers {
            runtime.block_on(server.shutdown());
        }
    }
}

/// Longer than the default, which a pause of the whole test process can exceed.
const ELECTION_TIMEOUT_MS: u32 = 1_000;
/// Twice the longest time for which followers wait for a heartbeat.
const BUSY: Duration = Duration::from_millis(8 * ELECTION_TIMEOUT_MS as u64);

#[test]
#[ignore = "long(cluster)"]
fn a_busy_leader_and_busy_followers_cause_no_election() {
    let servers = Servers::start_with(|config| {
        config.raft.election_timeout_ms = ELECTION_TIMEOUT_MS.try_into().unwrap();
    });
    let (leader, term) = servers.leader(None);
    for (id, busy) in [
        (1, &[leader][..]),
        (2, &[(leader + 1) % 3, (leader + 2) % 3]),
    ] {
        servers.commit(leader, id);
        let occupied: Vec<_> = busy.iter().map(|at| servers.occupy(*at)).collect();
        std::thread::sleep(BUSY);
        assert_eq!(
            servers.leader(None),
            (leader, term),
            "while {busy:?} were busy"
        );
        drop(occupied);
    }
    servers.commit(leader, 3);
    assert_eq!(servers.leader(None), (leader, term));
    servers.stop();
}

#[test]
#[ignore = "slow"]
fn a_leader_that_stays_stalled_hands_over_its_leadership() {
    let servers = Servers::start();
    let (stalled, _) = servers.leader(None);
    let occupied = servers.occupy(stalled);
    let (successor, _) = servers.leader(Some(stalled));
    servers.commit(successor, 1);
    drop(occupied);
    servers.commit(stalled, 2);
    servers.stop();
}

#[test]
#[ignore = "slow"]
fn a_stalled_follower_does_not_take_the_leadership() {
    let servers = Servers::start();
    let (first, _) = servers.leader(None);
    servers.commit(first, 1);
    let stalled = (first + 1) % 3;
    let occupied = servers.occupy(stalled);
    let node = |at: usize| servers.servers[at].0.node();
    runtime().block_on(until("the stall to be noticed", || async {
        (!testing::can_lead(node(stalled))).then_some(())
    }));
    let (leader, term) = servers.leader(Some(stalled));
    let transfer = node(leader).transfer_leader(node(stalled).server_id());
    runtime().block_on(transfer).unwrap();
    let next = runtime().block_on(until("the next leader", || async {
        let mut standings = (0..3).map(|at| node(at).standing());
        standings.position(|standing| standing.is_leader() && standing.term > term)
    }));
    assert_ne!(next, stalled);
    servers.commit(next, 2);
    drop(occupied);
    servers.commit(stalled, 3);
    servers.stop();
}
