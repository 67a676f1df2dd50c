//! Hand-overs of ranges from one owner to a successor, wave by wave.

use std::collections::BTreeMap;

use annulus_ring::{Availability, Handle, Slot};

use super::{SEAL_BUDGET_MS, current};
use crate::{HandOver, MAX_WAVE, Reports, RingCommand, RingState, TransitionState, Wave};

pub(super) fn due(
    ring: &RingState,
    wave: &Wave,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    if ring.config.is_cache() {
        let life = |node| Some(ring.members.get(node)?.incarnation);
        return Some(RingCommand::HandOver(HandOver::Commit {
            wave: wave.id,
            sealed: Vec::new(),
            confirmed: Vec::new(),
            owner_incarnation: life(&wave.owner)?,
            successor_incarnation: life(&wave.successor)?,
        }));
    }
    let sealed = current(ring, reports, &wave.owner)
        .and_then(|report| {
            report
                .sealed
                .as_ref()
                .map(|sealed| (report.incarnation, sealed))
        })
        .filter(|(_, (id, _))| *id == wave.id);
    let confirmed = current(ring, reports, &wave.successor)
        .and_then(|report| {
            report
                .confirmed
                .as_ref()
                .map(|held| (report.incarnation, held))
        })
        .filter(|(_, (id, _))| *id == wave.id);
    if let (Some((owner_life, (_, sealed))), Some((successor_life, (_, confirmed)))) =
        (sealed, confirmed)
        && sealed == confirmed
    {
        return Some(RingCommand::HandOver(HandOver::Commit {
            wave: wave.id,
            sealed: sealed.clone(),
            confirmed: confirmed.clone(),
            owner_incarnation: owner_life,
            successor_incarnation: successor_life,
        }));
    }
    reports
        .wave_ran_out(wave.id, SEAL_BUDGET_MS, now_ms)
        .then_some(RingCommand::HandOver(HandOver::Abort { wave: wave.id }))
}

/// The next wave of a transition whose owners leave: one owner, one successor.
pub(super) fn leaving_wave(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    now_ms: u64,
) -> Option<RingCommand> {
    let hand_overs = transition.target.iter().filter_map(|(slot, new)| {
        let owner = ring.slots.list(*slot).first()?;
        (!new.contains(owner)).then(|| (*slot, *owner, new[0]))
    });
    next_wave(ring, reports, now_ms, hand_overs)
}

pub(super) fn next_wave(
    ring: &RingState,
    reports: &Reports,
    now_ms: u64,
    hand_overs: impl Iterator<Item = (Slot, Handle, Handle)>,
) -> Option<RingCommand> {
    if !reports.may_begin_wave(now_ms) {
        return None;
    }
    let mut by_pair: BTreeMap<(Handle, Handle), Vec<Slot>> = BTreeMap::new();
    for (slot, owner, successor) in hand_overs {
        let slots = by_pair.entry((owner, successor)).or_default();
        if slots.len() < MAX_WAVE {
            slots.push(slot);
        }
    }
    by_pair.into_iter().find_map(|((owner, successor), slots)| {
        let (owner, successor) = (ring.by_handle(owner)?, ring.by_handle(successor)?);
        // A silent owner does not seal, whatever its link looks like: that is a failover.
        let up = Availability::Up;
        if owner.availability != up || successor.availability != up {
            return None;
        }
        let (owner, successor) = (owner.node_id.clone(), successor.node_id.clone());
        let linked = |node| current(ring, reports, node).is_some_and(|report| report.linked);
        // Or the seal would last as long as its repair.
        let ready = current(ring, reports, &successor)
            .is_some_and(|report| report.behind == 0 && report.unheld == 0);
        (linked(&owner) && linked(&successor) && ready).then_some(RingCommand::HandOver(
            HandOver::Begin {
                owner,
                successor,
                slots,
            },
        ))
    })
}
