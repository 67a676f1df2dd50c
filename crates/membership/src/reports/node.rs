//! The messages that a node reports, and what the leader accumulates from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use annulus_ring::{Epoch, Incarnation, NodeId, Position, SessionId, Slot};

use crate::model::{BatchId, NodeEvidence, refill::Loss};

use super::{Comparison, WarmUpLoss};

/// Everything that one node has reported on its latest control stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// Whether its directory was empty at the handshake.
    pub empty: bool,
    /// Whether the control stream is open.
    pub linked: bool,
    /// The time of its last message, in ms of the leader's monotonic clock.
    pub heard_ms: u64,
    /// The epoch that it has adopted, with no earlier request still in flight.
    pub adopted: Epoch,
    /// The epoch that it had adopted at the handshake. No report on this stream is older.
    pub connected_at_epoch: Epoch,
    /// Whether the leader has dropped something that the node will not repeat on this stream.
    pub is_incomplete: bool,
    /// The progress of its replicas, by (session, slot). Session 0 holds the live replicas.
    pub slots: BTreeMap<(SessionId, Slot), ReplicaProgress>,
    /// The digests that it computed as an owner, by session and then by (slot, receiving node).
    pub source_digests: BTreeMap<SessionId, BTreeMap<(Slot, NodeId), Digest>>,
    /// The batches that it sealed as the owner, with each slot's final position.
    pub sealed: BTreeMap<BatchId, Vec<Position>>,
    /// The batches in which it is the successor and holds the owner's final positions.
    pub confirmed: BTreeMap<BatchId, Vec<Position>>,
    /// The batches that hold up requests on it as the owner. `None` for older agents, which do not tell.
    pub busy: Option<BTreeSet<BatchId>>,
    /// On an exclusive ring: what its service returned for each batch.
    pub moves: BTreeMap<BatchId, MoveProgress>,
    /// The failovers for which it has durably sealed the owner's term in all of its slots.
    pub fenced: BTreeSet<BatchId>,
    /// The failovers in which it is the successor, with the nodes whose tails it has stored.
    pub succeeded: BTreeMap<BatchId, Vec<NodeId>>,
    /// Its retained replicas, by session; `None` before its first report.
    pub retained: Option<BTreeMap<SessionId, Vec<Slot>>>,
    /// Payload bytes copied in the running session.
    pub copied_bytes: u64,
    /// Free bytes on its disk; see [`Self::free`].
    pub free_bytes: u64,
    /// It pauses incoming copies below this many free bytes. `None` if it does not report that.
    pub reserve_bytes: Option<u64>,
    /// Whether its disk is too full to take writes. It still serves reads.
    pub full: bool,
    /// Since when its disk has been full.
    pub full_since_ms: Option<u64>,
    /// The total size of its live replicas; `None` while unknown.
    pub held: Option<Held>,
    /// Its limit for copying incoming slots, in bytes per second; 0 means unlimited.
    pub copy_bytes_per_second: u64,
    /// The number of slots that are assigned to it but for which it has no data.
    pub unheld: u32,
    /// The number of slots in which it lags the owner: it lacks records from before the current term, or
    /// has a gap.
    pub behind: u32,
    /// The owners that it can reach only through other members, each with the error.
    pub unreached: Vec<(NodeId, String)>,
    /// As an incoming cache replica, the session and its hits per 1,000 lookups.
    pub hits: Option<(SessionId, u16)>,
    /// As a cache node, its store's recent restart or purge.
    pub store_reset: Option<StoreReset>,
    /// As a cache node, what it has failed to move.
    pub warm_up_loss: Option<WarmUpLoss>,
    /// As a cache node, the slots whose entries it has lost, which may be none. `None` if it cannot be refilled.
    pub loss: Option<Loss>,
    /// Whether `loss` is unknown, because its process has not examined its store yet.
    pub is_unchecked: bool,
    /// As a cache node, the slots in which its keys differ from the other replicas'.
    pub gaps: super::Gaps,
    /// Whether its store supports repartitioning.
    pub can_repartition: bool,
    /// Slots whose replica is old or missing, and has not matched an owner's digest since.
    pub untrusted: BTreeSet<Slot>,
    /// Since when it has reported old or missing replicas.
    pub untrusted_since_ms: Option<u64>,
    /// Peers whose last call failed, and since when they have been failing while connected.
    pub failing: BTreeMap<NodeId, u64>,
    /// The peers in `failing` whose calls have failed for at least the down time.
    pub cut_off: BTreeSet<NodeId>,
    /// When its oldest unfinished disk write began, if it reports a stall.
    pub stalled_since_ms: Option<u64>,
    /// Its progress in the running repartition.
    pub repartition: Option<Progress>,
    /// Set once its process is about to stop: how long it expects to be away, in ms.
    pub stopping_ms: Option<u64>,
    /// Whether its store goes on serving clients while its process is stopped.
    pub store_outlives_agent: bool,
    /// On a cache: whether the leader must abort a planned move to it that would leave entries behind.
    pub needs_copies: bool,
    /// The number of replicas that have not fetched their owner's tail since its process started.
    pub catching_up: u32,
    /// The leader's decision that the process may report itself ready. It lasts as long as the stream.
    pub ready: bool,
    /// The leader's decision that a stopping process has nothing left to wait for.
    pub may_exit: bool,
    /// On an exclusive ring: what its sidecar knows about the service.
    pub service: ServiceReport,
    /// Its progress in the comparison after an upgrade. `None` for older agents.
    pub comparison: Option<Comparison>,
}

/// A restart or purge of a cache node's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreReset {
    /// What happened, for operators.
    pub message: String,
    /// Whether entries are gone, and no other replica will bring them back.
    pub is_loss: bool,
    /// Unix time in ms, by the node's clock.
    pub at_ms: u64,
}

/// The service beside a sidecar.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceReport {
    /// A process that has replaced the lease holder, and waits for new terms.
    pub restarted_as: Option<String>,
    /// Whether it keeps no state in memory.
    pub is_stateless: bool,
    /// Whether its hooks need no secret.
    pub has_open_hooks: bool,
    /// Whether it has accepted WebSockets that bypass ownership.
    pub has_unchecked_websockets: bool,
}

/// The result of a service's hook for one batch of an exclusive ring.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MoveProgress {
    /// From the owner: an opaque value for the successor's catch-up.
    pub cursor: Option<String>,
    /// From the successor: how long its catch-up took, in ms.
    pub took_ms: u64,
    /// Whether the batch must be aborted.
    pub failed: bool,
    /// From the owner: the slots whose requests outlasted the release.
    pub busy: Vec<Slot>,
    /// With `busy`: the time after which its service closes such requests, in ms. 0 if it never does.
    pub grace_ms: u64,
}

/// One node's progress in a repartition. Slots are numbered under the old hash, and every node receives
/// records from every old slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The repartition.
    pub session: SessionId,
    /// Slots received completely.
    pub copied_slots: u32,
    /// Slots whose stored records match their owner's digest.
    pub verified_slots: u32,
    /// Payload bytes received.
    pub copied_bytes: u64,
    /// The epoch under which all slots are verified and the node has sent all records of the slots that
    /// it owns.
    pub synced: Epoch,
    /// What keeps the node from sending or verifying; may be empty.
    pub error: String,
}

/// The total size of a set of replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Bytes of keys and values; tombstones count with their keys.
    pub bytes: u64,
    /// Keys that have a value.
    pub keys: u64,
}

/// The reported progress of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// The number of the current copy attempt within the session.
    pub attempt: u32,
    /// Whether the staging replica is durably open.
    pub staged: bool,
    /// The cut of the completed copy.
    pub copied: Option<Position>,
    /// The position up to which the replica has every write.
    pub watermark: Option<Position>,
    /// The replica's latest digest.
    pub digest: Option<Digest>,
    /// The owner's last position when it acknowledged the joint step.
    pub joint: Option<Position>,
    /// How many records an incoming replica lacks, if new writes keep it from being verified.
    pub lag: Option<u64>,
}

/// A digest at a cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The position at which the digest was taken.
    pub cut: Position,
    /// The SHA-256-based digest of the slot's records, as the agent's store interface defines it.
    pub digest: [u8; 32],
    /// The number of records that the digest covers.
    pub records: u64,
    /// The epoch the node had adopted when this was reported.
    pub adopted: Epoch,
}

/// One decoded report message from a node.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// See [`NodeReport::adopted`].
    pub adopted: Epoch,
    /// The replicas whose progress has changed.
    pub slots: Vec<SlotReport>,
    /// See [`NodeReport::sealed`].
    pub sealed: BTreeMap<BatchId, Vec<Position>>,
    /// See [`NodeReport::confirmed`].
    pub confirmed: BTreeMap<BatchId, Vec<Position>>,
    /// See [`NodeReport::busy`]. Every report carries the complete set.
    pub busy: Option<BTreeSet<BatchId>>,
    /// See [`NodeReport::moves`].
    pub moves: BTreeMap<BatchId, MoveProgress>,
    /// See [`NodeReport::fenced`].
    pub fenced: BTreeSet<BatchId>,
    /// See [`NodeReport::succeeded`].
    pub succeeded: BTreeMap<BatchId, Vec<NodeId>>,
    /// See [`NodeReport::retained`]. Every report carries the complete list.
    pub retained: Vec<(SessionId, Vec<Slot>)>,
    /// See [`NodeReport::copied_bytes`].
    pub copied_bytes: u64,
    /// See [`NodeReport::free_bytes`].
    pub free_bytes: u64,
    /// See [`NodeReport::reserve_bytes`].
    pub reserve_bytes: Option<u64>,
    /// See [`NodeReport::full`].
    pub full: bool,
    /// See [`NodeReport::held`].
    pub held: Option<Held>,
    /// See [`NodeReport::copy_bytes_per_second`].
    pub copy_bytes_per_second: u64,
    /// See [`NodeReport::unheld`].
    pub unheld: u32,
    /// See [`NodeReport::behind`].
    pub behind: u32,
    /// See [`NodeReport::unreached`].
    pub unreached: Vec<(NodeId, String)>,
    /// See [`NodeReport::hits`].
    pub hits: Option<(SessionId, u16)>,
    /// See [`NodeReport::store_reset`].
    pub store_reset: Option<StoreReset>,
    /// See [`NodeReport::warm_up_loss`].
    pub warm_up_loss: Option<WarmUpLoss>,
    /// See [`NodeReport::loss`].
    pub loss: Option<Loss>,
    /// See [`NodeReport::is_unchecked`].
    pub is_unchecked: bool,
    /// See [`NodeReport::gaps`].
    pub gaps: super::Gaps,
    /// See [`NodeReport::can_repartition`].
    pub can_repartition: bool,
    /// See [`NodeReport::untrusted`].
    pub untrusted: BTreeSet<Slot>,
    /// See [`NodeReport::failing`].
    pub failing: BTreeSet<NodeId>,
    /// The age of the node's oldest unfinished disk write in ms, if that write has stalled.
    pub stalled_ms: Option<u64>,
    /// See [`NodeReport::repartition`].
    pub repartition: Option<Progress>,
    /// See [`NodeReport::stopping_ms`].
    pub stopping_ms: Option<u64>,
    /// See [`NodeReport::store_outlives_agent`].
    pub store_outlives_agent: bool,
    /// See [`NodeReport::needs_copies`].
    pub needs_copies: bool,
    /// See [`NodeReport::service`].
    pub service: ServiceReport,
    /// See [`NodeReport::catching_up`].
    pub catching_up: u32,
    /// See [`NodeReport::comparison`].
    pub comparison: Option<Comparison>,
}

/// An update for one replica. Each field that is set updates the leader's [`ReplicaProgress`].
#[derive(Clone, Debug, Default)]
pub struct SlotReport {
    /// The slot.
    pub slot: Slot,
    /// The session; 0 for a live replica.
    pub session: SessionId,
    /// See [`ReplicaProgress::attempt`].
    pub attempt: u32,
    /// See [`ReplicaProgress::staged`].
    pub staged: bool,
    /// See [`ReplicaProgress::copied`].
    pub copied: Option<Position>,
    /// See [`ReplicaProgress::watermark`].
    pub watermark: Option<Position>,
    /// The cut, digest and record count. If `for_gainer` is set, this is the owner's digest.
    pub digest: Option<(Position, [u8; 32], u64)>,
    /// The receiving node for which the owner computed the digest.
    pub for_gainer: Option<NodeId>,
    /// See [`ReplicaProgress::joint`].
    pub joint: Option<Position>,
    /// See [`ReplicaProgress::lag`]. `None` clears the lag.
    pub lag: Option<u64>,
}

impl NodeReport {
    pub(crate) fn is_synced(&self, session: SessionId, since: Epoch) -> bool {
        let progress = self.repartition.as_ref();
        progress.is_some_and(|progress| progress.session == session && progress.synced >= since)
    }

    /// The sessions for which the node has reported slots. O(sessions x log slots).
    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        let from = |at| self.slots.range((at, Unbounded)).next();
        let first = from(Unbounded).map(|((session, _), _)| *session);
        std::iter::successors(first, move |session| {
            let last = (*session, Slot(u32::MAX));
            from(Excluded(last)).map(|((session, _), _)| *session)
        })
    }

    /// The free bytes on its disk, if they are known. Older agents send no reserve, and 0 for unknown.
    #[must_use]
    pub fn free(&self) -> Option<u64> {
        (self.reserve_bytes.is_some() || self.free_bytes > 0).then_some(self.free_bytes)
    }

    /// The digest of `slot` that this node computed as the owner for the receiving node `gainer`.
    #[must_use]
    pub fn source_digest(
        &self,
        session: SessionId,
        slot: Slot,
        gainer: &NodeId,
    ) -> Option<&Digest> {
        let all = self.source_digests.get(&session)?;
        all.get(&(slot, gainer.clone()))
    }

    /// This report as evidence that `node` has acknowledged its adopted epoch.
    pub(crate) fn evidence(&self, node: &NodeId, session: SessionId) -> NodeEvidence {
        NodeEvidence {
            node: node.clone(),
            incarnation: self.incarnation,
            session,
            acked_epoch: self.adopted,
            hit_permille: None,
        }
    }

    /// Drops everything that the node reported about individual slots.
    pub(crate) fn forget_slots(&mut self) {
        *self = Self {
            incarnation: self.incarnation,
            empty: self.empty,
            linked: self.linked,
            heard_ms: self.heard_ms,
            adopted: self.adopted,
            connected_at_epoch: self.connected_at_epoch,
            is_incomplete: true,
            copied_bytes: self.copied_bytes,
            free_bytes: self.free_bytes,
            reserve_bytes: self.reserve_bytes,
            full: self.full,
            full_since_ms: self.full_since_ms,
            held: self.held,
            copy_bytes_per_second: self.copy_bytes_per_second,
            can_repartition: self.can_repartition,
            stalled_since_ms: self.stalled_since_ms,
            stopping_ms: self.stopping_ms,
            store_outlives_agent: self.store_outlives_agent,
            needs_copies: self.needs_copies,
            comparison: self.comparison,
            failing: std::mem::take(&mut self.failing),
            ..Self::default()
        };
    }
}
