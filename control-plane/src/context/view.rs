//! Views of rings, which a read can examine for as long as it needs without delaying a commit or a report.

use std::{collections::BTreeMap, sync::Arc};

use annulus_membership::{Reports, RequestId, RingState, SlotTotals, State};
use annulus_ring::RingName;
use parking_lot::Mutex;

use super::Context;

/// A ring and its reports at one instant. It holds no lock, and copies neither: a writer that finds its data shared
/// makes the copy, so drop a view when the read ends.
#[derive(Debug)]
pub(crate) struct RingView {
    pub(crate) name: RingName,
    /// See [`State::with_only`].
    pub(crate) state: State,
    pub(crate) totals: Arc<SlotTotals>,
    reports: Option<Arc<Reports>>,
}

impl RingView {
    pub(crate) fn ring(&self) -> &RingState {
        &self.state.rings[&self.name]
    }

    /// `None` on a follower.
    pub(crate) fn reports(&self) -> Option<&Reports> {
        self.reports.as_deref()
    }
}

/// The totals of each ring's last viewed epoch. If the state's lock is needed too, take it first.
#[derive(Debug, Default)]
pub(crate) struct TotalsCache(Mutex<BTreeMap<RingName, Arc<SlotTotals>>>);

impl TotalsCache {
    fn of(&self, state: &State, name: &RingName, ring: &RingState) -> Arc<SlotTotals> {
        let mut cache = self.0.lock();
        match cache.get(name) {
            Some(totals) if totals.describes(ring) => return Arc::clone(totals),
            Some(_) => {}
            None => cache.retain(|known, _| state.rings.contains_key(known)),
        }
        let totals = Arc::new(SlotTotals::new(ring));
        cache.insert(name.clone(), Arc::clone(&totals));
        totals
    }
}

impl Context {
    /// The view of one ring, if it exists.
    pub(crate) fn view(&self, name: &RingName) -> Option<RingView> {
        self.read_state(|state| self.view_in(state, name))
    }

    /// The views of all rings at one log index, in the order of their names.
    pub(crate) fn views(&self) -> Vec<RingView> {
        self.read_state(|state| {
            let names = state.rings.keys();
            names.filter_map(|name| self.view_in(state, name)).collect()
        })
    }

    /// [`Self::view`] for a caller that holds the state's lock. That lock keeps the reports from being newer than the ring.
    pub(crate) fn view_in(&self, state: &State, name: &RingName) -> Option<RingView> {
        let ring = state.rings.get(name)?;
        Some(RingView {
            name: name.clone(),
            state: state.with_only(name),
            totals: self.totals.of(state, name, ring),
            reports: self.streams.share_reports(name),
        })
    }

    /// [`Self::view`], unless this request has an outcome already.
    pub(crate) fn view_for(&self, request: RequestId, name: &RingName) -> Option<RingView> {
        self.read_state(|state| match state.answer(request) {
            Some(_) => None,
            None => self.view_in(state, name),
        })
    }
}
