//! An isolated leader appends a voter change that no other server sees. It later rejoins by installing a
//! log snapshot with different voters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_control_plane::raft::Node;
use annulus_control_plane::raft::testing;
use annulus_membership::{Command, RingCommand, RingConfig};
use annulus_test_doubles::raft_nodes::cables::Cables;
use annulus_test_doubles::raft_nodes::{
    Cluster, TIMEOUT, applied, decided, eventually, ring_time, write_ticks,
};
use annulus_test_doubles::servers::until;

/// A server that is a learner from the start and never becomes a voter.
const LEARNER: u64 = 5;

/// The number of rounds: 3, or the value of `ANNULUS_OLD_VOTER_ROUNDS`.
fn rounds() -> u64 {
    let rounds = std::env::var("ANNULUS_OLD_VOTER_ROUNDS").ok();
    rounds.and_then(|text| text.parse().ok()).unwrap_or(3)
}

/// The Raft membership: true for voters, false for learners.
fn group_of(node: &Node) -> BTreeMap<u64, bool> {
    let servers = node.standing().servers.into_iter();
    servers.map(|(id, server)| (id, server.voter)).collect()
}

/// The server's state and snapshot store, serialized for comparison.
fn rings(node: &Node) -> String {
    let shared = node.shared();
    shared.read(|state, shelf| serde_json::to_string(&(state, shelf)).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; also in long(soak)"]
async fn installing_a_log_snapshot_discards_an_uncommitted_voter_change() {
    let mut cluster = Cluster::new(5).await;
    let cables = Arc::new(Cables::default());
    cluster.cables = Some(Arc::clone(&cables));
    cluster.snapshot_every = 100;
    cluster.keep_log = 20;
    for id in 1..=LEARNER {
        cluster.start(id).await;
    }
    let all = cluster.servers();
    let group = |ids: &BTreeSet<u64>| -> BTreeMap<u64, String> {
        ids.iter().map(|id| (*id, all[id].clone())).collect()
    };
    let mut now = BTreeSet::from([1, 2, 3]);
    let name = cluster.node(1).init(group(&now), TIMEOUT).await.unwrap();
    for id in [4, LEARNER] {
        testing::enlist(&cluster.node(id), name).await.unwrap();
    }
    // On a busy machine, the leader may have changed by now.
    until("a learner", || async {
        let leader = cluster.node(cluster.leader().await);
        let added = testing::add_learner(&leader, LEARNER, all[&LEARNER].clone()).await;
        added.ok()
    })
    .await;
    let mut written = 0;

    for round in 0..rounds() {
        // Isolate the leader with a voter change that it cannot commit.
        let old = eventually("a leader", || {
            now.iter()
                .copied()
                .find(|id| cluster.node(*id).standing().is_leader())
        })
        .await;
        let others: Vec<u64> = now.iter().copied().filter(|id| *id != old).collect();
        let spare = (1..=4).find(|id| !now.contains(id)).unwrap();
        let lonely = cluster.node(old);
        let before = lonely.standing().last_log_index;
        cables.cut_off(old);
        let new_voters = group(&BTreeSet::from([old, others[0]]));
        let changes = tokio::spawn({
            let lonely = lonely.clone();
            async move { testing::change_voters(&lonely, new_voters).await }
        });
        // Vary the timing, so that the entry is appended in some rounds and not in others.
        let lands = Duration::from_millis(fastrand::u64(..200));
        let appended = eventually("the entry at the lonely leader", || {
            let last = lonely.standing().last_log_index;
            (last > before || !lonely.standing().is_leader()).then_some(last > before)
        })
        .await;
        tokio::time::sleep(lands).await;

        // The majority elects a leader, changes the voters, and writes until its log is purged.
        let (leader, stays) = loop {
            let leader = eventually("a leader of the majority", || {
                others
                    .iter()
                    .copied()
                    .find(|id| cluster.node(*id).standing().is_leader())
            })
            .await;
            let stays = BTreeSet::from([old, leader, spare]);
            // On a busy machine, the two remaining servers may lose their leader again.
            let changed = testing::change_voters(&cluster.node(leader), group(&stays)).await;
            if changed.is_ok() {
                break (leader, stays);
            }
        };
        let node = cluster.node(leader);
        // This ring's creation is purged from the log, so only the log snapshot contains it.
        let create = Command::Ring {
            ring: format!("round-{round}").parse().unwrap(),
            command: RingCommand::Create {
                config: RingConfig::default(),
                accept: false,
            },
        };
        assert!(applied(&decided(&node, create).await));
        let target = node.standing().last_log_index.unwrap() + 200;
        while node.standing().purged_index < Some(target - 150) {
            write_ticks(&node, 50).await;
            written += 50;
        }

        // After it reconnects, the old leader must have the same voters, learner and epochs as the
        // others.
        let voters = stays.iter().map(|id| (*id, true));
        let everybody: BTreeMap<u64, bool> = voters.chain([(LEARNER, false)]).collect();
        cables.cut_off(0);
        for id in everybody.keys() {
            let node = cluster.node(*id);
            eventually("the same servers and entries everywhere", || {
                (group_of(&node) == everybody && ring_time(&node) == written).then_some(())
            })
            .await;
            assert_eq!(rings(&node), rings(&cluster.node(leader)), "s{id}");
        }
        assert!(changes.await.unwrap().is_err(), "committed by one of three");
        let out = (1..=4).find(|id| !stays.contains(id)).unwrap();
        println!("round {round}: s{old} was alone, appended {appended}; {now:?} became {stays:?}");

        // Stop each remaining voter in turn. The election must never choose a non-voter.
        for stopped in &stays {
            cluster.stop(*stopped).await;
            let leads = eventually("another leader", || {
                let running = cluster.running.iter();
                let mut leaders = running.filter(|(_, server)| server.node.standing().is_leader());
                leaders.next().map(|(id, _)| *id)
            })
            .await;
            assert!(
                stays.contains(&leads) && leads != out,
                "s{leads} leads {stays:?}"
            );
            cluster.start(*stopped).await;
        }
        now = stays;
    }
    cluster.stop_all().await;
}
