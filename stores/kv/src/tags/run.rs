//! Runs a transaction's closure on a snapshot, and decides when its result may be returned.
//!
//! No admission is held while a closure runs, so a slow one delays no handover. Each later step is admitted again, and
//! only in the term of the snapshot.

use std::{
    num::NonZeroUsize,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock},
    time::Duration,
};

use annulus_agent::{
    guard::{Admission, EpochGuard, Intent, NodeView, Place, Stamp},
    simulated,
    store::KeyHash,
};
use annulus_client::grpc::node::{Calls, Origin};
use annulus_daemon::capacity::{Capacity, Room};
use annulus_ring::{Epoch, FeatureLevel, Generation, Position};
use bytes::Bytes;
use tokio::time::Instant;
use tonic::Status;

use super::{Txn, commit::Written, head::Head, locks::Locks, records::Records};
use crate::{
    limits,
    refused::{Cause, Refused},
    server::{full_peers::Kind, node::Node, service::DEFAULT_TIMEOUT},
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
    /// How long the closure may wait for its turn.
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
        let turn = state.writes.enter(state.locks.lock(tag), caller.wait_limit);
        let (mut locked, room) = turn.await.ok_or_else(|| self.overloaded())?;
        let term = self.begin(place, caller, Intent::Write).await?;
        let latest = locked.latest.clone().filter(|latest| latest.term == term);
        let known = latest.as_ref().map(Written::seen);
        let Ran { txn, seen, result } = self.run(term, tag, known, caller, room, work).await?;
        let (deadline, changed) = (caller.deadline(), txn.kind.filter(|_| result.is_ok()));
        let head = txn.into_head();
        if let Some(kind) = changed {
            let head = self
                .fit(&mut locked, term, head, seen.0, kind, deadline)
                .await?;
            let written = self
                .write_head(&mut locked, term, head, kind, deadline)
                .await?;
            if let Some(origin) = caller.origin {
                state.calls.count_write(place.slot, origin);
            }
            self.spill_or_unlock(locked, &written);
            self.acknowledged(&written.write, deadline).await?;
            return Ok(result);
        }
        let (head, version) = seen;
        let has_failed = latest
            .as_ref()
            .is_some_and(|latest| latest.write.has_failed());
        // The store may lack a head whose write has failed.
        let must_write = |head| has_failed || self.store.may_be_revived(head, term.number);
        if version.is_some_and(must_write) {
            let written = self
                .write_head(&mut locked, term, head, Kind::Delete, deadline)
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
        let (_, version) = ran.seen;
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
        let list = move |records: Records| Ok(records.tags(after.as_deref(), limit)?);
        let tags = self.on_snapshot(term, room, list).await?;
        self.confirm_term(term, None, caller.deadline()).await?;
        Ok(tags)
    }

    async fn room_to_read(&self, caller: Caller<'_>) -> Result<Room, Refused> {
        let turn = self
            .transactions
            .reads
            .enter(async {}, caller.wait_limit)
            .await;
        Ok(turn.ok_or_else(|| self.overloaded())?.1)
    }

    fn overloaded(&self) -> Refused {
        self.metrics.overloaded.inc();
        let text =
            "the node or the tag is overloaded, and the transaction did not run; retry shortly";
        Cause::Unavailable(text.to_owned()).at(self.epoch())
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
        self.on_snapshot(term, room, run).await
    }

    /// Runs `read` on a blocking thread, with a snapshot from `term`.
    async fn on_snapshot<T: Send + 'static>(
        self: &Arc<Self>,
        term: Term,
        room: Room,
        read: impl FnOnce(Records) -> Result<T, Cause> + Send + 'static,
    ) -> Result<T, Refused> {
        let node = self.clone();
        let read = simulated::spawn_blocking(move || {
            let (_room, snapshot) = (room, node.store.snapshot(term.place.slot));
            // A follower can hold the deletion of a head without its rows, which no closure may see.
            let view = node.guard.view();
            term.check(&view)?;
            let records = Records {
                snapshot: snapshot.map_err(|error| Cause::from(error).at(view.epoch()))?,
                ring_order: (view.lookup.as_ref())
                    .map(|map| KeyHash::of(&map.snapshot().layout))
                    .unwrap_or_default(),
            };
            read(records).map_err(|cause| cause.at(view.epoch()))
        });
        read.await
            .map_err(|error| Cause::Unavailable(error.to_string()).at(self.epoch()))?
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
    /// Releases the snapshot.
    fn into_head(self) -> Head {
        self.head
    }
}
