//! Revoking and restoring identities.

use super::Decision;
use crate::model::{
    Event, Rejection, State,
    access::{MAX_REVOKED, Revocation},
};

pub(super) fn revoke(
    state: &State,
    identity: &str,
    actor: &str,
    reason: &str,
) -> Result<Decision, Rejection> {
    let revoked = &state.revocations.identities;
    if revoked.contains_key(identity) {
        return Ok(Decision {
            events: Vec::new(),
            notes: vec![format!("{identity} was already revoked")],
        });
    }
    // The second test stops two admins from revoking each other concurrently.
    if identity == actor || revoked.contains_key(actor) {
        return Err(Rejection::LocksOut {
            identity: identity.to_owned(),
        });
    }
    if revoked.len() >= MAX_REVOKED {
        return Err(Rejection::TooManyRevoked { limit: MAX_REVOKED });
    }
    let event = Event::IdentityRevoked {
        identity: identity.to_owned(),
        revocation: Revocation {
            wall_ms: state.wall_ms,
            actor: actor.to_owned(),
            reason: reason.to_owned(),
        },
    };
    Ok(vec![event].into())
}

pub(super) fn restore(state: &State, identity: &str) -> Result<Decision, Rejection> {
    let identity = identity.to_owned();
    if !state.revocations.identities.contains_key(&identity) {
        return Err(Rejection::NotRevoked { identity });
    }
    Ok(vec![Event::IdentityRestored { identity }].into())
}
