//! Records that the directory was restored from an older copy, and an operator's decision to use it
//! anyway.

use std::sync::Arc;

use annulus_ring::{Slot, Step};
use tracing::{error, info, warn};

use crate::{
    context::Shared,
    guard::trust::{shared_slots, written_slots},
    types::{simulated, slot_set::SlotSet},
};

/// The file that an operator creates in the agent's directory to accept the loss of writes.
const ACCEPT_FILE: &str = "accept-old-data";

/// A peer's proof that this directory was restored from an older copy.
pub(super) struct Evidence {
    /// The mark that the peer holds.
    pub mark: u64,
    pub reason: String,
}

/// Records that every replica may lack acknowledged writes. Returns whether that is durable.
pub(super) async fn record_as_old(shared: &Arc<Shared>, evidence: Evidence) -> bool {
    let view = super::membership(shared).await;
    let trust = shared.guard.trust();
    let was_old_in_part = std::mem::take(&mut shared.marks.get().is_old_in_part);
    let is_news = trust.old.slots.is_empty() || was_old_in_part;
    // Without a mark, the evidence comes from a write that a replica rejected. A peer that was away may do that
    // before it sends its mark, or may hold no later mark. Other replicas may have taken this node's writes meanwhile.
    let is_late = evidence.mark > 0 || shared.faults.get().lacked_a_witness;
    let slots = written_slots(&view);
    if is_news && is_late && slots.iter().any(|slot| trust.is_in_use(&view, *slot)) {
        shared.marks.get().damage.was_used_while_old = true;
    }
    shared.change_old(|old| *old = SlotSet::of(&view, slots));
    if shared.guard.trust().resumed.is_some() {
        // The saved view is as old as the rest of the directory.
        shared.forbid_resume();
    }
    let before = shared.marks.get().clone();
    shared.marks.get().cover(evidence.mark);
    let saved = shared.save_marks().await;
    if let Err(error) = &saved {
        warn!(%error, "cannot record that the data directory is old");
        *shared.marks.get() = before;
    }
    shared.found_old.notify_one();
    if is_news {
        let (node, reason) = (&view.node, evidence.reason);
        error!(epoch = %view.epoch(),
            "the data directory of {node} is older than what {node} acknowledged: {reason}. It was \
             copied or restored from a backup. Once it has a leader, its slots fail over and its replicas \
             are repaired. `annulus check` names the slots that cannot, and what to do");
    }
    saved.is_ok()
}

/// Durably records that this directory replaces a lost one, so that it lacks every acknowledged write.
pub(crate) async fn record_as_empty(shared: &Arc<Shared>) -> Result<(), String> {
    shared.restart.get().is_returning = true;
    shared.change_old(|old| *old = SlotSet::all());
    shared.save_marks().await?;
    info!("this directory replaces a lost one; its replicas are rebuilt from their owners");
    Ok(())
}

/// Acts on [`Repairer::step_back`](crate::Repairer::step_back).
pub(super) async fn watch_store_signal(shared: &Arc<Shared>) {
    loop {
        shared.step_back.notified().await;
        // The store repeats the signal until the slot has failed over, so ignore duplicates.
        let (view, trust) = (shared.guard.view(), shared.guard.trust());
        if shared_slots(&view).any(|slot| view.owns(slot) && !trust.is_old(&view, slot)) {
            let reason = "its store found a write missing".to_owned();
            record_as_old(shared, Evidence { mark: 0, reason }).await;
        }
    }
}

/// Whether the peers have yet to say if this directory is old.
fn awaits_verdict(shared: &Shared) -> bool {
    let (view, trust) = (shared.guard.view(), shared.guard.trust());
    if trust.old.slots.is_empty() {
        // The operator may end a wait for peers that hold none of the slot's data.
        trust.unasked || trust.unproven.slots.len() > trust.unwitnessed(&view).count()
    } else {
        trust.unasked && shared.marks.get().is_old_in_part
    }
}

/// Calls [`accept_old_data`] if [`ACCEPT_FILE`] exists.
pub(super) async fn accept_if_asked(shared: &Arc<Shared>) {
    if awaits_verdict(shared) {
        return;
    }
    // A file that stayed would be backed up, and would accept a later loss that no operator has seen.
    let path = shared.config.dir.join(ACCEPT_FILE);
    let removed = simulated::blocking(move || std::fs::remove_file(path)).await;
    if !matches!(removed, Ok(Ok(()))) {
        return;
    }
    match accept_old_data(shared).await {
        Ok(true) => {}
        Ok(false) => {
            warn!("deleted {ACCEPT_FILE} without effect, because no replica can be accepted")
        }
        Err(error) => warn!(%error, "cannot accept the old replicas; create {ACCEPT_FILE} again"),
    }
}

/// Lets the replicas of a restored directory take part in failovers again, and returns whether any was old.
/// Owned slots must still fail over, which merges what the replicas hold, unless no failover can happen:
/// w is 1, or all other replicas are declared dead. An owned replica that is missing starts empty, but only if
/// it is the last one, because the others would drop their records to match it.
pub(crate) async fn accept_old_data(shared: &Arc<Shared>) -> Result<bool, String> {
    let (view, trust) = (&shared.guard.view(), shared.guard.trust());
    if shared.guard.terms().may_lose_entries() {
        return Ok(false);
    }
    if view.own.is_none() || awaits_verdict(shared) {
        return Err("it has not compared its directory with its peers yet; retry".to_owned());
    }
    let directive = shared.directive.borrow().clone();
    let is_last = |slot: Slot| directive.living_peers(view, slot).next().is_none();
    let missing = view.unheld.iter().copied();
    let missing = Vec::from_iter(missing.filter(|slot| view.owns(*slot) && is_last(*slot)));
    let is_unwitnessed = trust.unwitnessed(view).next().is_some();
    if trust.old.slots.is_empty() && missing.is_empty() && !is_unwitnessed {
        return Ok(false);
    }
    let has_former_owner = |slot: &&Slot| {
        let sets = view.sets(**slot);
        sets.replaces_all()
            && sets.step == Some(Step::Switched)
            && !directive.dead.contains(&sets.old[0])
    };
    if let Some(slot) = missing.iter().find(has_former_owner) {
        return Err(format!(
            "the former owner of slot {slot} still has its data; abort the change that `annulus status {}` shows",
            view.ring
        ));
    }
    let owned = trust.old_slots(view).filter(|slot| view.owns(*slot));
    let stays =
        Vec::from_iter(owned.filter(|slot| view.confirmations(*slot) > 1 && !is_last(*slot)));
    let lost = trust.old_slots(view).chain(missing.iter().copied());
    shared.note_accepted_loss(view, lost);
    if !missing.is_empty() {
        let opened = shared.store.call(move |store| store.open_live(&missing));
        (opened.await).map_err(|error| format!("cannot open the missing replicas: {error}"))?;
        // Adopting the view again begins their terms.
        shared.found_old.notify_one();
    }
    shared.change_old(|old| *old = SlotSet::of(view, stays));
    shared
        .guard
        .change_trust(|trust| trust.needs_no_witness |= is_unwitnessed);
    warn!("an operator accepted the old replicas; acknowledged writes may be lost");
    Ok(true)
}
