//! Scenarios in which a wrong decision by the leader or by `decide` would lose acknowledged writes, and
//! one test for each rule about evidence. The agent's tests cover the node side.
//!
//! Nodes a, b and c hold every slot, and g replaces c. A slot's joint position is its owner's last
//! position when the owner acknowledges the joint step.

use annulus_membership::{
    BatchFault, Change, Evidence, EvidenceFault, ForcedRemoval, HandOver, NodeEvidence, Rejection,
    RingCommand, SlotReport, next_step, waiting_for,
};
use annulus_ring::{Availability, NodeId, Position, Replication, SessionId, Slot, Step};

use super::{Script, id};

fn founded(w: u8, r: u8) -> Script {
    let mut world = Script::new(1, Replication { rf: 3, w, r });
    for (node, zone) in [("a", "z1"), ("b", "z2"), ("c", "z3"), ("g", "z3")] {
        world.agent(node, zone);
    }
    world.found(&["a", "b", "c"]);
    acts(&mut world, &["a", "b", "c", "g"]);
    world
}

/// A world in which the replacement has just entered `step`, before any node has acted on it.
fn replacing(step: Step) -> Script {
    let mut world = founded(2, 2);
    replace(&mut world);
    world.run_until(step.as_str(), |world| world.step() == Some(step));
    world
}

fn replace(world: &mut Script) {
    let (node, by, removal) = (id("c"), id("g"), None);
    world
        .change(Change::Replace {
            node,
            by,
            removal,
            accept: false,
        })
        .unwrap();
}

fn acts(world: &mut Script, nodes: &[&str]) {
    nodes.iter().for_each(|node| world.node_acts(&id(node)));
}

/// The node acts and reports, with `change` applied to each slot's report.
fn reports_altered(world: &mut Script, node: &str, change: impl Fn(&mut SlotReport)) {
    let mut letter = world.world.node_acts(&id(node)).unwrap();
    letter.report.slots.iter_mut().for_each(change);
    world.deliver(letter);
}

/// Runs the world for `seconds`, during which the nodes in `silent` send no heartbeats.
fn pass(world: &mut Script, seconds: u64, silent: &[&str]) {
    for _ in 0..seconds {
        world.now_ms += 1_000;
        let all: Vec<NodeId> = world.nodes.keys().cloned().collect();
        let speaking = all.iter().filter(|node| !silent.contains(&node.as_str()));
        speaking.for_each(|node| world.node_acts(node));
        world.leader_acts();
    }
}

/// The command that the leader would propose now.
fn proposal(world: &Script) -> Option<RingCommand> {
    let mut reports = world.reports.clone();
    next_step(&world.state, &world.ring, &mut reports, world.now_ms)
}

fn availability(world: &mut Script, node: &str, availability: Availability) {
    let incarnation = world.ring_state().members[&id(node)].incarnation;
    let node = id(node);
    let command = RingCommand::Availability {
        node,
        incarnation,
        availability,
        others: Vec::new(),
    };
    world.ring_command(command).unwrap();
}

fn owned_by(world: &Script, node: &str) -> Vec<Slot> {
    let ring = world.ring_state();
    let owner = ring.members[&id(node)].handle;
    let owns = |slot: &Slot| ring.sets(*slot).owner() == Some(owner);
    ring.slots.slots().filter(owns).collect()
}

fn intend(
    world: &mut Script,
    owner: &str,
    successor: &str,
    slots: &[Slot],
) -> Result<(), Rejection> {
    world.ring_command(RingCommand::HandOver(HandOver::Intend {
        owner: id(owner),
        successor: id(successor),
        slots: slots.to_vec(),
    }))
}

/// Evidence that a member has sealed the owner's term, as of the current epoch.
fn seal(world: &Script, node: &str) -> NodeEvidence {
    let ring = world.ring_state();
    NodeEvidence {
        node: id(node),
        incarnation: ring.members[&id(node)].incarnation,
        session: SessionId(0),
        acked_epoch: ring.epoch,

        hit_permille: None,
    }
}

/// Proposes the end of the last failover with this evidence, once its nodes have really sealed.
fn succeed(world: &mut Script, fenced: Vec<NodeEvidence>, read: &[&str]) -> Result<(), Rejection> {
    for replica in &fenced {
        // Their reports are dropped, so that only the test ends the batch.
        world.world.node_acts(&replica.node);
    }
    let batch = world.ring_state().last_batch;
    let read = read.iter().map(|node| id(node)).collect();
    world.ring_command(RingCommand::HandOver(HandOver::Succeed {
        batch,
        fenced,
        read,
    }))
}

/// Runs a complete failover: marks the owner down, starts the failover, and installs the successor.
fn fail_over(world: &mut Script, owner: &str, successor: &str, other: &str, slots: &[Slot]) {
    availability(world, owner, Availability::Down);
    intend(world, owner, successor, slots).unwrap();
    let fenced = vec![seal(world, successor), seal(world, other)];
    succeed(world, fenced, &[other]).unwrap();
    availability(world, owner, Availability::Up);
}

fn fault(refused: Result<(), Rejection>) -> BatchFault {
    match refused {
        Err(Rejection::BadWave { reason, .. }) => reason,
        other => panic!("expected a refused wave, got {other:?}"),
    }
}

const SHORT: BatchFault = BatchFault::Quorum {
    found: 1,
    needed: 2,
};

/// The owner's position at the joint step and other evidence from an earlier ownership term are invalid,
/// even if the same node owns the slot again.
#[test]
fn a_failover_invalidates_transition_evidence_from_the_previous_term() {
    let mut world = replacing(Step::Joint);
    acts(&mut world, &["a", "b", "c", "g"]);
    let switch = proposal(&world).expect("everything for the switch was said");
    assert!(matches!(switch, RingCommand::Advance { .. }));
    let slots = owned_by(&world, "a");
    fail_over(&mut world, "a", "b", "c", &slots);
    // The new owner has not reported its joint position, and g has not caught up with the new term.
    assert_eq!(proposal(&world), None);
    assert!(world.ring_command(switch.clone()).is_err());
    fail_over(&mut world, "b", "a", "c", &slots);
    assert_eq!(proposal(&world), None);
    let refused = world.ring_command(switch).unwrap_err();
    let Rejection::Evidence { reason } = refused else {
        panic!("{refused:?}")
    };
    assert!(matches!(reason, EvidenceFault::Epoch { .. }), "{reason:?}");
    acts(&mut world, &["a", "b", "c", "g"]);
    world.leader_acts();
    assert_eq!(world.step(), Some(Step::Switched));
}

/// Nodes b and c sealed the term of a. That does not stop writes in the term of b.
#[test]
fn seals_of_one_ownership_term_do_not_count_in_the_next() {
    let mut world = replacing(Step::Joint);
    let slots = owned_by(&world, "a");
    availability(&mut world, "a", Availability::Down);
    intend(&mut world, "a", "b", &slots).unwrap();
    let (own, other) = (seal(&world, "b"), seal(&world, "c"));
    succeed(&mut world, vec![own, other.clone()], &["c"]).unwrap();
    availability(&mut world, "a", Availability::Up);
    availability(&mut world, "b", Availability::Down);
    intend(&mut world, "b", "a", &slots).unwrap();
    let own = seal(&world, "a");
    let refused = succeed(&mut world, vec![own.clone(), other], &["c"]);
    assert_eq!(fault(refused), SHORT);
    let resealed = seal(&world, "c");
    succeed(&mut world, vec![own, resealed], &["c"]).unwrap();
}

/// A moving slot's owner must be in both replica sets, so that the switch and a rollback stay possible.
#[test]
fn a_moving_slot_fails_over_only_to_a_node_in_both_replica_sets() {
    for step in [Step::Writing, Step::Joint, Step::Switched] {
        let mut world = replacing(step);
        let slots = owned_by(&world, "a");
        availability(&mut world, "a", Availability::Down);
        let gainer = fault(intend(&mut world, "a", "g", &slots));
        assert_eq!(gainer, BatchFault::NotMember, "{step}");
        let loser = fault(intend(&mut world, "a", "c", &slots));
        assert_eq!(loser, BatchFault::NotInTarget, "{step}");
        intend(&mut world, "a", "b", &slots).unwrap();
    }
    // The same holds during a rollback: the successor must be in the old replica set.
    let mut world = replacing(Step::Switched);
    let change = *world.ring_state().changes.keys().next().unwrap();
    world.ring_command(RingCommand::Abort { change }).unwrap();
    let slots = owned_by(&world, "a");
    availability(&mut world, "a", Availability::Down);
    let gainer = fault(intend(&mut world, "a", "g", &slots));
    assert_eq!(gainer, BatchFault::NotMember);
}

/// From the joint step on, an outgoing owner could acknowledge writes that the switch would leave behind.
#[test]
fn concurrent_failovers_may_choose_an_outgoing_replica_only_before_the_joint_step() {
    for step in [Step::Writing, Step::Verified, Step::Joint, Step::Switched] {
        let mut world = replacing(step);
        availability(&mut world, "a", Availability::Down);
        let intent = HandOver::Intend {
            owner: id("a"),
            successor: id("c"),
            slots: owned_by(&world, "a"),
        };
        let answer = world.ring_command(RingCommand::HandOvers(vec![intent]));
        assert_eq!(answer.is_ok(), step < Step::Joint, "{step}: {answer:?}");
    }
}

/// Until the transition ends, every write is on two old replicas. After that, it is on two new ones.
#[test]
fn a_failover_counts_seals_only_from_the_replica_set_that_acknowledges_writes() {
    let mut world = replacing(Step::Switched);
    let slots = owned_by(&world, "a");
    availability(&mut world, "a", Availability::Down);
    intend(&mut world, "a", "b", &slots).unwrap();
    let of_n = vec![seal(&world, "b"), seal(&world, "g")];
    assert_eq!(fault(succeed(&mut world, of_n, &["g"])), SHORT);
    let of_o = vec![seal(&world, "b"), seal(&world, "c")];
    succeed(&mut world, of_o, &["c"]).unwrap();

    let mut world = replacing(Step::Switched);
    world.run_until("the end", |world| world.step().is_none());
    let slots = owned_by(&world, "a");
    availability(&mut world, "a", Availability::Down);
    intend(&mut world, "a", "b", &slots).unwrap();
    // Node c is still a member, but it has only a retained replica, so its seal does not count.
    let of_o = vec![seal(&world, "b"), seal(&world, "c")];
    assert_eq!(fault(succeed(&mut world, of_o, &["c"])), SHORT);
    let of_n = vec![seal(&world, "b"), seal(&world, "g")];
    succeed(&mut world, of_n, &["g"]).unwrap();
}

/// Node c is unresponsive, and might keep serving reads as an old replica indefinitely.
#[test]
fn a_transition_waits_for_an_unresponsive_outgoing_replica_before_it_ends() {
    let mut world = replacing(Step::Switched);
    pass(&mut world, 60, &["c"]);
    assert_eq!(world.step(), Some(Step::Switched));
    let ring = world.ring_state();
    assert_eq!(ring.members[&id("c")].availability, Availability::Down);
    let waits = waiting_for(&world.state, ring, &world.reports, world.now_ms);
    assert!(
        waits.iter().any(|wait| wait.contains("waiting for c")),
        "{waits:?}"
    );
    // `decide` also rejects a leader that proposes the end without c.
    let transition = ring.transition.as_ref().unwrap();
    let living = ["a", "b", "g"].map(|node| NodeEvidence {
        session: transition.session(),
        ..seal(&world, node)
    });
    let advance = RingCommand::Advance {
        transition: transition.id,
        from_step: Step::Switched,
        evidence: Evidence {
            nodes: living.to_vec(),
            copies: Vec::new(),
        },
    };
    let reason = EvidenceFault::Nodes;
    let refused = world.ring_command(advance);
    assert_eq!(refused, Err(Rejection::Evidence { reason }));
    pass(&mut world, 2, &[]);
    assert_eq!(world.step(), None);
}

/// Node c has just returned when node a fails. The failover needs c, so the leader marks c as up without
/// the usual hold-down delay.
#[test]
fn a_node_that_just_returned_takes_part_in_a_failover() {
    let mut world = founded(2, 2);
    pass(&mut world, 12, &["c"]);
    assert!(!owned_by(&world, "a").is_empty());
    pass(&mut world, 15, &["a"]);
    let ring = world.ring_state();
    assert_eq!(ring.members[&id("c")].availability, Availability::Up);
    assert_eq!(owned_by(&world, "a"), []);
}

/// Node g copies from a, which is unresponsive. Naming only g would mislead the operator.
#[test]
fn the_status_names_an_unresponsive_source_that_blocks_an_incoming_replica() {
    let mut world = replacing(Step::Copying);
    // Its stream stays open, as that of a frozen process does.
    world.nodes.get_mut(&id("a")).unwrap().runs = false;
    pass(&mut world, 7, &["a"]);
    assert_eq!(world.step(), Some(Step::Copying));
    let ring = world.ring_state();
    let waits = waiting_for(&world.state, ring, &world.reports, world.now_ms);
    let named = |wait: &String| wait.contains("source a, last heartbeat");
    assert!(waits.iter().any(named), "{waits:?}");
}

/// Node g is healthy and has copied its slots, but constant writes keep it from comparing digests.
#[test]
fn the_status_shows_the_lag_of_an_incoming_replica_until_it_catches_up() {
    let mut world = replacing(Step::CatchingUp);
    // A new stream makes the leader forget the digests that g has already sent.
    let (g, now_ms) = (&world.nodes[&id("g")], world.now_ms);
    let (incarnation, adopted) = (g.incarnation, g.adopted);
    world
        .reports
        .hello(id("g"), incarnation, false, adopted, now_ms);
    for _ in 0..3 {
        acts(&mut world, &["a", "b", "c"]);
        reports_altered(&mut world, "g", |slot| {
            slot.digest = None;
            slot.lag = Some(40 + u64::from(slot.slot.0));
        });
        assert_eq!(world.leader_acts(), None, "neither forth nor back");
        let ring = world.ring_state();
        let waits = waiting_for(&world.state, ring, &world.reports, world.now_ms);
        let named = |wait: &String| {
            wait.contains("for g to verify") && wait.contains("slot 1 lags new writes by 41")
        };
        assert!(waits.iter().any(named), "{waits:?}");
    }
    acts(&mut world, &["a", "g"]);
    let ring = world.ring_state();
    let waits = waiting_for(&world.state, ring, &world.reports, world.now_ms);
    assert_eq!(waits, Vec::<String>::new());
    world.run_until("the end", |world| world.step().is_none());
}

/// With r = 1, a client reads from one replica, which may be the one presumed dead. No other replica's
/// seal can prevent that read.
#[test]
fn a_forced_removal_requires_that_the_dead_node_cannot_serve_reads_alone() {
    let asked = |w, r, stopped: Option<&str>| {
        let mut world = founded(w, r);
        pass(&mut world, 12, &["c"]);
        let removal = Some(ForcedRemoval {
            stopped: stopped.map(str::to_owned),
            ..ForcedRemoval::default()
        });
        let (node, by) = (id("c"), id("g"));
        let asked = world.change(Change::Replace {
            node,
            by,
            removal,
            accept: false,
        });
        (world, asked)
    };
    let ends = |w, r, stopped| {
        let (mut world, asked) = asked(w, r, stopped);
        asked.unwrap();
        pass(&mut world, 60, &["c"]);
        world.step().is_none()
    };
    assert!(ends(2, 2, None), "a and b refuse: no two are left to read");
    let (_, refused) = asked(3, 1, None);
    let unsaid = matches!(refused, Err(Rejection::NotStopped { .. }));
    assert!(unsaid, "c alone is enough for a read: {refused:?}");
    assert!(ends(3, 1, Some("power is off")), "the operator's word");
}

#[test]
fn copying_starts_only_after_every_owner_sends_writes_to_the_incoming_replicas() {
    let mut world = replacing(Step::Writing);
    acts(&mut world, &["c", "g", "a"]);
    assert_eq!(world.leader_acts(), None, "b owns too");
    acts(&mut world, &["b"]);
    world.leader_acts();
    assert_eq!(world.step(), Some(Step::Copying));
}

#[test]
fn a_replica_with_a_different_digest_is_not_verified() {
    let mut world = replacing(Step::CatchingUp);
    acts(&mut world, &["a", "b", "c"]);
    reports_altered(&mut world, "g", |slot| {
        slot.digest = slot
            .digest
            .map(|(cut, _, records)| (cut, [99; 32], records));
    });
    assert_eq!(world.leader_acts(), None);
    acts(&mut world, &["g"]);
    world.leader_acts();
    assert_eq!(world.step(), Some(Step::Verified));
}

/// Digests at different cuts cover different writes, so they could match despite a lost record.
#[test]
fn digests_at_different_cuts_do_not_verify_a_replica() {
    let mut world = replacing(Step::CatchingUp);
    acts(&mut world, &["a", "b", "c"]);
    reports_altered(&mut world, "g", |slot| {
        let later = |at: Position| Position::new(at.reign, at.seq + 7);
        slot.digest = slot
            .digest
            .map(|(cut, digest, records)| (later(cut), digest, records));
        slot.watermark = slot.watermark.map(later);
    });
    assert_eq!(world.leader_acts(), None);
    acts(&mut world, &["g"]);
    world.leader_acts();
    assert_eq!(world.step(), Some(Step::Verified));
}

/// At an old cut, a replica that lost a later record still looks complete.
#[test]
fn a_digest_older_than_the_copy_does_not_verify_it() {
    let mut world = replacing(Step::CatchingUp);
    acts(&mut world, &["a", "b", "c"]);
    reports_altered(&mut world, "g", |slot| {
        let later = |at: Position| Position::new(at.reign, at.seq + 7);
        slot.copied = slot.copied.map(later);
        slot.watermark = slot.copied;
    });
    assert_eq!(world.leader_acts(), None);
    acts(&mut world, &["g"]);
    world.leader_acts();
    assert_eq!(world.step(), Some(Step::Verified));
}

#[test]
fn the_switch_waits_until_incoming_replicas_have_every_write_before_the_joint_step() {
    let mut world = replacing(Step::Joint);
    acts(&mut world, &["b", "c", "g"]);
    let (reign, seq) = {
        let ring = world.ring_state();
        let slot = owned_by(&world, "a")[0];
        (ring.reigns[slot.index()], 9)
    };
    let j = Position::new(reign, seq);
    reports_altered(&mut world, "a", |slot| slot.joint = slot.joint.map(|_| j));
    assert_eq!(world.leader_acts(), None);
    reports_altered(&mut world, "g", |slot| {
        slot.watermark = slot.watermark.map(|at| Position::new(at.reign, seq));
    });
    world.leader_acts();
    assert_eq!(world.step(), Some(Step::Switched));
}
