//! The replicas whose disks are full, as their owners know them.
//!
//! An owner commits a write before it replicates it, and cannot take it back. So it rejects a new write
//! that would have no quorum without a full replica. A write that was already committed keeps its key
//! unreadable until it is acknowledged, so full replicas still store those few. They also get deletes while
//! they have room for those, which is how they regain space.

use std::collections::BTreeMap;

use annulus_agent::guard::{Admission, NodeView};
use annulus_ring::{Handle, NodeId};
use bytes::Bytes;
use parking_lot::RwLock;

/// The kinds of write that differ on a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Put,
    Delete,
}

impl Kind {
    /// `Delete` only if no write has a value.
    pub fn of<'a>(mut values: impl Iterator<Item = &'a Option<Bytes>>) -> Self {
        match values.any(Option::is_some) {
            true => Self::Put,
            false => Self::Delete,
        }
    }
}

/// The full peers, and whether each takes deletes.
#[derive(Debug, Default)]
pub(crate) struct FullPeers(RwLock<BTreeMap<NodeId, bool>>);

fn takes(full: &BTreeMap<NodeId, bool>, peer: &NodeId, kind: Kind) -> bool {
    (full.get(peer)).is_none_or(|takes_deletes| *takes_deletes && kind == Kind::Delete)
}

impl FullPeers {
    pub fn contains(&self, peer: &NodeId) -> bool {
        !self.takes(peer, Kind::Put)
    }

    pub fn takes(&self, peer: &NodeId, kind: Kind) -> bool {
        takes(&self.0.read(), peer, kind)
    }

    /// `takes_deletes` is `None` for a peer that is not full.
    pub fn set(&self, peer: &NodeId, takes_deletes: Option<bool>) {
        if self.0.read().get(peer).copied() == takes_deletes {
            return;
        }
        let mut peers = self.0.write();
        match takes_deletes {
            Some(takes_deletes) => peers.insert(peer.clone(), takes_deletes),
            None => peers.remove(peer),
        };
    }

    /// Whether a write needs a full replica for its quorum, besides the `holders` that have stored it.
    pub fn are_needed(
        &self,
        view: &NodeView,
        admission: &Admission,
        kind: Kind,
        holders: &[Handle],
    ) -> bool {
        let full = self.0.read();
        if full.is_empty() {
            return false;
        }
        let peers = view.write_set(admission.slot);
        let able = peers
            .iter()
            .filter(|peer| takes(&full, &peer.node_id, kind) || holders.contains(&peer.handle));
        let able: Vec<Handle> = able.map(|peer| peer.handle).collect();
        able.len() < peers.len() && !admission.satisfied(&able)
    }
}
