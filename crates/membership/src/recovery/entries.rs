//! Whether a plain cache's entries survive a recovery.
//!
//! Clients reach Redis without its agent, so a server may have missed writes in the lost history. Its agent
//! therefore purges it in a new generation, unless the ring was at rest and all members agree on its last epoch.

use std::{
    collections::BTreeSet,
    fmt::{self, Display, Formatter},
};

use annulus_ring::{Generation, NodeId};

use super::{NodeState, ViewId};
use crate::model::RingState;

/// What a recovery does to the entries of a plain cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entries {
    /// Every node keeps them.
    Kept,
    /// The agents of cache servers delete them, for this reason.
    Purged(String),
    /// The ring has no cache servers. Nodes that embed a `CacheStore` delete those of replicated slots, for this reason.
    PurgedIfEmbedded(String),
}

impl Display for Entries {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kept => f.write_str("the nodes keep their entries"),
            Self::Purged(reason) => write!(
                f,
                "adopting empties every cache server of the ring, because {reason}; services behind \
                 sidecars keep their state"
            ),
            Self::PurgedIfEmbedded(reason) => write!(
                f,
                "kv nodes keep their entries; adopting empties the replicated slots of a CacheStore, \
                 because {reason}"
            ),
        }
    }
}

/// Sets [`RingState::kept_generation`] of the state to recover, whose counters have not been raised yet. Returns
/// `None` unless it is a plain cache.
pub(super) fn decide(
    ring: &mut RingState,
    nodes: &[NodeState],
    reported: &BTreeSet<NodeId>,
) -> Option<Entries> {
    if !ring.capabilities().may_drop_entries {
        return None;
    }
    let doubt = doubt(ring, nodes, reported);
    if doubt.is_some() {
        ring.kept_generation = Generation(0);
    } else if ring.kept_generation.is_zero() {
        // An earlier value stays, because a server may have been unreachable since the last recovery.
        ring.kept_generation = ring.generation;
    }
    let is_replicated = ring.replication().rf > 1 || ring.transition.is_some();
    Some(match doubt {
        Some(reason) if ring.empties_servers() => Entries::Purged(reason),
        Some(reason) if is_replicated => Entries::PurgedIfEmbedded(reason),
        Some(_) | None => Entries::Kept,
    })
}

/// Why entries may be stale. Reasons that waiting cannot remove come first.
fn doubt(ring: &RingState, nodes: &[NodeState], reported: &BTreeSet<NodeId>) -> Option<String> {
    if let Some(transition) = &ring.transition {
        return Some(format!("transition {} is running", transition.id));
    }
    for NodeState { hello, view_id, .. } in nodes {
        let node = &hello.registration.node;
        if reported.contains(node) && *view_id != ViewId::of(ring) {
            return Some(format!(
                "{node} does not hold the layout of epoch {}",
                ring.epoch
            ));
        }
    }
    let absent = ring.members.keys().find(|node| !reported.contains(*node))?;
    Some(format!("{absent} is absent"))
}
