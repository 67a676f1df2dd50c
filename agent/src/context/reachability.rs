//! Which peers are unreachable, and which replica to use as a proxy for them.

use std::{collections::BTreeMap, time::Duration};

use annulus_ring::{Availability, NodeId, Slot};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::guard::NodeView;

/// After this long, a direct connection is tried again.
const DIRECT_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Nodes that this node recently failed to reach.
#[derive(Debug, Default)]
pub(crate) struct Detours(Mutex<BTreeMap<NodeId, Detour>>);

#[derive(Debug)]
pub(crate) struct Detour {
    /// When the direct connection failed.
    since: Instant,
    /// How many routes have failed: first the direct one, then each other replica as proxy.
    failed: usize,
    why: String,
}

/// An unreachable node and the last error, for status reports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Unreached {
    pub node: NodeId,
    pub why: String,
}

impl Detours {
    pub(crate) fn all(&self) -> MutexGuard<'_, BTreeMap<NodeId, Detour>> {
        self.0.lock()
    }

    /// The member to use as a proxy for the slot's owner, or `None` to connect directly.
    pub(crate) fn through(&self, view: &NodeView, slot: Slot, owner: &NodeId) -> Option<NodeId> {
        let failed = {
            let all = self.all();
            let detour = all
                .get(owner)
                .filter(|detour| detour.since.elapsed() < DIRECT_RETRY_INTERVAL)?;
            detour.failed
        };
        let snapshot = view.lookup.as_ref()?.snapshot();
        let others: Vec<_> = view
            .read_set(slot)
            .into_iter()
            .filter(|peer| Some(peer.handle) != view.own && peer.node_id != *owner)
            .filter(|peer| {
                let member = snapshot.member_by_handle(peer.handle);
                member.is_some_and(|member| member.availability == Availability::Up)
            })
            .collect();
        // Cycle through the proxies, and then try the direct connection again.
        let turn = failed % (others.len() + 1);
        let at = turn.checked_sub(1)?;
        others.into_iter().nth(at).map(|peer| peer.node_id)
    }

    pub(crate) fn note(&self, source: &NodeId, why: &str) {
        let mut all = self.all();
        let fresh = || Detour {
            since: Instant::now(),
            failed: 0,
            why: String::new(),
        };
        let detour = all.entry(source.clone()).or_insert_with(fresh);
        if detour.since.elapsed() >= DIRECT_RETRY_INTERVAL {
            *detour = fresh();
        }
        detour.failed += 1;
        why.clone_into(&mut detour.why);
    }

    /// Lists the recently unreachable nodes, and forgets expired entries.
    pub(crate) fn unreached(&self, view: &NodeView) -> Vec<Unreached> {
        let mut all = self.all();
        // Failures to reach a node that is down say nothing about the network.
        let is_down = |node: &NodeId| {
            let member = view
                .lookup
                .as_ref()
                .and_then(|lookup| lookup.snapshot().member(node));
            member.is_some_and(|member| member.availability == Availability::Down)
        };
        all.retain(|node, detour| {
            detour.since.elapsed() < 2 * DIRECT_RETRY_INTERVAL && !is_down(node)
        });
        let entries = all.iter().map(|(node, detour)| Unreached {
            node: node.clone(),
            why: detour.why.clone(),
        });
        entries.collect()
    }
}
