//! The writer thread, which does group commit: it runs all queued jobs in one transaction, syncs once,
//! and then reports their results.
//!
//! Disk latency therefore limits the latency of a write, but not the throughput. The jobs of one slot run
//! in the order of submission, except that writes [pass copies and repairs](super::job_queue).
//!
//! Jobs that start ownership terms are committed first and without a sync, because their slots accept no
//! writes meanwhile. The next sync makes them durable, and every write in the new term waits for that. So are
//! acknowledged positions, whose loss does no harm.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError, TrySendError},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use annulus_agent::store::{Record, StoreError};
use annulus_ring::{Epoch, Slot};

use super::{
    Acknowledged, Shared, StoreFault,
    catalog::Catalog,
    in_place::InPlace,
    job_queue::JobQueue,
    merge::{Batch, Fault, Merge, Outcome},
};
use crate::engine::EngineError;

/// The capacity of the job queue. The node's backpressure limits the bytes of writes before they get here.
const QUEUE_CAPACITY: usize = 32_768;
/// How often the engine's background work is looked after.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Called on the writer's thread once the job is durable, or failed.
pub(crate) type Done = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// What a job does to the transaction.
pub(super) enum Work {
    /// Merges records into a replica.
    Merge(Merge),
    /// Changes only the metadata of these slots, in a way that a crash may undo.
    Unsynced(Vec<Slot>, Other),
    /// As `Unsynced`, for work that may run before earlier copies and repairs of its slots.
    Acknowledge(Vec<Slot>, Other),
    /// Any other operation, as a closure.
    Other(Other),
}

/// An operation to run inside the write transaction.
pub(super) type Other = Box<dyn FnOnce(&mut Batch<'_>) -> Result<(), Fault> + Send>;

impl Work {
    /// Starts a new ownership term in each of these slots.
    pub fn begin_terms(terms: Vec<(Slot, Epoch)>) -> Self {
        let slots = terms.iter().map(|(slot, _)| *slot).collect();
        Self::Unsynced(slots, Box::new(move |batch| batch.begin_terms(&terms)))
    }

    /// Stores owners' acknowledged positions. Skips the replicas that are gone.
    pub fn acknowledge(slot_bits: u32, positions: Vec<Acknowledged>) -> Self {
        let slots = positions.iter().map(|known| known.slot).collect();
        let work = move |batch: &mut Batch<'_>| {
            if batch.catalog.summary.slot_bits != slot_bits {
                return Ok(());
            }
            for known in positions {
                if let Some(id) = batch.catalog.find(known.slot, known.copy) {
                    batch.touch(id).acknowledge(known.term, known.position);
                }
            }
            Ok(())
        };
        Self::Acknowledge(slots, Box::new(work))
    }

    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Merge(merge) => merge.records.iter().map(Record::payload_bytes).sum(),
            Self::Unsynced(..) | Self::Acknowledge(..) | Self::Other(_) => 0,
        }
    }
}

pub(super) struct Job {
    pub work: Work,
    pub done: Done,
}

impl Job {
    pub fn refuse(self, fault: &StoreFault) {
        (self.done)(Err(fault.clone().into()));
    }
}

/// The handle for submitting jobs.
pub(super) enum Writer {
    /// Jobs run on a dedicated thread.
    Thread {
        jobs: Option<SyncSender<Job>>,
        thread: Option<JoinHandle<()>>,
    },
    /// Jobs run on a simulation's tokio runtime.
    InPlace(Arc<InPlace>),
}

impl Writer {
    pub fn start(committer: Committer) -> std::io::Result<Self> {
        let (jobs, waiting) = std::sync::mpsc::sync_channel(QUEUE_CAPACITY);
        let thread = std::thread::Builder::new()
            .name("kv-writer".to_owned())
            .spawn(move || run(committer, &waiting))?;
        Ok(Self::Thread {
            jobs: Some(jobs),
            thread: Some(thread),
        })
    }

    /// Submits a job without waiting. On `Ok`, the writer thread calls `done` later. On `Err`, the job
    /// was not queued and `done` is never called.
    pub fn submit(&self, work: Work, done: Done) -> Result<(), StoreError> {
        let job = Job { work, done };
        match self {
            Self::Thread { jobs, .. } => match sender(jobs).try_send(job) {
                Ok(()) => Ok(()),
                Err(TrySendError::Full(_)) => Err(full()),
                Err(TrySendError::Disconnected(_)) => Err(StoreFault::closed().into()),
            },
            Self::InPlace(writer) => {
                writer.submit(job);
                Ok(())
            }
        }
    }

    /// Submits, blocking only while the queue is full. `done` is always called.
    pub fn queue(&self, work: Work, done: Done) {
        let job = Job { work, done };
        match self {
            Self::Thread { jobs, .. } => {
                if let Err(closed) = sender(jobs).send(job) {
                    closed.0.refuse(&StoreFault::closed());
                }
            }
            Self::InPlace(writer) => writer.submit(job),
        }
    }

    /// Submits and blocks until the job is durable.
    pub fn wait(&self, work: Work) -> Result<(), StoreError> {
        let (answer, answered) = std::sync::mpsc::sync_channel(1);
        // The receiver waits for the result, so sending cannot fail.
        let done: Done = Box::new(move |result| drop(answer.send(result)));
        match self {
            Self::Thread { .. } => self.queue(work, done),
            Self::InPlace(writer) if writer.is_stalled() => {
                // A real commit would hang here, and be reported as a stall.
                writer.schedule();
                return Err(full());
            }
            Self::InPlace(writer) => writer.execute(Some(Job { work, done })),
        }
        answered
            .recv()
            .unwrap_or_else(|_| Err(StoreFault::closed().into()))
    }
}

fn sender(jobs: &Option<SyncSender<Job>>) -> &SyncSender<Job> {
    jobs.as_ref().expect("taken only when the store closes")
}

impl Writer {
    /// Finishes the queued jobs and ends the thread.
    pub fn stop(&mut self) {
        let Self::Thread { jobs, thread } = self else {
            return;
        };
        *jobs = None;
        // A callback may drop the last handle on the writer thread, which cannot join itself.
        if let Some(thread) = thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            drop(thread.join());
        }
    }
}

fn full() -> StoreError {
    let source = format!("the write queue is full ({QUEUE_CAPACITY} jobs); retry shortly");
    StoreError::Backend {
        doing: "queue a write",
        source: source.into(),
    }
}

/// Marks the store as failed if the writer thread panics, for example on an assertion in the engine.
struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let fault = StoreFault::panicked();
            tracing::error!(error = %fault, "the writer panicked, rejecting all further writes");
            self.0.fail_with(fault);
        }
    }
}

fn run(mut committer: Committer, waiting: &Receiver<Job>) {
    let shared = committer.shared.clone();
    let _panic_guard = PanicGuard(&shared);
    let mut upkeep_at = Instant::now() + UPKEEP_INTERVAL;
    let mut queue = JobQueue::default();
    loop {
        if !committer.sweeping && queue.is_empty() {
            match waiting.recv_timeout(upkeep_at.saturating_duration_since(Instant::now())) {
                Ok(job) => queue.push(job),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
        while queue.has_room() {
            match waiting.try_recv() {
                Ok(job) => queue.push(job),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) if queue.is_empty() => return,
                Err(TryRecvError::Disconnected) => break,
            }
        }
        let (jobs, began) = (queue.take(), Instant::now());
        // The timer detects a stalled disk. Other jobs, such as doubling the slots, may
        // compute for a long time, so for them only the commit is timed.
        let timed = jobs.iter().all(|job| !matches!(job.work, Work::Other(_)));
        *shared.committing_since() = timed.then(tokio::time::Instant::now);
        let mut done = committer.execute(jobs);
        *shared.committing_since() = None;
        queue.note_commit(began.elapsed());
        if done.is_ok() && upkeep_at <= Instant::now() {
            done = committer.upkeep();
            upkeep_at = Instant::now() + UPKEEP_INTERVAL;
        }
        if let Err(fault) = done {
            for job in queue.into_jobs().chain(waiting) {
                job.refuse(&fault);
            }
            return;
        }
    }
}

/// The writer's state, which runs and commits groups of jobs.
pub(super) struct Committer {
    catalog: Catalog,
    pub shared: Arc<Shared>,
    /// Whether rows of dropped replicas or collected tombstones may remain to be deleted.
    pub sweeping: bool,
}

impl Committer {
    pub fn new(catalog: Catalog, shared: Arc<Shared>) -> Self {
        Self {
            catalog,
            shared,
            sweeping: true,
        }
    }

    /// Commits a group of jobs, and calls their callbacks before it returns.
    ///
    /// # Errors
    /// The error that made the store fail.
    pub fn execute(&mut self, mut jobs: Vec<Job>) -> Result<(), StoreFault> {
        let unsynced = take_unsynced(&mut jobs);
        for (jobs, synced) in [(unsynced, false), (jobs, true)] {
            if jobs.is_empty() && !(synced && self.sweeping) {
                continue;
            }
            match commit(&mut self.catalog, &self.shared, jobs, synced) {
                Ok((answers, outcome, more)) => {
                    if synced {
                        self.sweeping = more;
                        // Measure before the callbacks release the writes' claims on disk space.
                        self.shared.space();
                    }
                    if let Some(outcome) = outcome {
                        self.shared.publish(outcome, answers.len());
                    }
                    for (done, answer) in answers {
                        done(answer);
                    }
                }
                Err((fault, unanswered)) => {
                    // The file's state is unknown after a failed sync, so reject every job until the
                    // process restarts.
                    tracing::error!(error = %fault, "storage failed, rejecting all further writes");
                    self.shared.fail_with(fault.clone());
                    for done in unanswered {
                        done(Err(fault.clone().into()));
                    }
                    return Err(fault);
                }
            }
        }
        Ok(())
    }

    /// Lets the engine return disk space, and acts on what it reports.
    fn upkeep(&mut self) -> Result<(), StoreFault> {
        let shared = self.shared.clone();
        let fail = |error: EngineError| {
            let fault = StoreFault::engine("maintain the data files", &error);
            tracing::error!(error = %fault, "storage failed, rejecting all further writes");
            shared.fail_with(fault.clone());
            fault
        };
        let catalog = &self.catalog;
        // Deletions that had to wait for the engine, or for a repair, are tried again.
        self.sweeping |= !(catalog.dropped.is_empty() && catalog.unswept.is_empty());
        let live_bytes = catalog.dropped.is_empty().then(|| catalog.footprint());
        let upkeep = shared.engine.maintain(live_bytes).map_err(fail)?;
        shared.compactions.inc_by(upkeep.compactions);
        if upkeep.compactions > 0 {
            shared.dead.index.lock().verify_all();
        }
        self.sweeping |= shared.dead.needs_survey();
        // Also notices the engine's needs while no write arrives.
        shared.space();
        let Some(lost) = upkeep.unreadable else {
            return (shared.engine.reopen_if_quiet(upkeep.wants_reopening)).map_err(fail);
        };
        *shared.damaged_file.lock() = upkeep.unreadable_file;
        let damage_jobs = || {
            let lost = lost.clone();
            let work = Work::Other(Box::new(move |batch| {
                batch.mark_damaged(&lost);
                Ok(())
            }));
            let done: Done = Box::new(|_| {});
            vec![Job { work, done }]
        };
        self.execute(damage_jobs())?;
        shared.engine.discard_unreadable().map_err(fail)?;
        // A read-back may have found the rows in a cache just before.
        self.execute(damage_jobs())
    }
}

/// Removes and returns the jobs that need no sync, unless an earlier job may touch their slots.
fn take_unsynced(jobs: &mut Vec<Job>) -> Vec<Job> {
    let mut before: HashSet<Slot> = HashSet::new();
    let mut overtakes = true;
    jobs.extract_if(.., |job| match &job.work {
        Work::Merge(merge) => {
            before.insert(merge.slot);
            false
        }
        Work::Unsynced(slots, _) | Work::Acknowledge(slots, _) => {
            let free = overtakes && slots.iter().all(|slot| !before.contains(slot));
            if !free {
                before.extend(slots);
            }
            free
        }
        // This job could touch any slot, so no later job may overtake it.
        Work::Other(_) => {
            overtakes = false;
            false
        }
    })
    .collect()
}

type Answers = Vec<(Done, Result<(), StoreError>)>;
/// The outcome is `None` if there was nothing to commit.
type Committed = (Answers, Option<Outcome>, bool);

/// Runs the jobs in one commit. If `synced`, it also deletes some rows of dropped replicas and
/// collected tombstones, and the returned flag says whether more may remain.
fn commit(
    catalog: &mut Catalog,
    shared: &Shared,
    jobs: Vec<Job>,
    synced: bool,
) -> Result<Committed, (StoreFault, Vec<Done>)> {
    let mut answers: Answers = Vec::with_capacity(jobs.len());
    let mut jobs = jobs.into_iter();
    let result = (|| -> Result<(Option<Outcome>, bool), Fault> {
        if let Some(fault) = shared.broken.get() {
            return Err(Fault::Refused(fault.clone().into()));
        }
        let mut batch = Batch::open(shared, catalog);
        // First, because they scan the engine's rows, which lack the jobs' changes.
        let swept = synced && batch.survey()? | batch.sweep()?;
        if jobs.len() == 0 && batch.is_empty() {
            return Ok((None, swept));
        }
        for job in jobs.by_ref() {
            let done = match job.work {
                Work::Merge(merge) => batch.merge(merge),
                Work::Unsynced(_, work) | Work::Acknowledge(_, work) | Work::Other(work) => {
                    work(&mut batch)
                }
            };
            match done {
                Ok(()) => answers.push((job.done, Ok(()))),
                Err(Fault::Refused(error)) => answers.push((job.done, Err(error))),
                Err(fault @ Fault::Engine(_)) => {
                    answers.push((job.done, Ok(())));
                    return Err(fault);
                }
            }
        }
        let more = swept || (!answers.is_empty() && batch.added_sweeping());
        let (changes, mut outcome) = batch.close();
        outcome
            .noted
            .drain(..)
            .for_each(|noted| shared.undo.note(noted));
        let started = Instant::now();
        let timed_since = *shared.committing_since();
        *shared.committing_since() = timed_since.or(Some(tokio::time::Instant::now()));
        shared.delay_commit(&changes);
        let committed = shared
            .engine
            .commit(changes, outcome.summary.commits, synced);
        *shared.committing_since() = timed_since;
        committed?;
        if synced {
            shared
                .commit_seconds
                .observe(started.elapsed().as_secs_f64());
        }
        Ok((Some(outcome), more))
    })();
    match result {
        Ok((outcome, more)) => Ok((answers, outcome, more)),
        Err(fault) => {
            let fault = match fault {
                Fault::Engine(error) => StoreFault::engine("commit", &error),
                Fault::Refused(error) => StoreFault::engine("commit", &error),
            };
            let unanswered = answers.into_iter().map(|(done, _)| done);
            Err((fault, unanswered.chain(jobs.map(|job| job.done)).collect()))
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_agent::store::Copy;

    use super::*;
    use crate::store::merge::Origin;

    fn job(work: Work) -> Job {
        let done: Done = Box::new(|_| {});
        Job { work, done }
    }

    fn merge(slot: Slot) -> Work {
        Work::Merge(Merge::new(slot, Copy::Live, Vec::new(), Origin::Fetched))
    }

    #[test]
    fn starting_an_ownership_term_overtakes_only_the_queued_writes_of_other_slots() {
        let begin_term = |slot| Work::begin_terms(vec![(Slot(slot), Epoch(7))]);
        let mut jobs: Vec<Job> = [
            merge(Slot(1)),
            begin_term(2),
            begin_term(1),
            Work::Other(Box::new(|_| Ok(()))),
            begin_term(3),
        ]
        .into_iter()
        .map(job)
        .collect();
        let taken = take_unsynced(&mut jobs);
        let slots = taken.iter().map(|job| match &job.work {
            Work::Unsynced(slots, _) => slots[0],
            Work::Merge(_) | Work::Acknowledge(..) | Work::Other(_) => {
                panic!("not the start of a term")
            }
        });
        assert_eq!(slots.collect::<Vec<_>>(), [Slot(2)]);
        assert_eq!(jobs.len(), 4);
    }
}
