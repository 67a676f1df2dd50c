//! The facts that a condition's sentence needs besides its node and slots.

use annulus_ring::{NodeId, Slot};

use super::{Code, external::ExternalDetail};
use crate::{
    health::{fleet::OutageCause, space::Shortage},
    model::{BatchId, ChangeId},
    reconcile::steps::Missing,
};

#[derive(Clone, Debug)]
pub(super) enum Detail {
    External(ExternalDetail),
    Outage {
        cause: OutageCause,
        recoverable: bool,
        /// The slots' replicas that a restart could bring back.
        stopped: Vec<NodeId>,
        /// The slots' replicas that run, but are old or rebuilt and so cannot fence.
        old: Vec<NodeId>,
        /// The slots' replicas whose disks are full.
        full: Vec<NodeId>,
    },
    /// The owner has lost replicas, and its write quorum of 1 rules out a failover.
    OwnerLostData {
        others: OtherCopies,
    },
    /// The owner does not trust its replicas, and its write quorum of 1 rules out a failover.
    OwnerDistrustsData {
        others: OtherCopies,
    },
    DiskStalled {
        problem: Option<String>,
    },
    DiskFull {
        free_bytes: u64,
    },
    DiskLow {
        free_bytes: u64,
        reserve_bytes: u64,
    },
    StoreBusy,
    StoreLoading,
    ReplicaLost,
    StoreReset {
        message: String,
        is_loss: bool,
    },
    ReplicaUntrusted,
    ReplicaRefilling {
        is_running: bool,
    },
    ReplicaUnchecked,
    ReplicaWithoutSource,
    ReplicaIncomplete,
    ReplicaDroppedKeys,
    RefillUnfinished,
    RefillSkipped {
        entries: u64,
    },
    ReplicationFailing {
        peers: Vec<NodeId>,
    },
    NodeUnreachable {
        probe: String,
    },
    PeerUnreachable {
        peer: NodeId,
        error: String,
    },
    NodeRecovering {
        left_ms: u64,
    },
    NodeRefused {
        reason: String,
    },
    RebuildPending,
    NodeRebuilding,
    NodeMaintenance {
        left_ms: u64,
        by_node: bool,
        /// Whether a restart check has allowed the node to stop.
        can_stop: bool,
    },
    DrainedNodeDown,
    RingRecovery {
        reason: String,
    },
    RingPaused {
        reason: String,
    },
    DeletionHeld {
        reason: String,
    },
    AutoRemoveSuspended {
        /// The removed nodes that still count as down, and for how many more ms.
        removed: Vec<(NodeId, u64)>,
    },
    AutoRemoveBlocked {
        reason: String,
    },
    NodeAutoRemoved,
    StoredLoss {
        report: String,
    },
    AutoRemoveNoSpace {
        shortage: Shortage,
    },
    Converting {
        serving: Vec<NodeId>,
    },
    Repartitioning {
        hash: String,
        seed: u64,
        phase: &'static str,
        copied_percent: u32,
        verified_percent: u32,
    },
    RepartitionBlocked {
        obstacle: String,
    },
    Batches {
        count: usize,
    },
    Handover {
        batch: BatchId,
        successor: NodeId,
    },
    Failover {
        batch: BatchId,
        successor: NodeId,
    },
    NodeDeclaredDead,
    SafetyWindow {
        left_ms: u64,
    },
    SlotsAbandoned {
        /// The slots' replicas that were not declared dead, and do not run.
        stopped: Vec<NodeId>,
        /// Those that do run.
        running: Vec<NodeId>,
        /// Some live node has a nonzero weight.
        has_target: bool,
    },
    ChainBlocked {
        stopped: bool,
    },
    NodeProblem {
        problem: String,
    },
    AwaitingProbe {
        probe: String,
    },
    AwaitingReconnect {
        heard: Heartbeat,
    },
    AwaitingEvidence {
        missing: Missing,
        heard: Heartbeat,
        unresponsive_sources: Vec<(NodeId, Heartbeat)>,
        /// The slot that is furthest behind new writes, and by how many records.
        lag: Option<(Slot, u64)>,
        stopped: bool,
        /// The change that brings in a faulty node, if an abort would still move nothing back.
        join: Option<ChangeId>,
    },
    AwaitingSpace {
        change: Option<ChangeId>,
    },
    /// The condition's node is the owner or the successor, and is not connected.
    AwaitingConnection {
        owner: NodeId,
        successor: NodeId,
        heard: Heartbeat,
        stopped: bool,
        change: Option<ChangeId>,
    },
    /// The condition's node is the owner, and was declared dead.
    AwaitingRemoval {
        /// The slots' other replicas that are down and were not declared dead.
        stopped: Vec<NodeId>,
    },
    AwaitingHandover {
        successor: NodeId,
        delay: Option<HandoverDelay>,
    },
    SlotsBusy {
        change: Option<ChangeId>,
    },
    JointBlocked {
        stopped: bool,
    },
    SwitchDelayed {
        reason: String,
    },
    OnlyReplicaDown {
        change: Option<ChangeId>,
    },
    RemovalUnfenced,
    CopiesMissing {
        change: ChangeId,
        has_switched: bool,
    },
    Soak {
        left_ms: u64,
        /// Whether its end deletes no data that an abort would keep.
        may_settle: bool,
    },
    WarmUp {
        left_ms: u64,
    },
}

/// A node's last heartbeat.
#[derive(Clone, Copy, Debug)]
pub(super) enum Heartbeat {
    Never,
    Last { ago_ms: u64, connected: bool },
}

/// Why two connected nodes cannot begin a handover yet.
#[derive(Clone, Debug)]
pub(super) enum HandoverDelay {
    MarkedDown(NodeId),
    /// The successor is in maintenance.
    InMaintenance,
    /// The successor's disk is full.
    DiskFull,
    /// The successor lost this many slots.
    Restoring(u32),
    /// The successor is behind in this many slots.
    CatchingUp(u32),
    /// One of the two reports a problem, such as a hook that fails.
    Problem {
        node: NodeId,
        message: String,
        change: Option<ChangeId>,
    },
}

/// Where else the data that an owner has lost may be.
#[derive(Clone, Copy, Debug)]
pub(super) enum OtherCopies {
    Nowhere,
    Replicas,
    /// On the outgoing replicas of this change, which has switched.
    FormerOwners(Option<ChangeId>),
}

impl Detail {
    pub(super) fn code(&self) -> Code {
        match self {
            Self::External(detail) => detail.code(),
            Self::Outage { cause, .. } => match cause {
                OutageCause::OwnerDown => Code::OwnerDown,
                OutageCause::OwnerDiskStalled => Code::OwnerDiskStalled,
                OutageCause::OwnerDiskFull => Code::OwnerDiskFull,
                OutageCause::OwnerDataOld => Code::OwnerDataOld,
                OutageCause::OwnerCutOff => Code::OwnerCutOff,
                OutageCause::NoWriteQuorum => Code::NoWriteQuorum,
            },
            Self::OwnerLostData { .. } | Self::OwnerDistrustsData { .. } => Code::OwnerDataOld,
            Self::DiskStalled { .. } => Code::DiskStalled,
            Self::DiskFull { .. } => Code::DiskFull,
            Self::DiskLow { .. } => Code::DiskLow,
            Self::StoreReset { is_loss: true, .. } => Code::EntriesLost,
            Self::StoreReset { .. } => Code::StoreReset,
            Self::ReplicaLost => Code::ReplicaLost,
            Self::ReplicaRefilling { .. } | Self::ReplicaUnchecked => Code::ReplicaRefilling,
            Self::ReplicaIncomplete => Code::ReplicaIncomplete,
            Self::ReplicaDroppedKeys => Code::ReplicaDroppedKeys,
            Self::ReplicaWithoutSource | Self::RefillUnfinished | Self::RefillSkipped { .. } => {
                Code::ReplicaCold
            }
            Self::ReplicaUntrusted => Code::ReplicaUntrusted,
            Self::ReplicationFailing { .. } => Code::ReplicationFailing,
            Self::NodeUnreachable { .. } => Code::NodeUnreachable,
            Self::PeerUnreachable { .. } => Code::PeerUnreachable,
            Self::NodeRecovering { .. } => Code::NodeRecovering,
            Self::NodeRefused { .. } => Code::NodeRefused,
            Self::RebuildPending => Code::RebuildPending,
            Self::NodeRebuilding => Code::NodeRebuilding,
            Self::NodeMaintenance { .. } => Code::NodeMaintenance,
            Self::DrainedNodeDown => Code::DrainedNodeDown,
            Self::RingRecovery { .. } => Code::RingRecovery,
            Self::RingPaused { .. } => Code::RingPaused,
            Self::DeletionHeld { .. } => Code::DeletionHeld,
            Self::StoreBusy => Code::StoreBusy,
            Self::StoreLoading => Code::StoreLoading,
            Self::StoredLoss { .. } => Code::DataLoss,
            Self::NodeAutoRemoved => Code::NodeAutoRemoved,
            Self::AutoRemoveBlocked { .. } => Code::AutoRemoveBlocked,
            Self::AutoRemoveSuspended { .. } => Code::AutoRemoveSuspended,
            Self::AutoRemoveNoSpace { .. } => Code::AutoRemoveNoSpace,
            Self::Converting { .. } => Code::Converting,
            Self::Repartitioning { .. } => Code::Repartitioning,
            Self::RepartitionBlocked { .. } => Code::RepartitionBlocked,
            Self::Batches { .. } => Code::Batches,
            Self::Handover { .. } => Code::Handover,
            Self::Failover { .. } => Code::Failover,
            Self::NodeDeclaredDead => Code::NodeDeclaredDead,
            Self::SafetyWindow { .. } => Code::SafetyWindow,
            Self::SlotsAbandoned { .. } => Code::SlotsAbandoned,
            Self::ChainBlocked { .. } => Code::ChainBlocked,
            Self::NodeProblem { .. } => Code::NodeProblem,
            Self::AwaitingProbe { .. } => Code::AwaitingProbe,
            Self::AwaitingReconnect { .. }
            | Self::AwaitingEvidence { .. }
            | Self::AwaitingConnection { .. }
            | Self::AwaitingRemoval { .. } => Code::AwaitingNode,
            Self::AwaitingSpace { .. } => Code::AwaitingSpace,
            Self::AwaitingHandover { .. } => Code::AwaitingHandover,
            Self::SlotsBusy { .. } => Code::SlotsBusy,
            Self::JointBlocked { .. } => Code::JointBlocked,
            Self::SwitchDelayed { .. } => Code::SwitchDelayed,
            Self::OnlyReplicaDown { .. } => Code::OnlyReplicaDown,
            Self::RemovalUnfenced => Code::RemovalUnfenced,
            Self::CopiesMissing { .. } => Code::CopiesMissing,
            Self::Soak { .. } => Code::Soak,
            Self::WarmUp { .. } => Code::WarmUp,
        }
    }
}
