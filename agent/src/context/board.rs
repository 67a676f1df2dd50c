//! The state that this node reports to the leader, and which parts of it are still unsent.
//!
//! Progress is made durable before it is recorded here. A new control stream gets a full report, and
//! later reports carry only the changes.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1::{MoveReport, RepartitionProgress, ReplicaComparison, ServiceReport};
use annulus_ring::{Epoch, NodeId, Position, SessionId, Slot};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    context::{reachability::Unreached, space::Disk},
    store::{DigestAt, Held},
};

/// The pseudo session ID under which live replicas are reported.
pub(crate) const LIVE: SessionId = SessionId(0);

/// One replica's progress, as reported to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaProgress {
    pub attempt: u32,
    pub staged: bool,
    pub copied: Option<Position>,
    pub watermark: Option<Position>,
    pub digest: Option<DigestAt>,
    pub joint: Option<Position>,
    /// How many records the replica is behind, while new writes keep it from being verified.
    pub lag: Option<u64>,
}

/// This node's progress in running handover and failover batches, by batch ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Batches {
    /// As owner: the final write position of each sealed and drained slot.
    pub sealed: BTreeMap<u64, Vec<Position>>,
    /// As successor: the owner's final positions, up to which this node has caught up.
    pub confirmed: BTreeMap<u64, Vec<Position>>,
    /// Failovers in which this node has fenced the owner, with no earlier request in flight.
    pub fenced: BTreeSet<u64>,
    /// As successor in a failover: the nodes whose tails it has stored.
    pub succeeded: BTreeMap<u64, Vec<NodeId>>,
    /// On an exclusive ring: the results of the service's hooks.
    pub moves: BTreeMap<u64, MoveReport>,
}

impl Batches {
    fn len(&self) -> usize {
        self.sealed.len()
            + self.confirmed.len()
            + self.fenced.len()
            + self.succeeded.len()
            + self.moves.len()
    }
}

/// A full or incremental report.
#[derive(Debug)]
pub(crate) struct ReportData {
    pub summary: Summary,
    pub slots: Vec<((SessionId, Slot), ReplicaProgress)>,
    pub source_digests: Vec<((SessionId, Slot, NodeId), DigestAt)>,
}

/// The node-wide state, which even an incremental report carries in full.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    pub adopted: Epoch,
    pub batches: Batches,
    /// The batches that hold up requests on this node.
    pub busy: BTreeSet<u64>,
    /// The retained replicas that were deleted since the last report.
    pub released: BTreeMap<SessionId, BTreeSet<Slot>>,
    pub retained: BTreeMap<SessionId, BTreeSet<Slot>>,
    pub copied_bytes: u64,
    pub disk: Option<Disk>,
    pub held: Option<Held>,
    pub copy_bytes_per_second: u64,
    pub unheld: u32,
    pub behind: u32,
    pub unreached: Vec<Unreached>,
    pub hits: Option<(SessionId, u16)>,
    pub repartition: Option<RepartitionProgress>,
    pub service: Option<ServiceReport>,
    pub comparison: Option<ReplicaComparison>,
}

#[derive(Debug, Default)]
struct BoardState {
    summary: Summary,
    slots: BTreeMap<(SessionId, Slot), ReplicaProgress>,
    source_digests: BTreeMap<(SessionId, Slot, NodeId), DigestAt>,
    // The changes that have not been sent on the current control stream.
    new_slots: BTreeSet<(SessionId, Slot)>,
    new_digests: BTreeSet<(SessionId, Slot, NodeId)>,
    unsent: bool,
    /// Whether writes are paused until an unsent change reaches the leader.
    urgent: bool,
}

impl BoardState {
    /// Forgets the progress and digests of the replicas for which `keep` returns false.
    fn retain(&mut self, keep: impl Fn(SessionId, Slot) -> bool) {
        self.slots.retain(|key, _| keep(key.0, key.1));
        self.source_digests.retain(|key, _| keep(key.0, key.1));
        self.new_slots.retain(|key| keep(key.0, key.1));
        self.new_digests.retain(|key| keep(key.0, key.1));
    }
}

/// The reportable state. The agent's tasks update it, and the control stream sends it.
#[derive(Debug, Default)]
pub(crate) struct Board {
    state: Mutex<BoardState>,
    changed: Notify,
}

impl Board {
    fn change(&self, change: impl FnOnce(&mut BoardState)) {
        let mut state = self.state.lock();
        state.unsent = true;
        change(&mut state);
        drop(state);
        self.changed.notify_one();
    }

    /// Sets one field of the summary, and triggers a report if its value changed.
    fn set<T: PartialEq>(&self, value: T, field: fn(&mut Summary) -> &mut T) {
        if *field(&mut self.state.lock().summary) != value {
            self.change(|state| *field(&mut state.summary) = value);
        }
    }

    /// Waits for an unsent change, and returns whether its report may be delayed. If a report is
    /// already `scheduled`, this waits only for a change that blocked writes are waiting on. Supports
    /// one waiter.
    pub(crate) async fn changed(&self, scheduled: bool) -> bool {
        loop {
            let changed = self.changed.notified();
            let (unsent, urgent) = {
                let state = self.state.lock();
                (state.unsent, state.urgent)
            };
            if urgent || (unsent && !scheduled) {
                return !urgent;
            }
            changed.await;
        }
    }

    /// Triggers a report to the leader, after a change to state that is stored elsewhere.
    pub(crate) fn touch(&self) {
        self.change(|_| ());
    }

    pub(crate) fn adopted(&self, epoch: Epoch) {
        self.change(|state| state.summary.adopted = state.summary.adopted.max(epoch));
    }

    /// Updates one replica's progress, and triggers a report if it changed.
    pub(crate) fn update_replica(
        &self,
        session: SessionId,
        slot: Slot,
        change: impl FnOnce(&mut ReplicaProgress),
    ) {
        let mut state = self.state.lock();
        let progress = state.slots.entry((session, slot)).or_default();
        let before = progress.clone();
        change(progress);
        if *progress != before {
            state.new_slots.insert((session, slot));
            state.unsent = true;
            drop(state);
            self.changed.notify_one();
        }
    }

    pub(crate) fn source_digest(
        &self,
        session: SessionId,
        slot: Slot,
        peer: NodeId,
        digest: DigestAt,
    ) {
        self.change(|state| {
            let key = (session, slot, peer);
            state.new_digests.insert(key.clone());
            state.source_digests.insert(key, digest);
        });
    }

    /// Records progress in handover or failover batches. It is reported at once, because their slots
    /// take no writes.
    pub(crate) fn progress(&self, change: impl FnOnce(&mut Batches)) {
        self.change(|state| {
            state.urgent = true;
            change(&mut state.summary.batches);
        });
    }

    /// Records the batches that hold up requests. Only a new one triggers a report.
    pub(crate) fn busy(&self, batches: BTreeSet<u64>) {
        let mut state = self.state.lock();
        let has_new = !batches.is_subset(&state.summary.busy);
        state.summary.busy = batches;
        drop(state);
        if has_new {
            self.progress(|_| ());
        }
    }

    /// Asks the leader to abort a batch of an exclusive ring.
    pub(crate) fn fail_move(&self, batch: u64) {
        self.progress(|progress| {
            let report = progress.moves.entry(batch).or_default();
            (report.wave, report.failed) = (batch, true);
        });
    }

    pub(crate) fn has_fenced(&self, batch: u64) -> bool {
        self.state.lock().summary.batches.fenced.contains(&batch)
    }

    /// Forgets the handover and failover batches that have ended.
    pub(crate) fn keep_batches(&self, is_open: impl Fn(&u64) -> bool) {
        let mut state = self.state.lock();
        let batches = &mut state.summary.batches;
        let before = batches.len();
        batches.sealed.retain(|id, _| is_open(id));
        batches.confirmed.retain(|id, _| is_open(id));
        batches.moves.retain(|id, _| is_open(id));
        batches.fenced.retain(&is_open);
        batches.succeeded.retain(|id, _| is_open(id));
        if batches.len() < before {
            state.unsent = true;
            self.changed.notify_one();
        }
    }

    pub(crate) fn released(&self, session: SessionId, slots: &[Slot]) {
        self.change(|state| {
            let summary = &mut state.summary;
            summary.released.entry(session).or_default().extend(slots);
            if let Some(kept) = summary.retained.get_mut(&session) {
                for slot in slots {
                    kept.remove(slot);
                }
            }
            summary.retained.retain(|_, kept| !kept.is_empty());
        });
    }

    pub(crate) fn retained(&self, retained: BTreeMap<SessionId, BTreeSet<Slot>>) {
        self.set(retained, |summary| &mut summary.retained);
    }

    pub(crate) fn kept(&self, session: SessionId) -> BTreeSet<Slot> {
        let retained = &self.state.lock().summary.retained;
        retained.get(&session).cloned().unwrap_or_default()
    }

    pub(crate) fn copied(&self, bytes: u64) {
        self.change(|state| state.summary.copied_bytes += bytes);
    }

    /// Sets this node's copy rate limit, once at startup. 0 means unlimited.
    pub(crate) fn limit(&self, copy_bytes_per_second: u64) {
        self.state.lock().summary.copy_bytes_per_second = copy_bytes_per_second;
    }

    /// Records the size of the live replicas and the free disk space.
    pub(crate) fn set_usage(&self, held: Option<Held>, disk: Option<Disk>) {
        self.set(disk, |summary| &mut summary.disk);
        self.set(held, |summary| &mut summary.held);
    }

    /// Records how many slots are assigned to this node but have no local replica.
    pub(crate) fn unheld(&self, ranges: u32) {
        self.set(ranges, |summary| &mut summary.unheld);
    }

    pub(crate) fn service(&self, change: impl FnOnce(&mut ServiceReport)) {
        let mut report = self
            .state
            .lock()
            .summary
            .service
            .clone()
            .unwrap_or_default();
        change(&mut report);
        self.set(Some(report), |summary| &mut summary.service);
    }

    /// Records how many of this node's replicas lag behind their owners.
    pub(crate) fn behind(&self, ranges: u32) {
        self.set(ranges, |summary| &mut summary.behind);
    }

    pub(crate) fn behind_count(&self) -> u32 {
        self.state.lock().summary.behind
    }

    /// Records progress in the comparison after an upgrade.
    pub(crate) fn comparison(&self, progress: ReplicaComparison) {
        self.set(Some(progress), |summary| &mut summary.comparison);
    }

    /// Records the owners that this node cannot reach directly.
    pub(crate) fn unreached(&self, nodes: Vec<Unreached>) {
        self.set(nodes, |summary| &mut summary.unreached);
    }

    /// Records a warming cache's hits per 1,000 lookups.
    pub(crate) fn hits(&self, hits: Option<(SessionId, u16)>) {
        self.set(hits, |summary| &mut summary.hits);
    }

    /// Records progress in a repartition. Set `urgent` during the cutover, to report it without delay.
    pub(crate) fn repartition(&self, progress: Option<RepartitionProgress>, urgent: bool) {
        if self.state.lock().summary.repartition != progress {
            self.change(|state| {
                state.summary.repartition = progress;
                state.urgent |= urgent;
            });
        }
    }

    /// Forgets the progress of ended sessions, to bound memory, and resets the count of copied bytes.
    pub(crate) fn session(&self, running: Option<SessionId>) {
        let mut state = self.state.lock();
        let keep = |session: SessionId| session == LIVE || Some(session) == running;
        state.retain(|session, _| keep(session));
        state.summary.copied_bytes = 0;
        state.summary.hits = state.summary.hits.filter(|(session, _)| keep(*session));
    }

    /// Forgets the digest comparisons of live replicas in slots that a new epoch changed. They prove
    /// nothing about that epoch, and the next leader would mistake them for fresh ones.
    pub(crate) fn forget_comparisons(&self, changed: &BTreeSet<Slot>) {
        self.state
            .lock()
            .retain(|session, slot| session != LIVE || !changed.contains(&slot));
    }

    /// Forgets all per-slot state, after a conversion has renumbered the slots.
    pub(crate) fn forget_slots(&self) {
        self.change(|state| {
            state.retain(|_, _| false);
            state.summary.released.clear();
            state.summary.retained.clear();
            state.summary.batches = Batches::default();
            state.summary.hits = None;
        });
    }

    /// The adopted epoch that the next report will carry.
    pub(crate) fn adopted_epoch(&self) -> Epoch {
        self.state.lock().summary.adopted
    }

    /// Forgets the digest comparisons of live replicas that the leader no longer asks for.
    pub(crate) fn keep_live(&self, keep: impl Fn(Slot) -> bool) {
        let mut state = self.state.lock();
        state
            .slots
            .retain(|(session, slot), _| *session != LIVE || keep(*slot));
        state
            .new_slots
            .retain(|(session, slot)| *session != LIVE || keep(*slot));
    }

    /// Builds the next report. Set `whole` for the first report on a new control stream.
    pub(crate) fn take(&self, whole: bool) -> ReportData {
        let mut state = self.state.lock();
        let state = &mut *state;
        let summary = state.summary.clone();
        // Deletions are reported only once. Losing that report is harmless, because every report lists
        // all remaining retained replicas.
        state.summary.released.clear();
        (state.unsent, state.urgent) = (false, false);
        if whole {
            state.new_slots = state.slots.keys().copied().collect();
            state.new_digests = state.source_digests.keys().cloned().collect();
        }
        let slots = std::mem::take(&mut state.new_slots).into_iter();
        let digests = std::mem::take(&mut state.new_digests).into_iter();
        let slots = slots.filter_map(|key| Some((key, state.slots.get(&key)?.clone())));
        let digests = digests.filter_map(|key| state.source_digests.get(&key).map(|at| (key, *at)));
        ReportData {
            summary,
            slots: slots.collect(),
            source_digests: digests.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_end_of_a_handover_batch_triggers_a_report_to_the_leader() {
        let board = Board::default();
        board.progress(|batches| batches.fenced.extend([1]));
        board.take(false);
        board.keep_batches(|_| true);
        assert_eq!(board.changed(false).now_or_never(), None);
        board.keep_batches(|_| false);
        assert_eq!(board.changed(false).now_or_never(), Some(true));
    }

    #[test]
    fn a_new_control_stream_gets_a_full_report_and_later_only_changes() {
        let board = Board::default();
        let session = SessionId(3);
        board.update_replica(session, Slot(1), |progress| progress.staged = true);
        board.adopted(Epoch(5));
        assert_eq!(board.take(false).slots.len(), 1);
        assert_eq!(board.take(false).slots.len(), 0);
        board.update_replica(session, Slot(2), |progress| progress.staged = true);
        let report = board.take(false);
        assert_eq!((report.summary.adopted, report.slots.len()), (Epoch(5), 1));
        assert_eq!(board.take(true).slots.len(), 2);
        board.session(None);
        assert_eq!(board.take(true).slots.len(), 0);
    }

    #[test]
    fn a_busy_batch_is_reported_once_and_without_delay() {
        let board = Board::default();
        board.busy([1, 2].into());
        assert_eq!(board.changed(true).now_or_never(), Some(false));
        board.take(false);
        board.busy([2].into());
        assert_eq!(board.changed(false).now_or_never(), None);
        assert_eq!(board.take(false).summary.busy, BTreeSet::from([2]));
    }

    #[test]
    fn progress_that_unblocks_writes_is_reported_without_delay() {
        let board = Board::default();
        let now = |scheduled| board.changed(scheduled).now_or_never();
        assert_eq!(now(false), None);
        board.copied(1);
        assert_eq!((now(false), now(true)), (Some(true), None));
        board.progress(|batches| batches.fenced.extend([1]));
        assert_eq!((now(false), now(true)), (Some(false), Some(false)));
        board.take(false);
        assert_eq!((now(false), now(true)), (None, None));
    }
}
