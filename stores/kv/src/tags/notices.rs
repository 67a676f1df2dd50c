//! What keeps a node's tags or services from working, for `annulus check`. Viewers can read it, so it names no tag.

use std::{collections::BTreeMap, time::Duration};

use annulus_agent::guard::{EpochGuard, NodeView};
use annulus_ring::Epoch;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::check_supported;
use crate::{refused::Cause, server::overload::Overload};

/// An import that takes no step for this long has probably ended.
const IMPORT_STALL: Duration = Duration::from_secs(10);
const MAX_PARTIAL_TAGS: usize = 4_096;

pub(crate) struct Notices {
    guard: EpochGuard,
    state: Mutex<State>,
    pub overload: Overload,
}

#[derive(Default)]
struct State {
    /// The user's services. `None` on a node that was started without any.
    services: Option<Vec<&'static str>>,
    /// A member that lacks one of them.
    lacking_peer: Option<String>,
    /// How each failing job has ended, by its number.
    jobs: BTreeMap<usize, String>,
    /// The partly imported tags that this node has met, each with the term in which it did, and when it counts as stalled.
    partial: BTreeMap<Bytes, (Epoch, Instant)>,
}

fn own_term(view: &NodeView, tag: &[u8]) -> Option<Epoch> {
    let slot = view.slot(tag).filter(|slot| view.owns(*slot))?;
    Some(view.reign(slot))
}

impl Notices {
    pub fn new(guard: EpochGuard) -> Self {
        Self {
            guard,
            state: Mutex::default(),
            overload: Overload::default(),
        }
    }

    pub fn services(&self) -> Vec<&'static str> {
        self.state.lock().services.clone().unwrap_or_default()
    }

    pub fn set_services(&self, services: Vec<&'static str>) {
        self.state.lock().services = Some(services);
    }

    pub(super) fn set_lacking_peer(&self, text: Option<String>) {
        self.state.lock().lacking_peer = text;
    }

    pub(super) fn set_job(&self, number: usize, failure: Option<String>) {
        let jobs = &mut self.state.lock().jobs;
        jobs.remove(&number);
        jobs.extend(failure.map(|failure| (number, failure)));
    }

    /// Notes a partly imported tag. Each step of its import postpones the report.
    pub(super) fn note_partial(&self, tag: &[u8], is_step: bool) {
        let Some(term) = own_term(&self.guard.view(), tag) else {
            return;
        };
        let partial = &mut self.state.lock().partial;
        if is_step || partial.get(tag).is_some_and(|(noted, _)| *noted != term) {
            partial.remove(tag);
        }
        if partial.len() < MAX_PARTIAL_TAGS {
            let entry = partial.entry(Bytes::copy_from_slice(tag));
            entry.or_insert((term, Instant::now() + IMPORT_STALL));
        }
    }

    pub(super) fn note_whole(&self, tag: &[u8]) {
        self.state.lock().partial.remove(tag);
    }

    pub fn text(&self) -> Option<String> {
        let (mut state, view) = (self.state.lock(), self.guard.view());
        let mut parts: Vec<String> = Vec::new();
        if state.services.is_some()
            && let Err(Cause::Invalid { message, .. }) = check_supported(&self.guard)
        {
            parts.push(format!("its services fail: {message}"));
        }
        parts.extend(state.lacking_peer.clone());
        parts.extend(self.overload.text());
        state
            .partial
            .retain(|tag, (term, _)| own_term(&view, tag) == Some(*term));
        let stalled = state
            .partial
            .values()
            .filter(|(_, due)| *due <= Instant::now());
        if let count @ 1.. = stalled.count() {
            parts.push(format!(
                "{count} tag(s) are partly imported, so their transactions and all exports fail; repeat the import with --overwrite"
            ));
        }
        let jobs = state.jobs.iter();
        parts.extend(jobs.map(|(number, how)| {
            format!("its background job {number} keeps failing with {how}; see its log")
        }));
        (!parts.is_empty()).then(|| parts.join("; "))
    }
}
