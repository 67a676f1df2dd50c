//! Publishes the acknowledged position of slots that have stopped taking writes.
//!
//! The position otherwise travels with the next write, so a slot's last writes would stay in doubt, and its next owner
//! would rewrite them. Nothing here is needed for safety, so a lost message is not repeated.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_agent::{guard::NodeView, store::Copy};
use annulus_ring::{NodeId, Slot};
use futures::future::join_all;

use crate::{pb, server::node::Node, store::Acknowledged};

/// A slot is idle after one whole interval without a write.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The most positions in one message.
const MESSAGE_POSITIONS: usize = 4_096;

impl Node {
    /// Runs until the node stops.
    pub(crate) async fn publish_idle_slots(self: Arc<Self>) {
        let mut before = BTreeSet::new();
        loop {
            tokio::time::sleep(IDLE_INTERVAL).await;
            let active = self.lanes.take_active();
            let idle: Vec<Slot> = before.difference(&active).copied().collect();
            before = active;
            if !idle.is_empty() {
                self.spawn(self.clone().publish(idle));
            }
        }
    }

    /// Publishes the owned slots that `view` has sealed since `previous`, once their writes have ended.
    pub(crate) fn publish_sealed_slots(self: &Arc<Self>, previous: &NodeView, view: &NodeView) {
        let is_new = |slot: &Slot| view.owns(*slot) && !previous.seals.contains_key(slot);
        let sealed: Vec<Slot> = view.seals.keys().copied().filter(is_new).collect();
        if sealed.is_empty() {
            return;
        }
        let node = self.clone();
        self.spawn(async move {
            node.guard.quiet(sealed.clone()).await;
            node.publish(sealed).await;
        });
    }

    async fn publish(self: Arc<Self>, slots: Vec<Slot>) {
        let slot_bits = self.store.slot_bits();
        let view = self.guard.view();
        let mut own = Vec::new();
        let mut by_peer: BTreeMap<NodeId, Vec<pb::AcknowledgedPosition>> = BTreeMap::new();
        for lane in self.lanes.among(&slots) {
            let slot = lane.slot;
            if slot.index() >= view.slot_count() || !view.owns(slot) {
                continue;
            }
            let term = view.reign(slot);
            let Some(position) = lane.acknowledged(term) else {
                continue;
            };
            own.push(Acknowledged {
                slot,
                copy: Copy::Live,
                term,
                position,
            });
            for peer in view.write_set(slot) {
                if Some(peer.handle) != view.own {
                    let item = pb::AcknowledgedPosition {
                        slot: slot.0,
                        epoch: view.epoch().0,
                        reign: term.0,
                        session: peer.session.map_or(0, |session| session.0),
                        position: Some(position.into()),
                    };
                    by_peer.entry(peer.node_id).or_default().push(item);
                }
            }
        }
        self.store.note_acknowledged(slot_bits, own);
        let sends = by_peer
            .iter()
            .map(|(peer, positions)| self.send_positions(&view, peer, positions));
        join_all(sends).await;
    }

    async fn send_positions(
        &self,
        view: &NodeView,
        peer: &NodeId,
        positions: &[pb::AcknowledgedPosition],
    ) {
        let Some(endpoint) = view.endpoint(peer) else {
            return;
        };
        for positions in positions.chunks(MESSAGE_POSITIONS) {
            let mut request = self.replicate_request(view, peer);
            request.get_mut().acknowledged = positions.to_vec();
            if let Err(why) = self.call_replicate(view, peer, endpoint, request).await {
                tracing::debug!(%peer, %why, "cannot publish acknowledged positions");
                return;
            }
        }
    }
}
