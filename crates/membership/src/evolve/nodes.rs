//! Registrations, and the state of single members.

use std::collections::BTreeSet;

use annulus_ring::{Endpoint, Incarnation, NodeId};

use crate::model::{
    KnownDirectory, MAX_DIRECTORY_IDS, Maintenance, Registered, RingState, RosterEntry,
};

impl RingState {
    pub(crate) fn register(&mut self, node: &NodeId, registered: &Registered) {
        let entry = self
            .roster
            .entry(node.clone())
            .or_insert_with(|| RosterEntry {
                incarnation: Incarnation(0),
                births: Vec::new(),
                registered: None,
            });
        entry.incarnation = registered.incarnation;
        entry.births.push(KnownDirectory {
            birth: registered.birth,
            incarnation: registered.incarnation,
            aborted: false,
        });
        if entry.births.len() > MAX_DIRECTORY_IDS {
            entry.births.remove(0);
        }
        entry.registered = Some(registered.clone());
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        if let Some(entry) = self.roster.remove(node) {
            self.incarnation_floor = self.incarnation_floor.max(entry.incarnation);
        }
    }

    pub(super) fn set_endpoint(&mut self, node: &NodeId, endpoint: &Endpoint) {
        if let Some(registered) = self.registered_mut(node) {
            registered.endpoint = endpoint.clone();
        }
        if let Some(member) = self.members.get_mut(node) {
            member.endpoint = endpoint.clone();
        }
    }

    pub(super) fn set_maintenance(
        &mut self,
        node: &NodeId,
        until_ms: Option<u64>,
        by_node: bool,
        keeps_keys: bool,
        wall_ms: u64,
    ) {
        self.maintenance.remove(node);
        if let Some(until_ms) = until_ms {
            let maintenance = Maintenance {
                until_ms,
                since_ms: wall_ms,
                by_node,
                keeps_keys,
                failed_heirs: BTreeSet::new(),
            };
            self.maintenance.insert(node.clone(), maintenance);
        }
    }

    /// Gives a member the incarnation and address of its new registration.
    pub(super) fn rebuild(&mut self, node: &NodeId) {
        let registered = self.registered(node).cloned();
        let (Some(registered), Some(member)) = (registered, self.members.get_mut(node)) else {
            return;
        };
        (member.incarnation, member.endpoint) = (registered.incarnation, registered.endpoint);
        let handle = member.handle;
        // The old process may still run, so its peers must reject requests routed by older epochs.
        for slot in self.slots.slots() {
            if self.sets(slot).write_set().contains(&handle) {
                self.last_changes[slot.index()] = self.epoch;
            }
        }
        self.retained.retain(|copies| copies.node != *node);
    }

    pub(crate) fn remove_member(&mut self, node: &NodeId) {
        self.balance.failures.remove(node);
        self.maintenance.remove(node);
        self.members.remove(node);
        self.down_epochs.remove(node);
        // A dead node cannot delete its retained replicas, so stop waiting for that.
        self.retained.retain(|copies| copies.node != *node);
        self.end_registration(node, false);
        self.layout_epoch = self.epoch;
    }

    /// Ends a node's incarnation, because the node was removed or its join was aborted.
    pub(super) fn end_registration(&mut self, node: &NodeId, aborted: bool) {
        self.sidecars.instances.remove(node);
        let Some(entry) = self.roster.get_mut(node) else {
            return;
        };
        let Some(ended) = entry.registered.take() else {
            return;
        };
        for known in &mut entry.births {
            if known.birth == ended.birth {
                known.aborted = aborted;
            }
        }
    }

    pub(super) fn registered_mut(&mut self, node: &NodeId) -> Option<&mut Registered> {
        self.roster.get_mut(node)?.registered.as_mut()
    }
}
