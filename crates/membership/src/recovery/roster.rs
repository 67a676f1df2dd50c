//! Recovers which data directories belong to a ring.
//!
//! A view names incarnations but no directory IDs. Nodes that report supply theirs. The others get
//! [`Birth::UNKNOWN`] and are recognized by their incarnation.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Incarnation, NodeId, Services, Weight, Zone};
use serde::{Deserialize, Serialize};

use crate::{
    model::{Birth, KnownDirectory, Registered, RingState, RosterEntry},
    reconcile::handshake::Hello,
};

/// The most removed nodes that a manifest lists. Others are still refused, as directories with unknown
/// data.
const MAX_ENDED: usize = 256;

/// The part of a recovery manifest that describes node registrations.
#[derive(Serialize, Deserialize)]
pub(super) struct Roster {
    highest: Incarnation,
    /// Nodes without a registration: the last incarnation, and whether its join was aborted.
    ended: BTreeMap<NodeId, (Incarnation, bool)>,
    /// Earlier zones and weights that agents may still be configured with.
    former: BTreeMap<NodeId, (Vec<Zone>, Vec<Weight>)>,
    /// The members that had yet to fill their replicas after a rebuild.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    rebuilding: BTreeSet<NodeId>,
    /// The members that keep their entries across a restart.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    keeping: BTreeSet<NodeId>,
}

impl Roster {
    pub(super) fn of(ring: &RingState) -> Self {
        let ended = ring.roster.iter().filter_map(|(node, entry)| {
            let last = entry.births.last().filter(|_| entry.registered.is_none())?;
            Some((node.clone(), (last.incarnation, last.aborted)))
        });
        let former = ring.roster.iter().filter_map(|(node, entry)| {
            let Registered {
                former_zones: zones,
                former_weights: weights,
                ..
            } = entry.registered.as_ref()?;
            (zones.len() + weights.len() > 0)
                .then(|| (node.clone(), (zones.clone(), weights.clone())))
        });
        let is_rebuilding = |node: &&NodeId| {
            ring.registered(node)
                .is_some_and(|registration| registration.rebuilding)
        };
        let keeps = |node: &&NodeId| ring.keeps_on_restart(node);
        Self {
            keeping: ring.members.keys().filter(keeps).cloned().collect(),
            rebuilding: ring.members.keys().filter(is_rebuilding).cloned().collect(),
            highest: ring.highest_incarnation(),
            ended: ended.take(MAX_ENDED).collect(),
            former: former.collect(),
        }
    }

    /// Restores the registrations of a ring whose members are already restored.
    pub(super) fn restore(mut self, ring: &mut RingState, services: &Services) {
        let birth = Birth::UNKNOWN;
        ring.incarnation_floor = self.highest;
        for (node, (incarnation, aborted)) in self.ended {
            let births = vec![KnownDirectory {
                birth,
                incarnation,
                aborted,
            }];
            ring.roster.insert(
                node,
                RosterEntry {
                    incarnation,
                    births,
                    registered: None,
                },
            );
        }
        for member in ring.members.values().cloned().collect::<Vec<_>>() {
            let (former_zones, former_weights) =
                self.former.remove(&member.node_id).unwrap_or_default();
            let registered = Registered {
                birth,
                incarnation: member.incarnation,
                endpoint: member.endpoint,
                zone: member.zone,
                weight: member.weight,
                former_zones,
                former_weights,
                service: services.get(&member.node_id).cloned(),
                keeps_on_restart: self.keeping.contains(&member.node_id),
                lost: false,
                rebuilding: self.rebuilding.contains(&member.node_id),
            };
            ring.register(&member.node_id, &registered);
        }
    }
}

impl RingState {
    pub(super) fn highest_incarnation(&self) -> Incarnation {
        self.roster
            .values()
            .map(|entry| entry.incarnation)
            .fold(self.incarnation_floor, Ord::max)
    }

    /// Records a reporting node's directory ID, or its lost registration.
    pub(super) fn recognize(&mut self, hello: &Hello) {
        let (reported, incarnation) = (&hello.registration, hello.incarnation);
        let node = &reported.node;
        let mut last = Incarnation(0);
        if let Some(entry) = self.roster.get_mut(node) {
            last = entry.incarnation;
            let births = entry
                .births
                .iter_mut()
                .map(|directory| (&mut directory.birth, directory.incarnation));
            let current = entry
                .registered
                .as_mut()
                .map(|registration| (&mut registration.birth, registration.incarnation));
            for (birth, of) in births.chain(current) {
                if hello.is_from(*birth, of) {
                    *birth = reported.birth;
                }
            }
        }
        // A node whose join is queued may hold staging replicas from an earlier attempt, so it need not
        // be empty.
        if incarnation > last
            && !self.members.contains_key(node)
            && (hello.empty || self.joins(node))
        {
            self.register(node, &Registered::new(reported, incarnation));
        }
    }
}
