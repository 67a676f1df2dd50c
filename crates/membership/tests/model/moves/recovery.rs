//! Backups and restores. The invariants require the restored ring to keep every acknowledged write.

use annulus_membership::{
    Command, Entry, Outcome, RingCommand, RingState, State,
    recovery::{self, HeldView, NodeState, ViewId},
};
use annulus_ring::SessionId;

use super::any_name;
use crate::{
    node::Node,
    suite::World,
    verb::{Verb, Words, plain},
};

pub const VERBS: &[Verb] = &[
    Verb {
        name: "saves-backup",
        weight: 0,
        draw: plain,
        act: |world, _| world.backup = Some(world.state.clone()),
    },
    Verb {
        name: "restores-backup",
        weight: 0,
        draw: plain,
        act: restore,
    },
    Verb {
        name: "forgets",
        weight: 0,
        draw: any_name,
        act: |world, words| {
            if let Some(node) = words.node(0) {
                world.request(RingCommand::Forget { node });
            }
        },
    },
    Verb {
        name: "sets-times",
        weight: 0,
        draw: |_, rng| Some(format!("{} {}", rng.u64(..4_000), rng.u64(..8_000))),
        act: |world, words| {
            world.request(RingCommand::SetTimes {
                soak_ms: words.number(0),
                grace_ms: words.number(1),
            });
        },
    },
];

fn report(node: &Node) -> NodeState {
    let view_id = node.persisted.as_ref().map(|ring| ViewId {
        generation: ring.generation,
        epoch: ring.epoch,
        checksum: Some(ring.checksum),
    });
    NodeState {
        hello: node.hello(),
        view_id: view_id.unwrap_or_default(),
        published: None,
        last_batch: node.horizon,
        last_session: SessionId(0),
    }
}

fn view(world: &World, ring: &RingState) -> HeldView {
    let state = State {
        cluster_id: world.state.cluster_id,
        rings: [(world.ring.clone(), ring.clone())].into(),
        ..State::new()
    };
    HeldView {
        snapshot: state.snapshot(&world.ring).unwrap(),
        reigns: ring.reigns.clone(),
        last_changes: ring.last_changes.clone(),
        begun_empty: ring.begun_empty.clone(),
        manifest: ring.manifest(),
        services: ring.services(),
    }
}

/// Running nodes report, and the others are confirmed as absent.
fn restore(world: &mut World, _: Words<'_>) {
    let name = world.ring.clone();
    let Some(backup) = world
        .backup
        .as_ref()
        .filter(|state| state.rings.get(&name).is_some_and(|ring| ring.founded))
    else {
        return;
    };
    let mut state = backup.clone().restored(world.now_ms);
    let nodes: Vec<NodeState> = world
        .nodes
        .values()
        .filter(|node| node.runs)
        .map(report)
        .collect();
    let source = recovery::newest(&state, &name, &nodes).and_then(|node| {
        world.nodes[&node.hello.registration.node]
            .persisted
            .as_deref()
    });
    let truth = source.unwrap_or(&backup.rings[&name]);
    // A stopped node that is further ahead would be refused, which `tests/lifecycle` covers. A doubling
    // cannot be lost here, because the model converts all nodes when it commits.
    let is_ahead = world
        .nodes
        .values()
        .flat_map(|node| [Some(node), node.aside.as_deref()])
        .flatten()
        .any(|node| node.adopted > truth.epoch);
    let current = &world.state.rings[&name];
    // A node whose removal is lost may have discarded its directory. It is then an absent member, but the
    // checkers need every member's directory.
    let is_discarded = truth.members.values().any(|member| {
        world.nodes[&member.node_id]
            .life(member.incarnation)
            .is_none()
    });
    let is_cutover = current.cutover.map(|cutover| cutover.epoch) == Some(current.converted);
    if is_ahead || is_discarded || (current.converted > truth.epoch && !is_cutover) {
        return;
    }
    let view = source.map(|ring| view(world, ring));
    let assessment = recovery::assess(&state, &name, &nodes, view.as_ref()).unwrap();
    let absent = assessment.absent.clone();
    for command in assessment.adopt(&absent, world.now_ms).unwrap() {
        let command = Command::Ring {
            ring: name.clone(),
            command,
        };
        let outcome = state
            .apply(&Entry {
                wall_ms: world.now_ms,
                request_id: None,
                command,
            })
            .outcome;
        assert!(matches!(outcome, Outcome::Applied(_)), "{outcome:?}");
    }
    let adopted = &state.rings[&name];
    assert!(adopted.generation > current.generation);
    assert_eq!(preserved(adopted), preserved(truth));
    if !adopted.kept_generation.is_zero() {
        assert!(!truth.config.kind.is_durable() && truth.transition.is_none());
        for node in truth.members.keys().map(|node| &world.nodes[node]) {
            assert!(node.runs && report(node).view_id.checksum == Some(truth.checksum));
        }
    }
    let step = adopted
        .transition
        .as_ref()
        .map(|transition| transition.step);
    *world.coverage.restores.entry(step).or_default() += 1;
    world.coverage.restored(adopted);
    let reporting = world.nodes.values_mut().filter(|node| node.runs);
    reporting.for_each(|node| node.outage.forbid());
    world.replace_servers(state);
}

fn preserved(ring: &RingState) -> impl PartialEq + std::fmt::Debug {
    let open = ring
        .changes
        .iter()
        .filter(|(_, record)| !record.phase.ended());
    (
        (
            &ring.config,
            &ring.members,
            &ring.slots,
            &ring.reigns,
            &ring.last_changes,
        ),
        (
            &ring.pins,
            &ring.buckets,
            &ring.chain,
            &ring.conversion,
            &ring.begun_empty,
            &ring.repartition,
            ring.balance.settings,
            ring.cutover
                .map(|cutover| (cutover.session, cutover.stopped, cutover.epoch)),
        ),
        ring.transition.as_ref().map(|transition| {
            (
                transition.id,
                transition.step,
                &transition.target,
                &transition.afterwards,
            )
        }),
        open.map(|(id, record)| (id, &record.change, &record.phase))
            .collect::<Vec<_>>(),
        ring.members
            .keys()
            .map(|node| ring.retained_by(node))
            .collect::<Vec<_>>(),
    )
}
