//! Renders a condition for operators. Commands contain `RING`, which the caller replaces.

use std::fmt::{self, Display, Formatter};

use annulus_ring::NodeId;
use bytesize::ByteSize;

use super::{
    Condition, Detail, Heartbeat,
    detail::{HandoverDelay, OtherCopies},
};
use crate::{
    health::fleet::OutageCause,
    model::{CONVERSION_BUDGET_MS, ChangeId},
    reconcile::steps::Missing,
    rules::evidence::Proof,
};

const REMOVE_THE_LOST: &str =
    "run `annulus node remove RING NODE --dead --detach` for each node that is permanently lost";

impl Display for Condition {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let node = self.node.as_ref().map_or("", NodeId::as_str);
        let slots = self.slot_count;
        let remove = format!("`annulus node remove RING {node} --dead`");
        match &self.detail {
            Detail::External(detail) => detail.write(f, node, slots),
            Detail::Outage {
                cause,
                recoverable,
                stopped,
                old,
                full,
            } => {
                write!(f, "{slots} slot(s) reject writes: their owner {node} ")?;
                outage(f, *cause, *recoverable, stopped, old)?;
                if !*recoverable && !full.is_empty() {
                    write!(f, "; free up disk space on {}", join(full, ", "))?;
                }
                Ok(())
            }
            Detail::OwnerLostData { others } => lost_data(f, node, slots, *others),
            Detail::OwnerDistrustsData { others } => distrusted_data(f, node, slots, *others),
            Detail::DiskStalled { problem } => {
                write!(f, "{node} has a stalled disk")?;
                problem
                    .iter()
                    .try_for_each(|problem| write!(f, ": {problem}"))
            }
            Detail::DiskFull { free_bytes } => write!(
                f,
                "{node} has a full disk ({} free): it serves reads, but stores no new data until you \
                 free up space or delete records",
                ByteSize(*free_bytes)
            ),
            Detail::StoreReset { message, .. } => write!(f, "{node}: {message}"),
            Detail::DiskLow {
                free_bytes,
                reserve_bytes,
            } => write!(
                f,
                "{node} is low on disk space ({} free): it accepts no copies until {} are free",
                ByteSize(*free_bytes),
                ByteSize(*reserve_bytes)
            ),
            Detail::StoreBusy => write!(
                f,
                "the store of {node} is busy with one request, so {slots} slot(s) take no writes; they \
                 do not fail over, because the request would follow them"
            ),
            Detail::StoreLoading => write!(
                f,
                "the store of {node} is loading its data or rejects its agent; \
                 the node is not removed automatically meanwhile"
            ),
            Detail::ReplicaLost => write!(
                f,
                "{node} lost the data of {slots} assigned slot(s) and does not serve them; check \
                 its disk and its log"
            ),
            Detail::ReplicaUntrusted => write!(
                f,
                "{node} has old or incomplete data for {slots} slot(s); it repairs each one while \
                 that slot has a working owner"
            ),
            Detail::ReplicationFailing { peers } => write!(
                f,
                "{node} keeps failing to call {}; check the network between them",
                join(peers, ", ")
            ),
            Detail::NodeUnreachable { probe } | Detail::AwaitingProbe { probe } => {
                f.write_str(probe)
            }
            Detail::PeerUnreachable { peer, error } => write!(
                f,
                "{node} cannot reach {peer} and is routing through other members; check the \
                 network between them ({error})"
            ),
            Detail::NodeRecovering { left_ms: 0 } => {
                write!(
                    f,
                    "{node} is recovering: it will be marked up once it has caught up"
                )
            }
            Detail::NodeRecovering { left_ms } => write!(
                f,
                "{node} is recovering: {} s left until it is marked up",
                seconds(*left_ms)
            ),
            Detail::NodeRefused { reason } => {
                write!(f, "{node} is refused when it connects: {reason}")
            }
            Detail::RebuildPending => write!(
                f,
                "the rebuild of {node} waits for the node to connect with an empty directory and its \
                 old zone and weight"
            ),
            Detail::ReplicaRefilling { is_running: true } => write!(
                f,
                "{node} lacks entries of {slots} slot(s), and is being refilled from their other replicas"
            ),
            Detail::ReplicaRefilling { is_running: false } => write!(
                f,
                "{node} lacks entries of {slots} slot(s), and waits to be refilled"
            ),
            Detail::ReplicaUnchecked => write!(
                f,
                "{node} has restarted, and has not checked yet whether its entries need a refill"
            ),
            Detail::ReplicaWithoutSource => write!(
                f,
                "{node} opened {slots} slot(s) cold, because no live replica had their entries"
            ),
            Detail::ReplicaIncomplete => write!(
                f,
                "{node} lacks keys in {slots} slot(s), which have not been copied from another replica"
            ),
            Detail::ReplicaDroppedKeys => write!(
                f,
                "{node} may have dropped or evicted keys in {slots} slot(s) that another replica still has"
            ),
            Detail::RefillUnfinished => write!(
                f,
                "{node} opened {slots} slot(s) cold, because the warm-up ended before they were refilled"
            ),
            Detail::RefillSkipped { entries } => write!(
                f,
                "a refill skipped {entries} key(s) that {node} could not send or store; its log has the reason"
            ),
            Detail::NodeRebuilding => {
                write!(f, "{node} is being rebuilt from the other replicas")?;
                match slots {
                    0 => Ok(()),
                    _ => write!(f, ": {slots} slot(s) left"),
                }
            }
            Detail::NodeMaintenance {
                left_ms,
                by_node: true,
                ..
            } => write!(
                f,
                "{node} is restarting and owns {slots} slot(s); it is in maintenance until it has \
                 caught up, for at most another {} s; if it will not return, run `annulus node \
                 maintain RING {node} --end`",
                seconds(*left_ms)
            ),
            Detail::NodeMaintenance {
                left_ms, can_stop, ..
            } => {
                write!(
                    f,
                    "{node} is in maintenance for another {} s: ",
                    seconds(*left_ms)
                )?;
                match slots {
                    0 if *can_stop => f.write_str("it owns nothing and can be stopped")?,
                    0 => write!(
                        f,
                        "it owns nothing, but do not stop it until `annulus node ok-to-restart RING {node}` succeeds"
                    )?,
                    _ => write!(f, "it still has {slots} slot(s) to hand over")?,
                }
                write!(
                    f,
                    "; when it runs again, end maintenance with `annulus node maintain RING {node} --end`"
                )
            }
            Detail::DrainedNodeDown => write!(
                f,
                "{node} was drained and is down: it stays a member until it deletes its retained \
                 copies of {slots} slot(s); if it is permanently lost, run {remove}"
            ),
            Detail::RingRecovery { reason } => {
                write!(
                    f,
                    "the ring is in recovery ({reason}); see `annulus ring recover RING`"
                )
            }
            Detail::RingPaused { reason } => {
                write!(
                    f,
                    "movement is paused ({reason}); continue with `annulus ring resume RING`"
                )
            }
            Detail::DeletionHeld { reason } => write!(
                f,
                "deletion is on hold ({reason}); release the hold with `annulus ring unhold RING`"
            ),
            Detail::AutoRemoveSuspended { removed } => {
                f.write_str("automatic removal is suspended because too many members are down")?;
                for (node, left_ms) in removed {
                    write!(
                        f,
                        "; the removed node {node} counts for another {} s",
                        seconds(*left_ms)
                    )?;
                }
                f.write_str(
                    "; check the network and the problems that the nodes report, then remove each node that is \
                     permanently lost with `annulus node remove RING NODE \
                     --dead --detach`, since one removal may wait for the next",
                )
            }
            Detail::AutoRemoveBlocked { reason } => {
                write!(f, "{node} is not removed automatically: {reason}")
            }
            Detail::StoredLoss { report } => {
                write!(
                    f,
                    "{node} may have lost acknowledged writes, as it last reported: {report}"
                )
            }
            Detail::NodeAutoRemoved => {
                write!(f, "{node} stayed down and was removed automatically")
            }
            Detail::AutoRemoveNoSpace { shortage } => write!(
                f,
                "the automatic removal of {node} waits for disk space: {shortage}; free up space, or \
                 start a new node and run `annulus node replace RING {node} NEW --dead`"
            ),
            Detail::Converting { serving } if serving.is_empty() => {
                f.write_str("the ring is being converted")
            }
            Detail::Converting { serving } => write!(
                f,
                "the ring is being converted: waiting for {} to stop serving; the conversion is \
                 canceled after {} s",
                join(serving, ", "),
                seconds(CONVERSION_BUDGET_MS)
            ),
            Detail::Repartitioning {
                hash,
                seed,
                phase,
                copied_percent,
                verified_percent,
            } => write!(
                f,
                "the ring is changing to hash {hash} with seed {seed}: {}, {copied_percent}% \
                 copied, {verified_percent}% verified",
                phase.replace('_', " ")
            ),
            Detail::RepartitionBlocked { obstacle } => f.write_str(obstacle),
            Detail::Batches { count } => {
                write!(
                    f,
                    "{slots} slots are changing owner in {count} batches; the oldest follow"
                )
            }
            Detail::Handover { batch, successor } => write!(
                f,
                "handover batch {batch}: {node} is handing over {slots} slot(s) to {successor}"
            ),
            Detail::Failover { batch, successor } => write!(
                f,
                "failover batch {batch}: {successor} is taking over {slots} slot(s) from {node}, \
                 which cannot serve them"
            ),
            Detail::NodeDeclaredDead => {
                write!(f, "{node} was declared dead, and is refused if it restarts")
            }
            Detail::SafetyWindow { left_ms } => write!(
                f,
                "{node} was declared dead, but may serve until its safety window expires in at most \
                 {} s; slots with too few replicas to fence it wait until then",
                seconds(*left_ms)
            ),
            Detail::SlotsAbandoned {
                stopped,
                running,
                has_target,
            } => abandoned(f, slots, stopped, running, *has_target),
            Detail::ChainBlocked { stopped: false } => {
                write!(f, "the next transition waits for {node} to be marked up")
            }
            Detail::ChainBlocked { stopped: true } => write!(
                f,
                "the next transition waits for {node}, which is down; restart it, or run {remove}"
            ),
            Detail::NodeProblem { problem } => write!(f, "node {node}: {problem}"),
            Detail::AwaitingReconnect { heard } => {
                write!(f, "waiting for {node} to reconnect, {heard}")
            }
            Detail::AwaitingEvidence {
                missing,
                heard,
                unresponsive_sources,
                lag,
                stopped,
                join,
            } => {
                write!(f, "waiting for {node} to ")?;
                match missing {
                    Missing::Link => write!(f, "report, {heard}; check its agent")?,
                    Missing::Ack(epoch) => write!(f, "acknowledge epoch {epoch}, {heard}")?,
                    Missing::Ranges(_, proof) => {
                        write!(f, "{} {slots} slot(s), {heard}", work(*proof))?;
                        for (source, heard) in unresponsive_sources {
                            write!(f, "; source {source}, {heard}")?;
                        }
                    }
                }
                if let Some((slot, lag)) = lag {
                    write!(
                        f,
                        "; slot {slot} lags new writes by {lag} record(s) and will catch up when \
                         the write rate drops"
                    )?;
                }
                match (stopped, join) {
                    (_, Some(_)) => write!(f, "; if it will not recover, run {}", abort(*join)),
                    (true, None) => write!(f, "; if it is permanently lost, run {remove}"),
                    (false, None) => Ok(()),
                }
            }
            Detail::AwaitingSpace { change } => write!(
                f,
                "waiting for disk space on {node} to receive {slots} slot(s); it resumes by itself \
                 when space is freed, or run {}",
                abort(*change)
            ),
            Detail::AwaitingConnection {
                owner,
                successor,
                heard,
                stopped,
                change,
            } => {
                write!(
                    f,
                    "waiting for {node} to connect ({heard}) so that {owner} can hand over {slots} \
                     slot(s) to {successor}; {} its agent, or run {}",
                    if *stopped { "restart" } else { "check" },
                    abort(*change)
                )?;
                if *stopped {
                    write!(f, "; if it is permanently lost, run {remove}")?;
                }
                Ok(())
            }
            Detail::AwaitingRemoval { stopped } => {
                write!(
                    f,
                    "waiting for {slots} slot(s) to fail over from {node}, which was declared dead"
                )?;
                if !stopped.is_empty() {
                    write!(
                        f,
                        "; restart {}, or {REMOVE_THE_LOST}",
                        join(stopped, " or ")
                    )?;
                }
                Ok(())
            }
            Detail::AwaitingHandover { successor, delay } => {
                write!(
                    f,
                    "waiting for {node} to hand over {slots} slot(s) to {successor}"
                )?;
                match delay {
                    None => Ok(()),
                    Some(HandoverDelay::MarkedDown(down)) => {
                        write!(
                            f,
                            "; {down} stays marked down until its heartbeats are stable"
                        )
                    }
                    Some(HandoverDelay::InMaintenance) => {
                        write!(f, "; {successor} takes no slots until its maintenance ends")
                    }
                    Some(HandoverDelay::Problem {
                        node,
                        message,
                        change,
                    }) => {
                        write!(
                            f,
                            "; {node} reports: {message}; resolve that, or run {}",
                            abort(*change)
                        )
                    }
                    Some(HandoverDelay::DiskFull) => write!(f, "; {successor} has a full disk"),
                    Some(HandoverDelay::Restoring(count)) => {
                        write!(f, "; {successor} is still restoring {count} lost slot(s)")
                    }
                    Some(HandoverDelay::CatchingUp(count)) => {
                        write!(f, "; {successor} is still catching up on {count} slot(s)")
                    }
                }
            }
            Detail::SlotsBusy { change } => write!(
                f,
                "waiting for requests or tasks on {node} to end, in {slots} busy slot(s): {}; end them, or run {}",
                self.slots,
                abort(*change)
            ),
            Detail::JointBlocked { stopped } => {
                write!(
                    f,
                    "waiting for {node} to serve, because the new replicas of {slots} slot(s) have \
                     no write quorum without it"
                )?;
                if *stopped {
                    write!(f, "; restart it, abort the change, or run {remove}")?;
                }
                Ok(())
            }
            Detail::SwitchDelayed { reason } => write!(f, "waiting for {reason}"),
            Detail::OnlyReplicaDown { change } => write!(
                f,
                "{node} is down, and would be the only replica of the slots that moved; restart it. If it is \
                 permanently lost, first roll back with {}, make sure that its process is \
                 stopped, and run `annulus node remove RING {node} --dead --stopped REASON`",
                abort(*change)
            ),
            Detail::RemovalUnfenced => write!(
                f,
                "{node} was declared dead, but too few replicas remain to fence its stale reads; \
                 abort the removal, make sure its process is stopped, then run \
                 `annulus node remove RING {node} --dead --stopped REASON`"
            ),
            Detail::CopiesMissing {
                change,
                has_switched: false,
            } => write!(
                f,
                "{slots} slot(s) are not copied yet, and their new node reports a problem; they can switch \
                 without their data when the warm-up ends, so fix the problem or run {}",
                abort(Some(*change))
            ),
            Detail::CopiesMissing {
                change,
                has_switched: true,
            } => write!(
                f,
                "{slots} slot(s) switched without a complete copy; to return to their old data, run {} \
                 before the soak ends",
                abort(Some(*change))
            ),
            Detail::Soak {
                left_ms,
                may_settle: false,
            } => write!(f, "soak: {} s left", seconds(*left_ms)),
            Detail::Soak {
                left_ms,
                may_settle: true,
            } => write!(
                f,
                "soak: {} s left; end it now with `annulus change settle RING`",
                seconds(*left_ms)
            ),
            Detail::WarmUp { left_ms } => write!(f, "warm-up: {} s left", seconds(*left_ms)),
        }
    }
}

impl Display for Heartbeat {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Never => f.write_str("no heartbeat received by this leader"),
            Self::Last { ago_ms, connected } => {
                let stream = if *connected { "" } else { "not connected, " };
                write!(f, "{stream}last heartbeat {} s ago", ago_ms / 1000)
            }
        }
    }
}

fn outage(
    f: &mut Formatter<'_>,
    cause: OutageCause,
    recoverable: bool,
    stopped: &[NodeId],
    old: &[NodeId],
) -> fmt::Result {
    f.write_str(match cause {
        OutageCause::OwnerDown => "is down",
        OutageCause::OwnerDiskStalled => "has a stalled disk",
        OutageCause::OwnerDiskFull => "has a full disk",
        OutageCause::OwnerDataOld => "has old or incomplete data",
        OutageCause::OwnerCutOff => "cannot reach their replicas",
        OutageCause::NoWriteQuorum => "has too few working replicas for a write quorum",
    })?;
    if recoverable {
        return f.write_str("; a failover or a rollback will restore them");
    }
    if cause == OutageCause::OwnerDiskFull {
        f.write_str(", and no replica can take them over")?;
    } else if cause != OutageCause::NoWriteQuorum {
        let state = if old.is_empty() { "up" } else { "up to date" };
        write!(f, ", and too few replicas are {state} for failover")?;
    }
    if !stopped.is_empty() {
        write!(f, "; restart {}", join(stopped, " and "))?;
    }
    if !old.is_empty() && cause != OutageCause::NoWriteQuorum {
        write!(
            f,
            "; the old replicas on {} cannot be repaired without an owner. Start each node on the \
             newest directory that you have, ",
            join(old, ", ")
        )?;
        if !stopped.is_empty() {
            write!(f, "{REMOVE_THE_LOST}, ")?;
        }
        f.write_str(
            "then run `annulus node accept-old-data RING NODE` for each old replica; writes that no \
             replica holds are lost",
        )?;
    }
    Ok(())
}

fn lost_data(f: &mut Formatter<'_>, node: &str, slots: usize, others: OtherCopies) -> fmt::Result {
    write!(
        f,
        "{slots} slot(s) reject writes: their owner {node} has lost data, and a write quorum of 1 allows no \
         failover. Stop {node}, put its store's files back and start it. If they are gone, "
    )?;
    match others {
        OtherCopies::Nowhere => write!(
            f,
            "run `annulus node accept-old-data RING {node}`, which restarts the lost slots empty"
        ),
        OtherCopies::Replicas => write!(
            f,
            "kill {node} and start a new node in its zone. Once {node} is down, run `annulus node replace \
             RING {node} NEW --dead --detach`, which keeps what the other replicas hold"
        ),
        OtherCopies::FormerOwners(change) => {
            write!(
                f,
                "run {}, which returns the moved slots to their former owners",
                abort(change)
            )
        }
    }
}

fn distrusted_data(
    f: &mut Formatter<'_>,
    node: &str,
    slots: usize,
    others: OtherCopies,
) -> fmt::Result {
    write!(
        f,
        "{slots} slot(s) reject reads and writes: their owner {node} has old or damaged data, or no peer has \
         answered since its start, and a write quorum of 1 allows no failover. Start any stopped node, and \
         make sure that {node} runs on the newest directory that you have. If the slots stay stopped, "
    )?;
    if let OtherCopies::FormerOwners(change) = others {
        write!(
            f,
            "run {}, which returns the moved slots to their former owners. For any others, ",
            abort(change)
        )?;
    }
    write!(
        f,
        "run `annulus node accept-old-data RING {node}`; writes that {node} lacks are lost"
    )
}

fn abandoned(
    f: &mut Formatter<'_>,
    slots: usize,
    stopped: &[NodeId],
    running: &[NodeId],
    has_target: bool,
) -> fmt::Result {
    if !running.is_empty() {
        write!(
            f,
            "all changes are blocked by {slots} slot(s) with no replica that is marked up; wait \
             for the recovery of {}",
            join(running, ", ")
        )
    } else if !stopped.is_empty() {
        write!(
            f,
            "all changes are blocked until {slots} slot(s) with no live replica are recreated \
             empty; restart {}, or remove each with `annulus node remove RING NODE --dead`",
            join(stopped, ", ")
        )
    } else if has_target {
        write!(
            f,
            "{slots} slot(s) have no surviving replica and will be recreated empty"
        )
    } else {
        write!(
            f,
            "cannot recreate {slots} slot(s) that have no surviving replica: no live node has a \
             nonzero weight; restart a node"
        )
    }
}

fn work(proof: Proof) -> &'static str {
    match proof {
        Proof::Nothing => "report",
        Proof::Staged => "prepare to receive",
        Proof::Copied => "copy",
        Proof::Digests => "verify",
        Proof::Joint => "catch up on",
    }
}

fn abort(change: Option<ChangeId>) -> String {
    let change = change.map_or("CHANGE".to_owned(), |id| id.to_string());
    format!("`annulus change abort RING {change}`")
}

fn join(nodes: &[NodeId], separator: &str) -> String {
    nodes
        .iter()
        .map(NodeId::as_str)
        .collect::<Vec<_>>()
        .join(separator)
}

fn seconds(ms: u64) -> u64 {
    ms.div_ceil(1000)
}
