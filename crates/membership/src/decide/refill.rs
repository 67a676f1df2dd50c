//! The commands of a cache's [refills](crate::rules::refill).

use annulus_ring::Step;

use super::Decision;
use crate::model::{Event, Rejection, RingState, refill::RefillCommand};

/// A pause rejects none of them: they move no data, and an unfilled owner would overwrite its peers' entries.
pub(super) fn decide(ring: &RingState, command: &RefillCommand) -> Result<Decision, Rejection> {
    if ring.capabilities().seals_handovers {
        let setting = "a refill".to_owned();
        return Err(Rejection::NotACache { setting });
    }
    let mut events = Vec::new();
    match command {
        RefillCommand::Enable | RefillCommand::EnableWithoutWarmUp => {}
        RefillCommand::Plan { losses, starts, .. } => {
            for (node, loss) in losses {
                ring.member(node)?;
                if loss
                    .slots
                    .slots()
                    .any(|slot| slot.index() >= ring.slots.slot_count())
                {
                    return Err(Rejection::StaleTarget);
                }
            }
            let step = ring.transition.as_ref().map(|transition| transition.step);
            if let Some(step) = step.filter(|step| *starts && *step >= Step::Switched) {
                return Err(Rejection::TooLateToReplan { step });
            }
            events = super::hand_over::abort_all(ring);
        }
        RefillCommand::Finish { transition, .. } => {
            let refill = ring.running(*transition)?;
            if !refill.is_refill() {
                return Err(Rejection::StaleTarget);
            }
            let (expected, found) = (Step::CatchingUp, refill.step);
            if found != expected {
                return Err(Rejection::WrongStep { expected, found });
            }
        }
    }
    events.push(Event::Refill(command.clone()));
    Ok(events.into())
}
