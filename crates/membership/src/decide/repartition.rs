//! Starting a repartition, stopping the ring for its cutover, and aborting it.

use annulus_ring::{HashName, NodeId, RingName, SessionId};

use super::{Decision, convert::at_rest, suspension};
use crate::{
    model::{Coordinates, Event, Rejection, Repartition, RingCommand, RingState},
    rules::conversion,
};

pub(super) fn begin(
    name: &RingName,
    ring: &RingState,
    hash: Option<HashName>,
    seed: Option<u64>,
    capable: &[NodeId],
) -> Result<Decision, Rejection> {
    let config = &ring.config;
    let (hash, seed) = (hash.unwrap_or(config.hash), seed.unwrap_or(config.seed));
    if (hash, seed) == (config.hash, config.seed) {
        return Err(Rejection::SameCoordinates);
    }
    if !config.capabilities().rehashes_by_copying {
        let setting = crate::model::rejection::REPARTITION.to_owned();
        return Err(Rejection::NotDurable { setting });
    }
    if !ring.founded {
        return Err(Rejection::NotFounded { ring: name.clone() });
    }
    may_stop(ring)?;
    let lacks = |node: &&NodeId| capable.binary_search(node).is_err();
    if let Some(node) = ring.members.keys().find(lacks) {
        return Err(Rejection::CannotRepartition { node: node.clone() });
    }
    let mut notes = vec![
        "every record is copied under traffic, and then all members stop briefly for the cutover; \
         each node holds its data twice until the grace period ends"
            .to_owned(),
    ];
    if seed != config.seed && !config.strategy.is_slots() {
        notes.push(format!(
            "the {} layout depends on the seed, so most slots move again after the cutover",
            config.strategy.name()
        ));
    }
    if !ring.pins.is_empty() {
        notes.push("pins stay on their slots, which will hold other keys".to_owned());
    }
    let events = vec![Event::RepartitionBegun(Repartition {
        session: ring.last_transition.next().into(),
        hash,
        seed,
        begun: ring.epoch.next(),
    })];
    Ok(Decision { events, notes })
}

fn may_stop(ring: &RingState) -> Result<(), Rejection> {
    suspension::moves(ring)?;
    at_rest(ring)?;
    match conversion::absent(ring) {
        Some(node) => Err(Rejection::NodeDown { node: node.clone() }),
        None => Ok(()),
    }
}

pub(super) fn stop(ring: &RingState, session: SessionId) -> Result<Decision, Rejection> {
    let running = ring.repartition.as_ref();
    let running = running.filter(|repartition| repartition.session == session);
    let to = Coordinates {
        hash: running.ok_or(Rejection::NotRepartitioning)?.hash,
        slot_bits: ring.config.slot_bits,
    };
    may_stop(ring)?;
    Ok(vec![Event::ConversionBegun { to }].into())
}

pub(super) fn abort(ring: &RingState) -> Result<Decision, Rejection> {
    ring.repartition
        .as_ref()
        .ok_or(Rejection::NotRepartitioning)?;
    let resume = ring.conversion.as_ref().map(|_| Event::ConversionAborted);
    Ok(resume
        .into_iter()
        .chain([Event::RepartitionAborted])
        .collect::<Vec<_>>()
        .into())
}

/// Decides a command while a repartition runs. Replica sets must not change, but a repartition
/// cannot end without a dead member either, so a forced removal cancels it.
pub(super) fn restrict(
    command: &RingCommand,
    decide: impl FnOnce() -> Result<Decision, Rejection>,
) -> Result<Decision, Rejection> {
    match command {
        RingCommand::Change { change, .. } if change.forced_removal().is_some() => {
            let mut decision = decide()?;
            decision.events.insert(0, Event::RepartitionAborted);
            let note = "the repartition was canceled; start it again after the removal";
            decision.notes.push(note.to_owned());
            Ok(decision)
        }
        RingCommand::Change { .. }
        | RingCommand::ChangeBySteps { .. }
        | RingCommand::AcceptUnreadable(_)
        | RingCommand::KeepForeignKeys(_)
        | RingCommand::Convert { .. }
        | RingCommand::Repartition { .. }
        | RingCommand::Start { .. }
        | RingCommand::Realign { .. }
        | RingCommand::BeginEmpty { .. }
        | RingCommand::CommitPlan { .. } => Err(Rejection::Repartitioning),
        _ => decide(),
    }
}
