//! The severity of each condition that the leader has observed.

use annulus_membership::{
    LONG_FENCE_MS, Mode,
    condition::Code,
    external::{Origin, Task},
};
use annulus_proto::v1::{
    Condition, RingStatus,
    Severity::{self, Critical, Notice, Unspecified, Warning},
};

use super::{members, mode, moves};
use crate::names::Liveness;

fn when(applies: bool, severity: Severity) -> Severity {
    if applies { severity } else { Unspecified }
}

/// No wildcard arm: a new code does not compile until it has a severity.
pub(super) fn of(ring: &RingStatus, condition: &Condition) -> Severity {
    let Some(code) = Code::from_name(&condition.code) else {
        return condition.severity();
    };
    let member = || members::current(ring).find(|node| node.node_id == condition.node);
    match code {
        Code::RingRecovery => Critical,
        // The rest of the status may be outdated.
        _ if ring.recovery.is_some() => Unspecified,

        // `slots_unavailable` counts the outages that a failover is about to end.
        Code::OwnerDown
        | Code::OwnerDiskStalled
        | Code::OwnerDiskFull
        | Code::OwnerDataOld
        | Code::OwnerCutOff
        | Code::NoWriteQuorum => when(!condition.recoverable, Critical),
        Code::SlotsFenced => when(is_long_fence(ring, condition), Critical),
        Code::OwnerUnreachable | Code::StoreBusy | Code::ReplicaLost | Code::StoreDiverged => {
            Critical
        }

        Code::DataLoss => Critical,
        Code::DiskStalled => when(
            member().is_some_and(|member| !members::is_excused(ring, member)),
            Warning,
        ),
        Code::NodeRecovering => when(
            member().map(members::liveness) == Some(Liveness::Recovering),
            Warning,
        ),
        Code::DrainedNodeDown => when(needs_every_vouch(ring), Warning),
        Code::RepartitionBlocked => when(ring.paused.is_none(), Warning),
        Code::MembersUnactivated if awaits_recovered_stores(ring) => Warning,
        Code::DiskFull
        | Code::DiskLow
        | Code::StoreLoading
        | Code::EntriesLost
        | Code::ReplicaUntrusted
        | Code::ReplicaRefilling
        | Code::ReplicaCold
        | Code::ReplicaIncomplete
        | Code::ReplicationFailing
        | Code::NodeUnreachable
        | Code::PeerUnreachable
        | Code::NodeRefused
        | Code::NodeProblem
        | Code::RebuildPending
        | Code::NodeRebuilding
        | Code::RingPaused
        | Code::DeletionHeld
        | Code::AutoRemoveSuspended
        | Code::AutoRemoveNoSpace
        | Code::AutoRemoveBlocked
        | Code::AwaitingSpace
        | Code::SlotsBusy
        | Code::CopiesMissing
        | Code::MoveBlocked
        | Code::MoveFailing
        | Code::MoverMissing
        | Code::OwnersUneven
        | Code::TooFewSlots
        | Code::StoreUnverified => Warning,

        // The node's only copies are lost if it is removed after the maintenance.
        Code::NodeMaintenance => {
            let is_single = mode(ring).capabilities().recovers_lost_servers && ring.rf == 1;
            when(is_single && ring.auto_remove_ms > Some(0), Notice)
        }
        Code::StoreReset
        | Code::ReplicaDroppedKeys
        | Code::NodeAutoRemoved
        | Code::MembersUnactivated
        | Code::StoreNotice => Notice,

        // These describe work and its waits. A wait that lasts causes `change_stuck`.
        Code::Converting
        | Code::Repartitioning
        | Code::Batches
        | Code::Handover
        | Code::Failover
        | Code::NodeDeclaredDead
        | Code::SafetyWindow
        | Code::SlotsAbandoned
        | Code::ChainBlocked
        | Code::AwaitingProbe
        | Code::AwaitingNode
        | Code::AwaitingHandover
        | Code::JointBlocked
        | Code::SwitchDelayed
        | Code::OnlyReplicaDown
        | Code::RemovalUnfenced
        | Code::Soak
        | Code::WarmUp
        | Code::AbortPending
        | Code::MoveRunning => Unspecified,

        // The judge itself finds these, with their severity.
        Code::NotBootstrapped
        | Code::SlotsUnavailable
        | Code::SlotsDegraded
        | Code::UnderReplicated
        | Code::ZoneSpread
        | Code::NodeDown
        | Code::NodeSuspect
        | Code::NodeNoHeartbeat
        | Code::ReplicaAway
        | Code::ProblemReported
        | Code::StateLost
        | Code::WebsocketsUnchecked
        | Code::ChangeStuck
        | Code::BalanceUnsupported
        | Code::BalanceUnmeasured
        | Code::BalanceNodeExcluded => condition.severity(),
    }
}

/// Every move fences its slots for a moment.
fn is_long_fence(ring: &RingStatus, fenced: &Condition) -> bool {
    moves(ring).any(|slot_move| {
        slot_move.slots.first() == fenced.slots.first()
            && slot_move.fenced_ms >= Some(LONG_FENCE_MS)
    })
}

/// Whether nodes that restart without the servers would wait for a drained member too.
fn needs_every_vouch(ring: &RingStatus) -> bool {
    mode(ring) == Mode::Durable
        && ring.rf > 1
        && ring.serve_when_isolated
        && ring.safety_window_ms.is_none()
        && ring.transition.is_some()
}

/// After a recovery, the stores may refuse their slots until they are activated.
fn awaits_recovered_stores(ring: &RingStatus) -> bool {
    moves(ring).any(|slot_move| {
        slot_move.origin == Origin::Recovery.as_str() && slot_move.task == Task::Activate.as_str()
    })
}
