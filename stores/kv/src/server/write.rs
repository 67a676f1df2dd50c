//! The owner's write path, from admission to acknowledgement.
//!
//! ```text
//!   admit -> assign a position under the slot's lock -> commit and sync locally
//!         -> send to the other replicas -> every write quorum holds it -> acknowledge
//! ```
//!
//! The local commit comes first, so every position that another node has seen is on this disk, and none
//! is reused in an ownership term. The write is then *pending*: it is resent until it is acknowledged,
//! even if its caller has timed out. It keeps its *admission*, by which the agent counts it as in
//! flight. So the node acknowledges an epoch that changes the slot only after the write has been
//! *restamped* (admitted again under that epoch) or has failed.

use std::sync::{Arc, atomic::Ordering};

use annulus_agent::{
    guard::{Admission, Intent, NodeView, Place, Stamp},
    store::{Record, StoreError},
};
use annulus_ring::{Epoch, Handle, Position, Step};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use crate::{
    refused::{Cause, Refused},
    server::{
        backpressure::{self, Reservation},
        full_peers::{FullPeers, Kind},
        lane::{Lane, NotAssigned, Watch},
        node::Node,
        window::Permit,
    },
};

/// The owner's state for one write.
pub(crate) struct Write {
    pub lane: Arc<Lane>,
    pub record: Record,
    /// A tag's head has a value even if its transaction only deletes.
    pub kind: Kind,
    /// The ownership term in which the write is replicated.
    pub term: Epoch,
    state: Mutex<State>,
    settled: Notify,
}

struct State {
    phase: Phase,
    /// The agent's permission to run the write under one epoch. Held until the write is acknowledged or
    /// fails.
    admission: Option<Arc<Admission>>,
    /// The replicas that have stored the write durably.
    holders: Vec<Handle>,
    /// Held as long as the admission.
    room: Option<Arc<[Permit; 2]>>,
}

#[derive(Clone, Debug)]
enum Phase {
    Pending,
    Acknowledged,
    Failed(Refused),
}

impl Write {
    pub fn new(
        lane: Arc<Lane>,
        record: Record,
        kind: Kind,
        admission: Arc<Admission>,
    ) -> Arc<Self> {
        let term = admission.reign;
        Self::with((lane, term), record, kind, Phase::Pending, Some(admission))
    }

    /// A write that has ended, and that a follower still lacks.
    pub fn ended(lane: Arc<Lane>, term: Epoch, record: Record, kind: Kind) -> Arc<Self> {
        Self::with((lane, term), record, kind, Phase::Acknowledged, None)
    }

    fn with(
        (lane, term): (Arc<Lane>, Epoch),
        record: Record,
        kind: Kind,
        phase: Phase,
        admission: Option<Arc<Admission>>,
    ) -> Arc<Self> {
        let state = State {
            phase,
            admission,
            holders: Vec::new(),
            room: None,
        };
        Arc::new(Self {
            lane,
            record,
            kind,
            term,
            state: Mutex::new(state),
            settled: Notify::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// What the write counts in a queue.
    pub fn cost(&self) -> usize {
        backpressure::cost(&self.record.key, self.record.value.as_ref())
    }

    /// Whether this replica has stored the write durably.
    pub fn is_held_by(&self, handle: Handle) -> bool {
        self.state().holders.contains(&handle)
    }

    /// Whether the write was acknowledged or has failed.
    pub fn is_settled(&self) -> bool {
        !matches!(self.state().phase, Phase::Pending)
    }

    pub fn has_failed(&self) -> bool {
        matches!(self.state().phase, Phase::Failed(_))
    }

    /// Whether the write is pending, and has no quorum without a replica whose disk is full.
    pub fn needs_full_peer(&self, full: &FullPeers, view: &NodeView) -> bool {
        let (state, kind) = (self.state(), self.kind);
        (state.admission.as_ref())
            .is_some_and(|admission| full.are_needed(view, admission, kind, &state.holders))
    }

    /// Waits until the write is acknowledged, or fails with an unknown outcome.
    pub async fn outcome(&self) -> Result<(), Refused> {
        loop {
            let settled = self.settled.notified();
            let phase = self.state().phase.clone();
            match phase {
                Phase::Pending => settled.await,
                Phase::Acknowledged => return Ok(()),
                Phase::Failed(refused) => return Err(refused),
            }
        }
    }

    /// The write's admission, if the slot has changed since it was granted.
    pub(crate) fn outdated(&self) -> Option<Arc<Admission>> {
        let admission = self.state().admission.clone();
        admission.filter(|admission| admission.outdated())
    }

    /// Moves the write to the epoch of `renewed`, but only if that is newer. Two tasks may do this at
    /// once under different views. If the older view won, the node could never acknowledge the newer
    /// epoch.
    pub(crate) fn renew(&self, renewed: Admission) {
        let mut state = self.state();
        if let Some(present) = &mut state.admission
            && present.epoch < renewed.epoch
        {
            *present = Arc::new(renewed);
        }
    }
}

/// A key and its new value; `None` deletes.
pub(crate) type Item = (Bytes, Option<Bytes>);

/// What `items` count in a window.
pub(crate) fn cost_of<'a>(items: impl IntoIterator<Item = &'a Item>) -> usize {
    let cost = |(key, value): &Item| backpressure::cost(key, value.as_ref());
    items.into_iter().map(cost).sum()
}

/// Copies an item of a request. A queued write would otherwise keep the request's whole buffer in memory.
pub(crate) fn detach((key, value): Item) -> Item {
    let value = value.as_deref().map(Bytes::copy_from_slice);
    (Bytes::copy_from_slice(&key), value)
}

/// What keeps a write from starting.
#[derive(Clone, Copy)]
pub(crate) enum Unless<'a> {
    Never,
    /// Another write of one of its keys, according to this watch.
    Written(&'a Watch),
}

impl Node {
    /// Writes records to one slot in order, and returns one result for each.
    ///
    /// If the whole call fails, nothing was written. Writes that are still pending at `deadline` get
    /// [`Cause::Unknown`].
    pub(crate) async fn write(
        self: &Arc<Self>,
        place: Place,
        stamp: Stamp,
        items: Vec<Item>,
        deadline: Instant,
    ) -> Result<Vec<Result<Position, Refused>>, Refused> {
        self.check_room(place.slot, deadline).await?;
        let room = self
            .reserve(place.slot, cost_of(&items), Some(deadline))
            .await?;
        let admission = self.guard.admit(place, stamp, Intent::Write).await?;
        let items: Vec<Item> = items.into_iter().map(detach).collect();
        let kind = Kind::of(items.iter().map(|(_, value)| value));
        let writes = self
            .start_writes(admission, items, kind, deadline, (room, ()))
            .await?;
        let mut results = Vec::with_capacity(writes.len());
        for write in &writes {
            let acknowledged = self.acknowledged(write, deadline).await;
            results.push(acknowledged.map(|()| write.record.version));
        }
        Ok(results)
    }

    /// Assigns positions, and queues the local commit. The second part of `held` is dropped when that has ended. Nothing is written
    /// if this fails, or is canceled.
    pub(crate) async fn start_writes(
        self: &Arc<Self>,
        admission: Admission,
        items: Vec<Item>,
        kind: Kind,
        deadline: Instant,
        held: (Reservation, impl Send + 'static),
    ) -> Result<Vec<Arc<Write>>, Refused> {
        let admission = Arc::new(admission);
        self.start_writes_unless(admission, items, kind, deadline, held, Unless::Never)
            .await
    }

    /// As [`Self::start_writes`], with a condition.
    pub(crate) async fn start_writes_unless(
        self: &Arc<Self>,
        admission: Arc<Admission>,
        items: Vec<Item>,
        kind: Kind,
        deadline: Instant,
        (room, until_stored): (Reservation, impl Send + 'static),
        unless: Unless<'_>,
    ) -> Result<Vec<Arc<Write>>, Refused> {
        let refuse = |cause: Cause| cause.at(self.epoch());
        let lane = self.open_lane(&admission).await?;
        // After the deadline the caller may have sent a newer write, which this one must not overwrite.
        if Instant::now() >= deadline {
            return Err(refuse(Cause::Unavailable(
                "the deadline passed before the write started".into(),
            )));
        }
        let records = items.iter().map(|(key, value)| (key, value));
        let claim = self.store.claim_space(records, kind == Kind::Delete);
        let claim = claim.map_err(|error| refuse(error.into()))?;
        if (self.full_peers).are_needed(&self.guard.view(), &admission, kind, &[]) {
            return Err(refuse(Cause::Unavailable(format!(
                "too few replicas of slot {} have disk space for a write quorum; free up space on them",
                admission.slot
            ))));
        }
        let writes = self
            .assign(
                &lane,
                &admission,
                items,
                kind,
                (room, (claim, until_stored)),
                unless,
            )
            .map_err(|error| match error {
                NotAssigned::OtherTerm => Cause::Stale { nodes: Vec::new() }.at(admission.epoch),
                NotAssigned::Conflict => refuse(Cause::Unavailable(
                    "one of the keys is being written; retry shortly".into(),
                )),
                NotAssigned::Store(error) => refuse(error.into()),
            })?;
        // If the view changed since the epoch check, the task that follows views may have missed these
        // writes. Move them to the new epoch here.
        if admission.outdated() {
            writes.iter().for_each(|write| self.restamp(write));
        }
        Ok(writes)
    }

    /// Waits until a write is acknowledged. After an error, its outcome is unknown.
    pub(crate) async fn acknowledged(
        &self,
        write: &Write,
        deadline: Instant,
    ) -> Result<(), Refused> {
        self.wait(deadline, write.outcome()).await.map_err(|late| {
            let text = format!("{} was not acknowledged {late}", write.record.version);
            Cause::Unknown(text).at(self.epoch())
        })?
    }

    fn assign(
        self: &Arc<Self>,
        lane: &Arc<Lane>,
        admission: &Arc<Admission>,
        items: Vec<Item>,
        kind: Kind,
        (room, until_stored): (Reservation, impl Send + 'static),
        unless: Unless<'_>,
    ) -> Result<Vec<Arc<Write>>, NotAssigned> {
        let until_settled = room.until_settled.clone();
        let make = |index: usize, version: Position| {
            let (key, value) = items[index].clone();
            let kind = if value.is_none() { Kind::Delete } else { kind };
            let record = Record {
                key,
                version,
                value,
            };
            let write = Write::new(lane.clone(), record, kind, admission.clone());
            write.state().room = Some(until_settled.clone());
            write
        };
        let own = admission.own;
        let submit = |writes: &[Arc<Write>], acknowledged: Option<Position>| {
            if matches!(unless, Unless::Written(watch) if watch.conflicts_with(writes)) {
                return Err(NotAssigned::Conflict);
            }
            let records = writes.iter().map(|write| write.record.clone()).collect();
            let (node, submitted, queued_in) = (self.clone(), writes.to_vec(), lane.clone());
            // A write that fails while it is queued is still stored, so it stays in flight until then.
            let in_flight = admission.clone();
            room.mark_used();
            let done = move |result: Result<(), StoreError>| {
                drop((in_flight, room, until_stored));
                match result {
                    Ok(()) => node.committed(&submitted, own),
                    Err(error) => {
                        // The commit failed, but may still have reached the disk.
                        let refused = Cause::Unknown(error.to_string()).at(node.epoch());
                        submitted
                            .iter()
                            .for_each(|write| node.fail(write, refused.clone()));
                    }
                }
                queued_in.end_commit();
            };
            self.store
                .submit(lane.slot, records, acknowledged, Box::new(done))
                .map_err(NotAssigned::Store)?;
            self.pending.fetch_add(writes.len(), Ordering::Relaxed);
            Ok(())
        };
        lane.assign(admission.reign, make, items.len(), submit)
    }

    /// Replicates writes that were committed locally. Runs on the store's writer thread.
    fn committed(self: &Arc<Self>, writes: &[Arc<Write>], own: Handle) {
        for write in writes {
            self.hold(write, own);
        }
        self.send(writes);
    }

    /// Records that a replica has stored the write durably, and acknowledges it if that makes a quorum.
    pub(crate) fn hold(&self, write: &Arc<Write>, handle: Handle) {
        let mut state = write.state();
        if !state.holders.contains(&handle) {
            state.holders.push(handle);
        }
        self.acknowledge(write, state);
    }

    /// Acknowledges the write if every write quorum holds it and the guard still allows a response.
    fn acknowledge(&self, write: &Arc<Write>, mut state: MutexGuard<'_, State>) {
        let satisfied = state.admission.as_ref().filter(|admission| {
            state.holders.contains(&admission.own) && admission.satisfied(&state.holders)
        });
        if let Some(admission) = satisfied {
            if let Err(refusal) = admission.may_answer() {
                let refused = Refused::from(refusal);
                let text = format!("stored but not acknowledged: {refused}");
                drop(state);
                self.fail(write, Cause::Unknown(text).at(refused.epoch));
                return;
            }
            // A cache's incoming replica may already have fetched its last tail, so wait for the restamp.
            if self.guard.is_cache()
                && admission.outdated()
                && self.guard.view().step() == Some(Step::Joint)
            {
                return;
            }
            state.phase = Phase::Acknowledged;
            let admission = state.admission.take();
            drop(state);
            self.settle(write, false);
            // Release the admission last, because it keeps the write counted as in flight.
            drop(admission);
        }
    }

    /// Fails a pending write. It may still take effect.
    pub(crate) fn fail(&self, write: &Arc<Write>, refused: Refused) {
        let mut state = write.state();
        if !matches!(state.phase, Phase::Pending) {
            return;
        }
        state.phase = Phase::Failed(refused);
        let admission = state.admission.take();
        drop(state);
        self.settle(write, true);
        drop(admission);
    }

    fn settle(&self, write: &Arc<Write>, failed: bool) {
        write.state().room = None;
        write.lane.settle(write, failed);
        if failed {
            self.lanes.failed().insert(write.lane.slot);
        } else {
            self.lanes.note_active(write.lane.slot);
        }
        self.pending.fetch_sub(1, Ordering::Relaxed);
        write.settled.notify_waiters();
    }

    /// If the slot changed, moves a pending write to the current epoch: it keeps its position and goes
    /// to the new replicas. Fails the write if this node may no longer write to the slot.
    pub(crate) fn restamp(self: &Arc<Self>, write: &Arc<Write>) {
        let renew = |old: Arc<Admission>| old.restamp().map(|renewed| write.renew(renewed));
        match write.outdated().map(renew) {
            None => {}
            Some(Ok(())) => {
                let state = write.state();
                // Until the local commit, a crash would let this node assign the position again.
                // `committed` then sends the write.
                let is_uncommitted =
                    |admission: &Arc<Admission>| !state.holders.contains(&admission.own);
                if state.admission.as_ref().is_some_and(is_uncommitted) {
                    return;
                }
                // The replicas that already hold the write may satisfy the new quorums.
                self.acknowledge(write, state);
                self.send(std::slice::from_ref(write));
            }
            Some(Err(refusal)) => {
                let refused = Refused::from(refusal);
                let text = format!("no longer the owner: {refused}");
                self.fail(write, Cause::Unknown(text).at(refused.epoch));
            }
        }
    }
}
