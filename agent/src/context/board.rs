//! The state that this node reports to the leader, and which parts of it are still unsent.
//!
//! Progress is made durable before it is put on the board. A new control stream gets a full report, and
//! later reports carry only the changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use annulus_proto::v1::RepartitionProgress;
use annulus_ring::{Epoch, NodeId, Position, SessionId, Slot};
use tokio::sync::Notify;

use crate::{
    context::reachability::Unreached,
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

/// This node's progress in running batches, by batch ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Batches {
    /// As owner: the final position (F) of each sealed and drained slot.
    pub sealed: BTreeMap<u64, Vec<Position>>,
    /// As successor: the owner's final positions, up to which this node has caught up.
    pub confirmed: BTreeMap<u64, Vec<Position>>,
    /// Failovers in which this node has fenced the owner, with no earlier request in flight.
    pub fenced: BTreeSet<u64>,
    /// As successor in a failover: the nodes whose tails it has stored.
    pub succeeded: BTreeMap<u64, Vec<NodeId>>,
}

impl Batches {
    fn len(&self) -> usize {
        self.sealed.len() + self.confirmed.len() + self.fenced.len() + self.succeeded.len()
    }
}

/// A full or incremental report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReportData {
    pub adopted: Epoch,
    pub slots: Vec<((SessionId, Slot), ReplicaProgress)>,
    pub source_digests: Vec<((SessionId, Slot, NodeId), DigestAt)>,
    pub batches: Batches,
    pub released: Vec<(SessionId, Vec<Slot>)>,
    pub retained: BTreeMap<SessionId, BTreeSet<Slot>>,
    pub copied_bytes: u64,
    pub free_bytes: u64,
    pub held: Option<Held>,
    pub copy_bytes_per_second: u64,
    pub unheld: u32,
    pub behind: u32,
    pub unreached: Vec<Unreached>,
    pub hits: Option<(SessionId, u16)>,
    pub repartition: Option<RepartitionProgress>,
}

#[derive(Debug, Default)]
struct BoardState {
    adopted: Epoch,
    slots: BTreeMap<(SessionId, Slot), ReplicaProgress>,
    source_digests: BTreeMap<(SessionId, Slot, NodeId), DigestAt>,
    batches: Batches,
    released: BTreeMap<SessionId, BTreeSet<Slot>>,
    retained: BTreeMap<SessionId, BTreeSet<Slot>>,
    copied_bytes: u64,
    free_bytes: u64,
    held: Option<Held>,
    copy_bytes_per_second: u64,
    unheld: u32,
    behind: u32,
    unreached: Vec<Unreached>,
    hits: Option<(SessionId, u16)>,
    repartition: Option<RepartitionProgress>,
    // The changes that have not been sent on the current control stream.
    new_slots: BTreeSet<(SessionId, Slot)>,
    new_digests: BTreeSet<(SessionId, Slot, NodeId)>,
    news: bool,
    /// Whether writes are paused until an unsent change reaches the leader.
    urgent: bool,
}

/// The reportable state. The agent's tasks update it, and the control stream sends it.
#[derive(Debug, Default)]
pub(crate) struct Board {
    facts: Mutex<BoardState>,
    changed: Notify,
}

impl Board {
    fn facts(&self) -> MutexGuard<'_, BoardState> {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, change: impl FnOnce(&mut BoardState) -> T) -> T {
        let done = {
            let mut facts = self.facts();
            facts.news = true;
            change(&mut facts)
        };
        self.changed.notify_one();
        done
    }

    /// Waits for an unsent change, and returns whether its report may be delayed. With `known`, a report
    /// is already scheduled, so this waits only for an urgent change. Supports one waiter.
    pub(crate) async fn changed(&self, known: bool) -> bool {
        loop {
            let changed = self.changed.notified();
            let (news, urgent) = {
                let facts = self.facts();
                (facts.news, facts.urgent)
            };
            if urgent || (news && !known) {
                return !urgent;
            }
            changed.await;
        }
    }

    /// Asks for a report, because something changed that the board does not hold.
    pub(crate) fn touch(&self) {
        self.change(|_| ());
    }

    pub(crate) fn adopted(&self, epoch: Epoch) {
        self.change(|facts| facts.adopted = facts.adopted.max(epoch));
    }

    /// Updates one replica's progress, and triggers a report if it changed.
    pub(crate) fn update_replica(
        &self,
        session: SessionId,
        slot: Slot,
        change: impl FnOnce(&mut ReplicaProgress),
    ) {
        let mut facts = self.facts();
        let standing = facts.slots.entry((session, slot)).or_default();
        let before = standing.clone();
        change(standing);
        if *standing != before {
            facts.new_slots.insert((session, slot));
            facts.news = true;
            drop(facts);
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
        self.change(|facts| {
            let key = (session, slot, peer);
            facts.new_digests.insert(key.clone());
            facts.source_digests.insert(key, digest);
        });
    }

    /// Records progress in batches. It is reported at once, because their slots take no writes.
    pub(crate) fn progress(&self, change: impl FnOnce(&mut Batches)) {
        self.change(|facts| {
            facts.urgent = true;
            change(&mut facts.batches);
        });
    }

    pub(crate) fn has_fenced(&self, wave: u64) -> bool {
        self.facts().batches.fenced.contains(&wave)
    }

    /// Forgets the batches that are over.
    pub(crate) fn keep_batches(&self, is_open: impl Fn(&u64) -> bool) {
        let mut facts = self.facts();
        let batches = &mut facts.batches;
        let before = batches.len();
        batches.sealed.retain(|id, _| is_open(id));
        batches.confirmed.retain(|id, _| is_open(id));
        batches.fenced.retain(&is_open);
        batches.succeeded.retain(|id, _| is_open(id));
        if batches.len() < before {
            facts.news = true;
            self.changed.notify_one();
        }
    }

    pub(crate) fn released(&self, session: SessionId, slots: &[Slot]) {
        self.change(|facts| {
            facts.released.entry(session).or_default().extend(slots);
            if let Some(kept) = facts.retained.get_mut(&session) {
                for slot in slots {
                    kept.remove(slot);
                }
            }
            facts.retained.retain(|_, kept| !kept.is_empty());
        });
    }

    pub(crate) fn retained(&self, retained: BTreeMap<SessionId, BTreeSet<Slot>>) {
        if self.facts().retained != retained {
            self.change(|facts| facts.retained = retained);
        }
    }

    pub(crate) fn kept(&self, session: SessionId) -> BTreeSet<Slot> {
        self.facts()
            .retained
            .get(&session)
            .cloned()
            .unwrap_or_default()
    }

    pub(crate) fn copied(&self, bytes: u64) {
        let mut facts = self.facts();
        facts.copied_bytes += bytes;
        facts.news = true;
        drop(facts);
        self.changed.notify_one();
    }

    pub(crate) fn free_bytes(&self, bytes: u64) {
        // This triggers no report, and is sent with the next one.
        self.facts().free_bytes = bytes;
    }

    /// Sets this node's copy rate limit, once at startup. 0 means unlimited.
    pub(crate) fn limit(&self, copy_bytes_per_second: u64) {
        self.facts().copy_bytes_per_second = copy_bytes_per_second;
    }

    /// Records the size of the live replicas and the free disk space. Only the size triggers a report.
    pub(crate) fn set_usage(&self, held: Option<Held>, free_bytes: u64) {
        self.free_bytes(free_bytes);
        if self.facts().held != held {
            self.change(|facts| facts.held = held);
        }
    }

    /// Records how many slots are assigned to this node but have no local replica.
    pub(crate) fn unheld(&self, ranges: u32) {
        let mut facts = self.facts();
        if facts.unheld != ranges {
            facts.unheld = ranges;
            facts.news = true;
            drop(facts);
            self.changed.notify_one();
        }
    }

    /// Records how many of this node's replicas lag behind their owners.
    pub(crate) fn behind(&self, ranges: u32) {
        let mut facts = self.facts();
        if facts.behind != ranges {
            facts.behind = ranges;
            facts.news = true;
            drop(facts);
            self.changed.notify_one();
        }
    }

    pub(crate) fn behind_count(&self) -> u32 {
        self.facts().behind
    }

    /// Records the owners that this node cannot reach directly.
    pub(crate) fn unreached(&self, nodes: Vec<Unreached>) {
        let mut facts = self.facts();
        if facts.unreached != nodes {
            facts.unreached = nodes;
            facts.news = true;
            drop(facts);
            self.changed.notify_one();
        }
    }

    /// Records a warming cache's hits per 1,000 lookups.
    pub(crate) fn hits(&self, hits: Option<(SessionId, u16)>) {
        if self.facts().hits != hits {
            self.change(|facts| facts.hits = hits);
        }
    }

    /// Records progress in a repartition. It is urgent while the ring is stopped.
    pub(crate) fn repartition(&self, progress: Option<RepartitionProgress>, urgent: bool) {
        if self.facts().repartition != progress {
            self.change(|facts| {
                facts.repartition = progress;
                facts.urgent |= urgent;
            });
        }
    }

    /// Forgets the progress of ended sessions, to bound memory, and resets the count of copied bytes.
    pub(crate) fn session(&self, running: Option<SessionId>) {
        let mut facts = self.facts();
        let keep = |session: SessionId| session == LIVE || Some(session) == running;
        facts.slots.retain(|(session, _), _| keep(*session));
        facts
            .source_digests
            .retain(|(session, _, _), _| keep(*session));
        facts.new_slots.retain(|(session, _)| keep(*session));
        facts.new_digests.retain(|(session, _, _)| keep(*session));
        facts.copied_bytes = 0;
        facts.hits = facts.hits.filter(|(session, _)| keep(*session));
    }

    /// Forgets the digest comparisons of live replicas in slots that a new epoch changed. They prove
    /// nothing about that epoch, and the next leader would mistake them for fresh ones.
    pub(crate) fn forget_comparisons(&self, changed: &BTreeSet<Slot>) {
        let mut facts = self.facts();
        let keep = |session: SessionId, slot| session != LIVE || !changed.contains(&slot);
        facts
            .slots
            .retain(|(session, slot), _| keep(*session, *slot));
        facts
            .source_digests
            .retain(|(session, slot, _), _| keep(*session, *slot));
        facts
            .new_slots
            .retain(|(session, slot)| keep(*session, *slot));
        facts
            .new_digests
            .retain(|(session, slot, _)| keep(*session, *slot));
    }

    /// Forgets all per-slot state, after a conversion has renumbered the slots.
    pub(crate) fn forget_slots(&self) {
        self.change(|facts| {
            facts.slots.clear();
            facts.source_digests.clear();
            facts.new_slots.clear();
            facts.new_digests.clear();
            facts.released.clear();
            facts.retained.clear();
            facts.batches = Batches::default();
            facts.hits = None;
        });
    }

    /// The adopted epoch that the next report will carry.
    pub(crate) fn adopted_epoch(&self) -> Epoch {
        self.facts().adopted
    }

    /// Forgets the digest comparisons of live replicas that the leader no longer asks for.
    pub(crate) fn keep_live(&self, keep: impl Fn(Slot) -> bool) {
        let mut facts = self.facts();
        facts
            .slots
            .retain(|(session, slot), _| *session != LIVE || keep(*slot));
        facts
            .new_slots
            .retain(|(session, slot)| *session != LIVE || keep(*slot));
    }

    /// Builds the next report. Set `whole` for the first report on a new control stream.
    pub(crate) fn take(&self, whole: bool) -> ReportData {
        let mut facts = self.facts();
        let facts = &mut *facts;
        let mut news = ReportData {
            adopted: facts.adopted,
            batches: facts.batches.clone(),
            released: facts
                .released
                .iter()
                .map(|(session, slots)| (*session, slots.iter().copied().collect()))
                .collect(),
            retained: facts.retained.clone(),
            copied_bytes: facts.copied_bytes,
            free_bytes: facts.free_bytes,
            held: facts.held,
            copy_bytes_per_second: facts.copy_bytes_per_second,
            unheld: facts.unheld,
            behind: facts.behind,
            unreached: facts.unreached.clone(),
            repartition: facts.repartition.clone(),
            hits: facts.hits,
            ..ReportData::default()
        };
        // Deletions are reported only once. Losing that report is harmless, because every report lists
        // all remaining retained replicas.
        facts.released.clear();
        let new_slots = std::mem::take(&mut facts.new_slots);
        let new_digests = std::mem::take(&mut facts.new_digests);
        facts.news = false;
        facts.urgent = false;
        let clone =
            |(key, standing): (&(SessionId, Slot), &ReplicaProgress)| (*key, standing.clone());
        if whole {
            news.slots = facts.slots.iter().map(clone).collect();
            news.source_digests = facts
                .source_digests
                .iter()
                .map(|(key, at)| (key.clone(), *at))
                .collect();
        } else {
            news.slots = new_slots
                .iter()
                .filter_map(|key| facts.slots.get_key_value(key))
                .map(clone)
                .collect();
            news.source_digests = new_digests
                .into_iter()
                .filter_map(|key| facts.source_digests.get(&key).map(|at| (key, *at)))
                .collect();
        }
        news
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
        board.update_replica(session, Slot(1), |standing| standing.staged = true);
        board.adopted(Epoch(5));
        assert_eq!(board.take(false).slots.len(), 1);
        assert_eq!(board.take(false).slots.len(), 0);
        board.update_replica(session, Slot(2), |standing| standing.staged = true);
        let news = board.take(false);
        assert_eq!((news.adopted, news.slots.len()), (Epoch(5), 1));
        assert_eq!(board.take(true).slots.len(), 2);
        board.session(None);
        assert_eq!(board.take(true).slots.len(), 0);
    }

    #[test]
    fn progress_that_unblocks_writes_is_reported_without_delay() {
        let board = Board::default();
        let now = |known| board.changed(known).now_or_never();
        assert_eq!(now(false), None);
        board.copied(1);
        assert_eq!((now(false), now(true)), (Some(true), None));
        board.progress(|batches| batches.fenced.extend([1]));
        assert_eq!((now(false), now(true)), (Some(false), Some(false)));
        board.take(false);
        assert_eq!((now(false), now(true)), (None, None));
    }
}
