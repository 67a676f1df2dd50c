//! The one thread that writes: it takes every job that waits, makes one transaction of them,
//! syncs it once, and only then answers all of them (group commit).
//!
//! The more jobs wait, the more share one sync, so the disk's latency bounds the delay of a
//! write but not their number. Jobs of one slot are carried out in the order in which they were
//! submitted.
//!
//! Reigns are begun without a sync, before the rest: their ranges take no writes meanwhile. The next
//! sync, which any write of the reign waits for, brings them along.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        mpsc::{Receiver, SyncSender, TryRecvError, TrySendError},
    },
    thread::JoinHandle,
    time::Instant,
};

use annulus_agent::store::StoreError;
use annulus_ring::{Epoch, Slot};
use redb::Durability;

use super::{
    Shared, StoreFault,
    catalog::Catalog,
    in_place::InPlace,
    merge::{Batch, Fault, Merge, Outcome},
};

/// Jobs that may wait. An owner's writes are bounded before they come here.
const QUEUE: usize = 32_768;
/// Jobs and payload bytes of one transaction.
const MAX_JOBS: usize = 4_096;
const MAX_BYTES: usize = 16 << 20;

/// Called on the writer's thread once the job is durable, or failed.
pub(crate) type Done = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// What a job does to the transaction.
pub(super) enum Work {
    /// Takes records in.
    Merge(Merge),
    /// Begins reigns.
    Reigns(Vec<(Slot, Epoch)>),
    /// Anything else.
    Other(Other),
}

/// Work on the transaction.
pub(super) type Other = Box<dyn FnOnce(&mut Batch<'_>) -> Result<(), Fault> + Send>;

impl Work {
    fn payload_bytes(&self) -> usize {
        match self {
            Self::Merge(merge) => merge
                .records
                .iter()
                .map(|record| record.payload_bytes())
                .sum(),
            Self::Reigns(_) | Self::Other(_) => 0,
        }
    }
}

pub(super) struct Job {
    work: Work,
    done: Done,
}

impl Job {
    pub fn refuse(self, fault: &StoreFault) {
        (self.done)(Err(fault.clone().into()));
    }
}

/// The submitting end. The thread ends, and the database closes, when this is dropped.
pub(super) enum Writer {
    /// Jobs go to a thread of their own.
    Thread {
        jobs: Option<SyncSender<Job>>,
        thread: Option<JoinHandle<()>>,
    },
    /// They are carried out by the runtime that a simulation drives.
    InPlace(Arc<InPlace>),
}

impl Writer {
    pub fn start(desk: Desk) -> std::io::Result<Self> {
        let (jobs, waiting) = std::sync::mpsc::sync_channel(QUEUE);
        let thread = std::thread::Builder::new()
            .name("kv-writer".to_owned())
            .spawn(move || run(desk, &waiting))?;
        Ok(Self::Thread {
            jobs: Some(jobs),
            thread: Some(thread),
        })
    }

    /// Submits without waiting. On `Ok` `done` is called, on the writer's thread; on `Err` it never
    /// is, and nothing was done.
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
        // The receiver lives until the answer came, so sending cannot fail.
        let done: Done = Box::new(move |result| drop(answer.send(result)));
        let job = Job { work, done };
        match self {
            Self::Thread { jobs, .. } => {
                if sender(jobs).send(job).is_err() {
                    return Err(StoreFault::closed().into());
                }
            }
            Self::InPlace(writer) if writer.is_stalled() => return Err(full()),
            Self::InPlace(writer) => writer.carry_out(Some(job)),
        }
        answered
            .recv()
            .unwrap_or_else(|_| Err(StoreFault::closed().into()))
    }
}

fn sender(jobs: &Option<SyncSender<Job>>) -> &SyncSender<Job> {
    jobs.as_ref().expect("taken only when dropped")
}

impl Drop for Writer {
    fn drop(&mut self) {
        let Self::Thread { jobs, thread } = self else {
            return;
        };
        *jobs = None;
        // The last handle of the store may be dropped by a job's answer, on the writer itself.
        if let Some(thread) = thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            drop(thread.join());
        }
    }
}

fn full() -> StoreError {
    let source = format!("the write queue is full ({QUEUE} jobs); retry shortly");
    StoreError::Backend {
        doing: "queue a write",
        source: source.into(),
    }
}

/// Tells everybody that the store is broken when the writer's thread panics: the engine asserts
/// what it relies on.
struct LastWords<'a>(&'a Shared);

impl Drop for LastWords<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let fault = StoreFault::panicked();
            tracing::error!(error = %fault, "the writer panicked, rejecting all further writes");
            self.0.break_with(fault);
        }
    }
}

fn run(mut desk: Desk, waiting: &Receiver<Job>) {
    let shared = desk.shared.clone();
    let _last_words = LastWords(&shared);
    loop {
        let mut jobs = Vec::new();
        if !desk.sweeping {
            match waiting.recv() {
                Ok(job) => jobs.push(job),
                Err(_) => return,
            }
        }
        let mut bytes = 0;
        while jobs.len() < MAX_JOBS && bytes < MAX_BYTES {
            match waiting.try_recv() {
                Ok(job) => {
                    bytes += job.work.payload_bytes();
                    jobs.push(job);
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) if jobs.is_empty() => return,
                Err(TryRecvError::Disconnected) => break,
            }
        }
        // Other work, such as a split, takes long on a healthy disk too.
        let timed = jobs.iter().all(|job| matches!(job.work, Work::Merge(_)));
        *shared.committing_since() = timed.then(tokio::time::Instant::now);
        let done = desk.carry_out(jobs);
        *shared.committing_since() = None;
        if let Err(fault) = done {
            while let Ok(job) = waiting.recv() {
                job.refuse(&fault);
            }
            return;
        }
    }
}

/// What writing needs; one writer has it.
pub(super) struct Desk {
    catalog: Catalog,
    pub shared: Arc<Shared>,
    /// There may be more to delete.
    pub sweeping: bool,
}

impl Desk {
    pub fn new(catalog: Catalog, shared: Arc<Shared>) -> Self {
        Self {
            catalog,
            shared,
            sweeping: true,
        }
    }

    /// One group of jobs: all are answered when this returns.
    ///
    /// # Errors
    /// The fault that broke the store.
    pub fn carry_out(&mut self, mut jobs: Vec<Job>) -> Result<(), StoreFault> {
        let reigns = take_reigns(&mut jobs);
        for (jobs, synced) in [(reigns, false), (jobs, true)] {
            if jobs.is_empty() && !(synced && self.sweeping) {
                continue;
            }
            match commit(&mut self.catalog, &self.shared, jobs, synced) {
                Ok((answers, outcome, more)) => {
                    if synced {
                        self.sweeping = more;
                    }
                    self.shared.publish(outcome, answers.len());
                    for (done, answer) in answers {
                        done(answer);
                    }
                }
                Err((fault, unanswered)) => {
                    // Nothing after a failed sync can be trusted, so nothing more is tried: every
                    // job from here on is refused until the process is started again.
                    tracing::error!(error = %fault, "storage failed, rejecting all further writes");
                    self.shared.break_with(fault.clone());
                    for done in unanswered {
                        done(Err(fault.clone().into()));
                    }
                    return Err(fault);
                }
            }
        }
        Ok(())
    }
}

/// Takes out those that begin reigns of slots which no job before them has to do with.
fn take_reigns(jobs: &mut Vec<Job>) -> Vec<Job> {
    let mut before: HashSet<Slot> = HashSet::new();
    let mut overtakes = true;
    jobs.extract_if(.., |job| match &job.work {
        Work::Merge(merge) => {
            before.insert(merge.slot);
            false
        }
        Work::Reigns(reigns) => {
            let free = overtakes && reigns.iter().all(|(slot, _)| !before.contains(slot));
            before.extend(reigns.iter().map(|(slot, _)| *slot));
            free
        }
        // Whatever it does, what comes after it stays after it.
        Work::Other(_) => {
            overtakes = false;
            false
        }
    })
    .collect()
}

type Answers = Vec<(Done, Result<(), StoreError>)>;

/// One transaction: all jobs, and with a sync a piece of what is to be deleted.
fn commit(
    catalog: &mut Catalog,
    shared: &Shared,
    jobs: Vec<Job>,
    synced: bool,
) -> Result<(Answers, Outcome, bool), (StoreFault, Vec<Done>)> {
    let mut answers: Answers = Vec::with_capacity(jobs.len());
    let mut jobs = jobs.into_iter();
    let result = (|| -> Result<(Outcome, bool), Fault> {
        let mut changes = shared.lock_writes();
        if let Some(fault) = shared.broken.get() {
            return Err(Fault::Refused(fault.clone().into()));
        }
        let mut txn = shared.file().database.begin_write()?;
        if !synced {
            txn.set_durability(Durability::None)?;
        }
        let mut batch = Batch::open(&txn, catalog, changes.as_mut())?;
        for job in jobs.by_ref() {
            let done = match job.work {
                Work::Merge(merge) => batch.merge(merge),
                Work::Reigns(reigns) => batch.begin_reign(&reigns),
                Work::Other(work) => work(&mut batch),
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
        let more = synced && batch.sweep()?;
        let mut outcome = batch.close()?;
        outcome
            .noted
            .drain(..)
            .for_each(|noted| shared.undo.note(noted));
        let started = Instant::now();
        txn.commit()?;
        if synced {
            shared
                .commit_seconds
                .observe(started.elapsed().as_secs_f64());
        }
        Ok((outcome, more))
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

    fn job(work: Work) -> Job {
        let done: Done = Box::new(|_| {});
        Job { work, done }
    }

    fn merge(slot: Slot) -> Work {
        Work::Merge(Merge {
            slot,
            copy: Copy::Live,
            records: Vec::new(),
            through: None,
            completes: false,
            collected: None,
            acknowledged: None,
        })
    }

    #[test]
    fn a_reign_overtakes_jobs_of_other_slots_alone() {
        let reign = |slot| Work::Reigns(vec![(Slot(slot), Epoch(7))]);
        let mut jobs: Vec<Job> = [
            merge(Slot(1)),
            reign(2),
            reign(1),
            Work::Other(Box::new(|_| Ok(()))),
            reign(3),
        ]
        .into_iter()
        .map(job)
        .collect();
        let taken = take_reigns(&mut jobs);
        let slots = taken.iter().map(|job| match &job.work {
            Work::Reigns(reigns) => reigns[0].0,
            Work::Merge(_) | Work::Other(_) => panic!("no reign"),
        });
        assert_eq!(slots.collect::<Vec<_>>(), [Slot(2)]);
        assert_eq!(jobs.len(), 4);
    }
}
