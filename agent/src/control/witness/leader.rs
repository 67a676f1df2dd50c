//! Exchanges marks with the leader, which outlives a restore of all the nodes at once.

use super::verdict::Evidence;
use crate::context::Shared;

/// Notes the mark that a new control stream's leader holds. That leader gets no mark until it is checked.
pub(crate) fn note_leaders_mark(shared: &Shared, mark: u64) {
    let mut restart = shared.restart.get();
    (restart.leaders_mark, restart.mark_for_leader) = (mark, 0);
}

/// The leader's mark, if it proves a restore that is not yet recorded.
pub(super) fn unrecorded_proof(shared: &Shared) -> Option<u64> {
    let mark: u64 = shared.restart.get().leaders_mark;
    (!shared.marks.get().accounts_for(mark)).then_some(mark)
}

/// Has heartbeats carry the durable mark `own` from now on, unless the leader's mark proves a restore.
pub(super) fn exchange(shared: &Shared, own: u64) -> Option<Evidence> {
    let checked: u64 = shared.restart.get().leaders_mark;
    if let Some(mark) = unrecorded_proof(shared) {
        let reason: String = "the leader has seen a later state of it".to_owned();
        return Some(Evidence { mark, reason });
    }
    let mut restart = shared.restart.get();
    if restart.leaders_mark == checked {
        restart.mark_for_leader = own;
    }
    None
}
