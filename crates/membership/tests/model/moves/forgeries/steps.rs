//! Forged step advances whose evidence has exactly one defect.

use annulus_membership::{
    Command, CopyEvidence, Evidence, NodeEvidence, RingCommand, RingState, TransitionState,
    evidence::{barrier, ranges_of, slots_root},
};
use annulus_ring::{Epoch, Incarnation, SessionId, Step};

use super::{Forgery, pick_of};
use crate::{moves::transition, suite::World};

pub const FORGERIES: &[Forgery] = &[
    ("step-of-another-life", |world, pick| {
        altered(world, |evidence| {
            let entry = pick_of(&mut evidence.nodes, pick)?;
            entry.incarnation = Incarnation(entry.incarnation.0 + 1);
            Some(())
        })
    }),
    ("step-of-another-session", |world, pick| {
        altered(world, |evidence| {
            let entry = pick_of(&mut evidence.nodes, pick)?;
            entry.session = SessionId(entry.session.0 - 1);
            Some(())
        })
    }),
    ("step-of-an-older-epoch", |world, pick| {
        altered(world, |evidence| {
            let entry = pick_of(&mut evidence.nodes, pick)?;
            entry.acked_epoch = Epoch(entry.acked_epoch.0 - 1);
            Some(())
        })
    }),
    ("step-without-a-node", |world, pick| {
        altered(world, |evidence| {
            let at = pick_of(0..evidence.nodes.len(), pick)?;
            evidence.nodes.remove(at);
            Some(())
        })
    }),
    ("step-without-a-gainer", |world, pick| {
        altered(world, |evidence| {
            let at = pick_of(0..evidence.copies.len(), pick)?;
            evidence.copies.remove(at);
            Some(())
        })
    }),
    ("step-with-fewer-ranges", |world, pick| {
        altered(world, |evidence| {
            let entry = pick_of(&mut evidence.copies, pick)?;
            entry.ranges -= 1;
            Some(())
        })
    }),
    ("step-with-unequal-roots", |world, pick| {
        let (_, running) = transition(world)?;
        altered(world, |evidence| {
            let entry = pick_of(&mut evidence.copies, pick)?;
            match running.step {
                // The two hashes must match, except after copying, where the owner's hash must be absent.
                Step::Copying => entry.source_root = Some(entry.gainer_root),
                _ => entry.gainer_root.0[0] ^= 1,
            }
            Some(())
        })
    }),
    // Advances before the soak, an owner's handover, a handover batch or a pause has ended.
    ("step-too-early", |world, _| {
        let (ring, running) = transition(world)?;
        let leaves = |(slot, new): (&annulus_ring::Slot, &annulus_ring::List)| {
            let owner = ring.slots.list(*slot).first();
            owner.is_some_and(|owner| !new.contains(owner))
        };
        let over_at = running.step_since_ms + ring.config.soak_ms;
        let waits = match running.step {
            // A single replica has no successor to hand over to before the switch.
            Step::Prepared => running.target.iter().any(leaves) && !ring.seals_at_switch(),
            Step::Switched => !running.settle_now && world.state.ring_time_ms < over_at,
            _ => false,
        };
        let paused = ring.paused.is_some() && running.step != Step::FlippingBack;
        let early = waits || paused || !ring.batches.is_empty();
        early.then(|| advance(world, running, running.step, whole(ring, running)))
    }),
    ("step-from-another", |world, pick| {
        let (ring, running) = transition(world)?;
        let others = Step::ALL.into_iter().filter(|step| *step != running.step);
        let from = pick_of(others, pick)?;
        Some(advance(world, running, from, whole(ring, running)))
    }),
    ("step-of-no-transition", |world, _| {
        let ring = world.ring_state()?;
        let none = RingCommand::Advance {
            transition: ring.last_transition.next(),
            from_step: Step::Writing,
            evidence: Evidence::default(),
        };
        Some(world.on_ring(none))
    }),
];

/// Fabricated evidence that passes every check of `decide`, although no node reported it.
fn whole(ring: &RingState, transition: &TransitionState) -> Evidence {
    let barrier = barrier(ring, transition);
    let nodes = barrier.nodes.iter().map(|(node, required)| NodeEvidence {
        node: node.clone(),
        incarnation: ring.members[node].incarnation,
        session: transition.session(),
        acked_epoch: *required,
        hit_permille: None,
    });
    let copies = barrier.copies.iter().map(|(gainer, sources)| {
        let root = slots_root(sources);
        CopyEvidence {
            gainer: gainer.clone(),
            ranges: ranges_of(sources),
            source_root: barrier.proof.both_sides().then_some(root),
            gainer_root: root,
        }
    });
    Evidence {
        nodes: nodes.collect(),
        copies: copies.collect(),
    }
}

fn advance(
    world: &World,
    transition: &TransitionState,
    from_step: Step,
    evidence: Evidence,
) -> Command {
    world.on_ring(RingCommand::Advance {
        transition: transition.id,
        from_step,
        evidence,
    })
}

fn altered(world: &World, alter: impl FnOnce(&mut Evidence) -> Option<()>) -> Option<Command> {
    let (ring, running) = transition(world)?;
    let mut evidence = whole(ring, running);
    alter(&mut evidence)?;
    Some(advance(world, running, running.step, evidence))
}
