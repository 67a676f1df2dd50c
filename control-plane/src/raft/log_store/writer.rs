//! The thread that owns a store. It writes all queued operations, syncs once, and acknowledges them.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot};

use super::MemoryStorage;
use super::in_place::InPlace;
use super::store::{Change, Store, StoreError};
use super::watchdog::Watchdog;
use crate::raft::Metrics;
use crate::raft::divergence::Attestation;
use crate::raft::fatal::FatalSignal;
use crate::raft::types::TypeConfig;

/// The capacity of the operation queue. Callers wait when it is full.
const QUEUE_CAPACITY: usize = 1_024;
/// Most operations that share one sync.
const MAX_GROUP_OPS: usize = 1_024;
/// A group commit accepts no more operations once it has this many payload bytes.
const MAX_GROUP_BYTES: usize = 16 << 20;
/// How many keys of purged entries are deleted between two group commits. Deleting 10,000 at once stalled
/// appends for up to 0.4 s.
const DELETE_BATCH_KEYS: usize = 1_000;
/// How often lazy operations are written. Each commit queues two of them, so they do not wake the thread.
const LAZY_INTERVAL: Duration = Duration::from_millis(100);

/// A message to the writer thread.
pub(in crate::raft) enum Op {
    Change(Vec<Change>, Done),
    Stop(oneshot::Sender<()>),
}

/// How to report that an operation is durable.
pub(in crate::raft) enum Done {
    /// No caller waits, so the operation needs no sync.
    Lazy,
    Flushed(IOFlushed<TypeConfig>),
    Durable(oneshot::Sender<io::Result<()>>),
}

impl Done {
    pub(super) fn complete(self, result: Result<(), &str>) {
        let result = result.map_err(|reason| io::Error::other(reason.to_owned()));
        match self {
            Self::Lazy => {}
            Self::Flushed(callback) => callback.io_completed(result),
            // The send fails if the caller was cancelled. The change is still written.
            Self::Durable(waiting) => {
                let _ = waiting.send(result);
            }
        }
    }
}

/// Sends changes to a store.
pub(in crate::raft) enum Writer {
    /// Writes on a dedicated thread, for stores that block.
    Thread(mpsc::Sender<Op>, Thread),
    /// Writes to memory on the caller's thread. A second thread would make simulations nondeterministic.
    Inline(Arc<InPlace>),
}

fn closed() -> io::Error {
    io::Error::other("the log writer has stopped")
}

impl Writer {
    /// Starts the writer thread. If the store fails, the thread raises the fatal signal and exits.
    pub(in crate::raft) fn spawn(
        store: impl Store,
        fatal_signal: FatalSignal,
        metrics: Metrics,
    ) -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let unblock = store.unblocker();
        let watchdog = Watchdog::spawn(move |waited| {
            unblock();
            tracing::warn!(
                ?waited,
                "this server's disk is slow or stalled: a Raft log write has not finished"
            );
        })?;
        let spawned = thread::Builder::new()
            .name("annulus-log".into())
            .spawn(move || {
                let died = catch_unwind(AssertUnwindSafe(|| {
                    run(store, receiver, &fatal_signal, &watchdog, &metrics)
                }));
                if let Err(panic) = died {
                    fatal_signal.raise(format!("the log store panicked: {}", panic_text(&*panic)));
                }
            })?;
        Ok(Self::Thread(sender, spawned.thread().clone()))
    }

    pub(in crate::raft) fn inline(storage: MemoryStorage) -> Self {
        Self::Inline(Arc::new(InPlace::on(storage)))
    }

    async fn send(&self, changes: Vec<Change>, done: Done) -> io::Result<()> {
        match self {
            Self::Thread(sender, writer) => {
                let is_awaited = !matches!(done, Done::Lazy);
                let sent = sender.send(Op::Change(changes, done)).await;
                if is_awaited || sender.capacity() < QUEUE_CAPACITY / 2 {
                    writer.unpark();
                }
                sent.map_err(|_| closed())
            }
            Self::Inline(store) => {
                store.send(changes, done);
                Ok(())
            }
        }
    }

    /// Writes the changes and waits until they are durable.
    pub(in crate::raft) async fn durable(&self, changes: Vec<Change>) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.send(changes, Done::Durable(sender)).await?;
        receiver.await.map_err(|_| closed())?
    }

    /// Queues the changes. `callback` is called when they are durable.
    pub(super) async fn flushed(
        &self,
        changes: Vec<Change>,
        callback: IOFlushed<TypeConfig>,
    ) -> io::Result<()> {
        self.send(changes, Done::Flushed(callback)).await
    }

    /// Queues the changes without waiting. The writer makes them durable within a few [`LAZY_INTERVAL`]s.
    pub(super) async fn lazy(&self, changes: Vec<Change>) -> io::Result<()> {
        self.send(changes, Done::Lazy).await
    }

    pub(in crate::raft) async fn close(&self) {
        if let Self::Thread(sender, writer) = self {
            let (done, closed) = oneshot::channel();
            if sender.send(Op::Stop(done)).await.is_ok() {
                writer.unpark();
                // An error means that the thread has already exited, which also closed the store.
                drop(closed.await);
            }
        }
    }
}

pub(super) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".into())
}

fn run(
    mut store: impl Store,
    mut queue: mpsc::Receiver<Op>,
    fatal_signal: &FatalSignal,
    watchdog: &Watchdog,
    metrics: &Metrics,
) {
    // Start by deleting purged entries, in case the last shutdown interrupted that work.
    let mut deleting = true;
    let mut deferred = Deferred::default();
    // The time of the oldest write that is not synced. Until a sync, sled keeps it in this process's memory.
    let mut unsynced_since: Option<Instant> = None;
    loop {
        let is_sync_due = unsynced_since.is_some_and(|at| at.elapsed() >= LAZY_INTERVAL);
        let has_work = deleting || is_sync_due || deferred.is_due();
        let first = match queue.try_recv() {
            Ok(op) => Some(op),
            Err(mpsc::error::TryRecvError::Empty) if has_work => None,
            Err(mpsc::error::TryRecvError::Empty) => {
                thread::park_timeout(LAZY_INTERVAL);
                continue;
            }
            Err(mpsc::error::TryRecvError::Disconnected) => return,
        };
        let group = first.map_or_else(Group::default, |first| gather(first, &mut queue));
        let (sync, writes_all) = (is_sync_due || group.needs_sync(), group.writes_all());
        let changes = deferred.filter(group.changes, writes_all);
        if sync {
            unsynced_since = None;
        } else if !changes.is_empty() {
            unsynced_since.get_or_insert_with(Instant::now);
        }
        let result = watchdog.watch(|| commit(&mut store, &changes, sync, group.done, metrics));
        if let Err(error) = result {
            fatal_signal.raise(format!("the log could not be written: {error}"));
            return;
        }
        if let Some(stopped) = group.stop {
            drop(store);
            // The send fails if the caller stopped waiting. The store is closed either way.
            let _ = stopped.send(());
            return;
        }
        deleting |= group.purges;
        if deleting {
            match watchdog.watch(|| store.delete_purged(DELETE_BATCH_KEYS)) {
                Ok(more) => deleting = more,
                Err(error) => {
                    fatal_signal.raise(format!("the log could not be purged: {error}"));
                    return;
                }
            }
        }
    }
}

/// The newest committed index and attestation that are not written yet. Writing them with every group would
/// double the store's work for a single append.
#[derive(Default)]
struct Deferred {
    committed: Option<Change>,
    attestation: Option<Change>,
    since: Option<Instant>,
}

impl Deferred {
    fn is_due(&self) -> bool {
        self.since.is_some_and(|at| at.elapsed() >= LAZY_INTERVAL)
    }

    /// Returns the changes to write now. Only appends overtake a deferred change.
    fn filter(&mut self, changes: Vec<Change>, writes_all: bool) -> Vec<Change> {
        let mut now = Vec::with_capacity(changes.len());
        for change in changes {
            let slot = match change {
                Change::Committed(_) => &mut self.committed,
                Change::Attest(Attestation::Published(_)) => &mut self.attestation,
                Change::Put { .. } | Change::Level(_) => {
                    now.push(change);
                    continue;
                }
                _ => {
                    now.extend(self.take().chain([change]));
                    continue;
                }
            };
            *slot = Some(change);
            self.since.get_or_insert_with(Instant::now);
        }
        if writes_all || self.is_due() {
            now.extend(self.take());
        }
        now
    }

    fn take(&mut self) -> impl Iterator<Item = Change> + use<> {
        let taken = std::mem::take(self);
        taken.committed.into_iter().chain(taken.attestation)
    }
}

#[derive(Default)]
struct Group {
    changes: Vec<Change>,
    done: Vec<Done>,
    purges: bool,
    stop: Option<oneshot::Sender<()>>,
}

impl Group {
    fn needs_sync(&self) -> bool {
        // A purge must be durable before the purged entries are deleted.
        self.purges || self.done.iter().any(|done| !matches!(done, Done::Lazy))
    }

    /// Whether no change may be deferred beyond this group.
    fn writes_all(&self) -> bool {
        let is_durable = |done: &Done| matches!(done, Done::Durable(_));
        self.stop.is_some() || self.done.iter().any(is_durable)
    }
}

fn gather(first: Op, queue: &mut mpsc::Receiver<Op>) -> Group {
    let mut group = Group::default();
    let mut next = Some(first);
    let mut bytes = 0;
    while let Some(op) = next {
        match op {
            Op::Stop(stopped) => {
                group.stop = Some(stopped);
                break;
            }
            Op::Change(changes, done) => {
                for change in &changes {
                    match change {
                        Change::Put { payload, .. } => bytes += payload.len(),
                        Change::Purged(_) => group.purges = true,
                        _ => {}
                    }
                }
                group.changes.extend(changes);
                group.done.push(done);
            }
        }
        let full = group.done.len() >= MAX_GROUP_OPS || bytes >= MAX_GROUP_BYTES;
        next = if full { None } else { queue.try_recv().ok() };
    }
    group
}

fn commit(
    store: &mut impl Store,
    changes: &[Change],
    sync: bool,
    done: Vec<Done>,
    metrics: &Metrics,
) -> Result<(), StoreError> {
    let result = store.write(changes).and_then(|()| {
        if sync {
            let start = Instant::now();
            store.sync()?;
            metrics.fsync.observe(start.elapsed().as_secs_f64());
        }
        Ok(())
    });
    let outcome = result.as_ref().copied().map_err(ToString::to_string);
    for done in done {
        done.complete(outcome.as_ref().copied().map_err(String::as_str));
    }
    result
}
