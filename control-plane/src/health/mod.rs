//! The one judge of a ring's health.
//!
//! The leader passes each ring's status through [`judge`], for the RPCs and for the metrics.

mod implied;
mod members;
mod severity;

use annulus_membership::condition::Code;
use annulus_proto::v1::{self, Health, Severity};

pub use self::{
    implied::{is_waiting, stall},
    members::{is_away, is_presumed_up, is_running},
};

/// What only the leader knows besides the status.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// The current Unix time in ms.
    pub wall_ms: u64,
    /// When the newest epoch was published.
    pub published_ms: u64,
}

/// Adds the conditions that the other fields of `ring` imply, gives each condition its severity, and sets the ring's
/// health. Without `times`, it does not look for stuck changes.
pub fn judge(ring: &mut v1::RingStatus, times: Option<Times>) {
    let mut conditions = implied::conditions(ring, times);
    conditions.extend(ring.conditions.iter().map(|condition| v1::Condition {
        severity: severity::of(ring, condition).into(),
        ..condition.clone()
    }));
    let worst = conditions.iter().map(v1::Condition::severity).max();
    ring.set_health(match worst.unwrap_or_default() {
        Severity::Unspecified | Severity::Notice => Health::Ok,
        Severity::Warning => Health::Warning,
        Severity::Critical => Health::Critical,
    });
    ring.conditions = conditions;
}

/// For every code, how many such conditions a judged ring has, and their worst severity.
pub fn by_code(ring: &v1::RingStatus) -> impl Iterator<Item = (Code, usize, Severity)> {
    Code::ALL.iter().map(|&code| {
        let found = with_code(ring, code).map(v1::Condition::severity);
        (code, found.clone().count(), found.max().unwrap_or_default())
    })
}

fn with_code(ring: &v1::RingStatus, code: Code) -> impl Iterator<Item = &v1::Condition> + Clone {
    ring.conditions
        .iter()
        .filter(move |condition| condition.code == code.as_str())
}

fn has(ring: &v1::RingStatus, code: Code, node: &str) -> bool {
    with_code(ring, code).any(|condition| condition.node == node)
}

/// The ring's mode. A kind that this version lacks counts as durable.
#[must_use]
pub fn mode(ring: &v1::RingStatus) -> annulus_membership::Mode {
    let kind = ring.kind.parse().unwrap_or_default();
    annulus_membership::Mode::of(kind, ring.exclusive, ring.external.is_some())
}

fn moves(ring: &v1::RingStatus) -> impl Iterator<Item = &v1::MoveStatus> {
    ring.external.iter().flat_map(|external| &external.moves)
}
