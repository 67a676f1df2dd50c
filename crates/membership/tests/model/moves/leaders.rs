//! Moves of the current leader and of deposed leaders, including delayed proposals.

use annulus_membership::{
    Change, ChangeId, ChangeRecord, Command, Entry, Feature, ForcedRemoval, Outcome, Rejection,
    RequestDigest, RequestId, RingCommand, RingState, Spans, State, audit::Action, next_step,
    removal::AtRisk,
};
use annulus_ring::{Availability, Endpoint, MemberState, NodeId};

use super::clients::all_are_served;
use crate::{
    coverage::Failure,
    invariants::{balance, layout},
    node::Node,
    suite::{MAX_IN_FLIGHT, World},
    verb::{Verb, plain},
};

/// The most rounds that an undisturbed ring may need to become idle.
const MAX_ROUNDS_TO_IDLE: u32 = 3_000;
/// The number of rounds between the operator's checks of the status.
const OPERATOR_INTERVAL: u32 = 100;

pub const VERBS: &[Verb] = &[
    Verb {
        name: "leads",
        weight: 40,
        draw: plain,
        act: |world, _| {
            world.leader_acts();
        },
    },
    // A round without faults: every node acts and reports, then the leader acts.
    Verb {
        name: "goes",
        weight: 360,
        draw: plain,
        act: |world, _| {
            world.all_nodes_act();
            world.leader_acts();
        },
    },
    // The leader proposes, and the entry is committed later, or never.
    Verb {
        name: "proposes",
        weight: 20,
        draw: |world, _| (world.parked.len() < MAX_IN_FLIGHT).then(String::new),
        act: |world, _| {
            let command = world.next_step();
            world.parked.extend(command);
        },
    },
    Verb {
        name: "commits",
        weight: 30,
        draw: |world, rng| {
            let count = world.parked.len();
            (count > 0).then(|| rng.usize(..count).to_string())
        },
        act: |world, words| {
            let Some(at) = words.number(0).filter(|_| !world.parked.is_empty()) else {
                return;
            };
            let at = at as usize % world.parked.len();
            let command = world.parked.remove(at);
            world.failure(Failure::LateCommand);
            let _ = world.propose(command);
        },
    },
    Verb {
        name: "deposes",
        weight: 6,
        draw: |_, rng| Some(["linked", "linked", "linked", "alone"][rng.usize(..4)].to_owned()),
        act: |world, words| {
            world.failure(Failure::LeaderChanges);
            world.new_leader(words.get(0) == Some("linked"));
        },
    },
    // A deposed leader proposes a command from its stale reports, and the entry is committed.
    Verb {
        name: "deposed",
        weight: 10,
        draw: |world, _| world.deposed.as_ref().map(|_| String::new()),
        act: |world, _| {
            if let Some(command) = world.deposed_proposal() {
                world.failure(Failure::DeposedSpeaks);
                let _ = world.propose(command);
            }
        },
    },
    // `clock MS`: advances the wall clock.
    Verb {
        name: "clock",
        weight: 8,
        draw: |_, rng| Some([300, 1_000, 2_500, 6_000][rng.usize(..4)].to_string()),
        act: |world, words| world.now_ms += words.number(0).unwrap_or_default(),
    },
    // `tick MS`: advances ring time.
    Verb {
        name: "tick",
        weight: 170,
        draw: |_, rng| Some(rng.u64(1..600).to_string()),
        act: |world, words| {
            world.tick(words.number(0).unwrap_or_default());
        },
    },
    // `again REQUEST`: repeats a request, as if its response was lost.
    Verb {
        name: "again",
        weight: 10,
        draw: |world, rng| {
            let count = world.answered_requests.len();
            (count > 0).then(|| rng.usize(..count).to_string())
        },
        act: |world, words| {
            let Some(at) = words
                .number(0)
                .filter(|_| !world.answered_requests.is_empty())
            else {
                return;
            };
            let original =
                world.answered_requests[at as usize % world.answered_requests.len()].clone();
            let again: Outcome = world.apply(Some(original.id), original.command.clone());
            if again != original.outcome {
                let what = format!("{again:?} instead of {:?}", original.outcome);
                world.fail("EXACTLY-ONCE", what);
            }
            if let Err(what) = reuse_an_id(world.state.clone(), original.command) {
                world.fail("EXACTLY-ONCE", what);
            }
        },
    },
    Verb {
        name: "restarts",
        weight: 2,
        draw: plain,
        act: |world, _| world.restart_twin(),
    },
    // Ends all faults. The ring must then become idle.
    Verb {
        name: "rests",
        weight: 0,
        draw: plain,
        act: |world, _| rests(world),
    },
];

fn rests(world: &mut World) {
    if !world.ring_state().is_some_and(|ring| ring.founded) {
        return;
    }
    end_faults(world);
    for round in 1..=MAX_ROUNDS_TO_IDLE {
        if world.violation.is_some() {
            return;
        }
        if round % OPERATOR_INTERVAL == 0 {
            follows_status_advice(world);
        }
        if at_rest(world) {
            world.compare_twins();
            // Two rounds, because replicas that act before a new owner starts its term catch up only in
            // the next.
            world.all_nodes_act();
            world.all_nodes_act();
            if !world.is_cache() {
                all_are_served(world);
            }
            if let Some(Err(what)) = world.ring_state().map(layout::at_rest) {
                world.fail("LAYOUT", what);
            }
            if let Some(Err(what)) = world.ring_state().map(balance::at_rest) {
                world.fail("BALANCE", what);
            }
            return;
        }
        let acted = world.leader_acts().is_some();
        retries_handshakes(world);
        settles_vouches(world);
        world.all_nodes_act();
        // Advance the clock faster while the leader is only waiting for a timer.
        world.now_ms += if acted { 100 } else { 500 };
    }
    let ring = world.ring_state().expect("it is founded");
    let waits = annulus_membership::waiting_for(&world.state, ring, &world.reports, world.now_ms);
    let (running, batch, kept) = (&ring.transition, &ring.batches, &ring.retained);
    let mut open: Vec<_> = ring.changes.values().collect();
    open.retain(|record| !record.phase.ended());
    let members: Vec<_> = ring.members.values().collect();
    let lists: Vec<_> = ring
        .slots
        .slots()
        .map(|slot| ring.slots.list(slot))
        .collect();
    let next_step = next_step(
        &world.state,
        &world.ring,
        &mut world.reports.clone(),
        world.now_ms + look_ahead_ms(ring),
    );
    let what = format!(
        "waiting for {waits:?}; changes {open:?}; transition {running:?}; wave {batch:?}; kept \
         {kept:?}; due {next_step:?}; members {members:?}; lists {lists:?}"
    );
    world.fail("NEVER-STUCK", what);
}

/// The operator follows the advice in the status, and aborts a removal that cannot proceed.
fn follows_status_advice(world: &mut World) {
    let Some(ring) = world.ring_state() else {
        return;
    };
    let waits = annulus_membership::waiting_for(&world.state, ring, &world.reports, world.now_ms);
    let response = |node: &NodeId| {
        let names =
            |wait: &String| wait.starts_with(&format!("{node} was declared dead, but too few"));
        waits.iter().any(names)
    };
    let open_removal_id = |(id, record): (&ChangeId, &ChangeRecord)| {
        let (dead, _) = record.change.forced_removal()?;
        (!record.phase.ended() && response(dead)).then_some(*id)
    };
    let mut changes: Vec<ChangeId> = ring.changes.iter().filter_map(open_removal_id).collect();
    // A switch to a single replica that has died is rolled back.
    changes.extend(waits.iter().find_map(|wait| {
        let (_, id) = wait.split_once("roll back with `annulus change abort RING ")?;
        id.split('`').next()?.parse().ok().map(ChangeId)
    }));
    if waits
        .iter()
        .any(|wait| wait.contains("node accept-old-data"))
    {
        let ring = ring.clone();
        let nodes = world.nodes.values_mut();
        for slot in nodes.flat_map(|node| node.accept_old_data(&ring)) {
            world.suite.acknowledged.remove(&slot);
        }
    }
    for change in changes {
        world.request(RingCommand::Abort { change });
    }
    removes_lost_nodes(world);
}

/// Whether a draining or drained member has stopped. An operator would not restart it just to let it
/// leave.
fn is_lost(world: &World, id: &NodeId) -> bool {
    let member = world.ring_state().and_then(|ring| ring.members.get(id));
    let leaves = member.is_some_and(|member| member.state == MemberState::Draining);
    leaves && world.nodes.get(id).is_some_and(|node| !node.runs)
}

/// Removes the stopped nodes by force. A node whose drain was aborted is restarted instead.
fn removes_lost_nodes(world: &mut World) {
    let away = |(id, node): (&NodeId, &Node)| (!node.runs).then(|| id.clone());
    let away: Vec<NodeId> = world.nodes.iter().filter_map(away).collect();
    for node in away {
        let Some(ring) = world.ring_state() else {
            return;
        };
        if ring.is_force_removed(&node) {
            continue;
        }
        if !is_lost(world, &node) {
            comes_back(world, &node);
            continue;
        }
        let doubt = AtRisk::about(ring, &ring.members[&node]);
        let removal = ForcedRemoval {
            lost: Spans::of(doubt.too_few),
            empty: Spans::of(doubt.nobody),
            stopped: Some("its machine is gone".to_owned()),
            accepts_zone_loss: false,
        };
        let running = ring.transition.as_ref().filter(|_| ring.seals_at_switch());
        let running = running.and_then(|transition| transition.changes.first().copied());
        let outcome = world.request(RingCommand::Change {
            change: Change::Remove { node, removal },
            expected_layout_epoch: None,
        });
        // With rf 1, all members can be leaving at once. One of them must then stay.
        if let (Outcome::Rejected(Rejection::NobodyToBegin { .. }), Some(change)) =
            (outcome, running)
        {
            world.request(RingCommand::Abort { change });
        }
    }
}

/// Rejected agents retry their handshake, because their forced removal may have been aborted.
fn retries_handshakes(world: &mut World) {
    let alone = |(id, node): (&NodeId, &Node)| (node.runs && !node.linked).then(|| id.clone());
    let alone: Vec<NodeId> = world.nodes.iter().filter_map(alone).collect();
    for id in alone {
        world.link(&id);
    }
}

/// Nodes ask the peers that they have vouched for. The operator confirms that the silent ones are stopped.
fn settles_vouches(world: &mut World) {
    let pairs = world.nodes.iter().flat_map(|(id, node)| {
        let peers = node.outage.vouches.keys();
        peers.map(|peer| (id.clone(), peer.clone()))
    });
    for (id, peer) in pairs.collect::<Vec<_>>() {
        if world.nodes.get(&peer).is_some_and(|peer| peer.runs) {
            world.asks_peer(&id, &peer);
        } else if let Some(node) = world.nodes.get_mut(&id) {
            node.outage.vouches.remove(&peer);
        }
    }
}

/// Restarts the node with the directory of its current registration.
fn comes_back(world: &mut World, id: &NodeId) {
    let registered = world.ring_state().and_then(|ring| ring.registered(id));
    let living = registered.map(|living| (living.birth, living.incarnation));
    let facts = registered.map(|living| (living.zone.clone(), living.weight));
    let (number, node) = (world.fresh_id(), world.nodes.get_mut(id));
    let Some(node) = node else { return };
    node.runs = true;
    if node.aside.as_ref().is_some_and(|aside| aside.is(living)) {
        node.restore();
    }
    // The operator also updates the zone and weight in the agent's configuration.
    if let Some((zone, weight)) = facts {
        node.registration.zone = zone;
        node.registration.weight = weight;
    }
    // Use a unique address, in case the node was started with another node's.
    node.registration.endpoint = Endpoint::new(format!("{id}-{number}:1")).unwrap();
}

/// Restarts every node except those that died while leaving, and lifts any pause or deletion hold.
fn end_faults(world: &mut World) {
    use RingCommand::{Hold, Pause};
    let ids: Vec<_> = world.nodes.keys().cloned().collect();
    for id in &ids {
        if !is_lost(world, id) {
            comes_back(world, id);
        }
    }
    world.traffic.fault = None;
    world.new_leader(true);
    let ring = world.ring_state();
    let (paused, held) = ring.map_or((false, false), |ring| {
        (ring.paused.is_some(), ring.held.is_some())
    });
    if paused {
        world.request(Pause { reason: None });
    }
    if held {
        world.request(Hold { reason: None });
    }
}

/// How far to look ahead: past the retry delay, but not so far that a 500 ms old heartbeat times out.
fn look_ahead_ms(ring: &RingState) -> u64 {
    (ring.config.liveness.down_ms - 600).min(4_000)
}

fn at_rest(world: &World) -> bool {
    let Some(ring) = world.ring_state() else {
        return true;
    };
    let mut reports = world.reports.clone();
    ring.transition.is_none()
        && ring.chain.is_none()
        && ring.batches.is_empty()
        && ring.conversion.is_none()
        && ring.repartition.is_none()
        && ring.retained.is_empty()
        && ring.changes.values().all(|record| record.phase.ended())
        && ring
            .members
            .values()
            .all(|member| member.availability == Availability::Up)
        && !ring.members.keys().any(|id| reports.is_damped(id))
        && !ring.members.keys().any(|id| ring.registered(id).is_some_and(|registration| registration.rebuilding))
        // A rollback can end before the leader notices that the restored owner is dead.
        && !ring.members.keys().any(|id| world.nodes.get(id).is_some_and(|node| !node.runs))
        && next_step(
            &world.state,
            &world.ring,
            &mut reports,
            world.now_ms + look_ahead_ms(ring),
        )
        .is_none()
}

/// Sends `command` under an ID that another request has used. It must be refused, and change nothing.
fn reuse_an_id(mut state: State, command: Command) -> Result<(), String> {
    if !Feature::RequestDigests.is_in(state.feature_level) {
        return Ok(());
    }
    let wall_ms = state.wall_ms;
    let entry = |digest, command: Command| Entry {
        wall_ms,
        request_id: Some(RequestId(u128::MAX)),
        command: command.audited(Action {
            request_digest: Some(RequestDigest(digest)),
            ..Action::default()
        }),
    };
    state.apply(&entry(1, Command::Checkpoint));
    let before = state.clone();
    match state.apply(&entry(2, command)).outcome {
        Outcome::Rejected(Rejection::RequestIdReused) if state == before => Ok(()),
        outcome => Err(format!("a reused ID got {outcome:?}")),
    }
}
