//! What followed from a command. Past tense; each carries all that `evolve` needs.

use std::collections::BTreeMap;

use annulus_ring::{
    Availability, ClusterId, Endpoint, FeatureLevel, Generation, List, Member, NodeId, Slot,
    SlotChange, Step, TransitionId, Weight,
};

use crate::{
    Afterwards, Change, ChangeId, Coordinates, CopySet, Liveness, Plan, PlanId, Registered,
    Rejection, Repartition, Requorum, RingConfig, RingState, Wave, WaveId,
    access::Revocation,
    audit::{Action, Verdict},
};

/// A fact about the whole control plane or one ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The cluster has its name.
    Initialised {
        /// Which.
        cluster_id: ClusterId,
    },
    /// Ring time went on.
    Ticked {
        /// By how much.
        elapsed_ms: u64,
    },
    /// The feature level rose.
    LevelRaised {
        /// The new level.
        level: FeatureLevel,
    },
    /// A ring exists.
    RingCreated {
        /// Its settings.
        config: RingConfig,
    },
    /// A directory has its incarnation.
    Registered {
        /// Who.
        node: NodeId,
        /// What is known of it.
        registered: Registered,
    },
    /// A node listens elsewhere.
    EndpointChanged {
        /// Who.
        node: NodeId,
        /// Where.
        endpoint: Endpoint,
    },
    /// A node's service address changed.
    ServiceChanged {
        /// The node.
        node: NodeId,
        /// The new address, if any.
        service: Option<Endpoint>,
    },
    /// The founders own the circle.
    Founded {
        /// The members.
        members: Vec<Member>,
        /// A list for every slot.
        target: Vec<SlotChange>,
        /// Jump rings: the members in bucket order.
        buckets: Vec<NodeId>,
        /// The collected joins that this carries out.
        changes: Vec<ChangeId>,
    },
    /// An operator's request waits.
    ChangeAccepted {
        /// Its number.
        id: ChangeId,
        /// What was asked.
        change: Change,
        /// Part of a row: not before that one is done.
        after: Option<ChangeId>,
    },
    /// It no longer passed preflight when folded.
    ChangeRefused {
        /// Which.
        id: ChangeId,
        /// Why.
        rejection: Rejection,
    },
    /// It came about without a transition of its own.
    ChangeDone {
        /// Which.
        id: ChangeId,
    },
    /// It was withdrawn from the queue.
    ChangeWithdrawn {
        /// Which.
        id: ChangeId,
    },
    /// Ranges are to move.
    TransitionStarted {
        /// Its number.
        id: TransitionId,
        /// What it carries out.
        changes: Vec<ChangeId>,
        /// New members, joining.
        joiners: Vec<Member>,
        /// Members that drain from now on.
        leavers: Vec<NodeId>,
        /// Weights that hold from its end on.
        weights: BTreeMap<NodeId, Weight>,
        /// What else holds from its end on.
        afterwards: Afterwards,
        /// rf, w and r as published, where they differ between the old lists and the new ones.
        requorum: Option<Requorum>,
        /// New lists of the changed slots.
        target: Vec<SlotChange>,
    },
    /// The transition is one step further.
    StepEntered {
        /// Which step.
        step: Step,
    },
    /// The transition goes back from the switch; see [`Step::FlippingBack`].
    FlipBackBegun {
        /// The change that is withdrawn at its end; the others wait again then.
        change: ChangeId,
    },
    /// The operator ended the soak.
    SettleAsked,
    /// The transition ended well; its new lists are the lists.
    Settled,
    /// The table already equals the strategy's.
    ChainEnded,
    /// The transition was undone.
    TransitionAborted {
        /// The change that was withdrawn, if one was; the others wait again.
        change: Option<ChangeId>,
    },
    /// An owner is to seal ranges.
    WaveBegun {
        /// The wave.
        wave: Wave,
    },
    /// Members are to refuse the reign of an owner that is silent.
    FailoverBegun {
        /// The wave.
        wave: Wave,
    },
    /// The successor owns them.
    WaveCommitted {
        /// Which batch.
        wave: WaveId,
        /// The lists, successor first.
        lists: Vec<(Slot, List)>,
    },
    /// The failure-detection times changed.
    LivenessSet(Liveness),
    /// The seal is lifted.
    WaveAborted {
        /// Which.
        wave: WaveId,
    },
    /// The grace of retained copies is over.
    RetainedDiscarded {
        /// Whose; none: all.
        node: Option<NodeId>,
    },
    /// Copies may be deleted.
    Permitted {
        /// Which.
        copies: CopySet,
    },
    /// Whom this change takes for dead serves nothing any more.
    WindowRanOut {
        /// The change.
        change: ChangeId,
    },
    /// Ranges begin anew: whoever is listed and acked nothing since opens an empty copy.
    BegunEmpty {
        /// Which, with their new lists.
        lists: Vec<SlotChange>,
    },
    /// Copies are deleted.
    Released {
        /// Which.
        copies: CopySet,
    },
    /// Clients try a member last, or no longer last.
    AvailabilityChanged {
        /// Who.
        node: NodeId,
        /// From now on.
        availability: Availability,
    },
    /// Movement stands still, or goes on.
    PauseSet {
        /// Why it stands still.
        reason: Option<String>,
    },
    /// Nothing is deleted, or things are again.
    HoldSet {
        /// Why nothing is.
        reason: Option<String>,
    },
    /// A member is being looked after, or no longer.
    MaintenanceSet {
        /// Who.
        node: NodeId,
        /// Ring time of its end.
        until_ms: Option<u64>,
    },
    /// Dead members are removed by themselves, or not.
    AutoRemoveSet {
        /// After how long.
        after_ms: Option<u64>,
    },
    /// Members are to serve nobody until the ring is converted, or is not to be.
    ConversionBegun {
        /// To what.
        to: Coordinates,
    },
    /// Keys have their new places.
    Converted,
    /// It was given up.
    ConversionAborted,
    /// Nodes start to stage their data under another hash.
    RepartitionBegun(Repartition),
    /// The repartition was canceled.
    RepartitionAborted,
    /// The transition is back at the verified step.
    Unsealed,
    /// A rollback began that withdraws no change.
    RollbackBegun,
    /// A plan is kept.
    PlanStored {
        /// Its number.
        id: PlanId,
        /// The plan, not yet stamped.
        plan: Plan,
    },
    /// A plan became changes, which run.
    PlanCommitted {
        /// Which.
        id: PlanId,
        /// What it became, in its order.
        changes: Vec<ChangeId>,
    },
    /// A plan is no longer kept.
    PlanDropped {
        /// Which.
        id: PlanId,
    },
    /// A member has given everything away.
    MemberRemoved {
        /// Who.
        node: NodeId,
    },
    /// A server ID is used up.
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
        /// Its time, caller and reason.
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
    /// A node left the roster.
    NodeForgotten {
        /// The node.
        node: NodeId,
    },
    /// The ring was deleted.
    RingDeleted {
        /// The highest generation that its nodes may hold.
        generation: Generation,
    },
    /// The ring is frozen.
    RecoveryBegun {
        /// The cause.
        reason: String,
        /// The generation that a node holds.
        generation: Generation,
    },
    /// A part of an adoption arrived.
    AdoptionStaged {
        /// All parts so far.
        text: String,
    },
    /// The recovery ended.
    Adopted {
        /// The new state.
        ring: Box<RingState>,
    },
}

impl Event {
    /// Whether a client or a data node could notice, so that a new epoch is due.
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
            | Self::WaveCommitted { .. }
            | Self::BegunEmpty { .. }
            | Self::AvailabilityChanged { .. }
            | Self::ConversionBegun { .. }
            | Self::Converted
            | Self::Adopted { .. }
            | Self::ConversionAborted
            | Self::RepartitionBegun(_)
            | Self::RepartitionAborted
            | Self::Unsealed
            | Self::RollbackBegun
            | Self::MemberRemoved { .. } => true,
            Self::EndpointChanged { node, .. } | Self::ServiceChanged { node, .. } => member(node),
            Self::Initialised { .. }
            | Self::Ticked { .. }
            | Self::LevelRaised { .. }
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
            | Self::WaveBegun { .. }
            | Self::WaveAborted { .. }
            | Self::RetainedDiscarded { .. }
            | Self::Permitted { .. }
            | Self::WindowRanOut { .. }
            | Self::PauseSet { .. }
            | Self::HoldSet { .. }
            | Self::AutoRemoveSet { .. }
            | Self::MaintenanceSet { .. }
            | Self::PlanStored { .. }
            | Self::PlanCommitted { .. }
            | Self::PlanDropped { .. }
            | Self::Released { .. } => false,
        }
    }
}
