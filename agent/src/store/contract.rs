//! The methods that a store implements.

use std::{collections::BTreeSet, pin::Pin};

use annulus_ring::{Endpoint, Epoch, Position, SessionId, Slot, admission::NodeView};

use super::{
    Copy, CopyCursor, Cut, DeadlineTranslator, DigestAt, Health, Held, Holding, KeyHash, Page,
    Record, Records, SlotLoad, SlotOf, SlotSizes, Space, StoreError, Stray, Usage, Versions,
    Watermark,
};

/// The end of a copy or repair of one slot; see [`RangeStore::finish`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Finish {
    /// The slot that was copied or repaired.
    pub slot: Slot,
    /// The local replica that receives the records.
    pub copy: Copy,
    /// The last records; may be empty.
    pub records: Vec<Record>,
    /// With them, the replica holds everything up to this position.
    pub through: Position,
    /// Whether this completes a staging replica.
    pub completes: bool,
    /// The source's collection floor, to apply after the records.
    pub collected: Option<Position>,
    /// The source's [`RangeStore::acknowledged`] position. Records above it may be on too few replicas.
    pub acknowledged: Option<Position>,
}

impl Finish {
    /// The end of a transfer whose records are all stored.
    #[must_use]
    pub fn new(slot: Slot, copy: Copy, through: Position) -> Self {
        Self {
            slot,
            copy,
            records: Vec::new(),
            through,
            completes: false,
            collected: None,
            acknowledged: None,
        }
    }
}

/// A part of a sealed replica's tail, which a successor collects in a failover; see [`RangeStore::merge_sealed`].
#[derive(Debug)]
#[non_exhaustive]
pub struct SealedTail {
    /// The slot that fails over.
    pub slot: Slot,
    /// The ownership term that the source has sealed.
    pub term: Epoch,
    /// The source's records, in any order.
    pub records: Vec<Record>,
    /// The source's [`RangeStore::acknowledged`] position. Its records up to there are settled.
    pub acknowledged: Option<Position>,
}

impl SealedTail {
    /// Creates a part, for a store's own tests.
    #[must_use]
    pub fn new(
        slot: Slot,
        term: Epoch,
        records: Vec<Record>,
        acknowledged: Option<Position>,
    ) -> Self {
        Self {
            slot,
            term,
            records,
            acknowledged,
        }
    }
}

/// Receives the result of [`RangeStore::finish`], on any thread. Does not block.
pub type Finished = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Resolves when a slot is warm. See [`RangeStore::warm_up`].
pub type WarmUp = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A durable store of slots, called by the agent.
///
/// Calls may block: the agent makes them on blocking threads, several at once. **Every `Ok` must be
/// durable** across a power loss, except that of [`RangeStore::begin_reign`]. Every call must be
/// idempotent, because the agent repeats calls after a restart.
///
/// The agent queues calls of one kind beyond 16, so a call must not wait for a later one to start.
pub trait RangeStore: Send + Sync + 'static {
    /// Lists all replicas in the store, in any order.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn holdings(&self) -> Result<Vec<Holding>, StoreError>;

    /// Creates empty live replicas without a watermark, at bootstrap or when a slot that lost all its
    /// replicas restarts empty. Leaves an existing live replica unchanged. The agent calls
    /// [`RangeStore::begin_reign`] on all these slots next.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn open_live(&self, slots: &[Slot]) -> Result<(), StoreError>;

    /// Opens empty, hidden staging replicas. A slot has at most one. An existing one of an older session
    /// or attempt is replaced. One of the same or a newer session and attempt is left unchanged, because
    /// the call is then a repeat or arrived late.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn open_staging(
        &self,
        session: SessionId,
        attempt: u32,
        slots: &[Slot],
    ) -> Result<(), StoreError>;

    /// Reads the whole live replica at a cut.
    ///
    /// # Errors
    /// [`StoreError::Missing`] without a live replica.
    fn read_cut(&self, slot: Slot) -> Result<Cut, StoreError>;

    /// Reads the live replica's records with versions above `from` (all records for `None`) at a cut,
    /// including those stored above a gap.
    ///
    /// # Errors
    /// [`StoreError::Missing`] without a live replica.
    fn tail(&self, slot: Slot, from: Option<Position>) -> Result<Cut, StoreError>;

    /// Stores `records`, which may be empty. The newest version of a key wins, in any arrival order.
    ///
    /// `through` states that, with these records, the replica has every write up to that position. The
    /// watermark rises to at least `through`, and then advances over contiguous stored records of the
    /// same ownership term. A `through` in a newer term states that the replica holds everything that
    /// the owner held when that term began.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such replica.
    fn merge(
        &self,
        slot: Slot,
        copy: Copy,
        records: Vec<Record>,
        through: Option<Position>,
    ) -> Result<(), StoreError>;

    /// As [`RangeStore::merge`] into the live replica, for a successor. Each new record is in doubt, whatever its
    /// position, unless the source calls it settled. The default ignores that, so a lagging successor rewrites more.
    ///
    /// # Errors
    /// [`StoreError::Missing`], and [`StoreError::NotThere`] if the replica has begun a later term. A store should
    /// check that atomically, because the call can outlive its failover.
    fn merge_sealed(&self, tail: SealedTail) -> Result<(), StoreError> {
        let slot = tail.slot;
        let held = self.watermark(slot, Copy::Live)?.held;
        if held.is_some_and(|held| held.reign > tail.term) {
            let asked = Position::new(tail.term, 0);
            return Err(StoreError::NotThere { slot, asked, held });
        }
        self.merge(slot, Copy::Live, tail.records, None)
    }

    /// Marks a staging replica as complete: every write up to `cut` has been merged. The watermark rises
    /// to `cut` if it is lower, and then advances as in [`RangeStore::merge`].
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such staging replica.
    fn mark_complete(
        &self,
        slot: Slot,
        session: SessionId,
        cut: Position,
    ) -> Result<(), StoreError>;

    /// [`RangeStore::merge`], then [`RangeStore::mark_complete`] if `completes` is set, then
    /// [`RangeStore::collect`] if `collected` is set. Calls `done` once all are durable or have failed.
    ///
    /// A store with group commit should queue the work and return at once. The agent then goes on to
    /// other slots, and they share a sync. Later writes must not overtake the queued work.
    fn finish(&self, finish: Finish, done: Finished) {
        let Finish {
            slot,
            copy,
            records,
            through,
            completes,
            collected,
            ..
        } = finish;
        let stored = match copy {
            Copy::Staging(session) if completes => {
                let merged = if records.is_empty() {
                    Ok(())
                } else {
                    self.merge(slot, copy, records, None)
                };
                merged.and_then(|()| self.mark_complete(slot, session, through))
            }
            _ => self.merge(slot, copy, records, Some(through)),
        };
        done(stored.and_then(|()| match collected {
            Some(floor) => self.collect(copy, &[(slot, floor)]),
            None => Ok(()),
        }));
    }

    /// Computes the replica's digest over all records with versions up to `cut`. With `None`, the cut is
    /// the replica's own watermark, read in the same transaction.
    ///
    /// The agent may ask an owner's live replica for an older cut, and the store must then undo the later
    /// writes in the result. The first such call may return [`StoreError::CutTrimmed`] while the store
    /// starts to keep the history that the next call needs.
    ///
    /// # Errors
    /// [`StoreError::Pending`], [`StoreError::CutTrimmed`], [`StoreError::NotThere`],
    /// [`StoreError::Missing`].
    fn digest(&self, slot: Slot, copy: Copy, cut: Option<Position>)
    -> Result<DigestAt, StoreError>;

    /// Returns the replica's watermark.
    ///
    /// # Errors
    /// [`StoreError::Missing`].
    fn watermark(&self, slot: Slot, copy: Copy) -> Result<Watermark, StoreError>;

    /// Begins an ownership term in each of these live replicas, which hold every write that precedes
    /// the term.
    ///
    /// A watermark that is absent or in an older term becomes (term, 0), and its previous value is kept
    /// for [`RangeStore::fork`]. A watermark in the same or a newer term is left unchanged. No record may change,
    /// because the agent does not know yet whether the directory was restored from a backup.
    ///
    /// This call need not be durable until the term's first write is. Nothing was acknowledged in the
    /// term before that, and the agent repeats the call after a crash. The slots accept no writes until
    /// it returns, so a sync here delays clients.
    ///
    /// # Errors
    /// [`StoreError::Missing`].
    fn begin_reign(&self, slots: &[(Slot, Epoch)]) -> Result<(), StoreError>;

    /// Writes each record of an earlier term that is *in doubt* again, with the same value or tombstone, at the next
    /// position of `term`, which this node owns and has begun. A record is in doubt unless the store knows that it is
    /// acknowledged. At its old position, it could be served and then lost in the next failover.
    ///
    /// On a durable ring, the agent calls this before each read by a peer, so it must be cheap once it has succeeded.
    /// **The store must call it too, before it serves or replicates anything of the slot in a term,** and then treat the
    /// new records as unacknowledged writes. It may take several commits. A cache does nothing.
    ///
    /// Pass [`EpochGuard::may_rewrite`](crate::EpochGuard::may_rewrite). If that is false, the records keep their positions.
    /// After any call has succeeded, later ones for that term change nothing until the store restarts.
    ///
    /// # Errors
    /// [`StoreError::Missing`], [`StoreError::Damaged`], [`StoreError::NoSpace`], and [`StoreError::NotThere`] if the
    /// watermark is in another term. The slot then stays closed, but must still answer [`RangeStore::tail`].
    fn open_term(&self, slot: Slot, term: Epoch, may_rewrite: bool) -> Result<(), StoreError>;

    /// Makes the session's staging replicas live. A slot with only a live replica is already promoted.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if a slot has neither.
    fn promote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError>;

    /// Reverses [`RangeStore::promote`] for a rollback: live replicas become complete, hidden staging
    /// replicas of the session and keep their records. Skips slots without a live replica.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn demote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError>;

    /// Turns live replicas into retained replicas of the session. Skips slots without a live replica.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn retain(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError>;

    /// Deletes all staging replicas of the session.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn drop_staging(&self, session: SessionId) -> Result<(), StoreError>;

    /// Deletes the session's retained replicas of `slots`, if any. The agent holds the deletion permit.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn drop_retained(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError>;

    /// The highest position that this node has assigned as owner, or (term, 0) if the ownership term has
    /// no write yet. The agent reports it in a handover and in the joint step.
    ///
    /// # Errors
    /// [`StoreError::Missing`] without a live replica.
    fn last_position(&self, slot: Slot) -> Result<Position, StoreError>;

    /// The live replica's watermark just before [`RangeStore::begin_reign`] last raised it. A store may
    /// return `None`. Replicas that enter the new term then check all their records for divergence,
    /// instead of only those above this position.
    ///
    /// # Errors
    /// [`StoreError::Missing`] without a live replica.
    fn fork(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        let _ = slot;
        Ok(None)
    }

    /// The position up to which a peer with this `watermark` is sure to hold all of this replica's records.
    /// It must not block, or be above `watermark`. Tails begin there.
    ///
    /// Only a store that runs, or has run, below feature level 9 needs a lower one than the default, and only while
    /// [`EpochGuard::may_hold_revived_records`](crate::EpochGuard::may_hold_revived_records).
    fn common_position(&self, _slot: Slot, _copy: Copy, watermark: Position) -> Position {
        watermark
    }

    /// The position up to which the live replica's records are *settled*: known to be acknowledged. Peers
    /// receive it as [`Finish::acknowledged`] and [`SealedTail::acknowledged`]. With `None`, a new owner must
    /// doubt every record that it has fetched. Must not block.
    fn acknowledged(&self, _slot: Slot) -> Option<Position> {
        None
    }

    /// Returns a key's newest record in a replica, which may be a tombstone.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such replica.
    fn find(&self, slot: Slot, copy: Copy, key: &[u8]) -> Result<Option<Record>, StoreError>;

    /// Lists a replica's keys and versions above `from` (all for `None`), tombstones included. The agent
    /// may call [`RangeStore::give_up`] on keys already listed while the iterator is open.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such replica.
    fn versions(
        &self,
        slot: Slot,
        copy: Copy,
        from: Option<Position>,
    ) -> Result<Versions, StoreError>;

    /// Lists all records of a live, staging or retained replica at one point in time. The agent uses this
    /// to repair a replica whose digest differs from the owner's, and to seed an incoming replica from a
    /// retained one. If the store returns `None`, the agent copies the whole slot instead.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such replica.
    fn records(&self, slot: Slot, copy: Copy) -> Result<Option<Records>, StoreError> {
        let _ = (slot, copy);
        Ok(None)
    }

    /// Discards divergent records. If a key's record still has exactly the given version, it is removed,
    /// or replaced by [`Stray::instead`], whose version may be older or equal. The call must be atomic,
    /// because the replacement may be the only remaining copy of an acknowledged write.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such replica.
    fn give_up(&self, slot: Slot, copy: Copy, strays: Vec<Stray>) -> Result<(), StoreError>;

    /// [`RangeStore::give_up`], and then a [`RangeStore::merge`] of no records with `through`, as one atomic call.
    /// Otherwise a crash could leave the old watermark, which covers the discarded records.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such replica.
    fn give_up_through(
        &self,
        slot: Slot,
        copy: Copy,
        strays: Vec<Stray>,
        through: Position,
    ) -> Result<(), StoreError>;

    /// Splits every slot in two. Each live and retained replica of slot s becomes replicas of slots 2s
    /// and 2s + 1 with the same attempt, watermark and fork, and `slot_of` assigns each record to one of
    /// them. Staging replicas are dropped.
    ///
    /// There are 2^`bits` slots afterward. The store persists `bits` with its data, and a repeated call
    /// with the same value does nothing. No other call runs meanwhile, and clients wait until it ends.
    ///
    /// # Errors
    /// [`StoreError::Backend`]. The split took effect either completely or not at all.
    fn split(&self, bits: u8, slot_of: SlotOf) -> Result<(), StoreError>;

    /// A number that changes whenever the result of [`RangeStore::holdings`] or [`RangeStore::watermark`] does. While
    /// it stays the same, the agent skips its periodic reads of every replica. With `None`, it skips none. Must not
    /// block.
    fn revision(&self) -> Option<u64> {
        None
    }

    /// The total size of the live replicas, or `None` if it is unknown. Plans use it to estimate the size
    /// of a slot. Called about every second, so it must be cheap.
    fn held(&self) -> Option<Held> {
        None
    }

    /// The load of a store whose clients bypass the guard. With `None`, the agent reports
    /// [`RangeStore::held`] and the requests that the guard admits. Called every 2 s.
    fn usage(&self) -> Option<Usage> {
        None
    }

    /// The load per slot since the previous call, for the balancer. With `None`, the agent reports the
    /// requests that the guard admits. Called every 2 s. Must not block.
    fn take_slot_load(&self) -> Option<SlotLoad> {
        None
    }

    /// Samples some more keys, and returns the latest estimate of the slots' sizes. `None` if the store makes
    /// none. Called every 2 s while a cache with one replica is balanced. May block briefly.
    fn sample_sizes(&self) -> Option<Result<SlotSizes, StoreError>> {
        None
    }

    /// Whether a slot's other replicas hold all that its next owner needs. If not, the balancer stays off
    /// unless the ring is exclusive. Must not block.
    fn hands_over_state(&self) -> bool {
        true
    }

    /// Whether the agent repairs this store's replicas on a cache ring, as it does on a durable one. The store must
    /// replicate its writes to a quorum, and implement [`Self::collect`] and [`Self::clear_live`]. Must not block.
    fn can_repair_cache(&self) -> bool {
        false
    }

    /// Whether the agent calls [`Self::purge_outdated`] on a cache ring. Must not block.
    fn needs_purges(&self) -> bool {
        false
    }

    /// Deletes the entries of `slots`, which may have missed writes while this node was marked down. The replicas
    /// stay open. The agent calls this before the guard adopts `view`, while no other call runs.
    ///
    /// # Errors
    /// The agent keeps its previous view, reports the error and retries every second.
    fn purge_outdated(&self, view: &NodeView, slots: &BTreeSet<Slot>) -> Result<(), StoreError> {
        let _ = (view, slots);
        Ok(())
    }

    /// Atomically and durably replaces the slot's live replica, if any, with an empty one that has no watermark.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn clear_live(&self, _slot: Slot) -> Result<(), StoreError> {
        Err(StoreError::Backend {
            doing: "clear a replica",
            source: "the store does not implement clear_live".into(),
        })
    }

    /// For a cache whose entries expire. A remaining TTL would grow by the time that its entry waits in
    /// queues, so send a deadline by [`Clock::now`](super::Clock::now) in the value. The receiving agent
    /// measures the sender's clock, and passes each value through this function. Must not block.
    fn deadline_translator(&self) -> Option<DeadlineTranslator> {
        None
    }

    /// For a cache: how many of its keys the ring did not write, if receiving slots would delete some of
    /// them. The leader then refuses the node's join unless the operator accepts that. Called every 2 s
    /// while the node is not a member, and sooner after an error.
    ///
    /// # Errors
    /// [`StoreError::Backend`] if the store cannot tell now. The join is refused then too.
    fn foreign_keys(&self) -> Result<u64, StoreError> {
        Ok(0)
    }

    /// Whether [`Self::split`] keeps the records, as only a cache may fail to do. Otherwise the leader refuses to double
    /// the slots unless the operator accepts the loss. Must not block.
    fn follows_doubling(&self) -> bool {
        true
    }

    /// For a cache that reports lost slots: checks now whether it has lost any, and reports them before it
    /// returns. The leader asks for this before it lets another node restart.
    /// With `may_refill`, a restart is intended, so the store should also ask for a refill of the slots that lack keys.
    ///
    /// # Errors
    /// [`StoreError::Backend`] if the store is unavailable.
    fn refresh_reports(&self, _may_refill: bool) -> Result<(), StoreError> {
        Ok(())
    }

    /// For a cache: the hits per 1,000 lookups in this session's staging replicas. With `None`, the hit
    /// rate never ends the warm-up early.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn hit_permille(&self, session: SessionId) -> Result<Option<u16>, StoreError> {
        let _ = session;
        Ok(None)
    }

    /// Free bytes on the store's disk, for the default of [`RangeStore::space`]; 0 = unknown.
    fn free_bytes(&self) -> u64 {
        0
    }

    /// The space on the store's disk, or `None` if it is unknown. The agent pauses incoming copies at a
    /// [reserve](Space::reserve), and the leader refuses changes that will not fit. Called every second
    /// and before each chunk of a transfer, so it must be cheap.
    fn space(&self) -> Option<Space> {
        let free_bytes = self.free_bytes();
        (free_bytes > 0).then(|| Space::new(free_bytes, None, false))
    }

    /// The address at which applications reach this node's service. The agent reads it at each
    /// handshake, and snapshots carry it. Must not block.
    fn service(&self) -> Option<Endpoint> {
        None
    }

    /// Whether a cache keeps its entries when its host reboots. With rf 1, an automatic removal then waits
    /// at least 30 minutes. The agent reads it at each handshake. Must not block.
    fn keeps_on_restart(&self) -> bool {
        false
    }

    /// Whether a cache goes on serving its clients while the agent is stopped. With rf 1, a clean stop of the
    /// agent then delays an automatic removal by up to 60 s. Must not block.
    fn outlives_agent(&self) -> bool {
        false
    }

    /// Whether a cache holds a switch by itself while it lacks state, by reporting a problem in [`Self::health`].
    /// Otherwise the leader aborts a planned move whose copy does not end within the warm-up. Must not block.
    fn guards_own_copies(&self) -> bool {
        false
    }

    /// The store's condition. The agent reads it for every heartbeat and report, so a problem found
    /// during a store call reaches the leader no later than that call's result. Must not block.
    ///
    /// [`RangeStore::holdings`] must work in every condition, because the handshake needs it.
    fn health(&self) -> Health {
        Health::Healthy
    }

    /// How long the store's oldest unfinished disk write has lasted. The node is marked down when this
    /// reaches the ring's down time. The agent also times a sync of its own directory every second,
    /// so only a store on another disk needs this. Must not block.
    fn stalled_for(&self) -> Option<std::time::Duration> {
        None
    }

    /// Called before the guard adopts `view`, and before the store calls that `view` causes. Epochs
    /// may be skipped or repeated, and the current one is repeated after a restart.
    ///
    /// # Errors
    /// The agent keeps its previous view, reports the error and retries every second.
    fn begin_epoch(&self, view: &NodeView) -> Result<(), StoreError> {
        let _ = view;
        Ok(())
    }

    /// Called after the replicas of `view` were promoted and retained, just before the agent
    /// acknowledges its epoch. A store whose clients bypass the guard must start rejecting requests for
    /// the slots it lost here. Epochs are skipped and repeated as for [`RangeStore::begin_epoch`].
    ///
    /// # Errors
    /// The agent withholds the acknowledgment, reports the error and retries every second.
    fn commit_epoch(&self, view: &NodeView) -> Result<(), StoreError> {
        let _ = view;
        Ok(())
    }

    /// Lets a cache fill an incoming slot by itself. Instead of copying records, the agent awaits
    /// the future and calls [`RangeStore::mark_complete`], so the switch waits for it up to the
    /// ring's warm-up limit. The agent asks for all incoming slots at once, and may drop a future
    /// and ask again. Must not block.
    fn warm_up(&self, session: SessionId, slot: Slot) -> Option<WarmUp> {
        let _ = (session, slot);
        None
    }

    /// Whether the store's owner follows [`Agent::exclusive`](crate::Agent::exclusive). An exclusive ring
    /// refuses other nodes. Must not block.
    fn supports_exclusive(&self) -> bool {
        false
    }

    /// Whether the store implements [`RangeStore::stage`], [`RangeStore::cut_over`] and
    /// [`RangeStore::records`]. A durable ring changes its hash only if all its stores do. Must not block.
    fn can_repartition(&self) -> bool {
        false
    }

    /// Opens a repartition's staging replicas, whose slots are numbered under the new `hash`.
    ///
    /// # Errors
    /// As [`RangeStore::open_staging`].
    fn open_repartition(
        &self,
        session: SessionId,
        hash: KeyHash,
        slots: &[Slot],
    ) -> Result<(), StoreError> {
        let _ = hash;
        self.open_staging(session, 1, slots)
    }

    /// Stores records in the session's staging replicas, each in the given slot, numbered under the
    /// new hash. The newest version of a key wins. The records come from many old slots, so
    /// **different keys may share a version**, and no watermark moves.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if a slot has no such staging replica.
    fn stage(&self, session: SessionId, records: Vec<(Slot, Record)>) -> Result<(), StoreError> {
        let _ = (session, records);
        Err(unsupported("stage records"))
    }

    /// Atomically retains all live replicas under `session`, and makes its staging replicas live with
    /// the watermark (`term`, 0). Does nothing if the session has no staging replica. Serving stops
    /// meanwhile, so this must not touch records.
    ///
    /// Afterward, only a tail from `None` must include the staged records. They keep their versions,
    /// so [`RangeStore::merge`] too must accept different keys with one version.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn cut_over(&self, session: SessionId, term: Epoch) -> Result<(), StoreError> {
        let _ = (session, term);
        Err(unsupported("cut over"))
    }

    /// Whether the store implements [`RangeStore::newest_tombstone`], [`RangeStore::collect`],
    /// [`RangeStore::collected`] and [`RangeStore::restore`]. Must not block.
    fn can_collect(&self) -> bool {
        false
    }

    /// A position at or above every tombstone of the live replica, and not above its watermark
    /// unless records are. `None` if it has no tombstone. Called for every owned slot, up to twice a second.
    ///
    /// # Errors
    /// [`StoreError::Missing`] without a live replica.
    fn newest_tombstone(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        let _ = slot;
        Ok(None)
    }

    /// Raises each replica's *collection floor* to the given position, but not above its watermark.
    /// Tombstones up to the floor vanish at once from every read and digest, and
    /// [`RangeStore::merge`] and replicated writes ignore records up to it: a late put must not
    /// bring back a key whose tombstone is gone. Slots without such a replica are skipped.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn collect(&self, copy: Copy, floors: &[(Slot, Position)]) -> Result<(), StoreError> {
        let _ = (copy, floors);
        Ok(())
    }

    /// A replica's collection floor. It stays through promotion, retention and splits. Must not block.
    fn collected(&self, slot: Slot, copy: Copy) -> Option<Position> {
        let _ = (slot, copy);
        None
    }

    /// As [`RangeStore::merge`], also below the collection floor. Repairs a damaged replica.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such replica.
    fn restore(&self, slot: Slot, copy: Copy, records: Vec<Record>) -> Result<(), StoreError> {
        self.merge(slot, copy, records, None)
    }

    /// Reads the live replica's records from the cursor `after`, or from the start. The page holds at
    /// least one record if any is left, and otherwise stays within both limits. With `None`, the agent
    /// copies the slot through one [`RangeStore::read_cut`], which stays open as long as the copy takes.
    ///
    /// The order of keys must not change with writes or restarts, and must be the same on all nodes that
    /// accept the cursor.
    ///
    /// # Errors
    /// [`StoreError::Missing`] without a live replica, and [`StoreError::Backend`] for a cursor that
    /// this store does not understand.
    fn read_page(
        &self,
        slot: Slot,
        after: Option<&[u8]>,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Option<Page>, StoreError> {
        let _ = (slot, after, max_records, max_bytes);
        Ok(None)
    }

    /// Merges a page into the session's staging replica. A store that also saves `cursor`, no sooner than
    /// the records, lets the copy continue after a restart.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such staging replica.
    fn merge_page(
        &self,
        slot: Slot,
        session: SessionId,
        records: Vec<Record>,
        cursor: CopyCursor,
    ) -> Result<(), StoreError> {
        let _ = cursor;
        self.merge(slot, Copy::Staging(session), records, None)
    }

    /// The last cursor that [`RangeStore::merge_page`] saved in the staging replica's current attempt.
    ///
    /// # Errors
    /// [`StoreError::Backend`].
    fn copy_cursor(
        &self,
        slot: Slot,
        session: SessionId,
    ) -> Result<Option<CopyCursor>, StoreError> {
        let _ = (slot, session);
        Ok(None)
    }

    /// As [`RangeStore::digest`], from a sum that the store updates with every record, so without a scan.
    /// With `None`, the agent calls [`RangeStore::digest`]. An owner must then remember its writes for as
    /// long as a replica takes to scan the slot.
    ///
    /// # Errors
    /// As [`RangeStore::digest`].
    fn running_digest(
        &self,
        slot: Slot,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<Option<DigestAt>, StoreError> {
        let _ = (slot, copy, cut);
        Ok(None)
    }

    /// Scans a replica and compares its records with its running digest. If they differ, calls
    /// `on_damage`, and only after that succeeds sets the digest from the records, so that a comparison with
    /// a peer finds what to repair. A digest that is not known yet is set without that call. Returns false
    /// if the store keeps no running digests.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no such replica, and the error of `on_damage`.
    fn read_back(
        &self,
        slot: Slot,
        copy: Copy,
        on_damage: &mut dyn FnMut() -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        let _ = (slot, copy, on_damage);
        Ok(false)
    }

    /// The replicas that need a [`RangeStore::read_back`] soon: first those in which the store met damage,
    /// then those whose running digest is unknown, as after a split. Called every second, so it must be
    /// cheap.
    fn unchecked(&self) -> Vec<(Slot, Copy)> {
        Vec::new()
    }
}

fn unsupported(doing: &'static str) -> StoreError {
    StoreError::Backend {
        doing,
        source: "this store does not implement repartitioning".into(),
    }
}
