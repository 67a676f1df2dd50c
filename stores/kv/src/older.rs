//! After a start: is this directory as new as what this node acknowledged?
//!
//! A copy of a directory that is started, or a disk that was put back from a snapshot, looks like the
//! node itself and lacks its last writes. As owner it would answer reads with what is old, and give
//! positions away that other members hold already. An owner commits a write before it sends it, so
//! no member is ever ahead of it in its own reign: one that is proves the directory to be old.
//!
//! Then this node steps back. It falls silent towards the control plane until others own its ranges,
//! as if it had died, and is given what it lacks like any member that comes back.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, MutexGuard, PoisonError, atomic::Ordering},
    time::Duration,
};

use annulus_agent::guard::{NodeView, Peer};
use annulus_client::explain;
use annulus_ring::{Availability, Epoch, NodeId, Position, Slot};
use futures::{StreamExt, stream::FuturesUnordered};

use crate::{
    node::Node,
    pb::{self, replica_client::ReplicaClient},
    refused::Cause,
};

/// How long a member is waited for that should be there, and one that is down. Only who answers can
/// tell, and a range must not stay closed because one of its members hangs.
const PATIENCE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(500));
/// Slots of one question.
const MESSAGE_SLOTS: usize = 4_096;

/// Live copies as this process found them, with the reign that each was in: of slots that this node
/// has owned ever since, and of which it is not known yet that no member is ahead. Empty soon after
/// the start.
pub(crate) type Found = std::sync::Mutex<HashMap<Slot, Epoch>>;

/// A member that is ahead of this node in a reign of this node's own.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data directory of {own} is older than what {own} acknowledged: {member} holds slot \
     {slot} up to {there}, but {own} does not. The directory was copied or restored from a \
     backup; {own} waits for its slots to fail over, then catches up"
)]
struct Older {
    own: NodeId,
    member: NodeId,
    slot: Slot,
    there: Position,
}

impl Node {
    fn found(&self) -> MutexGuard<'_, HashMap<Slot, Epoch>> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a member may be ahead of this node in a slot that it owns.
    pub(crate) fn is_unproven(&self, slot: Slot) -> bool {
        self.found().contains_key(&slot)
    }

    /// Which slots are still to be asked about under a new view.
    pub(crate) fn look_again(&self, view: &NodeView) {
        if view.slot_count() == 0 {
            return;
        }
        if view.own.is_some() {
            // What another node owns comes from there, before this one can be made its owner.
            self.found().retain(|slot, _| view.owns(*slot));
            return;
        }
        // Another process has this node's place, and may write: as after a start, should it end.
        *self.found() = self.store.reigns();
        for lane in self.lanes.all() {
            lane.close();
        }
    }

    /// Asks the other members of these slots how far they are, where this is to be asked at all. An
    /// error is about one of the slots: it must not be served by this node as its owner, yet.
    pub(crate) async fn prove(self: &Arc<Self>, slots: &[Slot]) -> Result<(), Cause> {
        let view = self.guard.view();
        let found: BTreeMap<Slot, Epoch> = {
            let found = self.found();
            let reign = |slot: &Slot| Some((*slot, *found.get(slot)?));
            slots.iter().filter_map(reign).collect()
        };
        let mut heard: BTreeMap<Slot, usize> = found.keys().map(|slot| (*slot, 1)).collect();
        if heard.is_empty() {
            return Ok(());
        }
        let mut members: BTreeMap<NodeId, (Peer, Vec<Slot>)> = BTreeMap::new();
        for slot in heard.keys() {
            for peer in view.read_set(*slot) {
                if Some(peer.handle) != view.own {
                    let member = members.entry(peer.node_id.clone());
                    member.or_insert((peer, Vec::new())).1.push(*slot);
                }
            }
        }
        let mut answers: FuturesUnordered<_> = members
            .into_values()
            .map(|(peer, slots)| {
                let view = view.clone();
                async move {
                    let highest = self.ask_how_far(&view, &peer, &slots).await;
                    (peer, slots, highest)
                }
            })
            .collect();
        let mut older = None;
        while let Some((peer, slots, highest)) = answers.next().await {
            let highest = match highest {
                Ok(highest) => highest,
                Err(why) => {
                    tracing::debug!(epoch = %view.epoch(), peer = %peer.node_id, %why,
                        "replica did not report its position");
                    continue;
                }
            };
            for (slot, there) in slots.into_iter().zip(highest) {
                let reign = view.reign(slot);
                let here = match found.get(&slot) {
                    // The agent has begun it here since. Members join it by asking who serves in it:
                    // one that did was asked, and it was not this directory. Only at a cutover does
                    // every replica enter the term by itself.
                    Some(before) if *before < reign && !self.store.cut_over_in(reign) => {
                        Position::new(*before, u64::MAX)
                    }
                    _ => self.store.highest(slot).unwrap_or_default(),
                };
                match there {
                    // Somebody else owns it by now, and the view that says so is on its way.
                    Some(there) if there.reign > reign => {}
                    Some(there) if there.reign == reign && there > here => {
                        older.get_or_insert_with(|| Older {
                            own: view.node.clone(),
                            member: peer.node_id.clone(),
                            slot,
                            there,
                        });
                    }
                    Some(_) | None => *heard.entry(slot).or_default() += 1,
                }
            }
        }
        if let Some(older) = older {
            self.step_back(&older.to_string());
            return Err(Cause::Unavailable(older.to_string()));
        }
        // As many as must confirm a read: with fewer nothing could be served anyway.
        let enough = |slot: Slot, heard: usize| heard >= view.confirmations(slot);
        let few = heard.iter().find(|(slot, heard)| !enough(**slot, **heard));
        let few = few.map(|(slot, _)| *slot);
        let proven = heard.iter().filter(|(slot, heard)| enough(**slot, **heard));
        let mut found = self.found();
        for (slot, _) in proven {
            found.remove(slot);
        }
        drop(found);
        few.map_or(Ok(()), |slot| {
            Err(Cause::Unavailable(format!(
                "this node has just started, and too few replicas of slot {slot} have reported \
                 their positions; retry shortly"
            )))
        })
    }

    /// Has the agent let others own this node's ranges.
    pub(crate) fn step_back(&self, why: &str) {
        // Once: it is found again with each request until others own the ranges.
        if !self.stepped_back.swap(true, Ordering::Relaxed) {
            tracing::error!(epoch = %self.epoch(), "{why}");
        }
        if let Some(step_back) = &self.settings.step_back {
            step_back();
        }
    }

    /// The highest position that a member holds in each slot; none where it does not tell.
    async fn ask_how_far(
        &self,
        view: &NodeView,
        peer: &Peer,
        slots: &[Slot],
    ) -> Result<Vec<Option<Position>>, String> {
        let member = view
            .lookup
            .as_ref()
            .and_then(|lookup| lookup.member(peer.handle));
        let down = member.is_some_and(|member| member.availability == Availability::Down);
        let patience = if down { PATIENCE.1 } else { PATIENCE.0 };
        let channel = self
            .channels
            .to(&peer.endpoint)
            .map_err(|error| error.to_string())?;
        let mut client = ReplicaClient::new(channel);
        let mut highest = Vec::with_capacity(slots.len());
        for slots in slots.chunks(MESSAGE_SLOTS) {
            let request = pb::HowFarRequest {
                ring: view.ring.to_string(),
                receiver: peer.node_id.to_string(),
                slots: slots.iter().map(|slot| slot.0).collect(),
            };
            let request = crate::wire::with_cluster(view, request);
            let answer = tokio::time::timeout(patience, client.how_far(request)).await;
            let results = match answer.map_err(|_| format!("no response within {patience:?}"))? {
                Ok(response) => response.into_inner().results,
                // A member of an older release: it is there, and cannot tell.
                Err(status) if status.code() == tonic::Code::Unimplemented => {
                    vec![pb::HowFarResult { highest: None }; slots.len()]
                }
                Err(status) => return Err(explain::status(&status)),
            };
            if results.len() != slots.len() {
                return Err(format!(
                    "received {} results for {} slots",
                    results.len(),
                    slots.len()
                ));
            }
            highest.extend(
                results
                    .into_iter()
                    .map(|result| result.highest.map(Into::into)),
            );
        }
        Ok(highest)
    }
}
