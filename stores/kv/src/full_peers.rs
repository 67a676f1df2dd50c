//! The replicas whose disks are full, as their owners know them.
//!
//! An owner commits a write before it replicates it, and cannot take it back. So it rejects a new write
//! that would have no quorum without a full replica. A write that was already committed keeps its key
//! unreadable until it is acknowledged, so full replicas still store those few.

use std::{collections::BTreeSet, sync::RwLock};

use annulus_agent::guard::{Admission, NodeView};
use annulus_ring::{Handle, NodeId};

use crate::{read_lock, write_lock};

#[derive(Debug, Default)]
pub(crate) struct FullPeers(RwLock<BTreeSet<NodeId>>);

impl FullPeers {
    pub fn contains(&self, peer: &NodeId) -> bool {
        read_lock(&self.0).contains(peer)
    }

    pub fn set(&self, peer: &NodeId, full: bool) {
        if self.contains(peer) == full {
            return;
        }
        let mut peers = write_lock(&self.0);
        if full {
            peers.insert(peer.clone());
        } else {
            peers.remove(peer);
        }
    }

    /// Whether a write needs a full replica for its quorum, besides the `holders` that have stored it.
    pub fn are_needed(&self, view: &NodeView, admission: &Admission, holders: &[Handle]) -> bool {
        let full = read_lock(&self.0);
        if full.is_empty() {
            return false;
        }
        let peers = view.write_set(admission.slot);
        let able = peers
            .iter()
            .filter(|peer| !full.contains(&peer.node_id) || holders.contains(&peer.handle));
        let able: Vec<Handle> = able.map(|peer| peer.handle).collect();
        able.len() < peers.len() && !admission.satisfied(&able)
    }
}
