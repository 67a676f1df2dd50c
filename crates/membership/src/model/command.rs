//! The commands that the replicated state machine accepts.
//!
//! Every type here is stored in log entries as JSON, so fields may be added but never renamed or
//! reinterpreted. Long lists of replica sets use the compact encoding in `packed`.

mod change;
mod config;
mod ids;
mod proof;

use annulus_ring::{
    Availability, ClusterId, Endpoint, Epoch, FeatureLevel, Generation, HashName, Incarnation,
    NodeId, Position, RingName, SessionId, Slot, SlotChange, Step, TransitionId, Weight, Zone,
};
use serde::{Deserialize, Serialize};

pub use self::{
    change::{Change, ForcedRemoval},
    config::{RingConfig, WarmUp},
    ids::{BatchId, Birth, Boot, ChangeId, RequestDigest, RequestId},
    proof::{CopyEvidence, Evidence, NodeEvidence, Root, SlotEvidence},
};
use crate::model::{
    Part, PlanId, Requester,
    audit::{Action, Verdict},
};

/// One committed log entry: a request with the leader's timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The leader's wall clock, as Unix time in ms, for display only. It falls when a clock is corrected,
    /// so it must not be used for ordering.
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

    /// The digest of the caller's request that led to this command, if it has one.
    #[must_use]
    pub fn request_digest(&self) -> Option<RequestDigest> {
        match self {
            Self::Audited { action, .. } | Self::Record { action, .. } => action.request_digest,
            _ => None,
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
        /// The ring's settings.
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
        #[serde(with = "crate::model::packed")]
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
        /// The node's incarnation.
        incarnation: Incarnation,
        /// The new address, if any.
        service: Option<Endpoint>,
    },
    /// A cache's agent reports whether its store keeps its entries across a restart.
    SetKeepOnRestart {
        /// The node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: Incarnation,
        /// Whether it keeps them.
        keeps: bool,
    },
    /// Stores, replaces or clears a data directory's report of lost records.
    SetLoss {
        /// The node.
        node: NodeId,
        /// The ID of the directory.
        birth: Birth,
        /// `None` clears the report.
        report: Option<String>,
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
        /// The most transitions to use, from 2 to [`crate::MAX_CHANGE_STEPS`].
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
        /// The members whose agents support repartitioning, sorted.
        capable: Vec<NodeId>,
    },
    /// Stops the ring for a repartition's cutover. `FinishConversion` or `AbortConversion` follows.
    BeginCutover {
        /// The repartition.
        session: SessionId,
    },
    /// Cancels the running repartition.
    AbortRepartition,
    /// Returns a single-replica transition from the joint step to the verified step, which unseals its
    /// slots.
    Unseal {
        /// The epoch that entered the joint step.
        entered: Epoch,
    },
    /// Undoes the running transition and returns its changes to the queue, because it keeps slots from
    /// taking writes or is in the way of a later change. After the switch, it starts a rollback. On an
    /// exclusive ring, the slots that have switched stay where they are.
    Requeue {
        /// The transition.
        transition: TransitionId,
    },
    /// As [`Self::Change`], for a change that no operator asked for.
    Requested {
        /// Who did.
        by: Requester,
        /// The change.
        change: Change,
        /// As in [`Self::Change`].
        expected_layout_epoch: Option<Epoch>,
    },
    /// Sets whether a node's own certificate may join and drain it.
    SetSelfService {
        /// Whether it may.
        allowed: bool,
    },
    /// Starts a new term in every slot of an exclusive ring's node whose service has restarted, so that the new
    /// process gets higher fencing tokens than the old one had.
    RenewTerms {
        /// The node.
        node: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
        /// The new process. Repeating it changes nothing.
        instance: String,
        /// Whether the service keeps state in memory.
        loses_state: bool,
    },
    /// Starts the drains of an exclusive ring's stopping members, without the members that cannot take slots now.
    /// The next change evens out the shares.
    Evacuate {
        /// The queued drains.
        changes: Vec<ChangeId>,
        /// The next owner of each of their slots.
        #[serde(with = "crate::model::packed")]
        target: Vec<SlotChange>,
    },
    /// Gives switched slots of a plain cache ring, whose owners are down, to another of their new replicas.
    /// A handover cannot, because it reorders the old replica set.
    PromoteIncoming {
        /// The next owner.
        successor: NodeId,
        /// The slots, sorted; at most [`crate::MAX_FAILOVER`].
        slots: Vec<Slot>,
    },
    /// Ends the soak of a plain cache ring with one replica. The slots of failed owners return to those sources
    /// that are up, the other slots stay, and the rest of the changes is queued again.
    Salvage {
        /// The running transition.
        transition: TransitionId,
        /// The members that have failed. They must be marked down.
        failed: Vec<NodeId>,
        /// The acknowledgements of the switch by the members that are up.
        evidence: Evidence,
    },
    /// Rejects a queued join or replacement, because its new node now holds keys that it would delete.
    RefuseJoin {
        /// The queued change.
        change: ChangeId,
        /// The number of keys.
        keys: u64,
    },
    /// Runs a command that requests changes, and lets them drop entries that cannot be copied to their new node.
    AcceptUnreadable(Box<RingCommand>),
    /// Runs a command that requests a join, whose `accept` then does not let the node delete keys that it holds.
    KeepForeignKeys(Box<RingCommand>),
    /// Aborts the running changes that may not drop entries. The others return to the queue.
    AbortUnreadable {
        /// The running transition, which rolls back first if it has switched.
        transition: TransitionId,
        /// The node that has dropped an entry.
        node: NodeId,
        /// Why it has, unless it cannot read the entry.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<super::balance::Cause>,
    },
    /// Refills a cache's replicas that have lost their entries.
    Refill(super::refill::RefillCommand),
    /// Notes in the changes of a cache's transition that it leaves entries behind.
    RecordCold {
        /// The transition. It must be about to switch, unless `cold` is a recount.
        transition: TransitionId,
        /// What is missing.
        cold: super::ColdMove,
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
        #[serde(with = "crate::model::packed")]
        target: Vec<SlotChange>,
    },
    /// Starts the next transition of a chain, or ends the chain if `target` is empty.
    Realign {
        /// The `layout_epoch` that `target` was computed on.
        base_layout_epoch: Epoch,
        /// The slots whose replicas differ from those that the layout prescribes, with their final
        /// replica sets.
        #[serde(with = "crate::model::packed")]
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
    /// Starts or ends one handover batch. It can start only while no other batch is running.
    HandOver(HandOver),
    /// Starts or ends several batches atomically, in at most one epoch. Batches started this way may run
    /// beside others, on disjoint slots.
    HandOvers(Vec<HandOver>),
    /// Changes the failure-detection times; see [`crate::Liveness::with`].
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
    /// Starts or ends the maintenance that a member takes for its own restart. It never changes an
    /// operator's maintenance. Only the leader proposes this.
    Restart {
        /// The member.
        node: NodeId,
        /// The duration in ms of ring time, at most [`crate::MAX_RESTART_MS`]; `None` ends the
        /// maintenance.
        for_ms: Option<u64>,
    },
    /// Declares a member's directory lost, so that the next empty directory to register under its name
    /// replaces it and is filled from the other replicas.
    Rebuild {
        /// The member.
        node: NodeId,
        /// See [`ForcedRemoval::stopped`].
        stopped: Option<String>,
    },
    /// Withdraws a [`RingCommand::Rebuild`], because the directory has connected again.
    CancelRebuild {
        /// The member.
        node: NodeId,
    },
    /// Records that a rebuilt member holds all its replicas again. Only the leader proposes this.
    FinishRebuild {
        /// The member.
        node: NodeId,
        /// The incarnation that reported it.
        incarnation: Incarnation,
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
    /// Configures the load balancer.
    SetBalance {
        /// The mode.
        mode: crate::model::balance::Mode,
        /// The length of a round in ms, within [`crate::balance::ROUND_MS`]. `None` keeps it.
        every_ms: Option<u64>,
        /// What to even out. `None` keeps it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        by: Option<crate::model::balance::Measure>,
    },
    /// Aborts or rolls back the balancer's transition on a plain cache, and counts that against a member.
    AbortRound {
        /// The transition.
        transition: TransitionId,
        /// The member that made it fail.
        node: NodeId,
        /// How it did.
        cause: crate::model::balance::Cause,
    },
    /// Starts a round of the load balancer. With one replica, a transition makes its moves. Elsewhere
    /// the leader follows it with handovers.
    Balance {
        /// The layout epoch for which the moves were planned.
        base_layout_epoch: Epoch,
        /// The moves.
        moves: crate::model::balance::Moves,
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
        #[serde(with = "crate::model::packed")]
        lists: Vec<SlotChange>,
        /// Each new replica's acknowledgement of its slots' last change, sorted by node. It shows that
        /// the node no longer treats any older data of those slots as a live replica.
        evidence: Vec<NodeEvidence>,
    },
    /// Removes a dead member of an exclusive ring whose safety window has expired, and gives its slots to
    /// live members.
    Reassign {
        /// The change that declares the member dead.
        change: ChangeId,
        /// All its slots in order, each with its new owner.
        #[serde(with = "crate::model::packed")]
        lists: Vec<SlotChange>,
        /// Whether its service kept no state in memory. Set only from feature level 4.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_stateless: bool,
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
        #[serde(with = "crate::model::packed")]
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
    /// Changes a cache's warm-up, including a running one. Adding or removing it needs a ring without a transition.
    SetWarmUp {
        /// See [`RingConfig::warm_up`].
        warm_up: WarmUp,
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
    /// Puts the ring in recovery, because a node holds epochs that the servers lack. The servers may not
    /// know the ring at all.
    BeginRecovery {
        /// Why the recovery began, for display; truncated to [`crate::MAX_REASON`] bytes.
        reason: String,
        /// The generation that the node holds.
        generation: Generation,
    },
    /// Ends a recovery; see [`crate::recovery::Assessment::adopt`].
    Adopt(Part),
    /// A command that only an external ring accepts.
    External(super::external::ExternalCommand),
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
    /// The zone that the agent is configured with.
    pub zone: Zone,
    /// The weight that the agent is configured with.
    pub weight: Weight,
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
        /// The slots, sorted; at most [`crate::MAX_HANDOVER_SLOTS`].
        slots: Vec<Slot>,
    },
    /// Completes a planned handover: the successor becomes the owner of all its slots in one epoch.
    Commit {
        /// The batch.
        #[serde(rename = "wave")]
        batch: BatchId,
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
        #[serde(rename = "wave")]
        batch: BatchId,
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
        #[serde(rename = "wave")]
        batch: BatchId,
        /// The replicas that sealed the owner's term after the failover began, sorted by node.
        fenced: Vec<NodeEvidence>,
        /// The nodes in `fenced` whose tails the successor stored, sorted. The successor is not included.
        read: Vec<NodeId>,
    },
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
