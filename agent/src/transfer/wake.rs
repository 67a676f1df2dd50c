//! Wakes only the transfers that a new view or directive affects.
//!
//! A node can have thousands of them. Waking all at every seal would lengthen the write pause.

use std::{collections::BTreeMap, sync::Arc};

use annulus_ring::Slot;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::Shared;

#[derive(Clone, Default)]
pub(super) struct Wakers(Arc<Mutex<BTreeMap<Slot, Arc<Notify>>>>);

impl Wakers {
    pub(super) fn of(&self, slot: Slot) -> Arc<Notify> {
        self.0.lock().entry(slot).or_default().clone()
    }

    /// Subscribes before it returns, so transfers started afterwards miss no change.
    pub(super) fn run(self, shared: Arc<Shared>) -> impl Future<Output = ()> {
        let mut views = shared.guard.changes();
        let mut directives = shared.directive.subscribe();
        let mut suspects = shared.suspects.subscribe();
        let current = move || (shared.guard.view(), shared.directive.borrow().clone());
        let mut last = current();
        async move {
            loop {
                let doubted = tokio::select! {
                    biased;
                    Ok(()) = suspects.changed() => true,
                    Ok(()) = views.changed() => false,
                    Ok(()) = directives.changed() => false,
                    else => return,
                };
                let (old_view, old) = std::mem::replace(&mut last, current());
                let (view, new) = &last;
                let all = doubted
                    || (view.session(), view.step()) != (old_view.session(), old_view.step());
                let joint = new.joint != old.joint;
                if !all && !joint && view.epoch() == old_view.epoch() {
                    continue;
                }
                for (slot, waker) in self.0.lock().iter() {
                    if all
                        || view.reign(*slot) != old_view.reign(*slot)
                        || (joint && new.joint.get(slot) != old.joint.get(slot))
                    {
                        waker.notify_one();
                    }
                }
            }
        }
    }
}
