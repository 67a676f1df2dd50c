//! Forged commands that finish a conversion too early, or when none is running.

use annulus_membership::{Command, NodeEvidence, RingCommand, RingState};
use annulus_ring::{Epoch, Incarnation, SessionId};

use super::{Forgery, founded, pick_of};
use crate::suite::World;

pub const FORGERIES: &[Forgery] = &[
    ("finish-of-no-conversion", |world, _| {
        let ring = founded(world)?;
        let begun = ring.epoch.next();
        let evidence = Vec::new();
        Some(world.on_ring(RingCommand::FinishConversion { begun, evidence }))
    }),
    ("abort-of-no-conversion", |world, _| {
        let ring = founded(world)?;
        let begun = ring.epoch.next();
        Some(world.on_ring(RingCommand::AbortConversion { begun }))
    }),
    ("abort-of-a-conversion", |world, _| {
        let begun = founded(world)?.conversion.as_ref()?.begun;
        Some(world.on_ring(RingCommand::AbortConversion { begun }))
    }),
    ("finish-without-a-member", |world, pick| {
        finish(world, |evidence| {
            let at = pick_of(0..evidence.len(), pick)?;
            evidence.remove(at);
            Some(())
        })
    }),
    ("finish-of-another-life", |world, pick| {
        finish(world, |evidence| {
            let entry = pick_of(evidence, pick)?;
            entry.incarnation = Incarnation(entry.incarnation.0 + 1);
            Some(())
        })
    }),
    ("finish-from-before", |world, pick| {
        finish(world, |evidence| {
            let entry = pick_of(evidence, pick)?;
            entry.acked_epoch = Epoch(entry.acked_epoch.0 - 1);
            Some(())
        })
    }),
];

fn finish(
    world: &World,
    alter: impl FnOnce(&mut Vec<NodeEvidence>) -> Option<()>,
) -> Option<Command> {
    let ring: &RingState = founded(world)?;
    let begun = ring.conversion.as_ref()?.begun;
    let entries = ring.members.values().map(|member| NodeEvidence {
        node: member.node_id.clone(),
        incarnation: member.incarnation,
        session: SessionId(0),
        acked_epoch: begun,
        hit_permille: None,
    });
    let mut evidence: Vec<NodeEvidence> = entries.collect();
    alter(&mut evidence)?;
    Some(world.on_ring(RingCommand::FinishConversion { begun, evidence }))
}
