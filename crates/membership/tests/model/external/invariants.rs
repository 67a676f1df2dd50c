//! What must hold after every entry, after every step of a mover, and once faults have stopped.

use annulus_membership::{
    Command, Effect, Entry, RingCommand, RingState,
    external::{ExternalCommand, MAX_HANDOVERS, Move, Task, TaskResult},
};
use annulus_ring::{FeatureLevel, MemberState, NodeId, Slot};
use annulus_test_support::external::SlotState;

use super::suite::World;
use crate::variants;

pub fn check_entry(world: &mut World, entry: &Entry, effect: &Effect) {
    let (Command::Ring { command, .. }, Some(before)) =
        (&entry.command, world.twin.rings.get(&world.ring))
    else {
        return;
    };
    let (after, snapshot) = (&world.state.rings[&world.ring], world.snapshot());
    match effect.published {
        Some(_) => {
            snapshot.check().unwrap();
            super::large_changes::check_published(after, &snapshot);
        }
        None => assert!(
            Some(snapshot) == world.twin.snapshot(&world.ring),
            "EPOCH-CHAIN: {command:?}"
        ),
    }
    check_moves(before, after);
    check_table(before, after, command);
    if world.state.feature_level >= FeatureLevel(7) {
        super::zones::check_opened(before, after, command);
        check_fence_continues(before, after, command);
    }
    let suite = &mut world.suite;
    suite.seen.insert(match command {
        RingCommand::External(command) => variants::name(command),
        RingCommand::Change { change, .. } => variants::name(change),
        other => variants::name(other),
    });
    for (id, old) in &before.external.moves {
        let new = after.external.moves.get(id);
        if let Some(new) = new.filter(|new| new.task != old.task) {
            suite.seen.insert(format!("{} to {}", old.task, new.task));
        }
        if let Some(claim) =
            new.and_then(|new| new.claim.as_ref().filter(|_| new.claim != old.claim))
        {
            let last = suite.claims.last().map(|(token, _)| *token);
            assert!(
                Some(claim.token) > last,
                "FENCING-TOKEN: {claim:?} follows {last:?}"
            );
            suite.claims.push((claim.token, new.unwrap().task));
        }
        match command {
            RingCommand::External(ExternalCommand::Claim { .. })
                if new.is_none_or(|new| new.slots != old.slots) =>
            {
                suite.seen.insert("a slot returns".to_owned());
            }
            RingCommand::External(ExternalCommand::Finish { result, .. })
                if !matches!(result, TaskResult::Done { .. }) =>
            {
                let edge = (old.task, new.map(|new| new.task));
                let goes_back = matches!(
                    edge,
                    (Task::Fence, Some(Task::Unfence)) | (Task::CatchUp, Some(Task::Copy))
                );
                assert!(
                    goes_back || edge.1 == Some(old.task),
                    "NO-TIMEOUT-SUCCESS: {result:?} led to {edge:?}"
                );
                if new != Some(old) {
                    suite
                        .seen
                        .insert(format!("{} {}", old.task, variants::name(result)));
                }
            }
            _ => {}
        }
    }
}

fn check_fence_continues(before: &RingState, after: &RingState, command: &RingCommand) {
    if !matches!(command, RingCommand::Maintain { .. }) {
        return;
    }
    for (id, old) in before.external.running() {
        if old.task == Task::Fence && old.claim.is_some() {
            let new = after.external.moves.get(id);
            assert_eq!(new, Some(old), "AVAILABLE: maintenance interrupted a fence");
        }
    }
}

fn holds(ring: &RingState, node: &NodeId, slot: Slot) -> bool {
    ring.members
        .get(node)
        .is_some_and(|member| ring.slots.list(slot).contains(&member.handle))
}

/// A lower limit stops no move, so only a count that has grown must be within it.
fn check_moves(before: &RingState, ring: &RingState) {
    let running: Vec<&Move> = ring
        .external
        .running()
        .map(|(_, slot_move)| slot_move)
        .collect();
    let fenced = running
        .iter()
        .filter(|slot_move| slot_move.fenced_since_ms.is_some());
    assert!(fenced.count() <= 1, "ONE-FENCE: {running:?}");
    let copies = |ring: &RingState| {
        let moves = ring.external.in_transition();
        moves
            .filter(|slot_move| slot_move.task == Task::Copy && slot_move.claim.is_some())
            .count()
    };
    let moves = |ring: &RingState| ring.external.in_transition().count();
    let limit = ring
        .transition
        .as_ref()
        .map_or(0, |_| moves(before).max(ring.external.max_running_moves()));
    assert!(
        copies(ring) <= copies(before).max(ring.external.concurrent_moves())
            && moves(ring) <= limit
            && ring.external.handovers().count() <= MAX_HANDOVERS,
        "ONE-TRANSITION: {running:?}"
    );
    for (at, slot_move) in running.iter().enumerate() {
        assert!(
            !running[..at]
                .iter()
                .any(|earlier| earlier.overlaps(&slot_move.slots)),
            "ONE-TRANSITION: {running:?}"
        );
    }
    for slot_move in ring.external.moves.values() {
        let mut named = slot_move.source.iter().chain(&slot_move.target);
        assert!(
            named.all(|node| ring.registered(node).is_some()),
            "NEVER-STUCK: no address for {slot_move:?}"
        );
        if let (Task::Delete, Some(node)) = (slot_move.task, &slot_move.source) {
            let fills = |other: &&Move| {
                other.is_started
                    && other.target == slot_move.source
                    && other.overlaps(&slot_move.slots)
            };
            let is_live = slot_move.slots.iter().any(|slot| holds(ring, node, *slot))
                || running.iter().any(fills);
            assert!(!is_live, "LAST-COPY: {slot_move:?} deletes a live copy");
        }
    }
}

fn check_table(before: &RingState, after: &RingState, command: &RingCommand) {
    let allowed: &[Slot] = match command {
        RingCommand::Found { .. } | RingCommand::Adopt(_) => return,
        RingCommand::External(ExternalCommand::SetOwner { slots, .. }) => slots,
        RingCommand::External(ExternalCommand::Redirect { id }) => &before.external.moves[id].slots,
        RingCommand::External(ExternalCommand::Finish {
            token,
            result: TaskResult::Done { .. },
        }) => {
            let claimed = before.external.claimed(|claim| claim.token == *token);
            let (_, slot_move) = claimed.expect("FENCING-TOKEN: a stale token finished a task");
            if slot_move.task == Task::Fence {
                &slot_move.slots
            } else {
                &[]
            }
        }
        _ => &[],
    };
    for slot in after.slots.slots() {
        let (old, new) = (before.slots.list(slot), after.slots.list(slot));
        if old == new {
            continue;
        }
        assert!(
            allowed.contains(&slot),
            "NO-TIMEOUT-SUCCESS: {command:?} switched slot {slot}"
        );
        assert!(
            new.len() >= old.len(),
            "PLACE-DISTINCT: slot {slot} lost a replica"
        );
        assert_eq!(
            after.reigns[slot.index()] == after.epoch,
            old[0] != new[0],
            "ONE-OWNER: the term of slot {slot}"
        );
        for gainer in new
            .iter()
            .filter(|handle| !old.contains(handle))
            .chain([&new[0]])
        {
            let node = &after.by_handle(*gainer).unwrap().node_id;
            assert!(
                !after.is_force_removed(node),
                "REMOVED-SILENT: {node} got slot {slot}"
            );
        }
    }
}

/// Covers every request that any client could send now.
pub fn check_store(world: &World) {
    let ring = world.ring();
    for (slot, acked) in (0..).zip(&world.acked) {
        let mut owners = world.nodes.serving(slot);
        let Some(owner) = owners.next() else {
            let stops = |slot_move: &Move| {
                (slot_move.fenced_since_ms.is_some() || slot_move.is_first_activation())
                    && slot_move.overlaps(&[Slot(slot)])
            };
            let is_known = ring.recovery.is_some() || ring.external.moves.values().any(stops);
            assert!(
                is_known,
                "ONE-FENCE: slot {slot} is stopped outside a fenced move"
            );
            continue;
        };
        assert_eq!(
            owners.next(),
            None,
            "ONE-OWNER: {owner} also serves slot {slot}"
        );
        let record = |node: &str| &world.nodes.nodes[node].slots[slot as usize];
        for replica in &record(owner).replicas {
            assert_eq!(
                record(replica).rows,
                *acked,
                "NO-LOST-WRITE: slot {slot} on {replica}"
            );
        }
    }
}

pub fn is_idle(ring: &RingState) -> bool {
    ring.external.moves.is_empty()
        && ring.transition.is_none()
        && ring.chain.is_none()
        && !ring.external.evens_owners
        && ring.retained.is_empty()
        && ring.changes.values().all(|record| record.phase.ended())
        && ring
            .members
            .values()
            .all(|member| member.state == MemberState::Active)
}

pub fn check_settled(world: &mut World) {
    let ring = world.ring();
    let open: Vec<_> = ring
        .changes
        .iter()
        .filter(|(_, record)| !record.phase.ended())
        .collect();
    assert!(
        is_idle(ring),
        "NEVER-STUCK: {:?}\n{open:?}\n{:?}\n{:?}",
        ring.external,
        ring.transition,
        ring.members
    );
    for node in world.survivors() {
        for (slot, record) in (0..).zip(&world.nodes.nodes[node.as_str()].slots) {
            let is_clean = match holds(ring, &node, Slot(slot)) {
                true => record.state == SlotState::Serving,
                false => record.state == SlotState::Absent && record.rows.is_empty(),
            };
            assert!(
                is_clean && record.changed.is_none(),
                "NEVER-STUCK: slot {slot} on {node} is left as {record:?}"
            );
        }
    }
    for slot in world.slots() {
        let (mapped, elected) = (&world.replicas(slot)[0], &world.nodes.replicas(slot)[0]);
        assert_eq!(mapped.as_str(), elected, "TRUE-OWNER: slot {slot}");
    }
    assert_eq!(world.unavailable(), [0; 0], "AVAILABLE");
    world.restart_twin();
}
