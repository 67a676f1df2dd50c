//! Scripts for copies in pages and for damaged live replicas. Every invariant is checked after each entry.

use annulus_ring::{NodeId, Slot};

use super::{node::Staged, suite::World, verb};

const THREE_MEMBERS: &str = "
upgrades
ring bits=3 rf=3 soak=300 grace=300
agent n0 z1 100
agent n1 z2 100
agent n2 z3 100
agent n3 z1 100
found accept n0 n1 n2
goes
goes
goes
";

fn play(world: &mut World, script: &str) {
    for next in verb::parse(script).unwrap() {
        world.step(&next);
        assert_eq!(world.violation, None, "after {next}");
    }
}

fn write_some_keys(world: &mut World) {
    for key in 0..16 {
        play(world, &format!("client 0 writes k{key} hears"));
    }
}

/// Runs until n3 has such a staging replica, and returns its slot.
fn until_staged(world: &mut World, wanted: impl Fn(Slot, &Staged) -> bool) -> Slot {
    let joiner = NodeId::new("n3").unwrap();
    for _ in 0..100 {
        let mut staging = world.nodes[&joiner].staging.iter();
        if let Some(((_, slot), _)) = staging.find(|((_, slot), staged)| wanted(*slot, staged)) {
            return *slot;
        }
        play(world, "goes");
    }
    panic!("n3 has {:?}", world.nodes[&joiner].staging);
}

#[test]
fn a_join_finishes_although_a_failover_voids_the_cursor_of_its_copy() {
    let world = &mut World::new();
    play(world, THREE_MEMBERS);
    play(world, "pages\njoin n3");
    let slot = until_staged(world, |_, staged| staged.cursor.is_some());
    write_some_keys(world);
    let ring = world.ring_state().unwrap();
    let owner = ring.by_handle(ring.sets(slot).owner().unwrap()).unwrap();
    let owner = owner.node_id.clone();
    play(world, &format!("dies {owner}\nwaits"));
    until_staged(world, |of, staged| of == slot && staged.attempt > 1);
    write_some_keys(world);
    play(world, "rests");
    assert!(!world.nodes[&NodeId::new("n3").unwrap()].live.is_empty());
}

#[test]
fn a_damaged_node_hands_over_and_is_repaired_although_one_replica_missed_the_writes() {
    // In the second case the failover must wait, because only n2 can vouch for the writes.
    for meanwhile in ["", "waits\ngoes\ngoes\ngoes"] {
        let world = &mut World::new();
        play(world, THREE_MEMBERS);
        play(world, "dies n1");
        write_some_keys(world);
        assert!(!world.acknowledged.is_empty());
        play(world, "damages n0\ngoes");
        play(world, meanwhile);
        write_some_keys(world);
        play(world, "returns n1");
        play(world, &"goes\n".repeat(10));
        play(world, "rests\ngoes\ngoes");
        for node in world.nodes.values() {
            assert!(node.old.is_empty(), "{} has {:?}", node.id(), node.old);
            for (slot, held) in &node.live {
                let acknowledged = world.acknowledged.get(slot);
                assert!(Some(held) >= acknowledged, "{}, slot {slot}", node.id());
            }
        }
    }
}
