//! The stable names of conditions.

macro_rules! codes {
    ($($code:ident = $name:literal, $doc:literal;)*) => {
        /// The kind of a [`Condition`](super::Condition).
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $(#[doc = $doc] $code,)*
        }

        impl Code {
            /// Every code.
            pub const ALL: &[Self] = &[$(Self::$code,)*];

            /// The name in protobuf and JSON. It never changes.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$code => $name,)*
                }
            }
        }
    };
}

codes! {
    OwnerDown = "owner_down", "Slots take no writes because their owner is down.";
    OwnerDiskStalled = "owner_disk_stalled", "Slots take no writes because their owner's disk is stalled.";
    OwnerDiskFull = "owner_disk_full", "Slots take no writes because their owner's disk is full.";
    OwnerDataOld = "owner_data_old", "Slots take no writes because their owner's data is old or lost.";
    OwnerCutOff = "owner_cut_off", "Slots take no writes because their owner cannot reach their replicas.";
    OwnerUnreachable = "owner_unreachable", "Slots take no writes because no probing mover can connect to their owner.";
    NoWriteQuorum = "no_write_quorum", "Slots take no writes because too few replicas can store them.";
    DiskStalled = "disk_stalled", "A node's disk does not complete writes.";
    DiskFull = "disk_full", "A node's disk is too full to take writes.";
    DiskLow = "disk_low", "A node's free disk space is below its reserve, so it accepts no copies.";
    StoreBusy = "store_busy", "A node's store serves nothing until a client's request ends.";
    StoreLoading = "store_loading", "A node's store runs, but is loading its data or rejects its agent.";
    EntriesLost = "entries_lost", "A cache node has recently lost entries that nothing brings back.";
    StoreReset = "store_reset", "A cache node's store has recently restarted or been emptied, with no known loss.";
    ReplicaLost = "replica_lost", "A node has no data for slots that are assigned to it.";
    ReplicaUntrusted = "replica_untrusted", "A node's replicas are old or rebuilt, and await repair.";
    ReplicaRefilling = "replica_refilling", "A cache node has lost its entries, and has not been refilled yet.";
    ReplicaCold = "replica_cold", "A cache node recently opened replicas without all of their entries.";
    ReplicaIncomplete = "replica_incomplete", "A cache node lacks keys that have not been copied from another replica.";
    ReplicaDroppedKeys = "replica_dropped_keys", "A cache node has dropped or evicted keys that another replica may have.";
    ReplicationFailing = "replication_failing", "A node's calls to some of its peers keep failing.";
    NodeUnreachable = "node_unreachable", "No peer can reach a connected node.";
    PeerUnreachable = "peer_unreachable", "A node reaches a peer only through other members.";
    NodeRecovering = "node_recovering", "A node that was down is back, and is not yet marked up.";
    NodeRefused = "node_refused", "A member's process runs, but the leader refuses its handshake.";
    RebuildPending = "rebuild_pending", "An accepted rebuild waits for the node's empty directory.";
    NodeRebuilding = "node_rebuilding", "A node is being rebuilt from the other replicas.";
    NodeMaintenance = "node_maintenance", "A node is in maintenance.";
    DrainedNodeDown = "drained_node_down", "A drained node cannot delete its retained copies.";
    RingRecovery = "ring_recovery", "The ring is in recovery.";
    RingPaused = "ring_paused", "Data movement is paused.";
    DeletionHeld = "deletion_held", "Deletion is on hold.";
    AutoRemoveSuspended = "auto_remove_suspended", "Too many members are down, or were just removed, for automatic removal.";
    AutoRemoveNoSpace = "auto_remove_no_space", "Automatic removal waits for disk space on another node.";
    AutoRemoveBlocked = "auto_remove_blocked", "A dead member's removal is due, but is left to an operator.";
    NodeAutoRemoved = "node_auto_removed", "A node was removed automatically within the last day, and is not back.";
    Converting = "converting", "A conversion is running.";
    Repartitioning = "repartitioning", "A repartition is running.";
    RepartitionBlocked = "repartition_blocked", "Something other than its own work delays a repartition.";
    Batches = "batches", "More batches are running than are listed.";
    Handover = "handover", "A handover batch is running.";
    Failover = "failover", "A failover batch is running.";
    NodeDeclaredDead = "node_declared_dead", "A member's forced removal is queued or running, so it cannot reconnect.";
    SafetyWindow = "safety_window", "A node that was declared dead may still serve.";
    SlotsAbandoned = "slots_abandoned", "Slots without a live replica wait to be recreated empty.";
    ChainBlocked = "chain_blocked", "The next transition of a chain waits for a node.";
    NodeProblem = "node_problem", "A problem of a node's store blocks the transition.";
    AwaitingProbe = "awaiting_probe", "No peer has reached a joining node yet.";
    AwaitingNode = "awaiting_node", "The transition waits for a node to connect, report or finish work.";
    AwaitingSpace = "awaiting_space", "The transition waits for disk space on a node.";
    AwaitingHandover = "awaiting_handover", "An outgoing owner has not handed over its slots yet.";
    SlotsBusy = "slots_busy", "Slots of an exclusive ring cannot move, because their requests or tasks do not end.";
    JointBlocked = "joint_blocked", "The new replica sets lack a write quorum without a node.";
    SwitchDelayed = "switch_delayed", "The switch of single replicas is postponed.";
    OnlyReplicaDown = "only_replica_down", "The only new replica of moved slots is down.";
    RemovalUnfenced = "removal_unfenced", "Too few replicas remain to fence a node that was declared dead.";
    CopiesMissing = "copies_missing", "A cache's warm-up has not copied some slots, and an abort would keep their data.";
    Soak = "soak", "The soak time is running.";
    WarmUp = "warm_up", "A cache's warm-up time is running.";
    MembersUnactivated = "members_unactivated", "Members of an external ring have not confirmed their slots.";
    AbortPending = "abort_pending", "An abort waits for a mover to end the running moves.";
    MoveRunning = "move_running", "A move of an external ring is in progress.";
    MoveBlocked = "move_blocked", "Moves wait for the end of a deletion hold, or for a member that is marked down.";
    MoveFailing = "move_failing", "A move's task has failed, and has not succeeded since.";
    SlotsFenced = "slots_fenced", "A move's slots may take no reads or writes until its task is done.";
    MoverMissing = "mover_missing", "Tasks are ready, and no mover has called recently.";
    OwnersUneven = "owners_uneven", "A member of an external ring owns far more or fewer slots than its share.";
    TooFewSlots = "too_few_slots", "An external ring has too few slots to balance its members.";
    StoreDiverged = "store_diverged", "The records of an external store contradict the ring's map.";
    StoreUnverified = "store_unverified", "A mover cannot confirm that an external store guards its slots.";
    StoreNotice = "store_notice", "A mover has advice about a healthy external store.";
    NotBootstrapped = "not_bootstrapped", "The ring has no members.";
    SlotsUnavailable = "slots_unavailable", "Slots take no writes, for any reason.";
    SlotsDegraded = "slots_degraded", "Slots have a replica that is marked down.";
    UnderReplicated = "under_replicated", "Slots have fewer replicas than the replication factor.";
    ZoneSpread = "zone_spread", "Slots span fewer zones than possible.";
    NodeDown = "node_down", "A member is down, outside a maintenance.";
    NodeSuspect = "node_suspect", "A member has missed heartbeats, or its store is failing.";
    NodeNoHeartbeat = "node_no_heartbeat", "A member has sent no heartbeat to the current leader.";
    ReplicaAway = "replica_away", "A member is stopped for maintenance, so its slots lack a replica.";
    ProblemReported = "problem_reported", "A member reports a problem that blocks no transition.";
    DataLoss = "data_loss", "A member may have lost acknowledged writes.";
    StateLost = "state_lost", "Slots of an exclusive ring have recently started without their state.";
    WebsocketsUnchecked = "websockets_unchecked", "Services have WebSockets that bypass ownership.";
    ChangeStuck = "change_stuck", "The ring's changes have not advanced for minutes.";
    BalanceUnsupported = "balance_unsupported", "The load balancer is on, but cannot move this ring's slots.";
    BalanceUnmeasured = "balance_unmeasured", "The load balancer keeps waiting for its members' load.";
    BalanceNodeExcluded = "balance_node_excluded", "The load balancer leaves out a node that made its rounds fail.";
}

impl Code {
    /// The code with this name. A newer server may send names that this version lacks.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == name)
    }

    /// Whether the condition's slots take no writes.
    #[must_use]
    pub fn is_outage(self) -> bool {
        matches!(
            self,
            Self::OwnerDown
                | Self::OwnerDiskStalled
                | Self::OwnerDiskFull
                | Self::OwnerDataOld
                | Self::OwnerCutOff
                | Self::OwnerUnreachable
                | Self::NoWriteQuorum
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_condition_code_parses_from_its_name() {
        for code in Code::ALL {
            assert_eq!(Code::from_name(code.as_str()), Some(*code));
        }
        assert_eq!(Code::from_name("from_a_newer_server"), None);
    }
}
