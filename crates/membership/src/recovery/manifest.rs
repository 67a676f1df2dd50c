//! The part of a ring's state that a view lacks. Nodes store it without reading it.
//!
//! It is sent to every node when it changes, so it has nothing per member and nothing that a handover or
//! a liveness change affects. It is a stored format: new fields need defaults.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{
    Epoch, Generation, Incarnation, NodeId, Services, SessionId, Slot, Snapshot, TransitionId,
};
use serde::{Deserialize, Serialize};

use super::{cannot_adopt, roster::Roster};
use crate::model::{
    Chain, ChangeId, ChangeRecord, Conversion, Cutover, Loss, Pins, PlanId, Rejection, Repartition,
    RetainedCopies, RingConfig, RingState, TransitionState,
    balance::{self, Balance},
    refill::Refills,
};

/// A view as a node has persisted it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldView {
    /// Members and placement.
    pub snapshot: Snapshot,
    /// The snapshot's service addresses.
    pub services: Services,
    /// See [`RingState::reigns`].
    pub reigns: Vec<Epoch>,
    /// See [`RingState::last_changes`].
    pub last_changes: Vec<Epoch>,
    /// See [`RingState::begun_empty`].
    pub begun_empty: BTreeMap<Slot, Epoch>,
    /// [`RingState::manifest`] at the snapshot's epoch.
    pub manifest: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    config: RingConfig,
    founded: bool,
    roster: Roster,
    changes: BTreeMap<ChangeId, ChangeRecord>,
    next_change: ChangeId,
    /// The running transition without its target, which the snapshot has.
    transition: Option<TransitionState>,
    last_transition: TransitionId,
    retained: Vec<Retained>,
    auto_remove_ms: Option<u64>,
    pins: Pins,
    last_plan: PlanId,
    conversion: Option<Conversion>,
    converted: Epoch,
    buckets: Vec<NodeId>,
    chain: Option<Chain>,
    ancestors: BTreeMap<Generation, Epoch>,
    #[serde(default, skip_serializing_if = "Generation::is_zero")]
    kept_generation: Generation,
    deleted_generation: Generation,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    repartition: Option<Repartition>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cutover: Option<Cutover>,
    #[serde(default, skip_serializing_if = "balance::Settings::is_default")]
    balance: balance::Settings,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    self_service: bool,
    /// Only whether refills are supported, and which replicas wait for one.
    #[serde(default, skip_serializing_if = "Refills::is_unused")]
    refills: Refills,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    losses: Vec<Loss>,
}

/// Node, incarnation, session, the epoch that ended it, and the gaps between successive slots.
/// A node that missed that epoch could not report these copies itself.
#[derive(Serialize, Deserialize)]
struct Retained(NodeId, Incarnation, SessionId, Epoch, Vec<u32>);

impl From<&RetainedCopies> for Retained {
    fn from(copies: &RetainedCopies) -> Self {
        let mut last = 0;
        let gaps = copies
            .kept
            .union(&copies.permitted)
            .map(|slot| slot.0 - std::mem::replace(&mut last, slot.0));
        Self(
            copies.node.clone(),
            copies.incarnation,
            copies.session,
            copies.since_epoch,
            gaps.collect(),
        )
    }
}

impl From<Retained> for RetainedCopies {
    fn from(Retained(node, incarnation, session, since_epoch, gaps): Retained) -> Self {
        let slots = gaps.into_iter().scan(0_u32, |last, gap| {
            *last = last.saturating_add(gap);
            Some(Slot(*last))
        });
        Self {
            node,
            incarnation,
            session,
            since_ms: 0,
            since_epoch,
            discarded: false,
            kept: slots.collect(),
            permitted: BTreeSet::new(),
        }
    }
}

impl RingState {
    /// What recovery needs besides the view of this epoch. O(nodes + changes + retained slots).
    #[must_use]
    pub fn manifest(&self) -> Vec<u8> {
        // Whether an open change may run depends on its predecessor and on later changes.
        let open = self.open_changes();
        let running = self.transition.iter().flat_map(|transition| {
            transition
                .changes
                .iter()
                .copied()
                .chain(transition.withdrawn)
        });
        let oldest = open
            .map(|(id, record)| record.after.unwrap_or(*id))
            .chain(running)
            .fold(self.next_change, Ord::min);
        let manifest = Manifest {
            config: self.config.clone(),
            founded: self.founded,
            roster: Roster::of(self),
            changes: self
                .changes
                .range(oldest..)
                .map(|(id, record)| (*id, record.clone()))
                .collect(),
            next_change: self.next_change,
            transition: self.transition.as_ref().map(|transition| TransitionState {
                target: BTreeMap::new(),
                changes: transition.changes.clone(),
                joining: transition.joining.clone(),
                draining: transition.draining.clone(),
                weights: transition.weights.clone(),
                afterwards: transition.afterwards.clone(),
                origin: transition.origin.clone(),
                refilling: transition.refilling.clone(),
                ..*transition
            }),
            last_transition: self.last_transition,
            retained: self.retained.iter().map(Retained::from).collect(),
            auto_remove_ms: self.auto_remove_ms,
            losses: self.losses.clone(),
            self_service: self.sidecars.self_service,
            pins: self.pins.clone(),
            last_plan: self.last_plan,
            conversion: self.conversion.clone(),
            converted: self.converted,
            buckets: self.buckets.clone(),
            chain: self.chain.clone(),
            ancestors: self.ancestors.clone(),
            kept_generation: self.kept_generation,
            deleted_generation: self.deleted_generation,
            repartition: self.repartition.clone(),
            cutover: self.cutover,
            balance: self.balance.settings,
            refills: Refills {
                is_supported: self.refills.is_supported,
                waiting: self.refills.waiting.clone(),
                ..Refills::default()
            },
        };
        serde_json::to_vec(&manifest).expect("the state is serializable")
    }
}

impl HeldView {
    /// The ring at this view's epoch.
    pub(super) fn to_ring(&self) -> Result<RingState, Rejection> {
        let manifest: Manifest = crate::model::json::decode(&self.manifest)
            .map_err(|error| {
                cannot_adopt(format!(
                    "the newest view has no readable manifest ({error})"
                ))
            })?
            .value;
        let snapshot = &self.snapshot;
        let transition = match (manifest.transition, &snapshot.transition) {
            (None, None) => None,
            (Some(state), Some(shown)) if (state.id, state.step) == (shown.id, shown.step) => {
                let target = shown
                    .target
                    .iter()
                    .map(|change| (change.slot, change.to.clone()));
                Some(TransitionState {
                    target: target.collect(),
                    ..state
                })
            }
            _ => {
                return Err(cannot_adopt(
                    "the manifest belongs to another epoch than the view",
                ));
            }
        };
        // Every field is named, so that a new one does not compile until its recovery is decided.
        let mut ring = RingState {
            external: Default::default(),
            refills: manifest.refills,
            config: manifest.config,
            generation: snapshot.generation,
            epoch: snapshot.epoch,
            checksum: Default::default(),
            previous_checksum: snapshot.previous_checksum,
            published_at_ms: snapshot.created_at_ms,
            layout_epoch: snapshot.epoch,
            founded: manifest.founded,
            roster: BTreeMap::new(),
            members: Default::default(),
            // The state keeps this setting in `config` only.
            slots: snapshot.layout.clone().with_hash_tags(false).slots,
            reigns: self.reigns.clone(),
            last_changes: self.last_changes.clone(),
            changes: manifest.changes,
            next_change: manifest.next_change,
            transition,
            last_transition: manifest.last_transition,
            batches: Default::default(),
            last_batch: Default::default(),
            retained: manifest.retained.into_iter().map(Into::into).collect(),
            paused: None,
            auto_remove_ms: manifest.auto_remove_ms,
            auto_removals: Vec::new(),
            losses: manifest.losses,
            sidecars: crate::model::Sidecars {
                self_service: manifest.self_service,
                ..Default::default()
            },
            held: None,
            pins: manifest.pins,
            maintenance: BTreeMap::new(),
            plans: BTreeMap::new(),
            last_plan: manifest.last_plan,
            begun_empty: self.begun_empty.clone(),
            down_epochs: BTreeMap::new(),
            conversion: manifest.conversion,
            converted: manifest.converted,
            buckets: manifest.buckets,
            chain: manifest.chain,
            recovery: None,
            ancestors: manifest.ancestors,
            kept_generation: manifest.kept_generation,
            deleted_generation: manifest.deleted_generation,
            incarnation_floor: Incarnation(0),
            repartition: manifest.repartition,
            cutover: manifest.cutover,
            // Set from the feature level when the recovery completes.
            moves_single_replicas: false,
            balance: Balance {
                settings: manifest.balance,
                ..Balance::default()
            },
        };
        ring.members.extend(snapshot.members.iter().cloned());
        manifest.roster.restore(&mut ring, &self.services);
        let layout = &snapshot.layout;
        if (ring.config.hash, ring.config.seed, ring.quorums())
            != (layout.hash, layout.seed, snapshot.quorums())
            || ring.config.hash_tags != layout.hash_tags()
        {
            return Err(cannot_adopt(
                "the manifest has other settings than the view",
            ));
        }
        Ok(ring)
    }
}
