//! Runs a transaction's closure on a snapshot, and decides when its result may be returned.
//!
//! No admission is held while a closure runs, so a slow one delays no handover. Each later step is admitted again, and
//! only in the term of the snapshot.

use std::{
    num::NonZeroUsize,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use annulus_agent::{
    guard::{Admission, EpochGuard, Intent, NodeView, Place, Stamp},
    simulated,
    store::KeyHash,
};
use annulus_client::grpc::node::{Calls, Origin};
use annulus_daemon::{
    budget::current_connection,
    capacity::{Capacity, Room},
};
use annulus_ring::{Epoch, FeatureLevel, Generation, Position};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::{
    Txn,
    commit::Written,
    head::Head,
    locks::{Locked, Locks},
    records::Records,
};
use crate::{
    limits,
    refused::{Cause, Refused},
    server::{
        backpressure::{Reservation, cost},
        full_peers::Kind,
        node::Node,
        overload::Bottleneck,
        service::DEFAULT_TIMEOUT,
    },
};

/// Nodes of lower levels would let plain writes change a tag's records, and would tear tags in an export.
const FIRST_LEVEL: FeatureLevel = FeatureLevel(8);
/// How many closures of reads, and how many of writes, run at once.
const MAX_RUNNING: NonZeroUsize = NonZeroUsize::new(64).expect("64 is not 0");
/// The error name for a tag whose import has not finished.
pub(crate) const PARTLY_IMPORTED: &str = "PartlyImported";
/// The error name for a ring that can never have transactions.
pub(crate) const WRONG_KIND: &str = "NoTransactions";

/// The closure's result, unless the transaction was refused or its outcome is unknown.
pub(crate) type Outcome<T> = Result<Result<T, Status>, Refused>;

/// A node's state for transactions.
pub(crate) struct Transactions {
    locks: Locks,
    /// Separate, so that slow writes do not hold up reads.
    reads: Capacity,
    writes: Capacity,
    pub calls: Arc<Calls>,
}

impl Default for Transactions {
    fn default() -> Self {
        Self {
            locks: Locks::default(),
            reads: Capacity::new(MAX_RUNNING),
            writes: Capacity::new(MAX_RUNNING),
            calls: Arc::default(),
        }
    }
}

/// For whom a transaction runs.
#[derive(Clone, Copy, Default)]
pub(crate) struct Caller<'a> {
    /// The stamp of a client's request, which counts as load.
    pub stamp: Option<Stamp>,
    /// Without one, each wait for other replicas has a timeout of its own.
    pub deadline: Option<Instant>,
    /// How long the closure may wait for its turn. Without a limit, no overload refuses the transaction.
    pub wait_limit: Option<Duration>,
    /// Set for a user's handler or job.
    pub origin: Option<&'a Origin>,
    /// Whether the closure also runs on a partly imported tag.
    pub imports: bool,
}

impl Caller<'_> {
    fn deadline(&self) -> Instant {
        self.deadline
            .unwrap_or_else(|| Instant::now() + DEFAULT_TIMEOUT)
    }
}

/// One ownership term of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Term {
    generation: Generation,
    pub place: Place,
    pub number: Epoch,
}

impl Term {
    fn check(self, view: &NodeView) -> Result<(), Refused> {
        let slot = self.place.slot;
        let is_current = view.generation() == self.generation
            && view.place(slot) == self.place
            && view.reign(slot) == self.number;
        match is_current {
            true => Ok(()),
            false => Err(Cause::Stale { nodes: Vec::new() }.at(view.epoch())),
        }
    }
}

/// A closure that has run.
struct Ran<T> {
    txn: Txn,
    /// The head before the closure, and its position. An absent or deleted head has none.
    seen: (Arc<Head>, Option<Position>),
    result: Result<T, Status>,
}

/// Fails unless the node's ring and cluster allow transactions.
pub(crate) fn check_supported(guard: &EpochGuard) -> Result<(), Cause> {
    let view = guard.view();
    let (ring, Some(map)) = (&view.ring, &view.lookup) else {
        let text = "this node has not received its ring yet; retry shortly";
        return Err(Cause::Unavailable(text.to_owned()));
    };
    let layout = &map.snapshot().layout;
    let (rf, w) = (layout.replication.rf, layout.replication.w);
    let (name, message) = if guard.is_cache() || !layout.hash_tags() {
        let found = if guard.is_cache() {
            "is a cache"
        } else {
            "has no hash tags"
        };
        (
            WRONG_KIND,
            format!(
                "ring {ring} {found}, but transactions need a durable ring with hash tags; create one with \
             `annulus ring create NAME --hash-tags`"
            ),
        )
    } else if w <= rf / 2 {
        (
            "WeakQuorum",
            format!(
                "ring {ring} has a write quorum of {w} in {rf} replicas, but transactions need more than half; see \
             `annulus ring replication --help`"
            ),
        )
    } else if guard.feature_level() < FIRST_LEVEL {
        (
            "FeatureLevelTooLow",
            format!(
                "transactions need feature level {}, but the cluster is at {}; upgrade every server and node, and run \
             `annulus cluster upgrade finalize`",
                FIRST_LEVEL.0,
                guard.feature_level().0
            ),
        )
    } else {
        return Ok(());
    };
    Err(Cause::invalid(name, message))
}

impl Node {
    /// Checks a transaction's tag and ring, and finds the tag's slot.
    pub(crate) fn place_of_tag(&self, tag: &[u8]) -> Result<Place, Refused> {
        let view = self.guard.view();
        let checked = limits::check_tag(tag).map_err(Cause::from);
        let checked = checked.and_then(|()| check_supported(&self.guard));
        checked.map_err(|cause| cause.at(view.epoch()))?;
        view.locate(tag)
            .ok_or_else(|| Cause::Behind.at(view.epoch()))
    }

    /// Runs `work` under the tag's lock, and commits its changes unless it fails.
    pub(crate) async fn write_tag<T: Send + 'static>(
        self: &Arc<Self>,
        (place, tag): (Place, &Bytes),
        caller: Caller<'_>,
        work: impl FnOnce(&mut Txn) -> Result<T, Status> + Send + 'static,
    ) -> Outcome<T> {
        let state = &self.transactions;
        let (mut locked, room) = self.turn_to_write((place, tag), caller).await?;
        let term = self.begin(place, caller, Intent::Write).await?;
        let latest = locked.latest.clone().filter(|latest| latest.term == term);
        let known = latest.as_ref().map(Written::seen);
        let Ran { txn, seen, result } = self.run(term, tag, known, caller, room, work).await?;
        let changed = txn.kind.filter(|_| result.is_ok());
        let (head, _memory) = txn.into_head();
        if let Some(kind) = changed {
            let room = self.room_for_head((place, tag), &head, caller).await?;
            let deadline = caller.deadline();
            let head = self
                .fit(&mut locked, term, head, seen.0, kind, deadline)
                .await?;
            let written = self
                .write_head(&mut locked, term, (head, Some(room)), kind, deadline)
                .await?;
            if let Some(origin) = caller.origin {
                state.calls.count_write(place.slot, origin);
            }
            self.spill_or_unlock(locked, &written);
            self.acknowledged(&written.write, deadline).await?;
            return Ok(result);
        }
        let ((head, version), deadline) = (seen, caller.deadline());
        let has_failed = latest
            .as_ref()
            .is_some_and(|latest| latest.write.has_failed());
        // The store may lack a head whose write has failed.
        let must_write = |head| has_failed || self.store.may_be_revived(head, term.number);
        if version.is_some_and(must_write) {
            let written = self
                .write_head(&mut locked, term, (head, None), Kind::Delete, deadline)
                .await?;
            drop(locked);
            self.acknowledged(&written.write, deadline)
                .await
                .map_err(Refused::without_effect)?;
            return Ok(result);
        }
        drop(locked);
        // The lane forgets a write whose local commit was refused, so ask the write itself.
        if let Some(latest) = latest.filter(|_| version.is_some()) {
            self.acknowledged(&latest.write, deadline)
                .await
                .map_err(Refused::without_effect)?;
        }
        self.confirm_term(term, version, deadline).await?;
        Ok(result)
    }

    /// Runs `work` on a snapshot, without the tag's lock. Also returns the snapshot, for further reads.
    pub(crate) async fn read_tag<T: Send + 'static>(
        self: &Arc<Self>,
        (place, tag): (Place, &Bytes),
        caller: Caller<'_>,
        work: impl FnOnce(&Txn) -> Result<T, Status> + Send + 'static,
    ) -> Result<(Txn, Result<T, Status>), Refused> {
        let room = self.room_to_read(caller).await?;
        let term = self.begin(place, caller, Intent::ReadExact).await?;
        let ran = self
            .run(term, tag, None, caller, room, move |txn| work(txn))
            .await?;
        let (head, version) = ran.seen;
        if head.has_delete() && !self.transactions.locks.is_in_use(tag) {
            self.resume_spill(place, tag);
        }
        if version.is_some_and(|head| self.store.may_be_revived(head, term.number)) {
            // Every head of this term includes the one that the closure saw.
            let caller = Caller {
                stamp: None,
                ..caller
            };
            drop(self.write_tag((place, tag), caller, |_| Ok(())).await?);
            term.check(&self.guard.view())?;
        } else {
            self.confirm_term(term, version, caller.deadline()).await?;
        }
        Ok((ran.txn, ran.result))
    }

    /// Up to `limit` of a slot's tags that follow `after`. They include every tag with a committed key.
    pub(crate) async fn list_tags(
        self: &Arc<Self>,
        place: Place,
        after: Option<Bytes>,
        limit: usize,
        caller: Caller<'_>,
    ) -> Result<Vec<Bytes>, Refused> {
        let room = self.room_to_read(caller).await?;
        let term = self.begin(place, caller, Intent::ReadExact).await?;
        let list = move |records: Records| records.tags(after.as_deref(), limit);
        let tags = self.on_snapshot(term, (room, caller), list).await?;
        self.confirm_term(term, None, caller.deadline()).await?;
        Ok(tags)
    }

    async fn room_to_read(&self, caller: Caller<'_>) -> Result<Room, Refused> {
        let reads = &self.transactions.reads;
        let turn = reads.enter(async {}, caller.wait_limit).await;
        Ok(turn.ok_or_else(|| self.no_turn(bottleneck(reads)))?.1)
    }

    async fn turn_to_write(
        &self,
        (place, tag): (Place, &Bytes),
        caller: Caller<'_>,
    ) -> Result<(Locked, Room), Refused> {
        if caller.wait_limit.is_some() {
            self.check_room(place.slot, caller.deadline()).await?;
        }
        let (Transactions { locks, writes, .. }, mut is_locked) = (&self.transactions, false);
        let lock = async {
            let locked = locks.lock(tag).await;
            is_locked = true;
            locked
        };
        let turn = writes.enter(lock, caller.wait_limit).await;
        turn.ok_or_else(|| {
            // A tag's lock is also held while its head waits for the disk.
            self.no_turn(if self.are_writes_busy(place.slot) {
                self.write_bottleneck(place.slot)
            } else if is_locked || writes.is_full() {
                bottleneck(writes)
            } else {
                Bottleneck::Tag
            })
        })
    }

    fn no_turn(&self, bottleneck: Bottleneck) -> Refused {
        self.metrics.overloaded.inc();
        self.overloaded(bottleneck)
    }

    async fn room_for_head(
        &self,
        (place, tag): (Place, &Bytes),
        head: &Head,
        caller: Caller<'_>,
    ) -> Result<Reservation, Refused> {
        let deadline = caller.wait_limit.map(|_| caller.deadline());
        let cost = cost(tag, None) + head.size();
        self.until_deadline(caller, self.reserve(place.slot, cost, deadline))
            .await?
    }

    /// Ends a step that has no effect when the caller's deadline passes.
    async fn until_deadline<T>(
        &self,
        caller: Caller<'_>,
        step: impl Future<Output = T>,
    ) -> Result<T, Refused> {
        let Some(deadline) = caller.deadline else {
            return Ok(step.await);
        };
        self.wait(deadline, step).await.map_err(|late| {
            let text = format!("the transaction did not finish {late}, and wrote nothing");
            Cause::Unavailable(text).at(self.epoch())
        })
    }

    /// Checks that this node serves the slot, and returns its term.
    async fn begin(
        self: &Arc<Self>,
        place: Place,
        caller: Caller<'_>,
        intent: Intent,
    ) -> Result<Term, Refused> {
        let admission = match caller.stamp {
            Some(stamp) => self.guard.admit(place, stamp, intent).await,
            None => {
                self.guard
                    .admit_internal(place, self.guard.view().stamp(), intent)
                    .await
            }
        };
        let admission = Arc::new(admission?);
        self.open_lane(&admission).await?;
        Ok(Term {
            generation: admission.generation,
            place,
            number: admission.reign,
        })
    }

    /// Admits a step of a transaction, but only in the term of its snapshot.
    pub(super) async fn admit_in(&self, term: Term, intent: Intent) -> Result<Admission, Refused> {
        let stamp = self.guard.view().stamp();
        let admission = self.guard.admit_internal(term.place, stamp, intent).await?;
        if (admission.generation, admission.reign) != (term.generation, term.number) {
            return Err(Cause::Stale { nodes: Vec::new() }.at(admission.epoch));
        }
        Ok(admission)
    }

    /// Makes a read linearizable: confirms the term, and waits for the head that it saw.
    async fn confirm_term(
        self: &Arc<Self>,
        term: Term,
        head: Option<Position>,
        deadline: Instant,
    ) -> Result<(), Refused> {
        let admission = self.admit_in(term, Intent::ReadExact).await?;
        let (admission, lane) = self.begin_read(admission, deadline).await?;
        self.finish_read(&admission, &lane, head, deadline).await
    }

    /// Runs `work` on the head that is `known`, or else on the stored one.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        term: Term,
        tag: &Bytes,
        known: Option<(Arc<Head>, Option<Position>)>,
        caller: Caller<'_>,
        room: Room,
        work: impl FnOnce(&mut Txn) -> Result<T, Status> + Send + 'static,
    ) -> Result<Ran<T>, Refused> {
        let (tag, imports, notices) = (tag.clone(), caller.imports, self.notices.clone());
        let charge = caller
            .wait_limit
            .map(|_| self.budget.charge(current_connection()));
        let run = move |records: Records| {
            let seen = known.map_or_else(|| stored_head(&records, &tag), Ok)?;
            if seen.0.import.is_none() {
                notices.note_whole(&tag);
            } else if !imports {
                notices.note_partial(&tag, false);
                return Err(Cause::invalid(
                    PARTLY_IMPORTED,
                    format!(
                        "tag \"{}\" is partly imported; wait for the import, or repeat it with --overwrite",
                        tag.escape_ascii()
                    ),
                ));
            }
            let mut txn = Txn {
                tag,
                records,
                head: Head::clone(&seen.0),
                head_version: seen.1,
                kind: None,
                changed_bytes: 0,
                memory: charge.map(|charge| Mutex::new((0, charge))),
                failure: OnceLock::new(),
            };
            let result = catch_unwind(AssertUnwindSafe(|| work(&mut txn))).unwrap_or_else(|_| {
                Err(Status::internal(
                    "the transaction panicked, and changed nothing; see the node's log",
                ))
            });
            txn.failure
                .take()
                .map_or(Ok(Ran { txn, seen, result }), Err)
        };
        self.on_snapshot(term, (room, caller), run).await
    }

    /// Runs `read` on a blocking thread, with a snapshot from `term`. Its reads fail once this call has ended without it.
    async fn on_snapshot<T: Send + 'static>(
        self: &Arc<Self>,
        term: Term,
        (room, caller): (Room, Caller<'_>),
        read: impl FnOnce(Records) -> Result<T, Cause> + Send + 'static,
    ) -> Result<T, Refused> {
        let (node, is_abandoned) = (self.clone(), Arc::<AtomicBool>::default());
        let mut waiting = Waiting(Some(is_abandoned.clone()));
        let read = simulated::spawn_blocking(move || {
            let snapshot = node.store.snapshot(term.place.slot);
            // A follower can hold the deletion of a head without its rows, which no closure may see.
            let view = node.guard.view();
            term.check(&view)?;
            let records = Records {
                snapshot: snapshot.map_err(|error| Cause::from(error).at(view.epoch()))?,
                ring_order: (view.lookup.as_ref())
                    .map(|map| KeyHash::of(&map.snapshot().layout))
                    .unwrap_or_default(),
                is_abandoned,
            };
            let read = || records.check_wanted().and_then(|()| read(records));
            let result = match simulated::is_simulated() {
                true => read(),
                false => room.measure(read),
            };
            result.map_err(|cause| cause.at(view.epoch()))
        });
        let read = self.until_deadline(caller, read).await?;
        // An export goes on reading the snapshot.
        waiting.0 = None;
        read.map_err(|error| Cause::Unavailable(error.to_string()).at(self.epoch()))?
    }
}

/// Sets [`Records::is_abandoned`] when it is dropped.
struct Waiting(Option<Arc<AtomicBool>>);

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(is_abandoned) = &self.0 {
            is_abandoned.store(true, Relaxed);
        }
    }
}

/// Why closures wait for their turn.
fn bottleneck(capacity: &Capacity) -> Bottleneck {
    match capacity.is_short_of_cpu() {
        true => Bottleneck::Cpu,
        false => Bottleneck::Closures,
    }
}

fn stored_head(records: &Records, tag: &[u8]) -> Result<(Arc<Head>, Option<Position>), Cause> {
    let record = records.head(tag)?;
    match record.and_then(|record| Some((record.value?, record.version))) {
        Some((value, version)) => Ok((Arc::new(Head::decode(&value)?), Some(version))),
        None => Ok(Default::default()),
    }
}

impl Txn {
    /// Releases the snapshot. Keep the second part as long as the closure's result.
    fn into_head(self) -> (Head, impl Send + use<>) {
        (self.head, self.memory)
    }
}
