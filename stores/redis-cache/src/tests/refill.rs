//! What the fence of an emptied replica reports and serves, before and during its refill.

use annulus_proto::v1::{RefillTerms, ReplicaGaps};
use annulus_ring::{
    Availability::{Down, Up},
    Slot, SlotChange, Step, Transition, TransitionId,
};

use super::node::{A, B, Node, Ring};
use crate::{
    fence::{FENCE_KEY, Fence},
    request::{Rejected, Restored, Write},
};

/// Node A, on a ring that refills its replicas.
struct Replica {
    node: Node,
    fence: Fence,
}

impl Replica {
    fn bootstrap(ring: &Ring) -> Self {
        let node = Node::start(A);
        let fence = Fence::new(node.redis.dir.path());
        let mut replica = Self { node, fence };
        assert_eq!(replica.adopt(ring, 0), None);
        replica
    }

    /// Returns the ID of the unrecorded loss.
    fn adopt(&mut self, ring: &Ring, recorded_loss: u64) -> Option<u64> {
        let running = ring.lookup.snapshot().transition.is_some();
        self.fence.refill.terms = Some(RefillTerms {
            recorded_loss,
            running,
        });
        self.fence.adopt(&ring.view(A), None);
        self.check()
    }

    fn check(&mut self) -> Option<u64> {
        let server = &self.node.server;
        self.fence
            .check(server, &server.inspect().unwrap())
            .unwrap();
        let lost = self.fence.lost_slots();
        (!lost.slots.is_empty()).then_some(lost.id)
    }

    fn gaps(&mut self) -> ReplicaGaps {
        self.check();
        self.fence.lost_slots().gaps.unwrap()
    }

    fn restart_server(&mut self) -> u64 {
        self.node.redis.restart();
        self.node.server = self.node.redis.server();
        self.check().unwrap()
    }
}

/// The epoch that starts to refill A from B.
fn refill(ring: &Ring) -> Ring {
    ring.next(true, |snapshot| {
        let table = &mut snapshot.layout.slots;
        table.slots().for_each(|slot| table.set(slot, &[B]));
        let change = |slot| SlotChange {
            slot,
            to: [B, A][..].into(),
        };
        snapshot.transition = Some(Transition {
            id: TransitionId(snapshot.epoch.0),
            step: Step::Writing,
            target: table.slots().map(change).collect(),
            replication: None,
        });
    })
}

#[test]
#[ignore = "needs redis-server"]
fn an_emptied_owner_serves_nothing_until_the_leader_answers() {
    let ring = Ring::new(&[A, B]);
    let mut a = Replica::bootstrap(&ring);
    let loss = a.restart_server();
    assert_eq!(a.node.get(&ring, "k"), "unready");
    a.fence = Fence::new(a.node.redis.dir.path());
    assert!(a.fence.lost_slots().unchecked);
    assert_eq!(
        a.adopt(&ring, 0),
        Some(loss),
        "after a restart of the agent"
    );
    assert!(a.node.write(&ring, "k", "v", "first").is_err());

    let second = a.restart_server();
    assert_eq!(a.adopt(&ring, loss), Some(second));
    assert_eq!(a.node.get(&ring, "k"), "unready");
    assert_eq!(a.adopt(&ring, second), None);
    assert_eq!(a.node.get(&ring, "k"), "miss");
}

#[test]
#[ignore = "needs redis-server"]
fn a_lost_fence_and_missed_writes_are_losses_but_slots_owned_throughout_are_not() {
    for (replicas, is_lost) in [([A, B], false), ([B, A], true)] {
        let ring = Ring::new(&replicas);
        let mut a = Replica::bootstrap(&ring);
        let down = ring.with_availability(A, Down);
        let loss = a.adopt(&down, 0);
        assert_eq!(loss.is_some(), is_lost);
        let up = down.with_availability(A, Up);
        assert_eq!(a.adopt(&up, 0), loss);
        assert_eq!(a.adopt(&up, loss.unwrap_or(0)), None);
        a.node.redis.run("DEL annulus:fence");
        assert!(a.check().is_some());
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_refill_never_undoes_a_deletion_and_keeps_its_entries_when_it_starts_again() {
    let ring = Ring::new(&[A, B]);
    let (mut a, b) = (Replica::bootstrap(&ring), Node::start(B));
    b.adopt(&ring);
    for key in ["kept", "deleted"] {
        b.write(&ring, key, "v", "first").unwrap();
    }
    let dump = |key| b.dump(&ring, key).unwrap();
    let (loss, first) = (a.restart_server(), refill(&ring));
    assert_eq!(a.adopt(&first, loss), None);
    a.node.write(&first, "deleted", "", "1").unwrap();
    for (key, outcome) in [
        ("kept", Restored::Stored),
        ("deleted", Restored::Superseded),
    ] {
        assert_eq!(a.node.restore(&first, dump(key)).unwrap(), outcome);
    }

    let second = refill(&first);
    assert_eq!(a.adopt(&second, loss), None);
    assert!(a.node.restore(&first, dump("deleted")).is_err());
    let again = a.node.restore(&second, dump("kept")).unwrap();
    assert_eq!(again, Restored::Superseded);

    // Dumps from before this node's first tracked write may be on their way.
    let late = refill(&second).step(Step::Copying);
    a.adopt(&late, loss);
    assert_eq!(
        a.node.restore(&late, dump("deleted")).unwrap(),
        Restored::Closed
    );
}

#[test]
#[ignore = "needs redis-server"]
fn late_writes_are_ordered_by_key_and_any_that_is_dropped_is_reported() {
    for (seed, keys) in [(1, 1), (2, 20), (3, 60), (4, 300)] {
        let ring = Ring::new(&[B, A]);
        let (mut a, mut rng) = (Replica::bootstrap(&ring), fastrand::Rng::with_seed(seed));
        let slot = ring.lookup.slot(b"0");
        let names = (0..u32::MAX).map(|number| number.to_string());
        let names = names.filter(|key| ring.lookup.slot(key.as_bytes()) == slot);
        let names = Vec::from_iter(names.take(keys));
        let (mut writes, mut expected) = (Vec::new(), vec!["miss".to_owned(); keys]);
        for version in (2..=800).step_by(2) {
            let (at, version) = (rng.usize(..keys), version.to_string());
            let value = (rng.u8(..4) > 0).then(|| version.clone());
            expected[at] = value.as_deref().unwrap_or("miss").to_owned();
            writes.push((&names[at], value.unwrap_or_default(), version));
        }
        rng.shuffle(&mut writes);
        for (key, value, version) in writes {
            a.node.write(&ring, key, &value, &version).unwrap();
        }
        let has_dropped = a.gaps().dropped == [slot.0];
        assert_eq!(has_dropped, keys > 64);
        for (key, expected) in names.iter().zip(expected) {
            let found = a.node.get(&ring, key);
            assert!(
                found == expected || (has_dropped && found == "miss"),
                "{key}: {found}"
            );
        }
    }
}

#[test]
#[ignore = "needs redis-server"]
fn after_a_refill_a_dropped_write_is_reported_but_an_announcement_is_not() {
    let ring = Ring::new(&[B, A]);
    let mut a = Replica::bootstrap(&ring);
    let list = |a: &mut Replica, items: &str| {
        let set = redis::cmd("HSET").arg((FENCE_KEY, "dropped", items)).take();
        let server = &a.node.server;
        server
            .with("list", |connection| set.exec(connection))
            .unwrap();
        a.gaps().dropped
    };
    assert_eq!(list(&mut a, " +0 "), [0]);
    let running = refill(&ring);
    a.adopt(&running, 0);
    a.adopt(&running.assign(&[B, A]), 0);
    assert_eq!(list(&mut a, " +0  1 "), [1]);
}

#[test]
#[ignore = "needs redis-server"]
fn an_owner_holds_off_a_helper_that_is_ahead_so_that_no_replica_drops_its_write() {
    let ring = Ring::new(&[A, B]);
    let (mut a, next) = (Replica::bootstrap(&ring), ring.next(false, |_| {}));
    let write = Write::Set {
        value: b"v",
        ttl_ms: 0,
    };
    let early = a.node.send_once(&next, "k", write, "first");
    assert!(matches!(early, Err(Rejected::Unready)));
    a.adopt(&next, 0);
    let version = a
        .node
        .send_once(&next, "k", write, "first")
        .unwrap()
        .version;
    assert!(!version.starts_with('-'), "{version}");
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_of_an_earlier_epoch_supersedes_none_of_a_later_one() {
    let ring = Ring::new(&[B, A]);
    let mut a = Replica::bootstrap(&ring);
    a.node.write(&ring, "k", "old", "8").unwrap();
    let next = ring.next(false, |_| {});
    a.adopt(&next, 0);
    a.node.write(&next, "k", "new", "4").unwrap();
    assert_eq!(a.node.get(&next, "k"), "new");
}

#[test]
#[ignore = "needs redis-server"]
fn a_deletion_that_is_too_late_to_order_is_reported_if_it_removes_a_value() {
    let ring = Ring::new(&[B, A]);
    let (mut a, slot) = (Replica::bootstrap(&ring), ring.lookup.slot(b"k").0);
    a.node.write(&ring, "k", "", "9000000").unwrap();
    a.node.write(&ring, "k", "", "2").unwrap();
    assert!(a.gaps().dropped.is_empty());
    a.node.write(&ring, "k", "new", "9000002").unwrap();
    a.node.write(&ring, "k", "", "4").unwrap();
    assert_eq!(a.gaps().dropped, [slot]);
}

#[test]
#[ignore = "needs redis-server"]
fn a_gap_outlasts_its_agent_and_asks_for_one_refill() {
    let ring = Ring::new(&[B, A]);
    let (mut a, slot) = (Replica::bootstrap(&ring), ring.lookup.slot(b"k").0);
    let none = ReplicaGaps {
        memory_limit_bytes: u64::MAX,
        ..ReplicaGaps::default()
    };
    assert_eq!(a.gaps(), none);
    a.node.write(&ring, "k", "v", "-1").unwrap();
    assert!(a.gaps().wanted.is_empty());
    a.fence = Fence::new(a.node.redis.dir.path());
    a.adopt(&ring, 0);
    a.fence.request_refill();
    assert_eq!(a.gaps().wanted, [slot]);

    let running = refill(&ring);
    a.adopt(&running, 0);
    a.node.write(&running, "k", "v", "-2").unwrap();
    let others = (0..ring.view(A).slot_count() as u32).filter(|other| *other != slot);
    others.for_each(|other| a.fence.gaps.note_copied(Slot(other)));
    a.adopt(&running.assign(&[B, A]), 0);
    a.fence.request_refill();
    let expected = ReplicaGaps {
        skipped: vec![slot],
        dropped: vec![slot],
        ..none
    };
    assert_eq!(a.gaps(), expected);
}

#[test]
#[ignore = "needs redis-server"]
fn an_emptied_owner_whose_clock_was_set_back_leaves_no_stale_value() {
    let ring = Ring::new(&[A, B]);
    let mut owner = Replica::bootstrap(&ring);
    let write = |owner: &Replica, ring: &Ring| {
        let version = owner.node.write(ring, "k", "v", "first").unwrap();
        version.parse::<u64>().unwrap()
    };
    let before: Vec<_> = (0..20).map(|_| write(&owner, &ring)).collect();
    owner.restart_server();
    // Without a live peer, it serves before the leader has recorded its loss.
    let alone = ring.with_availability(B, Down);
    owner.adopt(&alone, 0);

    let ring = Ring::new(&[B, A]);
    let replica = Replica::bootstrap(&ring);
    for old in before {
        let after = write(&owner, &alone);
        let set_back = after - (after - old + 1_000) / 1_000 * 1_000 - 1_000;
        let send = |value, version: u64| {
            replica
                .node
                .write(&ring, "k", value, &version.to_string())
                .unwrap();
        };
        send("old", old);
        send("new", set_back);
        assert_eq!(replica.node.get(&ring, "k"), "miss");
    }
}
