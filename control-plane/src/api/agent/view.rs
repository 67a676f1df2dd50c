//! Builds the view of a ring that the leader sends to one agent.

use annulus_membership::Mode;
use std::collections::BTreeSet;

use annulus_membership::RingState;
use annulus_proto::{
    MAX_ANCESTORS,
    convert::{self, EpochRef},
    v1,
};
use annulus_ring::{Checksum, Epoch, Generation, NodeId, SessionId, Slot};

use super::session::Session;
use crate::api::{publish, repartition};

impl Session {
    /// Builds the newest view: the snapshot plus each slot's ownership term and last change, all from one
    /// epoch. Uses a delta from the previous view if possible.
    pub(super) async fn view(&self) -> Option<(EpochRef, v1::View)> {
        let ring = &self.hello.ring;
        let delta = match self.base {
            Some(base) => publish::delta(&self.context, ring, base).await,
            None => None,
        };
        self.context.node.shared().read(|state, snapshot_store| {
            let known = self.ring(state)?;
            let mut view = v1::View {
                terms: Some(v1::RingTerms {
                    kind: known.mode().kind().to_string(),
                    copies: !known.capabilities().warms_up || !known.current_warm_up().is_none(),
                    serves_when_isolated: known.config.serve_when_isolated,
                    safety_window_ms: known.config.safety_window_ms,
                    exclusive: known.mode() == Mode::Exclusive,
                    warm_up_limit_ms: known.current_warm_up().limit_ms(),
                    refill: (known.wants_losses() || known.running_refill().is_some())
                        .then(|| refill(known, &self.hello.node_id)),
                }),
                converting: known.conversion.is_some(),
                converted_epoch: known.converted.0,
                repartition: known.repartition.as_ref().map(repartition::target),
                cutover: known.cutover.map(repartition::cutover),
                begun_empty: begun_empty(known),
                marked_down: marked_down(known),
                kept_generation: known.kept_generation.0,
                retained: retained(known, &self.hello.node_id),
                manifest: self
                    .manifest
                    .as_ref()
                    .and_then(|_| self.context.manifests.get(state, ring)),
                ..v1::View::default()
            };
            if known.epoch > self.view_epoch.next() {
                view.ancestors = skipped(&snapshot_store.epochs(ring), self.view_epoch, known);
            }
            // If a newer epoch was applied after the delta was computed, send the full snapshot.
            let delta = delta.filter(|(to, _)| *to == known.epoch);
            let since = match (delta, self.base) {
                (Some((_, delta)), Some(base)) => {
                    view.delta = Some(delta);
                    Some(base.epoch)
                }
                _ => {
                    view.snapshot = Some(snapshot_store.get(ring, known.epoch)?);
                    None
                }
            };
            for slot in known.slots.slots() {
                let (reign, change) =
                    (known.reigns[slot.index()], known.last_changes[slot.index()]);
                if since.is_some_and(|since| reign.max(change) <= since) {
                    continue;
                }
                if since.is_some() {
                    view.changed.push(slot.0);
                }
                view.reigns.push(reign.0);
                view.last_changes.push(change.0);
            }
            let at = EpochRef {
                generation: known.generation,
                epoch: known.epoch,
                checksum: known.checksum,
            };
            Some((at, view))
        })
    }
}

/// The newest of the `stored` epochs between `sent` and the ring's current one.
fn skipped(
    stored: &[(Generation, Epoch, Checksum)],
    sent: Epoch,
    ring: &RingState,
) -> Vec<v1::EpochRef> {
    let stored = stored
        .iter()
        .rev()
        .map(|&(generation, epoch, checksum)| EpochRef {
            generation,
            epoch,
            checksum,
        });
    stored
        .filter(|ancestor| {
            ancestor.generation == ring.generation
                && sent < ancestor.epoch
                && ancestor.epoch < ring.epoch
        })
        .take(MAX_ANCESTORS)
        .map(Into::into)
        .collect()
}

fn begun_empty(ring: &RingState) -> Vec<v1::BegunEmpty> {
    let begun = ring.begun_empty.iter();
    let message = |(slot, epoch): (&Slot, &Epoch)| v1::BegunEmpty {
        slot: slot.0,
        epoch: epoch.0,
    };
    begun.map(message).collect()
}

fn refill(ring: &RingState, node: &NodeId) -> v1::RefillTerms {
    v1::RefillTerms {
        recorded_loss: ring.refills.recorded.get(node).copied().unwrap_or(0),
        running: ring.running_refill().is_some(),
    }
}

fn marked_down(ring: &RingState) -> Vec<v1::MarkedDown> {
    let message = |(node, epoch): (&NodeId, &Epoch)| v1::MarkedDown {
        node_id: node.to_string(),
        epoch: epoch.0,
    };
    ring.down_epochs.iter().map(message).collect()
}

fn retained(ring: &RingState, node: &NodeId) -> Vec<v1::SlotSet> {
    let message = |(session, slots): (SessionId, BTreeSet<Slot>)| {
        let slots: Vec<Slot> = slots.into_iter().collect();
        convert::slot_set_message(session, &slots)
    };
    ring.retained_by(node).into_iter().map(message).collect()
}
