//! Passes views and directives on to the adoption loop, whether they come from the leader, from a peer or
//! from disk. It holds back those that a [vouch](annulus_ring::outage::Vouch) blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use annulus_proto::v1;
use annulus_ring::{Epoch, NodeId, Slot};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    views::{Unusable, Views},
    wire::{View, WireError},
};
use crate::{
    context::Shared,
    types::{directive::Directive, simulated},
};

pub(crate) struct Inbox {
    shared: Arc<Shared>,
    views: watch::Sender<Option<View>>,
    directives: watch::Sender<Option<Arc<Directive>>>,
    /// Becomes true when the first attempt to open a control stream has ended.
    has_tried: watch::Sender<bool>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    views: Views,
    pending_view: Option<View>,
    pending_directive: Option<Arc<Directive>>,
    /// Whether the adoption loop gets views. A restarted cache node first collects its peers' statements.
    is_open: bool,
}

impl Inbox {
    pub(crate) fn new(
        shared: Arc<Shared>,
        views: watch::Sender<Option<View>>,
        directives: watch::Sender<Option<Arc<Directive>>>,
    ) -> Self {
        Self {
            shared,
            views,
            directives,
            has_tried: watch::Sender::new(false),
            state: Mutex::default(),
        }
    }

    /// Reads the saved view, without using it yet.
    pub(super) async fn load(&self) {
        let shared = self.shared.clone();
        let loaded = simulated::blocking(move || Views::load(&shared)).await;
        self.state.lock().views = loaded.unwrap_or_default();
    }

    pub(super) fn note_attempt(&self) {
        self.has_tried.send_replace(true);
    }

    /// Waits until the saved view is loaded, and a leader has had one chance to send a newer one.
    pub(super) async fn attempted(&self) {
        // Cannot fail, because `self` keeps the sender alive.
        drop(self.has_tried.subscribe().wait_for(|tried| *tried).await);
    }

    /// This node's cluster and newest epoch, for a handshake.
    pub(super) fn lineage(&self, with_view: bool) -> v1::Lineage {
        self.state.lock().views.lineage(&self.shared, with_view)
    }

    /// The highest batch ID that a directive has covered.
    pub(super) fn horizon(&self) -> Option<u64> {
        let pending = self.state.lock().pending_directive.clone();
        let last = pending.or_else(|| self.directives.borrow().clone());
        last.map(|last| last.horizon)
    }

    pub(super) fn receive_view(&self, message: &v1::View) -> Result<(), WireError> {
        let mut state = self.state.lock();
        if let Some(view) = state.views.receive(&self.shared, message)? {
            (state.pending_view, state.is_open) = (Some(view), true);
            self.deliver(&mut state);
        }
        Ok(())
    }

    /// Takes a directive from a stream that opened after the last vouch. The vouches that it does not
    /// contradict are settled: a later declaration that the peer has stopped covers its present process.
    pub(super) fn receive_directive(&self, directive: Directive) {
        let mut state = self.state.lock();
        if let Some(view) = state.views.newest() {
            let (snapshot, restarted) = (view.lookup.snapshot(), self.restarted_here(view));
            let vouches = &mut self.shared.marks.get().resume.vouches;
            let count = vouches.len();
            vouches.retain(|peer, vouch| {
                vouch.blocks_directive(peer, snapshot, &directive.dead)
                    || vouch.blocks_view(peer, snapshot, &restarted)
            });
            if vouches.len() < count {
                self.shared.outage.unsaved.notify_one();
            }
        }
        state.pending_directive = Some(Arc::new(directive));
        self.deliver(&mut state);
    }

    /// Takes a peer's view, if it continues this node's own.
    pub(super) fn receive_fetched(&self, message: v1::View) -> Result<(), Unusable> {
        let mut state = self.state.lock();
        if self.shared.has_leader() || self.shared.offer().is_none() {
            return Err(Unusable::Unwanted);
        }
        state.pending_view = Some(state.views.fetched(&self.shared, message)?);
        self.deliver(&mut state);
        Ok(())
    }

    /// Starts from the saved view, unless a leader has sent one. Returns whether it did.
    pub(super) fn use_saved(&self) -> Result<bool, Unusable> {
        let mut state = self.state.lock();
        if self.shared.has_leader() {
            return Ok(false);
        }
        let Some(view) = state.views.resume(&self.shared)? else {
            return Ok(false);
        };
        state.is_open = view.terms.resumes_by_slot();
        state.pending_view = Some(view);
        self.deliver(&mut state);
        Ok(true)
    }

    /// Lets a restarted cache node adopt its newest view.
    pub(super) fn open(&self) {
        let mut state = self.state.lock();
        state.is_open = true;
        self.deliver(&mut state);
    }

    /// Withdraws the view that is not adopted yet, and lets the leader's next one count as new even at an
    /// equal epoch.
    pub(super) fn withdraw(&self) {
        let mut state = self.state.lock();
        state.views.expect_again();
        state.pending_view = None;
        self.views.send_replace(None);
    }

    /// Forgets the vouch for a peer that is known to serve no longer.
    pub(super) fn settle(&self, peer: &NodeId) {
        let mut state = self.state.lock();
        self.shared.marks.get().resume.vouches.remove(peer);
        self.shared.outage.unsaved.notify_one();
        self.deliver(&mut state);
    }

    /// The slots that have restarted empty on this node. A former replica must adopt such a view whatever
    /// it has vouched for, or it would never stop serving.
    fn restarted_here(&self, view: &View) -> BTreeMap<Slot, Epoch> {
        let own = view.lookup.snapshot().member(&self.shared.config.node_id);
        let mut restarted = BTreeMap::clone(&view.begun_empty);
        restarted.retain(|slot, _| {
            slot.index() < view.reigns.len()
                && own.is_some_and(|own| view.lookup.read_list(*slot).contains(&own.handle))
        });
        restarted
    }

    fn deliver(&self, state: &mut State) {
        let (mut blocks_view, mut doubted) = (false, BTreeSet::new());
        if let Some(view) = state.views.newest() {
            let (snapshot, directive) = (view.lookup.snapshot(), &state.pending_directive);
            let restarted = self.restarted_here(view);
            for (peer, vouch) in &self.shared.marks.get().resume.vouches {
                let by_view = vouch.blocks_view(peer, snapshot, &restarted);
                let by_directive = (directive.iter())
                    .any(|directive| vouch.blocks_directive(peer, snapshot, &directive.dead));
                blocks_view |= by_view;
                doubted.extend((by_view || by_directive).then(|| peer.clone()));
            }
        }
        if let Some(view) = state
            .pending_view
            .take_if(|_| state.is_open && !blocks_view)
        {
            self.views.send_replace(Some(view));
        }
        if let Some(directive) = state.pending_directive.take_if(|_| doubted.is_empty()) {
            self.directives.send_replace(Some(directive));
        }
        *self.shared.outage.doubted.lock() = doubted;
    }
}
