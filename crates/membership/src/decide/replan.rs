//! Restarting a transition without a node that is down and blocks it.

use annulus_ring::{NodeId, Step, TransitionId};

use super::Decision;
use crate::{
    model::{ChangeId, Event, Rejection, RingState},
    rules::removal,
};

pub(super) fn decide(
    ring: &RingState,
    id: TransitionId,
    without: &NodeId,
) -> Result<Decision, Rejection> {
    let transition = ring.running(id)?;
    // After the switch, the way back is a rollback, which an operator must request.
    if transition.step >= Step::Switched {
        return Err(Rejection::TooLateToReplan {
            step: transition.step,
        });
    }
    let member = ring.member(without)?;
    removal::check_down(ring, member)?;
    // If the member stays in the ring, the next target would include it again.
    let is_going = transition.joining.contains(without) || ring.is_force_removed(without);
    if !is_going || !ring.moves_with(member.handle) {
        return Err(Rejection::NothingToReplan {
            node: without.clone(),
        });
    }
    let mut events = super::hand_over::abort_all(ring);
    let joins = |change: &&ChangeId| {
        let record = ring.changes.get(change);
        record.is_some_and(|record| record.change.joiner() == Some(without))
    };
    let refused = transition.changes.iter().filter(joins);
    events.extend(refused.map(|change| Event::ChangeRefused {
        id: *change,
        rejection: Rejection::JoinerSilent {
            node: without.clone(),
        },
    }));
    events.push(Event::TransitionAborted { change: None });
    Ok(events.into())
}
