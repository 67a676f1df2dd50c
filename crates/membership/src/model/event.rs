//! The events that `decide` derives from a command. Each carries everything that `evolve` needs.

use std::collections::BTreeMap;

use annulus_ring::{
    Availability, ClusterId, Endpoint, FeatureLevel, Generation, Handle, List, Member, NodeId,
    Slot, SlotChange, Step, TransitionId, Weight,
};

use crate::model::{
    BatchId, Change, ChangeId, Coordinates, CopySet, HandoverBatch, Liveness, PendingSettings,
    Plan, PlanId, QuorumChange, Registered, Rejection, Repartition, RingConfig, RingState,
    access::Revocation,
    audit::{Action, Verdict},
    balance,
};

/// A fact about the whole control plane or one ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The cluster ID was set.
    Initialised {
        /// The cluster's ID.
        cluster_id: ClusterId,
    },
    /// Ring time advanced.
    Ticked {
        /// The added time, in ms.
        elapsed_ms: u64,
    },
    /// The feature level rose.
    LevelRaised {
        /// The new level.
        level: FeatureLevel,
    },
    /// A ring was created.
    RingCreated {
        /// The ring's settings.
        config: RingConfig,
    },
    /// A data directory was registered and given an incarnation.
    Registered {
        /// The node.
        node: NodeId,
        /// The node's registration.
        registered: Registered,
    },
    /// A node's advertised address changed.
    EndpointChanged {
        /// The node.
        node: NodeId,
        /// The new address.
        endpoint: Endpoint,
    },
    /// A node's service address changed.
    ServiceChanged {
        /// The node.
        node: NodeId,
        /// The new address, if any.
        service: Option<Endpoint>,
    },
    /// A node began or ceased to keep its entries across a restart.
    KeepOnRestartSet(NodeId, bool),
    /// A data directory's report of lost records was stored or cleared.
    LossSet(NodeId, super::Birth, Option<String>),
    /// The ring was bootstrapped.
    Founded {
        /// The initial members.
        members: Vec<Member>,
        /// A replica set for every slot.
        target: Vec<SlotChange>,
        /// Jump rings: the members in bucket order.
        buckets: Vec<NodeId>,
        /// The queued joins that the bootstrap completes.
        changes: Vec<ChangeId>,
    },
    /// An operator's change was queued.
    ChangeAccepted {
        /// The change's ID.
        id: ChangeId,
        /// The requested change.
        change: Change,
        /// The previous step of a gradual change, which must finish first.
        after: Option<ChangeId>,
    },
    /// A queued change was rejected, because it can no longer run.
    ChangeRefused {
        /// The rejected change.
        id: ChangeId,
        /// The reason for the rejection.
        rejection: Rejection,
    },
    /// A change was completed without a transition of its own.
    ChangeDone {
        /// The completed change.
        id: ChangeId,
    },
    /// A change was aborted without undoing a transition.
    ChangeWithdrawn {
        /// The aborted change.
        id: ChangeId,
    },
    /// A transition started.
    TransitionStarted {
        /// The transition's ID.
        id: TransitionId,
        /// The changes that the transition carries out.
        changes: Vec<ChangeId>,
        /// The new members, in state `joining`.
        joiners: Vec<Member>,
        /// The members that start draining.
        leavers: Vec<NodeId>,
        /// The weights that take effect when the transition ends.
        weights: BTreeMap<NodeId, Weight>,
        /// The other settings that take effect when the transition ends.
        afterwards: PendingSettings,
        /// The published replication settings of the old and new replica sets, if they differ.
        requorum: Option<QuorumChange>,
        /// The new replica sets of the changed slots.
        target: Vec<SlotChange>,
    },
    /// The transition advanced by one step.
    StepEntered {
        /// The new step.
        step: Step,
    },
    /// An abort after the switch started a rollback; see [`Step::FlippingBack`].
    FlipBackBegun {
        /// The change that is aborted when the rollback ends. The other changes are then requeued.
        change: ChangeId,
    },
    /// The operator ended the soak.
    SettleAsked,
    /// The transition completed, so its new replica sets replace the old ones.
    Settled,
    /// A chain ended, because the table already equals the one that the layout prescribes.
    ChainEnded,
    /// The transition was undone.
    TransitionAborted {
        /// The aborted change, if any. The other changes are requeued.
        change: Option<ChangeId>,
    },
    /// A planned handover started, so the owner must seal its slots.
    BatchStarted {
        /// The new batch.
        batch: HandoverBatch,
    },
    /// A failover started, so the replicas must seal the owner's term.
    FailoverBegun {
        /// The new batch.
        batch: HandoverBatch,
    },
    /// A batch completed, and the successor now owns its slots.
    BatchCommitted {
        /// The completed batch.
        batch: BatchId,
        /// The reordered replica sets, successor first.
        lists: Vec<(Slot, List)>,
    },
    /// No operator asked for the change that was just accepted.
    ChangeAttributed {
        /// The change.
        id: ChangeId,
        /// Who asked for it.
        by: super::Requester,
    },
    /// The leader began to remove this member, which stayed down.
    AutoRemovalRecorded(NodeId),
    /// Nodes were allowed or forbidden to join and drain themselves.
    SelfServiceSet(bool),
    /// A node's slots began new terms, for a new process of its service.
    TermsRenewed {
        /// The node.
        node: NodeId,
        /// The process.
        instance: String,
    },
    /// A node's slots lost their state.
    StateLost {
        /// The node.
        node: NodeId,
        /// How many slots.
        slots: u32,
        /// Whether the node was removed. Otherwise its service restarted.
        is_removal: bool,
    },
    /// The changes of a cache's transition leave entries behind.
    ColdRecorded(TransitionId, super::ColdMove),
    /// The change that was just accepted may drop unreadable entries.
    UnreadableAccepted(ChangeId),
    /// The join must not delete keys that its node holds.
    ForeignKeysKept(ChangeId),
    /// The change that was just accepted may run during a pause.
    PausePassed(ChangeId),
    /// The leader aborted a change, because this node has dropped an entry. Without a cause, it cannot read it.
    UnreadableFound(ChangeId, NodeId, Option<balance::Cause>),
    /// A new replica became the owner of switched slots.
    IncomingPromoted {
        /// The new owner.
        successor: Handle,
        /// The slots.
        slots: Vec<Slot>,
    },
    /// The soak ended, and only the slots of failed owners moved back.
    Salvaged {
        /// The members that have failed.
        failed: Vec<NodeId>,
    },
    /// The ring remembers that this entry's epoch marked a member down.
    DownEpochRecorded {
        /// The member.
        node: NodeId,
    },
    /// The failure-detection times changed.
    LivenessSet(Liveness),
    /// A batch was aborted, which lifts its seals.
    BatchAborted {
        /// The aborted batch.
        batch: BatchId,
    },
    /// An operator ended the grace period of retained replicas.
    RetainedDiscarded {
        /// The node that holds the replicas; `None` means every node.
        node: Option<NodeId>,
    },
    /// A deletion permit was granted.
    Permitted {
        /// The retained replicas that may be deleted.
        copies: CopySet,
    },
    /// The safety window of a member that was declared dead has expired.
    WindowRanOut {
        /// The change that declared the member dead.
        change: ChangeId,
    },
    /// Slots were recreated empty. Each new replica opens an empty copy when it first adopts this epoch.
    BegunEmpty {
        /// The slots and their new replica sets.
        lists: Vec<SlotChange>,
    },
    /// The running transition of an exclusive ring ends without moving any slot back.
    TransitionInterrupted {
        /// The member whose death is the cause, which owns no slot any more.
        dead: Option<NodeId>,
    },
    /// A node deleted retained replicas.
    Released {
        /// The deleted replicas.
        copies: CopySet,
    },
    /// A member was marked down or up.
    AvailabilityChanged {
        /// The member.
        node: NodeId,
        /// The new availability.
        availability: Availability,
    },
    /// Movement was paused or resumed.
    PauseSet {
        /// The reason for the pause; `None` if the ring was resumed.
        reason: Option<String>,
    },
    /// The deletion hold was set or released.
    HoldSet {
        /// The reason for the hold; `None` if it was released.
        reason: Option<String>,
    },
    /// A member's maintenance started or ended.
    MaintenanceSet {
        /// The member.
        node: NodeId,
        /// The ring time at which the maintenance expires; `None` if it ended now.
        until_ms: Option<u64>,
        /// Whether the member took it for its own restart.
        by_node: bool,
        /// Whether the member keeps each slot whose handover would lose keys.
        keeps_keys: bool,
    },
    /// A member's directory was declared lost, or has turned up again.
    DirectoryLost {
        /// The member.
        node: NodeId,
        /// Whether the directory is lost.
        lost: bool,
    },
    /// A rebuilt member holds all its replicas again.
    RebuildFinished {
        /// The member.
        node: NodeId,
    },
    /// An empty directory replaced a member's lost one. It follows the directory's registration.
    MemberRebuilt {
        /// The member.
        node: NodeId,
    },
    /// Automatic removal of dead members was configured.
    AutoRemoveSet {
        /// The delay in ms; `None` disables automatic removal.
        after_ms: Option<u64>,
    },
    /// The load balancer was configured.
    BalanceSet(balance::Settings),
    /// A round of the load balancer started. With one replica, this follows the start of its transition.
    BalanceRoundStarted(balance::Moves),
    /// A member made the balancer's transition fail.
    BalanceRoundFailed(NodeId, balance::Cause),
    /// A conversion started. Members stop serving until it completes or is canceled.
    ConversionBegun {
        /// The new hash function and slot count.
        to: Coordinates,
    },
    /// The conversion took effect.
    Converted,
    /// The conversion was canceled.
    ConversionAborted,
    /// Nodes start to stage their data under another hash.
    RepartitionBegun(Repartition),
    /// The repartition was canceled.
    RepartitionAborted,
    /// A single-replica transition returned from the joint step to the verified step, which unseals its
    /// slots.
    Unsealed,
    /// A rollback began after which all of the transition's changes return to the queue.
    RollbackBegun,
    /// A plan was stored.
    PlanStored {
        /// The plan's ID.
        id: PlanId,
        /// The plan, without its creation time.
        plan: Plan,
    },
    /// A plan was committed, and its changes are running.
    PlanCommitted {
        /// The committed plan.
        id: PlanId,
        /// The IDs of its changes, in the plan's order.
        changes: Vec<ChangeId>,
    },
    /// A stored plan was deleted.
    PlanDropped {
        /// The deleted plan.
        id: PlanId,
    },
    /// A member left the ring.
    MemberRemoved {
        /// The former member.
        node: NodeId,
    },
    /// A server ID was retired and must not be used again.
    ServerRetired {
        /// The server.
        id: u64,
    },
    /// An action entered the audit trail.
    Recorded {
        /// The request.
        action: Action,
        /// Its result.
        verdict: Verdict,
    },
    /// An identity was revoked.
    IdentityRevoked {
        /// `ROLE/NAME`.
        identity: String,
        /// The time, caller and reason of the revocation.
        revocation: Revocation,
    },
    /// A revocation ended.
    IdentityRestored {
        /// `ROLE/NAME`.
        identity: String,
    },
    /// Soak and grace changed.
    TimesSet {
        /// The new soak.
        soak_ms: u64,
        /// The new grace.
        grace_ms: u64,
    },
    /// A cache's warm-up changed.
    WarmUpSet {
        /// The new warm-up.
        warm_up: super::WarmUp,
        /// Whether the members must start or stop copying, which they learn only from a new epoch.
        affects_members: bool,
    },
    /// The records of a node that is not a member were dropped.
    NodeForgotten {
        /// The node.
        node: NodeId,
    },
    /// The ring was deleted.
    RingDeleted {
        /// The highest generation that its nodes may hold.
        generation: Generation,
    },
    /// The ring entered recovery, during which it accepts no changes.
    RecoveryBegun {
        /// The cause.
        reason: String,
        /// The generation that a node holds.
        generation: Generation,
    },
    /// A part of the recovered state, which may span several log entries, was stored.
    AdoptionStaged {
        /// All parts so far.
        text: String,
    },
    /// The recovery ended.
    Adopted {
        /// The new state.
        ring: Box<RingState>,
    },
    /// A step was taken to refill a cache's replicas.
    Refill(super::refill::RefillCommand),
    /// The moves of an external ring changed.
    External(super::external::ExternalEvent),
}

impl Event {
    /// Whether clients or nodes can observe this event, so that it needs a new epoch.
    #[must_use]
    pub fn publishes(&self, member: impl Fn(&NodeId) -> bool) -> bool {
        match self {
            Self::RingCreated { .. }
            | Self::Founded { .. }
            | Self::TransitionStarted { .. }
            | Self::StepEntered { .. }
            | Self::FlipBackBegun { .. }
            | Self::Settled
            | Self::TransitionAborted { .. }
            | Self::FailoverBegun { .. }
            | Self::BatchCommitted { .. }
            | Self::IncomingPromoted { .. }
            | Self::Salvaged { .. }
            | Self::DownEpochRecorded { .. }
            | Self::TermsRenewed { .. }
            | Self::BegunEmpty { .. }
            | Self::TransitionInterrupted { .. }
            | Self::AvailabilityChanged { .. }
            | Self::ConversionBegun { .. }
            | Self::Converted
            | Self::Adopted { .. }
            | Self::ConversionAborted
            | Self::RepartitionBegun(_)
            | Self::RepartitionAborted
            | Self::Unsealed
            | Self::RollbackBegun
            | Self::MemberRebuilt { .. }
            | Self::MemberRemoved { .. } => true,
            Self::External(event) => event.publishes(),
            Self::WarmUpSet {
                affects_members, ..
            } => *affects_members,
            Self::Refill(step) => *step != super::refill::RefillCommand::Enable,
            Self::EndpointChanged { node, .. } | Self::ServiceChanged { node, .. } => member(node),
            Self::Initialised { .. }
            | Self::Ticked { .. }
            | Self::LevelRaised { .. }
            | Self::ChangeAttributed { .. }
            | Self::AutoRemovalRecorded(_)
            | Self::SelfServiceSet(_)
            | Self::KeepOnRestartSet(..)
            | Self::LossSet(..)
            | Self::StateLost { .. }
            | Self::ColdRecorded(..)
            | Self::UnreadableAccepted(_)
            | Self::ForeignKeysKept(_)
            | Self::PausePassed(_)
            | Self::UnreadableFound(..)
            | Self::ServerRetired { .. }
            | Self::Recorded { .. }
            | Self::IdentityRevoked { .. }
            | Self::IdentityRestored { .. }
            | Self::TimesSet { .. }
            | Self::NodeForgotten { .. }
            | Self::RingDeleted { .. }
            | Self::RecoveryBegun { .. }
            | Self::AdoptionStaged { .. }
            | Self::Registered { .. }
            | Self::ChangeAccepted { .. }
            | Self::ChangeRefused { .. }
            | Self::ChangeDone { .. }
            | Self::ChangeWithdrawn { .. }
            | Self::SettleAsked
            | Self::ChainEnded
            | Self::LivenessSet(_)
            | Self::BatchStarted { .. }
            | Self::BatchAborted { .. }
            | Self::RetainedDiscarded { .. }
            | Self::Permitted { .. }
            | Self::WindowRanOut { .. }
            | Self::PauseSet { .. }
            | Self::HoldSet { .. }
            | Self::AutoRemoveSet { .. }
            | Self::BalanceSet(_)
            | Self::BalanceRoundStarted(_)
            | Self::BalanceRoundFailed(..)
            | Self::MaintenanceSet { .. }
            | Self::DirectoryLost { .. }
            | Self::RebuildFinished { .. }
            | Self::PlanStored { .. }
            | Self::PlanCommitted { .. }
            | Self::PlanDropped { .. }
            | Self::Released { .. } => false,
        }
    }
}
