//! The problem that this node reports to the leader.

use annulus_client::revocations::Saver;
use annulus_proto::v1::{Problem, problem::Severity};
use annulus_ring::Slot;

use super::{integrity, outage::doubts};
use crate::{
    context::Shared,
    guard::trust::{acknowledges_alone, shared_slots},
    identity::integrity::now_seconds,
    store::Health,
};

/// The first feature level at which the leader fails over single slots of a running node.
const FAILS_OVER_BY_SLOT: u32 = 3;

/// Combines the store's health with a stalled disk, damaged records, a restored directory, a failure to
/// adopt an epoch or save the revocations, or an overdue scrub.
pub(super) fn current(shared: &Shared, revocations: &Saver) -> Option<Problem> {
    let mut health = shared.store.inner().health();
    let mut failure = shared.adoption_error.borrow().clone();
    let (view, trust) = (shared.guard.view(), shared.guard.trust());
    let (old, damage, scrub) = {
        let marks = shared.marks.get();
        (marks.old.slots.clone(), marks.damage.clone(), marks.scrub)
    };
    let damaged = &damage.unrepaired.slots;
    if !old.is_subset(damaged) {
        failure = Some(format!(
            "its data directory was restored from an older copy or replaced, or has lost files; {} \
             replica(s) wait to be verified",
            shared.untrusted().len()
        ));
    }
    let is_alone =
        |slot: &Slot| slot.index() < view.slot_count() && acknowledges_alone(&view, *slot);
    let (stopped, waiting): (Vec<Slot>, Vec<Slot>) =
        damaged.intersection(&old).copied().partition(is_alone);
    let accept = format!("`annulus node accept-old-data {} {}`", view.ring, view.node);
    let unwitnessed = trust.unwitnessed(&view).next().map(|_| {
        format!(
            "no peer has answered since it started, so it cannot tell whether its directory is an older \
             copy; start another node of the ring, or if the directory is current, run {accept}"
        )
    });
    let now = now_seconds();
    let data_loss = integrity::loss(
        &damage,
        view.converted,
        view.ring.as_str(),
        view.node.as_str(),
    );
    let unsaved = revocations.failure().map(|error| {
        format!(
            "cannot save the revocations in {}: {error}; check the disk, and do not restart it \
             while the servers are down",
            shared.config.dir.display()
        )
    });
    let notes = [
        doubts::problem(shared),
        unsaved,
        unwitnessed,
        integrity::stop(&stopped, &accept),
        data_loss.clone(),
        integrity::repair(&damage, &waiting, now),
        integrity::scrub(&scrub, now),
    ];
    let is_untrusted = |slot| trust.is_old(&view, slot) || view.unheld.contains(&slot);
    let owns_old = || shared_slots(&view).any(|slot| view.owns(slot) && is_untrusted(slot));
    let has_any = !old.is_empty() || !view.unheld.is_empty();
    if has_any && shared.identity.get().format < FAILS_OVER_BY_SLOT && owns_old() {
        let text = failure.take();
        health =
            Health::Down(text.unwrap_or_else(|| "it owns a damaged or missing replica".to_owned()));
    }
    if let Some(age) = shared.stalled_for() {
        let (dir, seconds) = (shared.config.dir.display(), age.as_secs());
        failure = Some(format!(
            "a write to the disk of {dir} has been stalled for {seconds} s; check the disk"
        ));
    }
    let occupied = matches!(health, Health::Busy(_) | Health::Loading(_));
    let (severity, first, second) = match health {
        Health::Healthy => (Severity::Warning, failure, None),
        Health::Warning(text) => (Severity::Warning, failure, Some(text)),
        Health::Blocked(text) | Health::Busy(text) => (Severity::Blocked, Some(text), None),
        Health::Down(text) | Health::Loading(text) => (Severity::Down, Some(text), None),
    };
    let parts = Vec::from_iter([first, second].into_iter().chain(notes).flatten());
    (!parts.is_empty()).then(|| Problem {
        severity: severity.into(),
        message: parts.join("; "),
        data_loss,
        occupied,
    })
}
