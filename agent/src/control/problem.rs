//! The problem that this node reports to the leader.

use annulus_proto::v1::{Problem, problem::Severity};

use crate::{context::Shared, guard::trust::shared_slots, store::Health};

/// The first feature level at which the leader fails over single slots of a running node.
const FAILS_OVER_BY_SLOT: u32 = 3;

/// Combines the store's health with a stalled disk, a restored directory or a failure to adopt an
/// epoch.
pub(super) fn current(shared: &Shared) -> Option<Problem> {
    let mut health = shared.store.inner().health();
    let mut failure = shared.adoption_error.borrow().clone();
    let (view, trust) = (shared.guard.view(), shared.guard.trust());
    let damage = shared.read_backs.damaged().map(|slot| {
        format!("the records of slot {slot} differed from their digest; check the disk")
    });
    failure = failure.or_else(|| damage.clone());
    if !trust.old.slots.is_empty() {
        let restored = "its data directory was restored from an older copy or replaced";
        let text = format!(
            "{}; {} replica(s) wait to be verified",
            damage.as_deref().unwrap_or(restored),
            shared.untrusted().len()
        );
        let owns_old =
            || shared_slots(&view).any(|slot| view.owns(slot) && trust.is_old(&view, slot));
        if shared.identity.get().format < FAILS_OVER_BY_SLOT && owns_old() {
            health = Health::Down(text);
        } else {
            failure = Some(text);
        }
    }
    if let Some(age) = shared.stalled_for() {
        let (dir, seconds) = (shared.config.dir.display(), age.as_secs());
        failure = Some(format!(
            "a write to the disk of {dir} has been stalled for {seconds} s; check the disk"
        ));
    }
    let (severity, message) = match (health, failure) {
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
