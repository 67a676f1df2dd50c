//! The leader's in-memory record of the open control streams and of each node's reports.
//!
//! The record is dropped when the Raft term ends. A new leader needs none of it, because every agent
//! begins its stream with a full report.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_membership::{Boot, Report, Reports, RingState, reports::Problem};
use annulus_proto::v1::{Build, Load, TaskOrder, TaskResult, TlsStatus};
use annulus_ring::{Endpoint, Epoch, Incarnation, NodeId, RingName};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    migration::{Activity, Migration},
    task_requests::TaskRequests,
    tasks::Tasks,
};
use crate::ring_signals::RingSignals;

/// This server's control streams. Empty unless it is the leader.
#[derive(Debug)]
pub(crate) struct ControlStreams {
    inner: Mutex<Inner>,
    pub(crate) task_requests: TaskRequests,
    /// See [`Self::wake_reconciler`].
    pub(crate) reconciler_woken: Notify,
    /// Signals the end of a reconcile pass, after which each of the ring's streams checks whether its directive changed.
    pub(crate) passes: RingSignals,
    /// A stream that had a heartbeat within this many ms cannot be replaced by another process.
    fresh_ms: u64,
}

#[derive(Debug, Default)]
struct Inner {
    /// The Raft term that this server leads, or `None` if it is not the leader.
    term: Option<u64>,
    /// When `term` last changed.
    since: Option<Instant>,
    next: u64,
    rings: BTreeMap<RingName, RingStreams>,
    /// The rings that have woken the reconciler since its last pass.
    woken_by: BTreeSet<RingName>,
}

#[derive(Debug, Default)]
struct RingStreams {
    /// Copied on write while a view shares it.
    reports: Arc<Reports>,
    migration: Migration,
    streams: BTreeMap<NodeId, Entry>,
}

impl RingStreams {
    fn reports_mut(&mut self) -> &mut Reports {
        Arc::make_mut(&mut self.reports)
    }

    fn close(self) {
        self.streams
            .values()
            .for_each(|entry| entry.closed.cancel());
    }
}

#[derive(Debug)]
struct Entry {
    serial: u64,
    boot: Boot,
    endpoint: Endpoint,
    heard_ms: u64,
    build: Option<Build>,
    tls: Option<TlsStatus>,
    load: Option<Load>,
    /// The total of copied bytes in the last report on this stream.
    copied_bytes: Option<u64>,
    tasks: Tasks,
    closed: CancellationToken,
}

/// Why a control stream was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpenStreamError {
    /// This server is not the leader of the given term.
    #[error("this server is not the leader")]
    NotLeading,
    /// Another process is connected with the same node ID.
    #[error(
        "node {node} is already connected from {first} (last heartbeat {heard_ms_ago} ms ago), \
         and a second process uses its ID from {second}; stop one of them"
    )]
    SecondProcess {
        node: NodeId,
        /// The endpoint of the connected process.
        first: Endpoint,
        /// The endpoint of the rejected process.
        second: Endpoint,
        /// The time since the connected process's last heartbeat.
        heard_ms_ago: u64,
    },
}

/// A handle to an open control stream. Dropping it marks the node as disconnected.
#[derive(Debug)]
pub(crate) struct ControlStream {
    streams: Arc<ControlStreams>,
    ring: RingName,
    node: NodeId,
    serial: u64,
    /// Cancelled when the stream must end, such as after a loss of leadership or when a newer one
    /// replaces it.
    pub(crate) closed: CancellationToken,
}

impl ControlStreams {
    pub(crate) fn new(fresh_ms: u64) -> Self {
        Self {
            inner: Mutex::default(),
            task_requests: TaskRequests::default(),
            reconciler_woken: Notify::new(),
            passes: RingSignals::default(),
            fresh_ms,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Sets the Raft term that this server leads, or `None` on a follower. If the term changed, closes
    /// all streams, drops all reports and returns true.
    pub(crate) fn lead(&self, term: Option<u64>) -> bool {
        let mut inner = self.lock();
        if inner.term == term {
            return false;
        }
        inner.term = term;
        inner.since = Some(Instant::now());
        for streams in std::mem::take(&mut inner.rings).into_values() {
            streams.close();
        }
        true
    }

    /// How long this server has accepted streams as the leader of `term`.
    pub(crate) fn led_for(&self, term: u64) -> Duration {
        let inner = self.lock();
        let since = inner.since.filter(|_| inner.term == Some(term));
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Closes a ring's streams and drops what its nodes reported.
    pub(crate) fn forget(&self, ring: &RingName) {
        if let Some(streams) = self.lock().rings.remove(ring) {
            streams.close();
        }
    }

    /// Wakes the reconciler, because a node of `ring` has connected, reported or disconnected.
    pub(crate) fn wake_reconciler(&self, ring: &RingName) {
        self.lock().woken_by.insert(ring.clone());
        self.reconciler_woken.notify_one();
    }

    /// The rings that were passed to [`Self::wake_reconciler`] since the last call.
    pub(crate) fn take_woken_by(&self) -> BTreeSet<RingName> {
        std::mem::take(&mut self.lock().woken_by)
    }

    /// Registers a node's stream in `term`, replacing any earlier one. A different process with the same
    /// node ID is rejected while the earlier stream has recent heartbeats.
    pub(crate) fn open(
        self: &Arc<Self>,
        term: u64,
        ring: &RingName,
        node: &NodeId,
        boot: Boot,
        endpoint: &Endpoint,
        now_ms: u64,
    ) -> Result<ControlStream, OpenStreamError> {
        let mut inner = self.lock();
        if inner.term != Some(term) {
            return Err(OpenStreamError::NotLeading);
        }
        inner.next += 1;
        let serial = inner.next;
        let streams = &mut inner.rings.entry(ring.clone()).or_default().streams;
        if let Some(first) = streams.get(node) {
            let heard_ms_ago = now_ms.saturating_sub(first.heard_ms);
            if first.boot != boot && heard_ms_ago <= self.fresh_ms {
                return Err(OpenStreamError::SecondProcess {
                    node: node.clone(),
                    first: first.endpoint.clone(),
                    second: endpoint.clone(),
                    heard_ms_ago,
                });
            }
            first.closed.cancel();
        }
        let closed = CancellationToken::new();
        let entry = Entry {
            serial,
            boot,
            endpoint: endpoint.clone(),
            heard_ms: now_ms,
            build: None,
            tls: None,
            load: None,
            copied_bytes: None,
            tasks: Tasks::default(),
            closed: closed.clone(),
        };
        streams.insert(node.clone(), entry);
        let streams = Arc::clone(self);
        Ok(ControlStream {
            streams,
            ring: ring.clone(),
            node: node.clone(),
            serial,
            closed,
        })
    }

    /// Runs `work` on a ring's node reports, which are empty on a follower. If the state's lock is needed
    /// too, take it first.
    pub(crate) fn with_reports<T>(
        &self,
        ring: &RingName,
        work: impl FnOnce(&mut Reports) -> T,
    ) -> T {
        let mut inner = self.lock();
        if inner.term.is_none() {
            return work(&mut Reports::default());
        }
        work(inner.rings.entry(ring.clone()).or_default().reports_mut())
    }

    /// Runs a closure on a ring's node reports, or on `None` if this server is not the leader.
    pub(crate) fn while_leading<T>(
        &self,
        ring: &RingName,
        read: impl FnOnce(Option<&Reports>) -> T,
    ) -> T {
        let inner = self.lock();
        let empty = Reports::default();
        let leading = inner.term.is_some();
        let reports = inner
            .rings
            .get(ring)
            .map_or(&empty, |streams| &*streams.reports);
        read(leading.then_some(reports))
    }

    /// A ring's node reports as they are now, or `None` if this server is not the leader. O(1).
    pub(super) fn share_reports(&self, ring: &RingName) -> Option<Arc<Reports>> {
        let inner = self.lock();
        let reports = inner
            .rings
            .get(ring)
            .map(|streams| Arc::clone(&streams.reports));
        inner.term.map(|_| reports.unwrap_or_default())
    }

    /// The build of a connected agent.
    pub(crate) fn build(&self, ring: &RingName, node: &NodeId) -> Option<Build> {
        let inner = self.lock();
        inner.rings.get(ring)?.streams.get(node)?.build.clone()
    }

    /// Runs `work` on the tasks of an agent that has completed its handshake.
    pub(crate) fn with_tasks<T>(
        &self,
        ring: &RingName,
        node: &NodeId,
        work: impl FnOnce(&mut Tasks) -> T,
    ) -> Option<T> {
        let mut inner = self.lock();
        let entry = inner.rings.get_mut(ring)?.streams.get_mut(node)?;
        entry.build.is_some().then(|| work(&mut entry.tasks))
    }

    /// The TLS status that a connected agent last reported.
    pub(crate) fn tls(&self, ring: &RingName, node: &NodeId) -> Option<TlsStatus> {
        self.lock().rings.get(ring)?.streams.get(node)?.tls.clone()
    }

    /// The load of connected nodes that have sent a heartbeat since `heard_since_ms`.
    pub(crate) fn loads(&self, ring: &RingName, heard_since_ms: u64) -> BTreeMap<NodeId, Load> {
        let inner = self.lock();
        let Some(ring) = inner.rings.get(ring) else {
            return BTreeMap::new();
        };
        ring.streams
            .iter()
            .filter(|(_, entry)| entry.heard_ms >= heard_since_ms)
            .filter_map(|(node, entry)| Some((node.clone(), entry.load.clone()?)))
            .collect()
    }

    /// See [`Migration::sample`].
    pub(crate) fn sample_migration(
        &self,
        name: &RingName,
        ring: &RingState,
        ring_time_ms: u64,
        now_ms: u64,
    ) {
        if let Some(streams) = self.lock().rings.get_mut(name) {
            streams
                .migration
                .sample(ring, &streams.reports, ring_time_ms, now_ms);
        }
    }

    /// The running transition's copy rate and idle time. `None` on a follower or without a transition.
    pub(crate) fn migration(&self, ring: &RingName, now_ms: u64) -> Option<Activity> {
        self.lock().rings.get(ring)?.migration.activity(now_ms)
    }

    /// The number of open streams across all rings.
    pub(crate) fn count(&self) -> usize {
        let inner = self.lock();
        inner.rings.values().map(|ring| ring.streams.len()).sum()
    }
}

impl ControlStream {
    /// Runs a closure on the ring's node reports, unless this stream was replaced or closed. If the
    /// state's lock is needed too, take it first.
    pub(crate) fn with_reports<T>(&self, work: impl FnOnce(&mut Reports) -> T) -> Option<T> {
        let mut inner = self.streams.lock();
        let ring = inner.rings.get_mut(&self.ring)?;
        let is_current = ring.streams.get(&self.node)?.serial == self.serial;
        is_current.then(|| work(ring.reports_mut()))
    }

    /// Records that a message arrived and runs `work` on the reports. Returns false if the stream has
    /// ended.
    fn on_message(&self, now_ms: u64, work: impl FnOnce(&mut Reports)) -> bool {
        let mut inner = self.streams.lock();
        let Some(ring) = inner.rings.get_mut(&self.ring) else {
            return false;
        };
        match ring.streams.get_mut(&self.node) {
            Some(entry) if entry.serial == self.serial => entry.heard_ms = now_ms,
            _ => return false,
        }
        work(ring.reports_mut());
        true
    }

    /// Records a successful handshake, which discards the node's earlier reports. Returns false if the
    /// stream has ended.
    #[must_use]
    pub(crate) fn welcome(
        &self,
        incarnation: Incarnation,
        empty: bool,
        adopted: Epoch,
        now_ms: u64,
    ) -> bool {
        let node = self.node.clone();
        let done = self.on_message(now_ms, |reports| {
            reports.hello(node, incarnation, empty, adopted, now_ms);
        });
        self.streams.wake_reconciler(&self.ring);
        done
    }

    /// Records the problem that the agent reports, or that it has none.
    pub(crate) fn set_problem(&self, problem: Option<Problem>, now_ms: u64) {
        self.with_reports(|reports| reports.set_problem(&self.node, problem, now_ms));
    }

    /// Records the agent's build.
    pub(crate) fn set_build(&self, build: Build) {
        self.update(|entry| entry.build = Some(build));
    }

    /// Records the results of tasks, and returns the tasks to send.
    pub(crate) fn exchange_tasks(&self, results: Vec<TaskResult>) -> Vec<TaskOrder> {
        let mut unsent = Vec::new();
        self.update(|entry| {
            for result in results {
                entry.tasks.finish(result);
            }
            unsent = entry.tasks.take_unsent();
        });
        unsent
    }

    /// Records the agent's TLS status.
    pub(crate) fn set_tls(&self, tls: TlsStatus) {
        self.update(|entry| entry.tls = Some(tls));
    }

    /// Records the node's load.
    pub(crate) fn set_load(&self, load: Load) {
        let keys = load.foreign_keys.max(load.unserved_keys);
        self.with_reports(|reports| reports.set_foreign_keys(&self.node, keys));
        if let Some(keys) = load.keys {
            self.with_reports(|reports| reports.set_stored_keys(&self.node, keys));
        }
        self.update(|entry| entry.load = Some(load));
    }

    /// Adds newly copied bytes to the copy rate. A stream's first total is only a baseline, because it
    /// includes bytes copied long ago.
    fn count_copied(&self, total: u64, now_ms: u64) {
        let mut before = None;
        self.update(|entry| before = entry.copied_bytes.replace(total));
        if let Some(before) = before
            && let Some(ring) = self.streams.lock().rings.get_mut(&self.ring)
        {
            ring.migration
                .add_copied(total.saturating_sub(before), now_ms);
        }
    }

    fn update(&self, change: impl FnOnce(&mut Entry)) {
        let mut inner = self.streams.lock();
        let entry = inner
            .rings
            .get_mut(&self.ring)
            .and_then(|ring| ring.streams.get_mut(&self.node));
        if let Some(entry) = entry.filter(|entry| entry.serial == self.serial) {
            change(entry);
        }
    }

    /// Records a heartbeat. Returns false if the stream has ended.
    #[must_use]
    pub(crate) fn renew(&self, now_ms: u64) -> bool {
        self.on_message(now_ms, |reports| reports.heard(&self.node, now_ms))
    }

    /// Records a report. Returns false if the stream has ended.
    #[must_use]
    pub(crate) fn report(&self, report: Report, now_ms: u64) -> bool {
        self.count_copied(report.copied_bytes, now_ms);
        let done = self.on_message(now_ms, |reports| reports.take(&self.node, report, now_ms));
        self.streams.wake_reconciler(&self.ring);
        done
    }
}

impl Drop for ControlStream {
    fn drop(&mut self) {
        let mut inner = self.streams.lock();
        let Some(ring) = inner.rings.get_mut(&self.ring) else {
            return;
        };
        let entry = ring.streams.get(&self.node);
        if entry.is_some_and(|entry| entry.serial == self.serial) {
            ring.streams.remove(&self.node);
            ring.reports_mut().unlink(&self.node);
        }
        drop(inner);
        self.streams.wake_reconciler(&self.ring);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture {
        streams: Arc<ControlStreams>,
        ring: RingName,
        node: NodeId,
    }

    impl Fixture {
        fn new() -> Self {
            let streams = Arc::new(ControlStreams::new(3_000));
            streams.lead(Some(5));
            Self {
                streams,
                ring: RingName::new("r").unwrap(),
                node: NodeId::new("n").unwrap(),
            }
        }

        fn open(
            &self,
            boot: u128,
            at: &str,
            now_ms: u64,
        ) -> Result<ControlStream, OpenStreamError> {
            let at = Endpoint::new(at).unwrap();
            self.streams
                .open(5, &self.ring, &self.node, Boot(boot), &at, now_ms)
        }
    }

    #[test]
    fn second_process_with_the_same_node_id_is_rejected_while_the_first_is_live() {
        let fixture = Fixture::new();
        let first = fixture.open(1, "a:1", 0).unwrap();
        assert!(first.renew(2_000));
        let message = fixture.open(2, "b:2", 5_000).unwrap_err().to_string();
        assert!(
            message.contains("a:1") && message.contains("b:2"),
            "{message}"
        );
        assert!(!first.closed.is_cancelled());
        // The second process is accepted once the first is unresponsive or has disconnected.
        let second = fixture.open(2, "b:2", 5_001).unwrap();
        assert!(first.closed.is_cancelled() && !first.renew(5_002));
        drop(first);
        assert!(
            second.renew(5_003),
            "an older link's end does not end the newer"
        );
        drop(second);
        assert!(fixture.open(3, "c:3", 5_004).is_ok());
    }

    #[test]
    fn reconnecting_process_replaces_its_own_stream() {
        let fixture = Fixture::new();
        let first = fixture.open(1, "a:1", 0).unwrap();
        let second = fixture.open(1, "a:1", 1).unwrap();
        assert!(first.closed.is_cancelled() && !second.closed.is_cancelled());
    }

    #[test]
    fn reports_and_streams_are_dropped_when_leadership_ends() {
        let fixture = Fixture::new();
        let link = fixture.open(1, "a:1", 0).unwrap();
        assert!(link.welcome(Incarnation(1), true, Epoch(0), 0));
        let known = |fixture: &Fixture| {
            fixture.streams.while_leading(&fixture.ring, |reports| {
                reports.map(|reports| reports.nodes().count())
            })
        };
        assert_eq!(known(&fixture), Some(1));
        assert!(fixture.streams.lead(None));
        assert_eq!(known(&fixture), None);
        assert!(link.closed.is_cancelled() && !link.renew(1));
        assert_eq!(
            fixture.open(1, "a:1", 0).unwrap_err(),
            OpenStreamError::NotLeading
        );
        fixture.streams.lead(Some(6));
        assert_eq!(known(&fixture), Some(0));
    }
}
