//! Which entries survive a restart of Redis or a recovery of the ring, and how each loss is reported.

use std::fs;

use annulus_ring::{
    Availability::{Down, Up},
    Generation,
};

use super::{
    Redis,
    node::{A, B, Node, Ring},
    wait_for,
};
use crate::fence::Fence;

fn start_agent(node: &mut Node) {
    node.restart_agent();
    node.store.fence().reload.is_enabled = true;
}

/// A node that keeps its entries on a restart, with the key `k` in its file.
fn saved(ring: &Ring) -> Node {
    let mut node = Node::start(A);
    start_agent(&mut node);
    node.adopt(ring);
    node.redis.run("SET k v");
    node.redis.run("SAVE");
    assert!(node.store.fence().reset().is_none());
    node
}

#[track_caller]
fn assert_reset(fence: &Fence, is_loss: bool, text: &str) {
    let reset = fence.reset().unwrap();
    assert!(
        reset.is_loss == is_loss && reset.message.contains(text),
        "{reset:?}"
    );
}

#[test]
#[ignore = "needs redis-server"]
fn entries_survive_a_restart_of_redis_and_a_reboot_that_marks_the_node_down() {
    let ring = Ring::new(&[A]);
    let mut a = saved(&ring);
    a.redis.restart();
    a.store.check().unwrap();
    assert_eq!(a.get(&ring, "k"), "v");
    a.redis.run("SAVE");
    a.redis.restart();
    start_agent(&mut a);
    a.store.check().unwrap();
    let down = ring.with_availability(A, Down);
    for ring in [&down, &down.with_availability(A, Up)] {
        a.adopt(ring);
        assert_eq!(a.get(ring, "k"), "v");
    }
    assert_reset(&a.store.fence(), false, "kept the entries");
}

#[test]
#[ignore = "needs redis-server"]
fn the_fence_counts_each_restart_that_the_entries_survive() {
    let ring = Ring::new(&[A]);
    let mut a = saved(&ring);
    for count in 1..=2 {
        a.redis.run("SAVE");
        a.redis.restart();
        a.store.check().unwrap();
        start_agent(&mut a);
        a.adopt(&ring);
        assert_eq!(a.redis.query::<u64>("HGET annulus:fence reloads"), count);
    }
}

#[test]
#[ignore = "needs redis-server"]
fn entries_survive_a_crash_between_writing_a_fence_and_recording_it() {
    let ring = Ring::new(&[A]);
    for files in [&["fenced"][..], &["fenced", "last-fence"]] {
        for reboots in [false, true] {
            let mut a = saved(&ring);
            let paths = files.iter().map(|name| a.redis.dir.path().join(name));
            let before = Vec::from_iter(paths.map(|path| (fs::read(&path).unwrap(), path)));
            a.redis.restart();
            a.store.check().unwrap();
            for (bytes, path) in before {
                fs::write(path, bytes).unwrap();
            }
            if reboots {
                a.redis.run("SAVE");
                a.redis.restart();
            }
            start_agent(&mut a);
            a.adopt(&ring);
            assert_eq!(a.get(&ring, "k"), "v", "{files:?} {reboots}");
        }
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_file_with_an_earlier_fence_is_purged() {
    let ring = Ring::new(&[A]);
    let mut a = saved(&ring);
    a.adopt(&ring);
    a.redis.restart();
    a.store.check().unwrap();
    assert_eq!(a.get(&ring, "k"), "miss");
    // A later restart that loses nothing does not hide the loss.
    a.redis.run("SAVE");
    a.redis.restart();
    a.store.check().unwrap();
    assert_reset(&a.store.fence(), true, "last fence");
}

#[test]
#[ignore = "needs redis-server"]
fn a_restart_purges_slots_that_are_shared_or_moving_or_have_been_away() {
    let (alone, shared) = (Ring::new(&[A]), Ring::new(&[A, B]));
    for (before, after) in [
        (&shared, &shared),
        (&shared, &alone),
        (&alone, &alone.prepare(B)),
        (&alone, &alone.assign(&[B]).assign(&[A])),
    ] {
        let mut a = saved(before);
        a.redis.restart();
        a.adopt(after);
        assert_eq!(a.get(after, "k"), "miss");
        assert_reset(&a.store.fence(), true, "have moved or have other replicas");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_restart_after_a_backup_keeps_the_entries() {
    let (ring, backup) = (Ring::new(&[A]), Redis::start());
    let mut a = saved(&ring);
    backup.follow(&a.redis);
    drop(backup);
    wait_for("the backup's end", || {
        a.redis.info("rdb_bgsave_in_progress") == "0"
    });
    for _restart in 0..2 {
        a.store.check().unwrap();
        a.redis.run("SAVE");
        a.redis.restart();
        assert_ne!(a.redis.info("master_replid2"), "0".repeat(40));
        a.store.check().unwrap();
        a.server = a.redis.server();
        assert_eq!(a.get(&ring, "k"), "v");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_promoted_replica_is_purged_although_it_has_the_last_fence() {
    let (ring, standby) = (Ring::new(&[A]), Redis::start());
    let mut a = saved(&ring);
    standby.follow(&a.redis);
    standby.run("REPLICAOF NO ONE");
    a.redis.restart();
    a.redis.follow(&standby);
    a.redis.run("REPLICAOF NO ONE");
    a.store.check().unwrap();
    assert_eq!(a.get(&ring, "k"), "miss");
    assert_reset(&a.store.fence(), true, "a replica");
}

#[test]
#[ignore = "needs redis-server"]
fn a_loss_is_still_reported_after_the_agent_restarts() {
    let (mut a, ring) = (Node::start(A), Ring::new(&[A]));
    a.adopt(&ring);
    for (command, restarts, cause) in [
        ("FLUSHDB", false, "was emptied"),
        ("PING", true, "without its data"),
        ("SAVE", true, "--keep-on-restart"),
    ] {
        a.redis.run("SET k v");
        a.redis.run(command);
        if restarts {
            a.redis.restart();
        }
        a.store.check().unwrap();
        a.restart_agent();
        a.adopt(&ring);
        assert_reset(&a.store.fence(), true, cause);
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_replica_that_is_marked_down_reports_its_purge() {
    let ring = Ring::new(&[B, A]);
    let a = saved(&ring);
    a.adopt(&ring.with_availability(A, Down));
    assert_reset(&a.store.fence(), true, "while it was down");
}

#[test]
#[ignore = "needs redis-server"]
fn a_recovery_keeps_only_the_entries_of_the_generations_that_it_names() {
    let ring = Ring::new(&[A]);
    let recovered = ring.next(false, |snapshot| snapshot.generation = Generation(9));
    for (kept, expected) in [(Some(1), "v"), (Some(5), "miss"), (None, "miss")] {
        for restarts in [false, true] {
            let mut a = saved(&ring);
            if restarts {
                a.redis.restart();
            }
            let mut fence = a.store.fence();
            fence.adopt(&recovered.view(A), None);
            fence.kept_generation = kept.map(Generation);
            fence
                .check(&a.server, &a.server.inspect().unwrap())
                .unwrap();
            assert_eq!(a.get(&recovered, "k"), expected, "{kept:?} {restarts}");
            assert_eq!(a.get(&ring, "k"), "stale");
            if expected == "miss" {
                assert_reset(&fence, true, "was recovered");
            }
        }
    }
}
