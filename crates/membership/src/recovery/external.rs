//! Rebuilds an external ring from the surveys of its stores. Runs on the proposer only.
//!
//! A survey raises a store's tokens, so no task of the lost history can change what it has reported.

mod deposed;
mod install;
mod notes;
mod outdated;
mod settings;
mod slots;
mod survey;

use annulus_ring::{NodeId, RingName};

use self::survey::Surveys;
pub use self::survey::{Record, SlotState, Survey};
use super::cannot_adopt;
use crate::{
    decide::recovery as commit,
    model::{Rejection, RingCommand, RingState, Spans, State, external::Token},
    rules::preflight::checked_reason,
};

/// Precedes [`Rebuilt::lost`] in the notes of a response, where the CLI reads it.
pub const LOST_SLOTS_LABEL: &str = "lost slots: ";

/// How far the clocks of two servers may differ before a recovery distrusts the current one.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// What ending the recovery would do.
#[derive(Clone, Debug)]
pub struct Rebuilt {
    /// The slots whose newest data may be on no surveyed store.
    pub lost: Spans,
    /// What those slots continue from, as sentences.
    pub losses: Vec<String>,
    /// The other differences from the servers' state, as sentences.
    pub notes: Vec<String>,
    absent: Option<NodeId>,
    ring: RingState,
}

/// Works out the ring that the surveys describe, without the nodes in `absent`. O(slots x rf + reported slots).
///
/// # Errors
/// [`Rejection::CannotAdopt`] if a survey is missing, outdated or contradicts another, and the usual rejections
/// if the ring is unknown, not external or not in recovery.
pub fn rebuild(
    state: &State,
    name: &RingName,
    surveys: &[Survey],
    absent: &[NodeId],
) -> Result<Rebuilt, Rejection> {
    let ring = name.clone();
    let Some(known) = state.rings.get(name) else {
        return Err(Rejection::UnknownRing { ring });
    };
    if !known.capabilities().has_movers {
        return Err(Rejection::NotExternal { ring });
    }
    let token = known
        .survey_token()
        .ok_or(Rejection::NotRecovering { ring })?;
    check_clock(state, known, token)?;
    let surveys = Surveys::check(known, token, surveys, absent)?;
    settings::check(&surveys)?;
    let placed = slots::place(&surveys)?;
    let ring = install::ring(state, &surveys, &placed, token.generation)?;
    commit::check(state, name, &ring)?;
    let lost = placed.iter().filter(|placement| placement.loss.is_some());
    Ok(Rebuilt {
        lost: Spans::of(lost.map(|placement| placement.slot)),
        losses: notes::losses(&placed),
        notes: notes::differences(&surveys, &placed, &ring),
        absent: absent.first().cloned(),
        ring,
    })
}

/// The survey's generation comes from the clock, and must exceed those that the servers have forgotten. A restore has
/// checked the clock already, but servers that started on old disks have not.
fn check_clock(state: &State, known: &RingState, token: Token) -> Result<(), Rejection> {
    let latest_ms = known.published_at_ms.max(time_before_setback(state));
    let behind_ms = latest_ms.saturating_sub(token.generation.0);
    if behind_ms <= CLOCK_TOLERANCE_MS || known.generation < state.generation_floor {
        return Ok(());
    }
    Err(cannot_adopt(format!(
        "the recovery began on a clock that was {} s behind a time that the servers had recorded, so stores could \
         take its tasks for outdated ones; correct the leader's clock, and begin the recovery again with the current \
         Unix time in ms as its generation, or with generation {latest_ms} if the earlier clock was the wrong one",
        behind_ms / 1_000
    )))
}

/// The latest time in the audit trail from which the clock has since gone back, or 0. An epoch that is published on
/// the slow clock overwrites the ring's own time. O(records).
fn time_before_setback(state: &State) -> u64 {
    let (mut latest_ms, mut lowest_since_ms) = (0, state.wall_ms);
    for record in state.audit.newest_first() {
        if record.wall_ms.saturating_sub(lowest_since_ms) > CLOCK_TOLERANCE_MS {
            latest_ms = record.wall_ms.max(latest_ms);
        }
        lowest_since_ms = lowest_since_ms.min(record.wall_ms);
    }
    latest_ms
}

impl Rebuilt {
    /// The commands that end the recovery, in order. Only the last one changes the ring. `stopped` is the
    /// operator's statement about the absent nodes, and `lost` must include [`Self::lost`].
    ///
    /// # Errors
    /// [`Rejection::StopUnconfirmed`] or [`Rejection::CannotAdopt`] if either confirmation is missing.
    pub fn adopt(
        &self,
        stopped: Option<&str>,
        lost: &Spans,
    ) -> Result<Vec<RingCommand>, Rejection> {
        if let Some(node) = self.absent.clone() {
            checked_reason(stopped.ok_or(Rejection::StopUnconfirmed { node })?)?;
        }
        let unconfirmed = Spans::of(self.lost.slots().filter(|slot| !lost.contains(*slot)));
        if !unconfirmed.is_empty() {
            return Err(cannot_adopt(format!(
                "no surveyed store is known to have the newest data of slots {unconfirmed}; survey the \
                 store that has it, or confirm the loss of those slots"
            )));
        }
        Ok(commit::split(&self.ring))
    }
}
