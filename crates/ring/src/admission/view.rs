//! A node's view of the ring: a snapshot plus the per-slot state against which it checks requests.

use std::{collections::BTreeMap, sync::Arc};

use smallvec::SmallVec;

use super::Peer;
use crate::{
    Availability, Endpoint, Epoch, Generation, Handle, Incarnation, Lookup, NodeId, RangeSets,
    RingName, SessionId, Slot, Step, Zone,
};

/// A node's current view of the ring. It is immutable; the agent replaces it atomically.
#[derive(Clone, Debug)]
pub struct NodeView {
    /// Rises by one each time this process replaces the view, even within an epoch, as for a new seal.
    pub seq: u64,
    /// The ring's name.
    pub ring: RingName,
    /// This node's ID.
    pub node: NodeId,
    /// This node's incarnation. `None` until its first handshake completes.
    pub incarnation: Option<Incarnation>,
    /// The compiled snapshot. `None` until the first view arrives.
    pub lookup: Option<Arc<Lookup>>,
    /// Each slot's ownership term.
    pub reigns: Arc<[Epoch]>,
    /// For each slot, the last epoch that changed its replicas, quorums or owner.
    pub last_changes: Arc<[Epoch]>,
    /// This node's handle. `None` if this incarnation is not a member.
    pub own: Option<Handle>,
    /// The slots that this node has durably sealed against writes, with the sealed ownership term.
    pub seals: Arc<BTreeMap<Slot, Epoch>>,
    /// Slots that are assigned to this node but have no live replica on it. It never serves them.
    pub unheld: Arc<std::collections::BTreeSet<Slot>>,
    /// The ring is stopped while its hash or slot count changes, so no node serves clients.
    pub converting: bool,
    /// The epoch at which the ring's hash or slot count last changed. Slot numbers computed before it are
    /// invalid.
    pub converted: Epoch,
}

/// A slot number, tagged with the epoch at which slots were last renumbered by a new hash or slot count.
/// Admission uses the tag to reject an outdated number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    /// The slot number.
    pub slot: Slot,
    /// [`NodeView::converted`] of the view that computed the slot.
    pub converted: Epoch,
}

impl NodeView {
    /// The initial view: epoch 0 and no slots.
    #[must_use]
    pub fn unknown(ring: RingName, node: NodeId) -> Self {
        Self {
            seq: 0,
            ring,
            node,
            incarnation: None,
            lookup: None,
            reigns: Arc::from([]),
            last_changes: Arc::from([]),
            own: None,
            seals: Arc::default(),
            unheld: Arc::default(),
            converting: false,
            converted: Epoch(0),
        }
    }

    /// The adopted epoch; 0 before the first view.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.lookup
            .as_ref()
            .map_or(Epoch(0), |lookup| lookup.epoch())
    }

    /// The adopted generation; 0 before the first view.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.lookup
            .as_ref()
            .map_or(Generation(0), |lookup| lookup.snapshot().generation)
    }

    /// The slot of a key; none before the first view.
    #[must_use]
    pub fn slot(&self, key: &[u8]) -> Option<Slot> {
        Some(self.lookup.as_ref()?.slot(key))
    }

    /// The [`Place`] for which to admit a request on `key`. `None` before the first view.
    #[must_use]
    pub fn locate(&self, key: &[u8]) -> Option<Place> {
        Some(self.place(self.slot(key)?))
    }

    /// Tags a slot number with the epoch at which this view's slots were last renumbered.
    #[must_use]
    pub fn place(&self, slot: Slot) -> Place {
        let converted = self.converted;
        Place { slot, converted }
    }

    /// How many slots there are; 0 before the first view.
    #[must_use]
    pub fn slot_count(&self) -> usize {
        self.reigns.len()
    }

    /// A slot's old and new replica sets and its transition step. The sets are empty for an unknown slot.
    #[must_use]
    pub fn sets(&self, slot: Slot) -> RangeSets<'_> {
        match &self.lookup {
            Some(lookup) if slot.index() < self.slot_count() => lookup.sets(slot),
            _ => RangeSets::steady(&[]),
        }
    }

    /// The slot's ownership term; 0 for an unknown slot.
    #[must_use]
    pub fn reign(&self, slot: Slot) -> Epoch {
        self.reigns.get(slot.index()).copied().unwrap_or_default()
    }

    /// The last epoch that changed the slot.
    #[must_use]
    pub fn last_change(&self, slot: Slot) -> Epoch {
        self.last_changes
            .get(slot.index())
            .copied()
            .unwrap_or_default()
    }

    /// A member's zone, if it differs from this node's.
    #[must_use]
    pub fn other_zone(&self, member: Handle) -> Option<Zone> {
        let snapshot = self.lookup.as_ref()?.snapshot();
        let zone = |handle| Some(&snapshot.member_by_handle(handle)?.zone);
        let own = self.own.and_then(zone);
        zone(member).filter(|zone| own != Some(zone)).cloned()
    }

    /// The running transition's session. Requests with any other session are rejected.
    #[must_use]
    pub fn session(&self) -> Option<SessionId> {
        let transition = self.lookup.as_ref()?.snapshot().transition.as_ref()?;
        Some(transition.id.into())
    }

    /// The step of the running transition.
    #[must_use]
    pub fn step(&self) -> Option<Step> {
        Some(self.lookup.as_ref()?.snapshot().transition.as_ref()?.step)
    }

    /// Whether this node is the slot's owner.
    #[must_use]
    pub fn owns(&self, slot: Slot) -> bool {
        self.own.is_some() && self.sets(slot).owner() == self.own
    }

    /// A member as a peer to call. Pass `session` for an incoming replica before the switch.
    #[must_use]
    pub fn peer(&self, handle: Handle, session: Option<SessionId>) -> Option<Peer> {
        let member = self.lookup.as_ref()?.member(handle)?;
        Some(Peer {
            handle,
            node_id: member.node_id.clone(),
            endpoint: member.endpoint.clone(),
            session,
        })
    }

    /// A member's advertised address.
    #[must_use]
    pub fn endpoint(&self, node: &NodeId) -> Option<&Endpoint> {
        Some(&self.lookup.as_ref()?.snapshot().member(node)?.endpoint)
    }

    /// The read set, owner first.
    #[must_use]
    pub fn read_set(&self, slot: Slot) -> Vec<Peer> {
        self.sets(slot)
            .read_set()
            .iter()
            .filter_map(|handle| self.peer(*handle, None))
            .collect()
    }

    /// The nodes that must receive a write, including this one. An incoming replica has `session` set
    /// until the switch, when its replica becomes live.
    ///
    /// It includes nodes that are marked down. A cache can use [`Self::available_write_set`] instead.
    #[must_use]
    pub fn write_set(&self, slot: Slot) -> Vec<Peer> {
        let sets = self.sets(slot);
        let gainers: SmallVec<Handle, 4> = match sets.step {
            Some(Step::Switched) | None => SmallVec::new(),
            Some(_) => sets.gainers().collect(),
        };
        sets.write_set()
            .iter()
            .filter_map(|handle| {
                let session = if gainers.contains(handle) {
                    self.session()
                } else {
                    None
                };
                self.peer(*handle, session)
            })
            .collect()
    }

    /// [`Self::write_set`] without the nodes that are marked down. The owner stays even if it is down.
    ///
    /// Use it only if the omitted nodes discard or repair their replicas before they serve again. The agent
    /// does that for a `CacheStore`. A write on a durable ring needs its quorums, whichever nodes are down.
    #[must_use]
    pub fn available_write_set(&self, slot: Slot) -> Vec<Peer> {
        let owner = self.sets(slot).owner();
        let is_up = |handle| {
            let member = self
                .lookup
                .as_ref()
                .and_then(|lookup| lookup.member(handle));
            member.is_some_and(|member| member.availability == Availability::Up)
        };
        let mut peers = self.write_set(slot);
        peers.retain(|peer| Some(peer.handle) == owner || is_up(peer.handle));
        peers
    }
}
