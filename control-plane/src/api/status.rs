//! Maps API errors to gRPC status codes, reason names and messages.
//!
//! | Kind | Code | What the caller should do |
//! |---|---|---|
//! | Malformed request | `INVALID_ARGUMENT` | Correct the request |
//! | Rejected by the state machine | `NOT_FOUND`, `ALREADY_EXISTS`, `RESOURCE_EXHAUSTED`, `FAILED_PRECONDITION` | Follow the advice in the message |
//! | The layout changed since the caller read it | `ABORTED` | Read the layout again |
//! | Unavailable, and nothing changed | `UNAVAILABLE` | Back off and retry |
//! | Unknown outcome | `DEADLINE_EXCEEDED` | Retry with the same request ID |
//!
//! Every status carries a `google.rpc.ErrorInfo`, so that callers can match on the reason name instead of the message.

use annulus_membership::{Rejection, rejection::cause};
use annulus_proto::{
    convert::ConvertError,
    grpc::{self, slots_metadata},
    risk,
};
use annulus_publish::TooManyStreams;
use annulus_ring::{
    ClusterId, Epoch, FeatureLevel, NameError, NodeId, RingName, hash::UnknownHash,
};
use tonic::{Code, Status};

use crate::hints;
use crate::raft::{Divergence, InitError, ProposeError, ReadError, ServerChangeError};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// A request field cannot be converted to its domain type.
    #[error(transparent)]
    Convert(#[from] ConvertError),
    /// The request names an unknown hash algorithm.
    #[error(transparent)]
    Hash(#[from] UnknownHash),
    /// A request field is invalid.
    #[error("{field}: {reason}")]
    Field {
        /// The field's name in the `.proto` file.
        field: &'static str,
        /// What was found and what was expected.
        reason: String,
    },
    /// The state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// A rejection whose own advice does not suit the kind of ring.
    #[error("{message}")]
    Reworded {
        rejection: Box<Rejection>,
        message: String,
    },
    /// The cluster cannot be initialized.
    #[error("{0}")]
    Init(InitError),
    /// A change to the set of servers was rejected.
    #[error(transparent)]
    Servers(#[from] ServerChangeError),
    /// Another server is unreachable, or is not the server that was expected.
    #[error("server {id} at {endpoint} {reason}; nothing was changed")]
    BadPeer {
        id: u64,
        endpoint: String,
        /// What is wrong with the server.
        reason: String,
        /// Whether the server did not respond, so that a retry may succeed.
        silent: bool,
    },
    /// The cluster already exists, but this server has no record of it.
    #[error(
        "server {member} already belongs to a cluster of these servers, but server {own} has no \
         record of it; restart server {own} with its original data directory, or see \
         `annulus cluster replace --help`"
    )]
    Forgotten {
        /// This server's ID.
        own: u64,
        /// The ID of a server that belongs to the cluster.
        member: u64,
    },
    /// The requested epoch is not in the snapshot store.
    #[error(
        "epoch {epoch} of ring {ring} is not stored; choose an epoch from {oldest} to {newest}"
    )]
    UnknownEpoch {
        ring: RingName,
        /// The requested epoch.
        epoch: u64,
        /// The oldest stored epoch.
        oldest: Epoch,
        /// The ring's current epoch.
        newest: Epoch,
    },
    /// Fewer than a majority of the voters respond.
    #[error(
        "no quorum: {reachable} of {total} reachable, no response from {silent}; start those \
         servers, or use a local read"
    )]
    NoQuorum {
        /// The number of voters that respond, including this server.
        reachable: usize,
        /// The number of voters.
        total: usize,
        /// The IDs and endpoints of the unresponsive voters.
        silent: String,
    },
    /// A majority of the voters respond, but no leader is elected.
    #[error(
        "no leader: {reachable} of {total} reachable, an election is in progress; nothing was \
         changed, try again"
    )]
    NoLeader {
        /// The number of voters that respond, including this server.
        reachable: usize,
        /// The number of voters.
        total: usize,
    },
    /// A forwarded call reached a server that is no longer the leader.
    #[error(
        "the leader changed while the request was being forwarded; nothing was changed, try again"
    )]
    LeaderMoved,
    /// The leader did not answer.
    #[error("the leader at {leader} did not respond: {reason}; try again")]
    LeaderSilent {
        /// The leader's endpoint.
        leader: String,
        reason: String,
    },
    /// The leader does not implement a forwarded call.
    #[error("the leader at {0} runs an older version that lacks this call; upgrade it first")]
    LeaderTooOld(String),
    /// This server belongs to no cluster yet, or was just added and is catching up.
    #[error(
        "this server belongs to no cluster yet; if it was just added to one, it is still catching \
         up, so try again. For a new cluster, run `annulus cluster init` once. If the server \
         was in a cluster before, restart it with its original data directory. If that is lost, \
         see `annulus cluster replace --help` or `annulus backup restore --help`"
    )]
    NotInitialised,
    /// The command may or may not have been committed.
    #[error(
        "the outcome is unknown: {0}; retry with the same request id, or check the status first"
    )]
    Unknown(String),
    /// The limit on open watch streams, or on the open calls of one identity, is reached.
    #[error(transparent)]
    TooManyStreams(#[from] TooManyStreams),
    /// This server's state cannot be trusted.
    #[error("this server has diverged: {0}")]
    Diverged(Divergence),
    /// A server or agent is not ready for the new level.
    #[error(
        "cannot raise the feature level: {0}; `annulus cluster upgrade status` shows every server and agent"
    )]
    UpgradeBlocked(String),
    /// An agent does not support the committed level.
    #[error(
        "the cluster is at feature level {level}, and this agent supports up to {supported}, as release {release} does; upgrade the agent",
        release = supported.first_release()
    )]
    AgentTooOld {
        level: FeatureLevel,
        supported: FeatureLevel,
    },
    /// No peer has reached an initial member at its advertised address.
    #[error("{0}")]
    NodeUnreachable(String),
    /// A forced removal would ask to give up data that running nodes hold.
    #[error(
        "cannot remove {node} yet: slots at risk have replicas on nodes that are running but still \
         marked down ({}); wait until `annulus node list RING` shows them as up, then retry. If a \
         node cannot recover, stop it first",
        .running.join(", ")
    )]
    ReplicasRunning { node: NodeId, running: Vec<String> },
    /// A task's node has no control stream.
    #[error(
        "node {0} is not connected to the leader; start it, wait until `annulus node list RING` shows it as connected, and retry"
    )]
    NodeNotConnected(NodeId),
    /// A new leader is still waiting for the nodes' reports.
    #[error(
        "the leader is new, and node {0} has not reported to it yet; nothing was changed, try again"
    )]
    NodesReconnecting(NodeId),
    /// A node could not run a task.
    #[error("node {node} could not do this: {reason}")]
    TaskFailed { node: NodeId, reason: String },
    /// A change or a repartition would not fit on a node's disk.
    #[error("{0}")]
    NotEnoughSpace(String),
    /// A change would copy more keys to a cache node than its memory holds.
    #[error("{0}")]
    NotEnoughMemory(String),
    /// A maintenance would give up keys that only its cache node has.
    #[error(
        "{node} may have the only copy of keys in {slots} slot(s), which another replica has evicted or keeps \
         dropping, or a refill could not copy"
    )]
    KeysAtRisk { node: NodeId, slots: usize },
    /// A maintenance would hand over slots whose replicas are still being compared after an upgrade.
    #[error(
        "{node} may have the only copy of values that reads have returned, until these members have compared \
         their replicas after the upgrade: {members}"
    )]
    ComparisonPending { node: NodeId, members: String },
    /// A change has risks that the request does not accept. `name` is that of the first such risk's own refusal.
    #[error("the change has {} risk(s): {}", described.len(), described.join(". "))]
    Risks {
        name: String,
        described: Vec<String>,
        /// The names with which the request would succeed.
        risks: Vec<String>,
    },
    /// A new replication would leave one replica, or quorums that can lose writes.
    #[error("{0}")]
    WeakensReplication(String),
    /// A new hash would delete every entry of a cache.
    #[error("a new hash deletes every entry of the cache {ring}")]
    EmptiesCache { ring: RingName },
    /// An automatic removal would lose the state of a ring with one replica.
    #[error(
        "each slot of ring {ring} has one replica, so the slots of a removed node lose their state, even if the node \
         was only unreachable"
    )]
    RemovalLosesState { ring: RingName },
    /// A doubling of the slots would delete the entries of a member's cache store.
    #[error("the store of {node} cannot keep its entries when the slots double")]
    EmptiesStore { node: NodeId },
    /// An adoption would empty the servers of a cache.
    #[error("ring {ring} stays in recovery: {effect}")]
    EmptiesServers { ring: RingName, effect: String },
    /// An adoption would have to revoke identities, and the caller is no admin.
    #[error(
        "ring {ring} stays in recovery: its nodes have saved revocations that the servers lack; adopt it as an admin of all rings, which keeps them"
    )]
    RevocationsLost { ring: RingName },
    /// A node that missed a recovery has saved revocations that the servers lack.
    #[error(
        "node {node} has saved revocations that the restored servers lack: {identities}; revoke each again (see \
         `annulus access revoke --help`), or if they are lifted, delete the node's .revocations file and restart it"
    )]
    RevocationsUnknown { node: NodeId, identities: String },
    /// A new member's store would delete keys that the ring did not write.
    #[error("{0}")]
    ForeignKeys(String),
    /// A new member of a cache ring has not reported whether its store already holds keys.
    #[error("{0}")]
    KeysUnknown(String),
    /// A member cannot leave a ring with hash tags while it reports lost data.
    #[error("{0}")]
    LossReported(String),
    /// The ring is in recovery, because the servers' layout may be outdated.
    #[error("ring {ring} is in recovery ({reason}); run `annulus ring recover {ring}`")]
    Recovering { ring: RingName, reason: String },
    /// The caller is a node of another cluster, or an admin call names another cluster.
    #[error(
        "the node belongs to cluster {node}, but this server belongs to cluster {server}; keep the \
         node's directory and check its endpoints. If the servers lost their data, restore them: \
         see `annulus backup restore --help`"
    )]
    WrongCluster { node: ClusterId, server: ClusterId },
    /// The identity to revoke belongs to a running server.
    #[error(
        "server {server} uses {identity}; first give it a certificate with another name, or run \
         `annulus cluster remove {server}`"
    )]
    IdentityInUse { identity: String, server: u64 },
    /// This server is shutting down.
    #[error("this server is shutting down: {0}; use another server")]
    Stopping(String),
    /// The leader's error for a forwarded call, which is returned unchanged.
    #[error("{0}")]
    Passed(Box<Status>),
}

impl ApiError {
    /// An error for an invalid request field.
    pub(crate) fn field(field: &'static str, reason: impl Into<String>) -> Self {
        Self::Field {
            field,
            reason: reason.into(),
        }
    }

    /// An error for a request field whose value or length exceeds `limit`.
    pub(super) fn over_limit(field: &'static str, found: impl ToString, limit: usize) -> Self {
        let found = found.to_string();
        Self::field(field, format!("found {found}, expected at most {limit}"))
    }

    /// The status for a call about `ring`, with its name in any suggested command.
    pub(super) fn for_ring(self, ring: &str) -> Status {
        let message = hints::fill(&self.to_string(), ring);
        self.into_status(message)
    }

    fn into_status(self, message: String) -> Status {
        if let Self::Passed(status) = self {
            return *status;
        }
        let metadata = match &self {
            Self::Rejected(rejection) => subjects(rejection, &message),
            Self::Reworded { rejection, .. } => subjects(rejection, &message),
            Self::Risks { risks, .. } => vec![(risk::METADATA_KEY, risks.join(","))],
            Self::ReplicasRunning { node, .. } => vec![("node", node.to_string())],
            Self::Servers(ServerChangeError::Unavailable { .. }) => {
                vec![("cause", cause::SERVER_UNAVAILABLE.to_owned())]
            }
            _ => Vec::new(),
        };
        let metadata = metadata
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value));
        grpc::error(self.code(), &self.name(), &message, metadata.collect())
    }

    pub(super) fn code(&self) -> Code {
        match self {
            Self::Convert(_) | Self::Hash(_) | Self::Field { .. } => Code::InvalidArgument,
            Self::Rejected(rejection) => code_of(rejection),
            Self::Reworded { rejection, .. } => code_of(rejection),
            Self::Init(error) => match error {
                InitError::AlreadyInitialised => Code::FailedPrecondition,
                InitError::BadServers { .. } => Code::InvalidArgument,
                InitError::Unknown { .. } => Code::DeadlineExceeded,
                InitError::NotEnlisted { .. } | InitError::Fatal { .. } => Code::Unavailable,
            },
            Self::BadPeer { silent: true, .. } => Code::Unavailable,
            Self::BadPeer { silent: false, .. }
            | Self::Forgotten { .. }
            | Self::Servers(_)
            | Self::IdentityInUse { .. }
            | Self::LeaderTooOld(_)
            | Self::UpgradeBlocked(_)
            | Self::NodeUnreachable(_)
            | Self::NodeNotConnected(_)
            | Self::TaskFailed { .. }
            | Self::NotEnoughSpace(_)
            | Self::NotEnoughMemory(_)
            | Self::KeysAtRisk { .. }
            | Self::ComparisonPending { .. }
            | Self::Risks { .. }
            | Self::WeakensReplication(_)
            | Self::EmptiesCache { .. }
            | Self::RemovalLosesState { .. }
            | Self::EmptiesStore { .. }
            | Self::EmptiesServers { .. }
            | Self::RevocationsLost { .. }
            | Self::RevocationsUnknown { .. }
            | Self::ForeignKeys(_)
            | Self::KeysUnknown(_)
            | Self::LossReported(_)
            | Self::ReplicasRunning { .. }
            | Self::WrongCluster { .. }
            | Self::AgentTooOld { .. } => Code::FailedPrecondition,
            Self::UnknownEpoch { .. } => Code::NotFound,
            Self::NoQuorum { .. }
            | Self::NoLeader { .. }
            | Self::LeaderMoved
            | Self::NodesReconnecting(_)
            | Self::LeaderSilent { .. }
            | Self::NotInitialised
            | Self::Diverged(_)
            | Self::Recovering { .. }
            | Self::Stopping(_) => Code::Unavailable,
            Self::Unknown(_) => Code::DeadlineExceeded,
            Self::TooManyStreams(_) => Code::ResourceExhausted,
            Self::Passed(status) => status.code(),
        }
    }

    /// The stable reason name that scripts match on, sent as `Refused.name`.
    pub(super) fn name(&self) -> String {
        let name = match self {
            Self::Convert(ConvertError::Name { source, .. }) => match source {
                NameError::Empty { .. } => "EmptyName",
                NameError::TooLong { .. } => "NameTooLong",
                NameError::Character { .. } => "BadCharacter",
                NameError::Endpoint { .. } => "BadEndpoint",
            },
            Self::Convert(ConvertError::Missing { .. }) => "MissingField",
            Self::Convert(
                ConvertError::Length { .. }
                | ConvertError::Value { .. }
                | ConvertError::Order { .. },
            )
            | Self::Field { .. } => "BadField",
            Self::Hash(_) => "UnknownHash",
            Self::Rejected(rejection) => return rejection.name(),
            Self::Reworded { rejection, .. } => return rejection.name(),
            Self::Init(InitError::AlreadyInitialised) => "AlreadyInitialised",
            Self::Init(InitError::BadServers { .. }) => "BadServers",
            Self::Init(InitError::NotEnlisted { .. }) => "ServerSilent",
            Self::Init(InitError::Unknown { .. }) | Self::Unknown(_) => "UnknownOutcome",
            Self::Init(InitError::Fatal { .. }) | Self::Stopping(_) => "Stopping",
            Self::BadPeer { silent: true, .. } => "ServerSilent",
            Self::BadPeer { silent: false, .. } => "ServerDiffers",
            Self::Forgotten { .. } => "ServerForgot",
            Self::UnknownEpoch { .. } => "UnknownEpoch",
            Self::NoQuorum { .. } => "NoQuorum",
            Self::NoLeader { .. } => "NoLeader",
            Self::LeaderMoved => "LeaderMoved",
            Self::LeaderSilent { .. } => "LeaderSilent",
            Self::NotInitialised => "NotInitialised",
            Self::TooManyStreams(_) => "TooManyStreams",
            Self::LeaderTooOld(_) => "LeaderTooOld",
            Self::Diverged(_) => "Diverged",
            Self::UpgradeBlocked(_) => "UpgradeBlocked",
            Self::AgentTooOld { .. } => "AgentTooOld",
            Self::NodeUnreachable(_) => "NodeUnreachable",
            Self::NodeNotConnected(_) => "NodeNotConnected",
            Self::NodesReconnecting(_) => "NodesReconnecting",
            Self::TaskFailed { .. } => "TaskFailed",
            Self::NotEnoughSpace(_) => "NotEnoughSpace",
            Self::NotEnoughMemory(_) => "NotEnoughMemory",
            Self::KeysAtRisk { .. } => "KeysAtRisk",
            Self::ComparisonPending { .. } => "ComparisonPending",
            Self::Risks { name, .. } => name,
            Self::WeakensReplication(_) => "WeakensReplication",
            Self::EmptiesCache { .. } => "EmptiesCache",
            Self::RemovalLosesState { .. } => "RemovalLosesState",
            Self::EmptiesStore { .. } => "EmptiesStore",
            Self::EmptiesServers { .. } => "EmptiesServers",
            Self::RevocationsLost { .. } => "RevocationsLost",
            Self::RevocationsUnknown { .. } => "RevocationsUnknown",
            Self::ForeignKeys(_) => "ForeignKeys",
            Self::KeysUnknown(_) => "KeysUnknown",
            Self::LossReported(_) => "LossReported",
            Self::ReplicasRunning { .. } => "ReplicasRunning",
            Self::Servers(error) => error.name(),
            Self::Recovering { .. } => "Recovering",
            Self::WrongCluster { .. } => "WrongCluster",
            Self::IdentityInUse { .. } => "IdentityInUse",
            Self::Passed(_) => "Passed",
        };
        name.to_owned()
    }
}

/// The ring, node, change, plan and slots that a rejection concerns, as error metadata. They are read
/// from its serialized fields, whose names are stable because they are stored on disk.
fn subjects(rejection: &Rejection, message: &str) -> Vec<(&'static str, String)> {
    let serialized = serde_json::to_value(rejection).unwrap_or_default();
    let fields = &serialized[rejection.name()];
    let named = ["ring", "node", "zone", "change", "plan"]
        .into_iter()
        .filter_map(|name| {
            let value = match &fields[name] {
                serde_json::Value::String(text) => text.clone(),
                other => other.as_u64()?.to_string(),
            };
            Some((name, value))
        });
    let slots = rejection.slots_to_confirm();
    named
        .chain(slots.map(|slots| ("slots", slots_metadata(message, slots.quote()))))
        .chain(rejection.cause().map(|cause| ("cause", cause.to_owned())))
        .collect()
}

/// The gRPC code of each rejection. There is no wildcard arm, so a new rejection must be classified here.
fn code_of(rejection: &Rejection) -> Code {
    match rejection {
        Rejection::SlotBits { .. }
        | Rejection::NotACache { .. }
        | Rejection::HitRatio { .. }
        | Rejection::NotDurable { .. }
        | Rejection::SafetyWindow { .. }
        | Rejection::Replication(_)
        | Rejection::TickTooLong { .. }
        | Rejection::BadLiveness { .. }
        | Rejection::BadRoundLength { .. }
        | Rejection::TimeTooLong { .. }
        | Rejection::BadSteps { .. }
        | Rejection::NoSteps { .. }
        | Rejection::MaintenanceTime { .. }
        | Rejection::BadSlots { .. }
        | Rejection::BadReason { .. }
        | Rejection::RequestIdReused
        | Rejection::BadTask { .. }
        | Rejection::BadMap { .. }
        | Rejection::EmptyPlan
        | Rejection::TooManyPlanned { .. } => Code::InvalidArgument,
        Rejection::UnknownRing { .. }
        | Rejection::NotRegistered { .. }
        | Rejection::NotMember { .. }
        | Rejection::UnknownNode { .. }
        | Rejection::UnknownChange { .. }
        | Rejection::UnknownMove { .. }
        | Rejection::UnknownPlan { .. }
        | Rejection::NoTransition { .. }
        | Rejection::NoWave { .. }
        | Rejection::NotPinned { .. }
        | Rejection::NotRevoked { .. }
        | Rejection::UnknownZone { .. }
        | Rejection::NothingRetained { .. }
        | Rejection::NoSuchCopy { .. } => Code::NotFound,
        Rejection::RingExists { .. }
        | Rejection::AlreadyFounded { .. }
        | Rejection::AlreadyMember { .. }
        | Rejection::AlreadyDeclared { .. }
        | Rejection::EndpointTaken { .. }
        | Rejection::PlanCommitted { .. }
        | Rejection::AlreadyDraining { .. } => Code::AlreadyExists,
        Rejection::TooManyRings { .. }
        | Rejection::TooManyMembers { .. }
        | Rejection::TooManyPins { .. }
        | Rejection::TooManyRevoked { .. }
        | Rejection::QueueFull { .. } => Code::ResourceExhausted,
        Rejection::StaleLayout { .. }
        | Rejection::StaleTarget
        | Rejection::StaleTerm { .. }
        | Rejection::StalePlan { .. }
        | Rejection::PlanOutdated { .. } => Code::Aborted,
        Rejection::NotInitialised
        | Rejection::AlreadyInitialised
        | Rejection::FeatureLevelTooLow { .. }
        | Rejection::SingleReplica
        | Rejection::NotForExclusive { .. }
        | Rejection::NotForExternal { .. }
        | Rejection::NotExternal { .. }
        | Rejection::AddressDiffers { .. }
        | Rejection::StopUnconfirmed { .. }
        | Rejection::StillOwner { .. }
        | Rejection::NotReplica { .. }
        | Rejection::TaskUnavailable { .. }
        | Rejection::StaleToken { .. }
        | Rejection::CannotBalance { .. }
        | Rejection::ExclusiveUnsupported { .. }
        | Rejection::LocksOut { .. }
        | Rejection::NotFounded { .. }
        | Rejection::NotLinked { .. }
        | Rejection::RestoresDeadNode { .. }
        | Rejection::RestoresEmptiedNode { .. }
        | Rejection::NoFounders
        | Rejection::FounderChanged { .. }
        | Rejection::TooFewNodes { .. }
        | Rejection::TooFewZones { .. }
        | Rejection::NoWeight
        | Rejection::NotActive { .. }
        | Rejection::ZoneDiffers { .. }
        | Rejection::WeightDiffers { .. }
        | Rejection::EmptiedDirectory { .. }
        | Rejection::RemovedIncarnation { .. }
        | Rejection::WrongIncarnation { .. }
        | Rejection::FactsDiffer { .. }
        | Rejection::ForeignData { .. }
        | Rejection::ShortensLists { .. }
        | Rejection::EmptiesZone { .. }
        | Rejection::TransitionRuns { .. }
        | Rejection::NothingToSettle
        | Rejection::WrongStep { .. }
        | Rejection::ChangeEnded { .. }
        | Rejection::ChangesPending { .. }
        | Rejection::PlanSplits { .. }
        | Rejection::FlipsBack
        | Rejection::NodeDown { .. }
        | Rejection::NodeUp { .. }
        | Rejection::InMaintenance { .. }
        | Rejection::CannotRebuild { .. }
        | Rejection::NothingToRebuild { .. }
        | Rejection::TakenForDead { .. }
        | Rejection::NoSurvivor { .. }
        | Rejection::NobodyToBegin { .. }
        | Rejection::Survivors { .. }
        | Rejection::MayLose { .. }
        | Rejection::NotStopped { .. }
        | Rejection::NoWindow { .. }
        | Rejection::AutoRemoveTooSoon { .. }
        | Rejection::JoinerSilent { .. }
        | Rejection::ForeignKeys { .. }
        | Rejection::TooLateToReplan { .. }
        | Rejection::NothingToReplan { .. }
        | Rejection::SameWeight { .. }
        | Rejection::SamePins { .. }
        | Rejection::SameZone { .. }
        | Rejection::RowBroken { .. }
        | Rejection::OtherCoordinates { .. }
        | Rejection::SameCoordinates
        | Rejection::OnlySlots { .. }
        | Rejection::UnsupportedByLayout { .. }
        | Rejection::TooManyTokens { .. }
        | Rejection::NotAtRest { .. }
        | Rejection::Converting
        | Rejection::Repartitioning
        | Rejection::NotRepartitioning
        | Rejection::CannotRepartition { .. }
        | Rejection::NotConverting { .. }
        | Rejection::NotMaintained { .. }
        | Rejection::TooManyAway { .. }
        | Rejection::SameReplication { .. }
        | Rejection::RfNeedsNodes { .. }
        | Rejection::CarriesAll { .. }
        | Rejection::ZoneShortens { .. }
        | Rejection::ZoneLost { .. }
        | Rejection::ZoneHoldsAll { .. }
        | Rejection::PinWeight { .. }
        | Rejection::OwnerPinned { .. }
        | Rejection::Pinned { .. }
        | Rejection::NoRoomForPin { .. }
        | Rejection::ReplacementZone { .. }
        | Rejection::ReplacementWeight { .. }
        | Rejection::ReplacesOnlyHolder { .. }
        | Rejection::Paused { .. }
        | Rejection::Held { .. }
        | Rejection::NotPaused
        | Rejection::NotHeld
        | Rejection::Recovering { .. }
        | Rejection::NotRecovering { .. }
        | Rejection::NodesAbsent { .. }
        | Rejection::CannotAdopt { .. }
        | Rejection::AbandonedHistory { .. }
        | Rejection::RingDeleted { .. }
        | Rejection::RingHasMembers { .. }
        | Rejection::StillMember { .. }
        | Rejection::BadTarget { .. }
        | Rejection::Evidence { .. }
        | Rejection::WaveRuns { .. }
        | Rejection::BadWave { .. }
        | Rejection::OwnersLeave { .. }
        | Rejection::Soaking { .. }
        | Rejection::NotPermitted { .. }
        | Rejection::Assign(_) => Code::FailedPrecondition,
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let message = error.to_string();
        error.into_status(message)
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        match error {
            // The handler fills in the counts by calling `explain`, which probes the servers.
            ProposeError::NoLeader { .. } => Self::NoLeader {
                reachable: 0,
                total: 0,
            },
            ProposeError::NotInitialised => Self::NotInitialised,
            ProposeError::Unavailable { leader, reason } => Self::LeaderSilent { leader, reason },
            ProposeError::Unknown { reason } => Self::Unknown(reason),
            ProposeError::TooLarge { bytes, limit } => Self::Field {
                field: "request",
                reason: format!(
                    "needs a log entry of {bytes} bytes, but the limit is {limit}; split the \
                 request"
                ),
            },
            ProposeError::Fatal { reason } => Self::Stopping(reason),
        }
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NoLeader { .. } => Self::NoLeader {
                reachable: 0,
                total: 0,
            },
            ReadError::Diverged(divergence) => Self::Diverged(divergence),
            ReadError::NotInitialised => Self::NotInitialised,
            ReadError::Fatal { reason } => Self::Stopping(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_proto::{convert::node_id, grpc::cause};

    use super::*;

    #[test]
    fn a_long_slot_list_is_sent_as_its_digest() {
        let sent = |count: u32| {
            let slots =
                annulus_membership::Spans::of((0..count).map(|at| annulus_ring::Slot(at * 2)));
            let node = NodeId::new("n1").unwrap();
            let status = Status::from(ApiError::from(Rejection::NoSurvivor { node, slots }));
            grpc::error_metadata(&status).remove("slots").unwrap()
        };
        assert_eq!(sent(3), "0,2,4");
        assert!(sent(3_000).starts_with("sha256:"));
    }

    #[test]
    fn a_server_without_a_cluster_advises_a_retry_before_a_new_cluster() {
        let message = ApiError::NotInitialised.to_string();
        let (before, _) = message.split_once("annulus cluster init").unwrap();
        assert!(before.contains("catching up, so try again"), "{message}");
    }

    #[test]
    fn errors_map_to_their_grpc_code_and_reason_name() {
        let unknown_ring = Rejection::UnknownRing {
            ring: RingName::new("r").unwrap(),
        };
        let stale = Rejection::StaleLayout {
            expected: Epoch(3),
            found: Epoch(4),
        };
        let cases: Vec<(ApiError, Code, &str)> = vec![
            (
                node_id("node", "").unwrap_err().into(),
                Code::InvalidArgument,
                "EmptyName",
            ),
            (
                node_id("node", "a\u{7}").unwrap_err().into(),
                Code::InvalidArgument,
                "BadCharacter",
            ),
            (unknown_ring.into(), Code::NotFound, "UnknownRing"),
            (stale.into(), Code::Aborted, "StaleLayout"),
            (
                ApiError::NoQuorum {
                    reachable: 1,
                    total: 3,
                    silent: "2 (b:1)".to_owned(),
                },
                Code::Unavailable,
                "NoQuorum",
            ),
            (
                ApiError::Unknown("timed out".to_owned()),
                Code::DeadlineExceeded,
                "UnknownOutcome",
            ),
        ];
        for (error, code, name) in cases {
            let status = Status::from(error);
            assert_eq!(status.code(), code, "{status:?}");
            let refused = cause(&status).unwrap();
            assert_eq!(refused.name, name);
            assert_eq!(refused.message, status.message());
        }
        assert_eq!(cause(&Status::unavailable("connection reset")), None);
    }
}
