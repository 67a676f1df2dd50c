//! The state through which nodes pass on views, and vouch for each other, while they have no leader.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use annulus_proto::{convert::EpochRef, v1};
use annulus_ring::{Epoch, Generation, Lookup, NodeId, outage::Vouch};
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use tokio::sync::Notify;

use super::Shared;
use crate::types::policy::RingPolicy;

/// A view that this node can pass on.
pub(crate) trait Offer: Send + Sync + fmt::Debug {
    /// The view's generation, epoch and checksum.
    fn id(&self) -> EpochRef;
    fn lookup(&self) -> &Arc<Lookup>;
    fn policy(&self) -> RingPolicy;
    /// The view as a message that needs no earlier one, without the parts that concern only this node.
    fn message(&self) -> v1::View;
}

#[derive(Debug, Default)]
pub(crate) struct Outage {
    newest: Mutex<Option<Arc<dyn Offer>>>,
    /// Peers whose calls carried a newer epoch.
    ahead: Mutex<BTreeSet<NodeId>>,
    /// Signals a new entry in `ahead`.
    pub peer_is_ahead: Notify,
    /// Signals that the [`ResumeRecord`](crate::identity::resume::ResumeRecord) must be saved.
    pub unsaved: Notify,
    /// How often this process has vouched for a peer.
    vouch_count: AtomicU64,
    /// How many of those vouches are durable. The lock is held while they are saved.
    saved_vouches: tokio::sync::Mutex<u64>,
    /// The vouched-for peers because of which this node holds back a view or directive.
    pub doubted: Mutex<BTreeSet<NodeId>>,
    pub fetched: Counter,
    pub waiting: Gauge,
}

impl Outage {
    pub(crate) fn set_newest(&self, view: Arc<dyn Offer>) {
        *self.newest.lock() = Some(view);
    }

    pub(crate) fn note_ahead(&self, peer: NodeId) {
        self.ahead.lock().insert(peer);
        self.peer_is_ahead.notify_one();
    }

    pub(crate) fn take_ahead(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut *self.ahead.lock())
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "views_fetched",
            "Views that this node took from a peer while it had no leader",
            self.fetched.clone(),
        );
        registry.register(
            "unresumed_ranges",
            "Slots in which this node takes no part, because it restarted without a leader",
            self.waiting.clone(),
        );
    }
}

impl Shared {
    pub(crate) fn has_leader(&self) -> bool {
        self.leader.borrow().is_some()
    }

    /// The newest view received, if the node may state it, pass it on and fetch its successors. Exclusive
    /// rings take no part, because their leases need a leader anyway.
    pub(crate) fn offer(&self) -> Option<Arc<dyn Offer>> {
        self.marks.get().resume.oldest_view?;
        let newest = self.outage.newest.lock().clone();
        newest.filter(|view| !view.policy().has_leases())
    }

    /// Lets the node act without a leader again, from a view that a leader has just sent.
    pub(crate) fn permit_resume(&self, view: (Generation, Epoch)) {
        let oldest = &mut self.marks.get().resume.oldest_view;
        if oldest.is_none() {
            *oldest = Some(view);
            self.outage.unsaved.notify_one();
        }
    }

    /// Keeps the node from fetching or offering views, and from serving a saved one, until a leader sends
    /// a view. This outlasts a restart.
    pub(crate) fn forbid_resume(&self) {
        if self.marks.get().resume.oldest_view.take().is_some() {
            self.outage.unsaved.notify_one();
        }
        if self.guard.trust().resumed.is_some() {
            self.guard.change_trust(|trust| {
                trust.resumed = trust.resumed.as_ref().map(|_| Arc::default());
            });
        }
    }

    /// Records in memory that `peer` may resume. Returns false if this node has a leader, because the
    /// peer can then get the current view from there.
    pub(crate) fn vouch(&self, peer: NodeId, vouch: Vouch) -> bool {
        // The lock orders this against `vouch_count`.
        let mut marks = self.marks.get();
        if self.has_leader() {
            return false;
        }
        self.outage.vouch_count.fetch_add(1, Ordering::Relaxed);
        marks.resume.vouches.insert(peer, vouch);
        true
    }

    /// Makes the vouches so far durable. Concurrent callers share a write, and one that gives up while it
    /// waits leaves none behind.
    pub(crate) async fn save_vouches(self: &Arc<Self>) -> Result<(), String> {
        let needed = self.vouch_count();
        let mut saved = self.outage.saved_vouches.lock().await;
        if *saved < needed {
            let covered = self.vouch_count();
            self.save_marks().await?;
            *saved = covered;
        }
        Ok(())
    }

    /// Rises with each vouch, and never while the node has a leader.
    pub(crate) fn vouch_count(&self) -> u64 {
        let _marks = self.marks.get();
        self.outage.vouch_count.load(Ordering::Relaxed)
    }
}
