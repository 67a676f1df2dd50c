//! The log entries that begin and end a recovery.

use annulus_ring::{Generation, RingName};
use sha2::{Digest, Sha256};

use crate::model::{
    Decision, Event, MAX_REASON, MAX_RINGS, Part, Rejection, RingCommand, RingState, Root,
    SLOT_BITS, State, Suspension, balance::Balance,
};

/// Counters stay at or below this, so that JSON readers with only doubles keep them exact.
pub(crate) const MAX_COUNTER: u64 = (1 << 53) - 1;
/// The most bytes of state per log entry. JSON escaping at most doubles them, which stays below the limit
/// of 8 MiB.
const PART_BYTES: usize = 3 << 20;

fn digest(text: &str) -> Root {
    Root(Sha256::digest(text).into())
}

/// The longest prefix of at most `bytes` bytes.
fn prefix(text: &str, bytes: usize) -> &str {
    (0..=bytes.min(text.len()))
        .rev()
        .find_map(|end| text.get(..end))
        .unwrap_or_default()
}

pub(crate) fn split(ring: &RingState) -> Vec<RingCommand> {
    let whole = serde_json::to_string(ring).expect("the state is serializable");
    let (mut offset, mut parts) = (0, Vec::new());
    while offset < whole.len() {
        let text = prefix(&whole[offset..], PART_BYTES).to_owned();
        let end = offset + text.len();
        let digest = (end == whole.len()).then(|| digest(&whole));
        parts.push(RingCommand::Adopt(Part {
            offset,
            text,
            digest,
        }));
        offset = end;
    }
    parts
}

pub(crate) fn begin(
    state: &State,
    name: &RingName,
    reason: &str,
    generation: Generation,
) -> Result<Decision, Rejection> {
    let deleted = state.deleted_generation(name);
    if !deleted.is_zero() && generation <= deleted {
        return Err(Rejection::RingDeleted { ring: name.clone() });
    }
    match state.rings.get(name) {
        Some(ring) if ring.recovery.is_some() => Ok(Decision::default()),
        None if state.rings.len() >= MAX_RINGS => Err(Rejection::TooManyRings { limit: MAX_RINGS }),
        _ => Ok(vec![begun(reason, generation)].into()),
    }
}

pub(super) fn begun(reason: &str, generation: Generation) -> Event {
    Event::RecoveryBegun {
        reason: prefix(reason, MAX_REASON).to_owned(),
        generation: generation.min(Generation(MAX_COUNTER / 2)),
    }
}

pub(crate) fn adopt(
    state: &State,
    name: &RingName,
    ring: &RingState,
    part: &Part,
) -> Result<Decision, Rejection> {
    let recovery = ring
        .recovery
        .as_ref()
        .ok_or_else(|| Rejection::NotRecovering { ring: name.clone() })?;
    let interrupted = || cannot_adopt("another adoption interrupted this one");
    let text = recovery
        .staged
        .get(..part.offset)
        .ok_or_else(interrupted)?
        .to_owned()
        + &part.text;
    match part.digest {
        None => return Ok(vec![Event::AdoptionStaged { text }].into()),
        Some(expected) if expected != digest(&text) => return Err(interrupted()),
        Some(_) => {}
    }
    let mut adopted: Box<RingState> = crate::model::json::decode(text.as_bytes())
        .map_err(|_| cannot_adopt("the rebuilt state is unreadable"))?
        .value;
    if adopted.generation <= ring.generation.max(state.generation_floor)
        || adopted.epoch <= ring.epoch
    {
        return Err(cannot_adopt(
            "the ring has changed since the nodes reported",
        ));
    }
    let surveyed = ring.survey_token().map(|token| token.generation);
    if ring.capabilities().has_movers && surveyed != Some(adopted.generation) {
        return Err(cannot_adopt(
            "the recovery has begun again since the survey; survey every store again",
        ));
    }
    check(state, name, &adopted)?;
    // The ring time of the lost history is unknown, so soak and grace start again.
    if let Some(transition) = &mut adopted.transition {
        transition.step_since_ms = state.ring_time_ms;
    }
    for copies in &mut adopted.retained {
        copies.since_ms = state.ring_time_ms;
    }
    let reason = (state.rules().recovery_reason)(&adopted);
    for suspension in [&mut adopted.paused, &mut adopted.held] {
        suspension.get_or_insert_with(|| Suspension {
            reason: reason.to_owned(),
            since_ms: state.wall_ms,
        });
    }
    adopted.moves_single_replicas = state.rules().moves_single_replicas;
    if !state.rules().balances_load {
        // The servers were restored to a level at which the balancer could neither work nor be turned off.
        adopted.balance = Balance::default();
    }
    if !state.rules().keeps_balance_measure {
        adopted.balance.settings.by = None;
    }
    adopted.published_at_ms = state.wall_ms;
    let effect = if adopted.empties_servers() {
        "the ring's cache servers are being emptied, and movement is paused"
    } else {
        "movement is paused and deletion is on hold"
    };
    Ok(Decision {
        events: vec![Event::Adopted { ring: adopted }],
        notes: vec![format!(
            "{effect}; check the ring, then run `annulus ring resume {name}` and \
             `annulus ring unhold {name}`"
        )],
    })
}

/// Refuses a state that could not be published, or that refers to slots it does not have.
pub(crate) fn check(state: &State, name: &RingName, ring: &RingState) -> Result<(), Rejection> {
    let snapshot = state
        .snapshot_of(name, ring)
        .ok_or(Rejection::NotInitialised)?;
    snapshot.check().map_err(cannot_adopt)?;
    let (bits, count) = (ring.slots.bits(), ring.slots.slot_count());
    let retained = ring.retained.iter().flat_map(|copies| &copies.kept);
    let fits = SLOT_BITS.contains(&bits)
        && ring.config.slot_bits == bits
        && [&ring.reigns, &ring.last_changes]
            .iter()
            .all(|epochs| epochs.len() == count && epochs.iter().all(|epoch| *epoch <= ring.epoch))
        && retained
            .chain(ring.begun_empty.keys())
            .chain(
                ring.transition
                    .iter()
                    .flat_map(|transition| transition.origin.keys()),
            )
            .all(|slot| slot.index() < count)
        && ring.pins.iter().all(|(slot, ..)| slot.index() < count);
    if !fits {
        return Err(cannot_adopt(
            "the view's terms or manifest do not match its slot table",
        ));
    }
    Ok(())
}

pub(crate) fn cannot_adopt(reason: impl ToString) -> Rejection {
    Rejection::CannotAdopt {
        reason: reason.to_string(),
    }
}
