//! Times the switch of a durable ring with one replica, during which the moving slots are sealed.

use annulus_ring::Step;

use crate::{
    health::Purpose,
    model::{RingCommand, RingState, TransitionState},
    reports::Reports,
};

/// How long the joint step may keep slots sealed, in ms.
const SEAL_LIMIT_MS: u64 = 5_000;

/// The command that unseals the moving slots of a ring with rf 1 if the switch is late, or cannot come
/// because the ring is paused.
pub(crate) fn unseal(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    let entered = ring.sealed_transition()?.step_epoch;
    (ring.paused.is_some() || reports.stops.running_ms(now_ms) > SEAL_LIMIT_MS)
        .then_some(RingCommand::Unseal { entered })
}

/// Why slots must not be sealed yet, if the next step would seal them.
pub(crate) fn delay(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    now_ms: u64,
) -> Option<String> {
    if transition.step != Step::Verified || !ring.seals_at_switch() {
        return None;
    }
    let mut absent = ring
        .members
        .values()
        .filter(|member| !reports.health(ring, member).allows(Purpose::Sealing));
    if let Some(member) = absent.find(|member| ring.moves_with(member.handle)) {
        return Some(format!("{} to be up for the switch", member.node_id));
    }
    let retry_ms = reports.stops.retry_in_ms(now_ms);
    (retry_ms > 0).then(|| {
        format!(
            "the next attempt at the switch, in {} s; the last one timed out",
            retry_ms.div_ceil(1000)
        )
    })
}
