//! The problem that this node reports to the leader.

use annulus_proto::v1::{Problem, problem::Severity};

use crate::{context::Shared, store::Health};

/// Combines the store's health with any failure to adopt an epoch.
pub(super) fn current(shared: &Shared) -> Option<Problem> {
    let failure = shared.adoption_error.borrow().clone();
    let (severity, message) = match (shared.store.inner().health(), failure) {
        (Health::Healthy, failure) => (Severity::Warning, failure?),
        (Health::Warning(text), None) => (Severity::Warning, text),
        (Health::Warning(text), Some(failure)) => (Severity::Warning, format!("{failure}; {text}")),
        (Health::Blocked(text), _) => (Severity::Blocked, text),
        (Health::Down(text), _) => (Severity::Down, text),
    };
    Some(Problem {
        severity: severity.into(),
        message,
    })
}
