//! The commands that the replicated state machine accepts.
//!
//! Every type here is stored in log entries as JSON, so fields may be added but never renamed or
//! reinterpreted. Long lists of replica sets use the compact encoding in `packed`.

use std::fmt;

use annulus_ring::{
    Availability, ClusterId, Endpoint, Epoch, FeatureLevel, Generation, HashName, Incarnation,
    NodeId, Position, Replication, RingKind, RingName, SessionId, Slot, SlotChange, Step, Strategy,
    TransitionId, Weight, Zone,
};
use serde::{Deserialize, Serialize};

use crate::{
    Liveness, PinKind, PlanId, Spans, WarmUp,
    audit::{Action, Verdict},
    recovery::Part,
};

macro_rules! id128 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:08x}..", self.0 >> 96)
            }
        }
        // Written as hex, because JSON readers that use doubles would lose precision.
        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                let text = std::borrow::Cow::<'de, str>::deserialize(from)?;
                u128::from_str_radix(&text, 16).map(Self).map_err(serde::de::Error::custom)
            }
        }
    };
}

id128!(
    /// An idempotency key: a retry with the same ID gets the same outcome.
    RequestId
);
id128!(
    /// A data-directory ID: a random value that an agent persists when it creates its directory.
    Birth
);
id128!(
    /// A random ID that an agent generates each time its process starts.
    Boot
);

impl Birth {
    /// The directory of a node that did not report during recovery.
    pub(crate) const UNKNOWN: Self = Self(u128::MAX);
}

/// The ID of an accepted change, counted from 1 within its ring.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct ChangeId(pub u64);

impl fmt::Display for ChangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The ID of a handover or failover batch, counted from 1 within its ring.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct WaveId(pub u64);

impl fmt::Display for WaveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One committed log entry: a request with the leader's timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The leader's wall clock, as Unix time in ms, for display only. `State` keeps the maximum so far,
    /// so its time never decreases.
    pub wall_ms: u64,
    /// The idempotency key; `None` for the leader's own proposals.
    pub request_id: Option<RequestId>,
    /// The command to apply.
    pub command: Command,
}

/// A proposal that a follower forwards and the leader turns into an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// See [`Entry::request_id`].
    pub request_id: Option<RequestId>,
    /// The command to apply.
    pub command: Command,
}

/// A change proposed to the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Sets the cluster ID. It is the first entry of a cluster, and is safe to repeat.
    Init {
        /// A random ID that the proposer generates.
        cluster_id: ClusterId,
    },
    /// Advances ring time.
    Tick {
        /// The time to add, in ms; at most [`crate::MAX_TICK_MS`].
        elapsed_ms: u64,
    },
    /// Raises the feature level. The proposer checks that every server and agent supports it.
    RaiseLevel {
        /// The new level.
        level: FeatureLevel,
    },
    /// Changes nothing. Every server hashes its state at this entry.
    Checkpoint,
    /// Records that a server ID must not be used again.
    RetireServer {
        /// The server.
        id: u64,
    },
    /// Applies `command` and records it in the audit trail, or does neither.
    Audited {
        /// The request that led to the command.
        action: Action,
        /// The command.
        command: Box<Command>,
    },
    /// Records a rejected request, or an action outside the state machine, in the audit trail.
    Record {
        /// The request.
        action: Action,
        /// Its result.
        verdict: Verdict,
    },
    /// Makes every daemon refuse an identity. Safe to repeat.
    RevokeIdentity {
        /// `ROLE/NAME`.
        identity: String,
        /// The caller's identity.
        actor: String,
        /// The caller's reason; may be empty.
        reason: String,
    },
    /// Ends a revocation.
    RestoreIdentity {
        /// `ROLE/NAME`.
        identity: String,
    },
    /// A command for one ring.
    Ring {
        /// The ring's name.
        ring: RingName,
        /// The command.
        command: RingCommand,
    },
}

impl Command {
    /// Wraps the command in [`Command::Audited`].
    #[must_use]
    pub fn audited(self, action: Action) -> Self {
        Self::Audited {
            action,
            command: Box::new(self),
        }
    }

    /// The command without its audit wrapper.
    #[must_use]
    pub fn inner(&self) -> &Self {
        match self {
            Self::Audited { command, .. } => command.inner(),
            other => other,
        }
    }
}

/// A command about one ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RingCommand {
    /// Creates the ring and publishes epoch 1, without members.
    Create {
        /// Its settings.
        config: RingConfig,
        /// Accept quorums that break `w + r > rf` or `w > rf/2`.
        accept: bool,
    },
    /// Bootstraps the ring: all initial members become `active` in one epoch.
    Found {
        /// The initial members. Each reported an empty directory on its current control stream.
        founders: Vec<Founder>,
        /// Accept fewer nodes or zones than rf.
        accept: bool,
        /// The replica sets that the proposer computed. Handles are assigned from 0 in node ID order.
        #[serde(with = "crate::packed")]
        target: Vec<SlotChange>,
    },
    /// Registers an agent that connected with a new, empty data directory.
    Register(Registration),
    /// Records a registered agent's new advertised address.
    SetEndpoint {
        /// The node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: Incarnation,
        /// The new address.
        endpoint: Endpoint,
    },
    /// An agent reports a different service address.
    SetService {
        /// The node.
        node: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
        /// The new address, if any.
        service: Option<Endpoint>,
    },
    /// Queues an operator's change.
    Change {
        /// The requested change.
        change: Change,
        /// If set, the command is rejected unless this is the ring's current layout epoch.
        expected_layout_epoch: Option<Epoch>,
    },
    /// Queues a drain or weight change that is applied gradually, over several transitions.
    ChangeBySteps {
        /// The requested change.
        change: Change,
        /// The most transitions to use, from 2 to [`crate::MAX_ROW`].
        steps: u32,
        /// As for [`RingCommand::Change`].
        expected_layout_epoch: Option<Epoch>,
    },
    /// Starts a conversion, which changes a cache ring's hash function or doubles a ring's slots.
    Convert {
        /// The new hash function; `None` keeps the current one.
        hash: Option<HashName>,
        /// A layout name. Only `slots` is accepted; [`Change::Layout`] changes the layout.
        layout: Option<String>,
        /// Whether to split every slot in two.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        double: bool,
    },
    /// Makes the running conversion take effect.
    FinishConversion {
        /// The epoch that began the conversion.
        begun: Epoch,
        /// Each member's acknowledgement that it has stopped serving, sorted by node.
        evidence: Vec<NodeEvidence>,
    },
    /// Cancels the running conversion, so that members serve again with the old settings.
    AbortConversion {
        /// The epoch that began the conversion.
        begun: Epoch,
    },
    /// Starts copying a durable ring's data to its places under another hash or seed.
    Repartition {
        /// `None` keeps the hash function.
        hash: Option<HashName>,
        /// `None` keeps the seed.
        seed: Option<u64>,
        /// The members whose agents declared support, sorted.
        capable: Vec<NodeId>,
    },
    /// Stops the ring for a repartition's cutover. `FinishConversion` or `AbortConversion` follows.
    BeginCutover {
        /// The repartition.
        session: SessionId,
    },
    /// Cancels the running repartition.
    AbortRepartition,
    /// Returns from a joint step that has sealed slots to the step before it.
    Unseal {
        /// The epoch that entered the joint step.
        entered: Epoch,
    },
    /// Undoes the running transition and returns its changes to the queue, because it keeps slots from
    /// taking writes. After the switch, it starts a rollback.
    Requeue {
        /// The transition.
        transition: TransitionId,
    },
    /// Combines queued changes into one transition and starts it.
    Start {
        /// The changes to run, in order of acceptance: all queued ones that pass preflight, or a subset.
        changes: Vec<ChangeId>,
        /// The `layout_epoch` that `target` was computed on.
        base_layout_epoch: Epoch,
        /// The version of the placement algorithm that computed `target`.
        assigner_version: u32,
        /// The changed slots and their new replica sets. Joining nodes have the handles that
        /// [`crate::fold::new_members`] assigns.
        #[serde(with = "crate::packed")]
        target: Vec<SlotChange>,
    },
    /// Starts the next link of a chain, or ends the chain if `target` is empty.
    Realign {
        /// The `layout_epoch` that `target` was computed on.
        base_layout_epoch: Epoch,
        /// The slots that differ from the strategy's table, with their final replica sets.
        #[serde(with = "crate::packed")]
        target: Vec<SlotChange>,
    },
    /// Takes the running transition from one step to the next.
    Advance {
        /// The running transition.
        transition: TransitionId,
        /// The step that the transition must be in.
        from_step: Step,
        /// The node reports which prove that the step is complete.
        evidence: Evidence,
    },
    /// Starts or ends a handover batch that runs alone.
    HandOver(HandOver),
    /// Steps of several batches, all or none, in at most one epoch. Batches started this way may run
    /// beside others, on disjoint slots.
    HandOvers(Vec<HandOver>),
    /// Changes the failure-detection times; see [`Liveness::with`].
    SetLiveness {
        /// The suspect time, in ms.
        suspect_ms: Option<u64>,
        /// The down time, in ms.
        down_ms: Option<u64>,
    },
    /// Aborts a change. If its transition is running, the transition is undone too.
    Abort {
        /// The change to abort.
        change: ChangeId,
    },
    /// Aborts the running transition so that it can restart without a node that is down: a joining node,
    /// whose join is then rejected, or a member that was declared dead. The other changes are requeued.
    Replan {
        /// The running transition.
        transition: TransitionId,
        /// The node that is down.
        without: NodeId,
    },
    /// Ends the soak now.
    Settle,
    /// Marks members as down or up again. Clients try members that are down last.
    Availability {
        /// The first affected member.
        node: NodeId,
        /// That member's incarnation.
        incarnation: Incarnation,
        /// The new availability.
        availability: Availability,
        /// Further members and their incarnations, so that a whole zone can be marked in one epoch.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        others: Vec<(NodeId, Incarnation)>,
    },
    /// Starts or ends a member's maintenance. The member hands over its slots first, and its missed
    /// heartbeats are then ignored until the maintenance ends.
    Maintain {
        /// The member.
        node: NodeId,
        /// The duration in ms of ring time, at most [`crate::MAX_MAINTENANCE_MS`]; `None` ends the
        /// maintenance.
        for_ms: Option<u64>,
        /// Accept that slots may have fewer live replicas than their quorums need.
        accept: bool,
    },
    /// Pauses or resumes transition steps, planned handovers, copying and deletion. A transition can stay
    /// in any step safely. Aborts, rollbacks and failovers continue during a pause.
    Pause {
        /// The operator's reason; `None` resumes the ring.
        reason: Option<String>,
    },
    /// Sets or releases the deletion hold, which keeps all retained replicas regardless of their age.
    Hold {
        /// The operator's reason; `None` releases the hold.
        reason: Option<String>,
    },
    /// Configures automatic removal of members that stay down. It skips removals that need an operator's
    /// confirmation.
    AutoRemove {
        /// The delay in ms of the leader's clock, at least [`crate::MIN_AUTO_REMOVE_MS`]. `None`, the
        /// default, disables automatic removal.
        after_ms: Option<u64>,
    },
    /// Ends the grace period of retained replicas. Their deletion permits still need all other evidence.
    DiscardRetained {
        /// The node that holds the replicas; `None` means every node.
        node: Option<NodeId>,
    },
    /// Grants a deletion permit for retained replicas.
    Permit {
        /// The replicas that may be deleted.
        copies: CopySet,
        /// For each slot, proof that its read set holds complete, verified replicas.
        evidence: Vec<SlotEvidence>,
    },
    /// Records that the safety window of a member that was declared dead has expired, so the member can
    /// no longer be serving. Only the leader proposes this.
    WindowRanOut {
        /// The change that declared the member dead.
        change: ChangeId,
    },
    /// Recreates slots empty on live members. The operator must have given up their data, and all their
    /// replicas must be declared dead and known to have stopped. Only the leader proposes this.
    BeginEmpty {
        /// The `layout_epoch` that `lists` was computed on.
        base_layout_epoch: Epoch,
        /// All such slots in order, each with a complete replica set of live members.
        #[serde(with = "crate::packed")]
        lists: Vec<SlotChange>,
        /// Each new replica's acknowledgement of its slots' last change, sorted by node. It shows that
        /// the node has set aside any older data for them.
        evidence: Vec<NodeEvidence>,
    },
    /// Records that a node has deleted retained replicas under a permit.
    Released {
        /// The deleted replicas.
        copies: CopySet,
    },
    /// Stores a plan, which previews a set of changes without applying them.
    StorePlan {
        /// The planned changes, in order; at most [`crate::plan::MAX_PLAN_CHANGES`].
        changes: Vec<Change>,
        /// The `layout_epoch` that `target` was computed on.
        base_layout_epoch: Epoch,
        /// The version of the placement algorithm that computed `target`.
        assigner_version: u32,
        /// The changed slots and their new replica sets, as in [`RingCommand::Start`].
        #[serde(with = "crate::packed")]
        target: Vec<SlotChange>,
    },
    /// Accepts all changes of a plan and starts a transition to exactly its target, in one epoch.
    CommitPlan {
        /// The plan to commit.
        plan: PlanId,
    },
    /// Deletes a stored plan.
    DropPlan {
        /// The plan to delete.
        plan: PlanId,
    },
    /// Changes soak and grace, including those that are running.
    SetTimes {
        /// See [`RingConfig::soak_ms`].
        soak_ms: Option<u64>,
        /// See [`RingConfig::grace_ms`].
        grace_ms: Option<u64>,
    },
    /// Drops the records of a node that is not a member.
    Forget {
        /// The node.
        node: NodeId,
    },
    /// Deletes the ring. Its nodes keep their data.
    Delete {
        /// Delete it even if it has members or is in recovery.
        force: bool,
    },
    /// Freezes the ring because a node is ahead of the servers. The ring may be unknown to them.
    BeginRecovery {
        /// The cause, for display; truncated to [`crate::MAX_REASON`] bytes.
        reason: String,
        /// The generation that the node holds.
        generation: Generation,
    },
    /// Ends a recovery; see [`crate::recovery::Assessment::adopt`].
    Adopt(Part),
}

/// A ring's settings. The kind, cache settings and safety window never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingConfig {
    /// The ring has 2^`slot_bits` slots.
    pub slot_bits: u8,
    /// The hash function for keys.
    pub hash: HashName,
    /// The seed of the hash function.
    pub seed: u64,
    /// The replication factor and the write and read quorums.
    pub replication: Replication,
    /// How long the old replica sets keep receiving writes after the switch, in ms of ring time. A longer
    /// soak allows an instant rollback for longer, at the cost of writing to both sets.
    pub soak_ms: u64,
    /// How long an outgoing replica retains its data after a transition ends, in ms of ring time.
    pub grace_ms: u64,
    /// Whether the ring holds durable data or a cache.
    #[serde(default, skip_serializing_if = "RingKind::is_durable")]
    pub kind: RingKind,
    /// For cache rings: how long incoming replicas are filled before the switch. A longer warm-up means
    /// fewer misses afterward, but a longer transition.
    #[serde(default, skip_serializing_if = "WarmUp::is_none")]
    pub warm_up: WarmUp,
    /// For cache rings: whether a node keeps serving while it cannot reach the control plane. `false`
    /// gives up those hits so that the node never serves an entry that was invalidated elsewhere.
    #[serde(default = "yes", skip_serializing_if = "is_yes")]
    pub serve_when_isolated: bool,
    /// For durable rings: how long a member keeps serving without the control plane, in ms, within
    /// [`crate::SAFETY_WINDOW_MS`]. `None` means indefinitely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub safety_window_ms: Option<u64>,
    /// How slots are assigned to nodes.
    #[serde(default, skip_serializing_if = "Strategy::is_slots")]
    pub strategy: Strategy,
    /// Failure-detection times.
    #[serde(default, skip_serializing_if = "Liveness::is_default")]
    pub liveness: Liveness,
    /// See [`annulus_ring::Layout::hash_tags`]. Never changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hash_tags: bool,
}

fn yes() -> bool {
    true
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_yes(value: &bool) -> bool {
    *value
}

impl Default for RingConfig {
    fn default() -> Self {
        Self {
            slot_bits: 14,
            hash: HashName::Xxh3_64,
            seed: 0,
            replication: Replication { rf: 3, w: 2, r: 2 },
            soak_ms: 10 * 60 * 1000,
            grace_ms: 24 * 60 * 60 * 1000,
            kind: RingKind::Durable,
            warm_up: WarmUp::None,
            serve_when_isolated: true,
            safety_window_ms: None,
            strategy: Strategy::Slots,
            liveness: Liveness::default(),
            hash_tags: false,
        }
    }
}

/// An initial member of a ring, as the leader observed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founder {
    /// The node.
    pub node: NodeId,
    /// The incarnation that reported an empty directory on its current control stream.
    pub incarnation: Incarnation,
}

/// The details with which an agent registers a new data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The node's ID.
    pub node: NodeId,
    /// The data-directory ID.
    pub birth: Birth,
    /// The node's advertised address.
    pub endpoint: Endpoint,
    /// Its zone, as configured at the agent.
    pub zone: Zone,
    /// Its weight, as configured at the agent.
    pub weight: Weight,
}

/// A change of membership or placement that an operator requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Make a registered node a member.
    Join {
        /// The node that joins.
        node: NodeId,
        /// The expected zone. If given, it must match the registration.
        zone: Option<Zone>,
        /// The expected weight. If given, it must match the registration.
        weight: Option<Weight>,
        /// Accept that the node gets a replica of every slot, as the first node of a new zone may.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        accept: bool,
    },
    /// Move every slot off a member, then remove the member.
    Drain {
        /// The member to drain.
        node: NodeId,
    },
    /// Change a member's weight. With weight 0 it stays a member but holds no slots.
    Weight {
        /// The member.
        node: NodeId,
        /// The new weight, which takes effect when the transition ends.
        weight: Weight,
    },
    /// Give exactly a member's slots to a registered node in the same zone, and remove the member.
    Replace {
        /// The member that leaves.
        node: NodeId,
        /// The node that replaces it.
        by: NodeId,
        /// Set if the replaced member is dead.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        burial: Option<Burial>,
    },
    /// Force the removal of a dead member, and rebuild its replicas from the others. Once the change is
    /// accepted, the member's agent is refused.
    Remove {
        /// The dead member.
        node: NodeId,
        /// The risks that the operator has confirmed.
        burial: Burial,
    },
    /// Keep a member in the replica sets of these slots, regardless of balance.
    Pin {
        /// The member.
        node: NodeId,
        /// The slots to pin.
        slots: Spans,
        /// Whether the member must also own the slots.
        kind: PinKind,
    },
    /// Remove a node's pins, so that its slots are placed by balance again.
    Unpin {
        /// The node whose pins are removed.
        node: NodeId,
        /// The slots to unpin; `None` means all.
        slots: Option<Spans>,
    },
    /// Change a member's zone and rebalance replicas across zones.
    Zone {
        /// The member.
        node: NodeId,
        /// The new zone, which takes effect when the transition ends.
        zone: Zone,
        /// Accept that the node gets a replica of every slot, as the first node of a new zone may.
        accept: bool,
    },
    /// Change the replication factor or the quorums. The old write quorum applies until every node reads
    /// from the new replica sets.
    Replication {
        /// The new settings, which take effect when the transition ends.
        to: Replication,
        /// Accept quorums that break `w + r > rf` or `w > rf/2`.
        accept: bool,
    },
    /// Assign the slots by another strategy or token count.
    Layout {
        /// The new strategy.
        to: Strategy,
    },
    /// Drain every member of a zone in one transition.
    DrainZone {
        /// The zone to drain.
        zone: Zone,
        /// Accept that replica sets will span fewer zones.
        accept: bool,
    },
}

/// The risks that an operator confirms for a forced removal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Burial {
    /// The slots that may lose acknowledged writes, because too few other replicas are up to rule that
    /// out.
    #[serde(default, skip_serializing_if = "Spans::is_empty")]
    pub lost: Spans,
    /// The slots without another live replica, whose data the operator gives up. They are recreated empty
    /// once all their replicas are declared dead.
    #[serde(default, skip_serializing_if = "Spans::is_empty")]
    pub empty: Spans,
    /// The operator's confirmation that the node's process is stopped, with who confirmed it and why; at
    /// most [`crate::MAX_REASON`] bytes. It replaces fencing where too few replicas remain (as with r =
    /// 1), and the wait for the safety window.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped: Option<String>,
}

impl Burial {
    /// Whether the operator accepts the loss of acknowledged writes in this slot.
    #[must_use]
    pub fn gives_up(&self, slot: Slot) -> bool {
        self.lost.contains(slot) || self.empty.contains(slot)
    }
}

impl Change {
    /// The node that the change concerns. For a replacement, this is the node that leaves.
    #[must_use]
    pub fn node(&self) -> Option<&NodeId> {
        match self {
            Self::Join { node, .. }
            | Self::Drain { node }
            | Self::Weight { node, .. }
            | Self::Remove { node, .. }
            | Self::Replace { node, .. }
            | Self::Pin { node, .. }
            | Self::Unpin { node, .. }
            | Self::Zone { node, .. } => Some(node),
            Self::DrainZone { .. } | Self::Layout { .. } | Self::Replication { .. } => None,
        }
    }

    /// The change's arguments other than the node, for display; may be empty.
    #[must_use]
    pub fn about(&self) -> String {
        match self {
            Self::Join { .. } | Self::Drain { .. } | Self::Unpin { slots: None, .. } => {
                String::new()
            }
            Self::Remove { .. } => String::new(),
            Self::Weight { weight, .. } => format!("to {weight}"),
            Self::Replace { by, .. } => format!("by {by}"),
            Self::Zone { zone, .. } => format!("to {zone}"),
            Self::Layout { to } => format!("to {to}"),
            Self::DrainZone { zone, .. } => zone.to_string(),
            Self::Replication { to, .. } => format!("rf {} w {} r {}", to.rf, to.w, to.r),
            Self::Pin {
                slots,
                kind: PinKind::Member,
                ..
            }
            | Self::Unpin {
                slots: Some(slots), ..
            } => format!("slots {slots}"),
            Self::Pin {
                slots,
                kind: PinKind::Owner,
                ..
            } => format!("slots {slots} as owner"),
        }
    }

    /// The node that this change makes a member.
    #[must_use]
    pub fn joiner(&self) -> Option<&NodeId> {
        match self {
            Self::Join { node, .. } | Self::Replace { by: node, .. } => Some(node),
            Self::Drain { .. }
            | Self::Remove { .. }
            | Self::Weight { .. }
            | Self::Pin { .. }
            | Self::Unpin { .. }
            | Self::Zone { .. }
            | Self::DrainZone { .. }
            | Self::Layout { .. }
            | Self::Replication { .. } => None,
        }
    }

    /// The node that this change moves all slots off. `None` for a zone drain, whose nodes depend on the
    /// ring.
    #[must_use]
    pub fn vacates(&self) -> Option<&NodeId> {
        match self {
            Self::Drain { node } | Self::Replace { node, .. } | Self::Remove { node, .. } => {
                Some(node)
            }
            Self::Weight { node, weight } if weight.get() == 0 => Some(node),
            Self::Join { .. }
            | Self::Weight { .. }
            | Self::Pin { .. }
            | Self::Unpin { .. }
            | Self::Zone { .. }
            | Self::DrainZone { .. }
            | Self::Layout { .. }
            | Self::Replication { .. } => None,
        }
    }

    /// The node that this change declares dead, and the risks that the operator confirmed.
    #[must_use]
    pub fn buries(&self) -> Option<(&NodeId, &Burial)> {
        match self {
            Self::Remove { node, burial } => Some((node, burial)),
            Self::Replace { node, burial, .. } => Some((node, burial.as_ref()?)),
            Self::Join { .. }
            | Self::Drain { .. }
            | Self::Weight { .. }
            | Self::Pin { .. }
            | Self::Unpin { .. }
            | Self::Zone { .. }
            | Self::DrainZone { .. }
            | Self::Layout { .. }
            | Self::Replication { .. } => None,
        }
    }

    /// The name of this kind of change, such as "join" or "drain zone".
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Join { .. } => "join",
            Self::Drain { .. } => "drain",
            Self::Weight { .. } => "weight",
            Self::Replace { .. } => "replace",
            Self::Remove { .. } => "remove",
            Self::Pin { .. } => "pin",
            Self::Unpin { .. } => "unpin",
            Self::Zone { .. } => "zone",
            Self::DrainZone { .. } => "drain zone",
            Self::Replication { .. } => "replication",
            Self::Layout { .. } => "layout",
        }
    }
}

/// A step of a handover or failover batch, which is started and then committed or aborted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandOver {
    /// Starts a planned handover: the owner must seal these slots.
    Begin {
        /// The current owner.
        owner: NodeId,
        /// The next owner.
        successor: NodeId,
        /// The slots, sorted; at most [`crate::MAX_WAVE`].
        slots: Vec<Slot>,
    },
    /// Completes a planned handover: the successor becomes the owner of all its slots in one epoch.
    Commit {
        /// The batch.
        wave: WaveId,
        /// Each slot's final position, in the batch's order, as the owner reported it after sealing.
        sealed: Vec<Position>,
        /// The positions that the successor confirmed holding. They must equal `sealed`.
        confirmed: Vec<Position>,
        /// The incarnation of the owner that sealed.
        owner_incarnation: Incarnation,
        /// The incarnation of the successor that confirmed.
        successor_incarnation: Incarnation,
    },
    /// Aborts a batch, which lifts its seals.
    Abort {
        /// The batch.
        wave: WaveId,
    },
    /// Starts a failover: the slots' replicas must durably seal the owner's term. This publishes an epoch
    /// and updates the slots' last change.
    Intend {
        /// The current owner. Below feature level 3 it must be marked down.
        owner: NodeId,
        /// The next owner.
        successor: NodeId,
        /// The slots, sorted; at most [`crate::MAX_FAILOVER`].
        slots: Vec<Slot>,
    },
    /// Completes a failover in one epoch. The successor has stored the tails of enough sealed replicas to
    /// hold every acknowledged write.
    Succeed {
        /// The batch.
        wave: WaveId,
        /// The replicas that sealed the owner's term after the failover began, sorted by node.
        fenced: Vec<NodeEvidence>,
        /// The nodes in `fenced` whose tails the successor stored, sorted. The successor is not included.
        read: Vec<NodeId>,
    },
}

/// A SHA-256 hash over what one side of a copy reported; see [`crate::evidence`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Root(#[serde(with = "hex32")] pub [u8; 32]);

mod hex32 {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8; 32], to: S) -> Result<S::Ok, S::Error> {
        let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        to.serialize_str(&text)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<[u8; 32], D::Error> {
        let text = std::borrow::Cow::<'de, str>::deserialize(from)?;
        let bad = || serde::de::Error::custom("expected 64 hex digits");
        if text.len() != 64 || !text.is_ascii() {
            return Err(bad());
        }
        let mut bytes = [0; 32];
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).map_err(|_| bad())?;
        }
        Ok(bytes)
    }
}

/// The node reports that allow a transition to advance. `decide` checks that they are complete, belong to
/// the current incarnations and session, and agree between owners and incoming replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    /// One acknowledgement from each node that the step waits for, sorted by node.
    pub nodes: Vec<NodeEvidence>,
    /// One item per receiving node, sorted; empty if the step checks no copies. An item per pair of owner
    /// and receiver could exceed the size limit of a log entry.
    #[serde(alias = "pairs", deserialize_with = "crate::evidence::copies")]
    pub copies: Vec<CopyEvidence>,
}

/// One node's durable acknowledgement of an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEvidence {
    /// The node.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The session that the acknowledgement belongs to.
    pub session: SessionId,
    /// The epoch that the node has adopted, with no earlier request still in flight.
    pub acked_epoch: Epoch,
    /// An incoming cache replica's hits per 1,000 lookups, if the warm-up depends on the hit ratio.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hit_permille: Option<u16>,
}

/// A summary of what one receiving node and its source owners reported about the slots that it copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyEvidence {
    /// The receiving node.
    pub gainer: NodeId,
    /// The number of slots that it copies.
    pub ranges: u32,
    /// The hash over the owners' reports; `None` in steps where only the receiver reports.
    pub source_root: Option<Root>,
    /// The hash over the receiver's reports.
    pub gainer_root: Root,
}

/// Proof that one slot's read set holds complete, verified replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotEvidence {
    /// The slot.
    pub slot: Slot,
    /// The slot's replicas, including the owner, sorted by node. Each one's digest matched the owner's at
    /// a cut taken after it adopted the end of the transition.
    pub members: Vec<NodeEvidence>,
}

/// Retained replicas that one node keeps from one session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopySet {
    /// The node that holds the replicas.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The session at whose end the replicas were retained.
    pub session: SessionId,
    /// The slots, sorted and unique.
    pub slots: Vec<Slot>,
}
