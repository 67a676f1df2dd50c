//! The replicated state: plain data, equal on every server at the same log index.
//!
//! Fields are public for reading, but only `evolve` changes them. All containers are ordered, so the
//! serialized form is byte-identical across servers too.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{
    Checksum, ClusterId, Endpoint, Epoch, FeatureLevel, Generation, Handle, Incarnation, List,
    NodeId, Replication, SessionId, Slot, SlotTable, Step, Strategy, TransitionId, Weight, Zone,
};
use serde::{Deserialize, Serialize};

use crate::model::{
    Answers, BatchId, Birth, Chain, Change, ChangeId, Conversion, CopySet, Cutover, DeletedRings,
    ForcedRemoval, Members, Pins, Plan, PlanId, Recovery, Registration, Rejection, Repartition,
    Requester, RingConfig, Rings, RunningBatches, Sidecars, access::Revocations, audit::Trail,
    balance::Balance, external::External, refill::Refills,
};

mod queries;

/// Everything the control plane has decided.
///
/// A clone is cheap: it shares the rings, the outcomes and the audit records until they change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The cluster's ID, set by `Init`.
    pub cluster_id: Option<ClusterId>,
    /// The last entry's `wall_ms`, for display. Below feature level 3, the largest of any entry.
    pub wall_ms: u64,
    /// Ring time, which only ticks advance. Soak, grace and the expiry of request IDs use it.
    pub ring_time_ms: u64,
    /// The rings, by name.
    pub rings: Rings,
    /// The outcomes of recent requests, kept to answer retries.
    pub answers: Answers,
    /// Selects the rules and the allowed commands.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_first")]
    pub feature_level: FeatureLevel,
    /// The lowest generation of a new or recovered ring. Only a restore raises it, so it also identifies
    /// the restored history.
    #[serde(default, skip_serializing_if = "Generation::is_zero")]
    pub generation_floor: Generation,
    /// Server IDs that must not be used again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub retired_servers: BTreeSet<u64>,
    /// Rings that were deleted.
    #[serde(default, skip_serializing_if = "DeletedRings::is_empty")]
    pub deleted: DeletedRings,
    /// Recent operator actions.
    #[serde(default, skip_serializing_if = "Trail::is_empty")]
    pub audit: Trail,
    /// Revoked identities.
    #[serde(default, skip_serializing_if = "Revocations::is_unused")]
    pub revocations: Revocations,
}

/// The replicated state of one ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingState {
    /// The ring's settings.
    pub config: RingConfig,
    /// Rises when the ring is recovered, or its name is used again.
    pub generation: Generation,
    /// The epoch of the newest snapshot.
    pub epoch: Epoch,
    /// The checksum of the newest snapshot, recorded after the snapshot is encoded.
    pub checksum: Checksum,
    /// The checksum of the previous snapshot.
    pub previous_checksum: Checksum,
    /// Wall clock of the entry that made the newest epoch.
    pub published_at_ms: u64,
    /// The last epoch that changed replica sets, members, weights, zones or replication.
    pub layout_epoch: Epoch,
    /// Whether the ring has been bootstrapped.
    pub founded: bool,
    /// Every node that has registered and has not been forgotten.
    pub roster: BTreeMap<NodeId, RosterEntry>,
    /// Members by id.
    pub members: Members,
    /// Each slot's replica set. During a transition, these are the old sets.
    pub slots: SlotTable,
    /// Each slot's ownership term: the epoch in which its owner took over, or 0 before the bootstrap.
    pub reigns: Vec<Epoch>,
    /// For each slot, the last epoch that changed its replicas, quorums or owner, or began its failover.
    pub last_changes: Vec<Epoch>,
    /// All queued and running changes, and the most recently ended ones.
    pub changes: BTreeMap<ChangeId, ChangeRecord>,
    /// The ID that the next change will get.
    pub next_change: ChangeId,
    /// The running transition.
    pub transition: Option<TransitionState>,
    /// The ID of the last transition or repartition, which is also its session ID.
    pub last_transition: TransitionId,
    /// The running handover and failover batches.
    #[serde(rename = "wave")]
    pub batches: RunningBatches,
    /// The ID of the last batch that was started.
    #[serde(rename = "last_wave")]
    pub last_batch: BatchId,
    /// The retained replicas that nodes keep after moves and cutovers.
    pub retained: Vec<RetainedCopies>,
    /// Set while an operator has paused movement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<Suspension>,
    /// How long a member may be down before it is removed automatically, in ms of the leader's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_remove_ms: Option<u64>,
    /// The latest automatic removals, oldest first; at most [`crate::MAX_AUTO_REMOVALS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub auto_removals: Vec<super::AutoRemoval>,
    /// The members' reports of lost records, oldest first; at most [`crate::MAX_LOSSES`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<super::Loss>,
    /// Set while deletion is on hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Suspension>,
    /// The slots that operators have pinned to nodes.
    #[serde(default, skip_serializing_if = "Pins::is_empty")]
    pub pins: Pins,
    /// The members in maintenance. Ticks remove the entries that have expired.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub maintenance: BTreeMap<NodeId, Maintenance>,
    /// The stored plans, limited by [`crate::plan::MAX_PLANS`] and [`crate::plan::MAX_PLAN_BYTES`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub plans: BTreeMap<PlanId, Plan>,
    /// The ID of the last stored plan.
    #[serde(default, skip_serializing_if = "PlanId::is_none")]
    pub last_plan: PlanId,
    /// The epoch in which each slot was last recreated empty, for nodes that have not adopted it yet. A
    /// conversion clears the map, because every member acknowledges a conversion.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub begun_empty: BTreeMap<Slot, Epoch>,
    /// The running conversion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conversion: Option<Conversion>,
    /// The epoch of the last conversion. Slot numbers computed under an older epoch are invalid.
    #[serde(default, skip_serializing_if = "Epoch::is_zero")]
    pub converted: Epoch,
    /// Jump rings: the members in bucket order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<NodeId>,
    /// Set while more transitions are needed to reach the replica sets that the layout prescribes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<Chain>,
    /// Set while the ring is in recovery, during which the rest of this state may be outdated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// Earlier generations, each with the epoch from which a recovery continued.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ancestors: BTreeMap<Generation, Epoch>,
    /// Plain cache rings: the oldest generation whose entries are still valid, or 0 if only the current one's are.
    #[serde(default, skip_serializing_if = "Generation::is_zero")]
    pub kept_generation: Generation,
    /// Generations up to this one belong to deleted rings of the same name.
    #[serde(default, skip_serializing_if = "Generation::is_zero")]
    pub deleted_generation: Generation,
    /// Incarnations up to this one may belong to nodes that were forgotten or lost in a restore, so they
    /// are not given out again.
    #[serde(default, skip_serializing_if = "Incarnation::is_zero")]
    pub incarnation_floor: Incarnation,
    /// The running change of a durable ring's hash or seed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repartition: Option<Repartition>,
    /// The end of the last repartition that completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutover: Option<Cutover>,
    /// Whether a durable ring with rf 1 may move slots. Follows from the feature level.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moves_single_replicas: bool,
    /// The load balancer's settings and recent rounds.
    #[serde(default, skip_serializing_if = "Balance::is_unused")]
    pub balance: Balance,
    /// What nodes may do by themselves, and what has happened to their services.
    #[serde(default, skip_serializing_if = "Sidecars::is_unused")]
    pub sidecars: Sidecars,
    /// Plain cache rings: the epoch that marked each member down, while it is. Writers skipped it in no earlier one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub down_epochs: BTreeMap<NodeId, Epoch>,
    /// External rings: the moves and their tokens.
    #[serde(default, skip_serializing_if = "External::is_unused")]
    pub external: External,
    /// Plain cache rings: the replicas that have lost their entries.
    #[serde(default, skip_serializing_if = "Refills::is_unused")]
    pub refills: Refills,
}

/// A period in which a member is expected to be stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// The ring time at which the maintenance expires.
    pub until_ms: u64,
    /// When the maintenance began, as Unix time in ms, for display.
    pub since_ms: u64,
    /// Whether the member took it for its own restart. It then ends when the member is back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_node: bool,
    /// Whether the member of a cache keeps each slot whose handover would lose keys, because no loss was accepted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_keys: bool,
    /// On an external ring, the followers to which the member's handovers kept failing.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_heirs: BTreeSet<NodeId>,
}

/// An operator's pause or deletion hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// The operator's reason; at most [`crate::MAX_REASON`] bytes.
    pub reason: String,
    /// When it was set, as Unix time in ms, for display.
    pub since_ms: u64,
}

/// The registration history of one node ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterEntry {
    /// The highest incarnation ever given to this node ID.
    pub incarnation: Incarnation,
    /// The node's latest data directories, newest last; at most [`crate::MAX_DIRECTORY_IDS`].
    pub births: Vec<KnownDirectory>,
    /// The current registration; `None` after the node was removed or its join was aborted.
    pub registered: Option<Registered>,
}

/// A directory that was registered once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownDirectory {
    /// The data-directory ID.
    pub birth: Birth,
    /// The incarnation that the directory was given.
    pub incarnation: Incarnation,
    /// Whether its join was aborted. No slot then depends on its data, so the agent may discard it and
    /// register again.
    pub aborted: bool,
}

/// A registered directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    /// The data-directory ID.
    pub birth: Birth,
    /// The incarnation that the directory was given.
    pub incarnation: Incarnation,
    /// The node's advertised address.
    pub endpoint: Endpoint,
    /// Its zone.
    pub zone: Zone,
    /// Its weight.
    pub weight: Weight,
    /// The node's last [`crate::MAX_FORMER`] previous zones. Its agent may still be configured with one
    /// of them, and is not refused for that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_zones: Vec<Zone>,
    /// The node's previous weights, which are kept for the same reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_weights: Vec<Weight>,
    /// Where applications reach its service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Endpoint>,
    /// Whether an operator has declared this directory lost, so that an empty one may replace it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// Whether this directory replaced a lost one, and has yet to fill all the member's replicas.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebuilding: bool,
    /// Cache rings: whether the node keeps its entries across a restart, which delays its automatic removal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_on_restart: bool,
}

impl Registered {
    pub(crate) fn new(registration: &Registration, incarnation: Incarnation) -> Self {
        Self {
            birth: registration.birth,
            incarnation,
            endpoint: registration.endpoint.clone(),
            zone: registration.zone.clone(),
            weight: registration.weight,
            former_zones: Vec::new(),
            former_weights: Vec::new(),
            service: None,
            lost: false,
            rebuilding: false,
            keeps_on_restart: false,
        }
    }
}

/// An accepted change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    /// The requested change.
    pub change: Change,
    /// The change's progress.
    pub phase: ChangePhase,
    /// The previous step of a gradual change, which must finish first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<ChangeId>,
    /// The last transition that included this change; `None` until one starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transition: Option<TransitionId>,
    /// Whether the safety window of the member that this change declares dead has expired.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ran_out: bool,
    /// The inverse change. It is set once this change has taken effect in a chain that is still running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<Change>,
    /// Who asked for it.
    #[serde(default, skip_serializing_if = "Requester::is_operator")]
    pub by: Requester,
    /// On a cache ring: what the change failed to move, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cold: Option<super::ColdMove>,
    /// On a cache ring: whether the change may drop entries that cannot be copied to their new node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_unreadable: bool,
    /// On a cache ring: whether the join's `accept` covers only its placement.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_foreign_keys: bool,
    /// On an exclusive ring: whether the change belongs to a deploy, and so runs even during a pause.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub passes_pause: bool,
    /// The node that dropped an entry, if the leader aborted the change for that reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable_on: Option<NodeId>,
    /// Why that node dropped the entry, unless it could not read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drop_cause: Option<super::balance::Cause>,
}

impl ChangeRecord {
    /// The node that the change adds, unless it may delete the keys that it holds.
    pub(crate) fn unconfirmed_joiner(&self) -> Option<&NodeId> {
        match self.keeps_foreign_keys {
            true => self.change.joiner(),
            false => self.change.unconfirmed_joiner(),
        }
    }

    /// Whether the change is running in `transition`, or was completed or aborted there.
    #[must_use]
    pub fn belongs_to(&self, transition: TransitionId) -> bool {
        self.transition == Some(transition)
            && !matches!(self.phase, ChangePhase::Queued | ChangePhase::Refused(_))
    }

    /// Whether the change has taken effect and waits for the end of a chain.
    #[must_use]
    pub fn is_chained(&self) -> bool {
        self.undo.is_some() && !self.phase.ended()
    }

    /// The member that this change declares dead and the confirmed risks, unless the change has ended.
    #[must_use]
    pub fn removal(&self) -> Option<(&NodeId, &ForcedRemoval)> {
        self.change.forced_removal().filter(|_| !self.phase.ended())
    }
}

/// The progress of a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangePhase {
    /// The change waits for a transition.
    Queued,
    /// The change is part of the running transition or chain.
    Running(TransitionId),
    /// The change has completed.
    Done,
    /// An operator aborted the change, or the leader did to keep unreadable entries.
    Aborted,
    /// The change was accepted, but was rejected later because it could no longer run.
    Refused(Rejection),
}

impl ChangePhase {
    /// Whether this phase is final.
    #[must_use]
    pub fn ended(&self) -> bool {
        match self {
            Self::Queued | Self::Running(_) => false,
            Self::Done | Self::Aborted | Self::Refused(_) => true,
        }
    }
}

/// The running transition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransitionState {
    /// The transition's ID, which is also its session ID.
    pub id: TransitionId,
    /// The changes it carries out.
    pub changes: Vec<ChangeId>,
    /// The current step.
    pub step: Step,
    /// The epoch that entered the step.
    pub step_epoch: Epoch,
    /// Ring time when the step was entered.
    pub step_since_ms: u64,
    /// Whether an operator ended the soak.
    pub settle_now: bool,
    /// During a rollback, the change that is being aborted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawn: Option<ChangeId>,
    /// The new replica sets of the changed slots.
    pub target: BTreeMap<Slot, List>,
    /// The members that join in this transition.
    pub joining: BTreeSet<NodeId>,
    /// The members that leave in this transition.
    pub draining: BTreeSet<NodeId>,
    /// The weights that take effect when the transition ends.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub weights: BTreeMap<NodeId, Weight>,
    /// The other settings that take effect when the transition ends.
    #[serde(default, skip_serializing_if = "PendingSettings::is_nothing")]
    pub afterwards: PendingSettings,
    /// The published replication settings of the old and new replica sets, if they differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requorum: Option<QuorumChange>,
    /// On an exclusive ring: the owner of each changed slot when the transition began. Slots leave
    /// `target` there as they switch, and a rollback returns them to these owners.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub origin: BTreeMap<Slot, Handle>,
    /// Whether the load balancer started it. Such a transition has no changes. On an exclusive ring it has no
    /// `origin` either: it never soaks or rolls back, and may end with only some of its slots switched.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub balances: bool,
    /// The members whose emptied replicas it refills. If there are any, it has no changes and never switches.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub refilling: BTreeSet<NodeId>,
}

/// rf, w and r before a transition and after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumChange {
    /// The settings of the old replica sets.
    pub from: Replication,
    /// The settings of the new replica sets.
    pub to: Replication,
}

/// The settings, other than replica sets and weights, that take effect when a transition ends. An abort
/// discards them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingSettings {
    /// The new zones of members that stay.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub zones: BTreeMap<NodeId, Zone>,
    /// The configured replication settings, if they change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
    /// The complete new set of pins, if any pin changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pins: Option<Pins>,
    /// The strategy, if it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strategy: Option<Strategy>,
    /// The jump buckets, if they change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buckets: Option<Vec<NodeId>>,
    /// How many more transitions of the chain follow this one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub transitions_left: u8,
}

fn is_zero(count: &u8) -> bool {
    *count == 0
}

impl PendingSettings {
    /// Whether nothing is set.
    #[must_use]
    pub(crate) fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

impl TransitionState {
    /// The session ID on this transition's requests between nodes.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.id.into()
    }

    /// Whether any new replica set contains this member. O(changed slots x rf).
    #[must_use]
    pub fn lists(&self, member: Handle) -> bool {
        self.target.values().any(|list| list.contains(&member))
    }
}

/// A running handover or failover batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverBatch {
    /// The batch's ID.
    pub id: BatchId,
    /// The current owner of the slots.
    pub owner: NodeId,
    /// The next owner of the slots.
    pub successor: NodeId,
    /// The slots, sorted; at most [`crate::MAX_HANDOVER_SLOTS`], or [`crate::MAX_FAILOVER`] in a failover, or from
    /// feature level 4 [`crate::MAX_SEALED`] on an exclusive ring.
    pub slots: Vec<Slot>,
    /// For a failover, the epoch from which replicas seal the owner's term; `None` for a planned
    /// handover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intent: Option<Epoch>,
}

/// The retained replicas that one node keeps from one session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedCopies {
    /// The node that holds the replicas.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The session at whose end the replicas were retained.
    pub session: SessionId,
    /// The ring time at which the session ended.
    pub since_ms: u64,
    /// The epoch that ended the session. Evidence for a deletion permit must not be older.
    pub since_epoch: Epoch,
    /// Whether an operator ended the grace period early.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discarded: bool,
    /// The slots that have no deletion permit yet.
    pub kept: BTreeSet<Slot>,
    /// The slots that have a deletion permit but are not yet reported as deleted.
    pub permitted: BTreeSet<Slot>,
}

impl RetainedCopies {
    /// Whether `copies` names this node, incarnation and session.
    pub(crate) fn is_named_by(&self, copies: &CopySet) -> bool {
        self.node == copies.node
            && self.incarnation == copies.incarnation
            && self.session == copies.session
    }

    /// The ring time left in the grace period, in ms. `grace_ms` is the ring's setting.
    #[must_use]
    pub fn grace_left_ms(&self, grace_ms: u64, now_ms: u64) -> u64 {
        if self.discarded {
            return 0;
        }
        (self.since_ms + grace_ms).saturating_sub(now_ms)
    }
}

impl State {
    /// Whether the grace period of one of the ring's groups of retained replicas has ended.
    pub(crate) fn is_grace_over(&self, ring: &RingState, copies: &RetainedCopies) -> bool {
        copies.grace_left_ms(ring.config.grace_ms, self.ring_time_ms) == 0
    }
}

impl RingState {
    pub(crate) fn new(config: RingConfig) -> Self {
        let slots = SlotTable::empty(config.slot_bits, config.replication.rf);
        let count = slots.slot_count();
        Self {
            config,
            generation: Generation(1),
            epoch: Epoch(0),
            checksum: Checksum::default(),
            previous_checksum: Checksum::default(),
            published_at_ms: 0,
            layout_epoch: Epoch(1),
            founded: false,
            roster: BTreeMap::new(),
            members: Members::default(),
            slots,
            reigns: vec![Epoch(0); count],
            last_changes: vec![Epoch(0); count],
            changes: BTreeMap::new(),
            next_change: ChangeId(1),
            transition: None,
            last_transition: TransitionId(0),
            batches: RunningBatches::default(),
            last_batch: BatchId(0),
            retained: Vec::new(),
            paused: None,
            auto_remove_ms: None,
            auto_removals: Vec::new(),
            losses: Vec::new(),
            held: None,
            pins: Pins::default(),
            maintenance: BTreeMap::new(),
            plans: BTreeMap::new(),
            last_plan: PlanId(0),
            begun_empty: BTreeMap::new(),
            conversion: None,
            converted: Epoch(0),
            buckets: Vec::new(),
            chain: None,
            recovery: None,
            ancestors: BTreeMap::new(),
            kept_generation: Generation(0),
            deleted_generation: Generation(0),
            incarnation_floor: Incarnation(0),
            repartition: None,
            cutover: None,
            moves_single_replicas: false,
            balance: Balance::default(),
            sidecars: Sidecars::default(),
            down_epochs: BTreeMap::new(),
            external: External::default(),
            refills: Refills::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Outcome, RequestId};

    #[test]
    fn cached_request_outcomes_survive_serialization() {
        let mut state = State::default();
        for id in [3_u32, 1, 2] {
            let applied = crate::model::Applied {
                epoch: Epoch(id.into()),
                ..crate::model::Applied::default()
            };
            state.ring_time_ms += 1;
            state.remember(RequestId(id.into()), Outcome::Applied(applied), None);
        }
        let written = serde_json::to_string(&state.answers).expect("it can be written");
        assert!(written.contains(r#"{"Applied":{"epoch":3}}"#), "{written}");
        let read: Answers = serde_json::from_str(&written).expect("it was written");
        assert_eq!(read, state.answers);
    }
}
