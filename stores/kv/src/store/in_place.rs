//! The writer for simulations, which runs jobs in a tokio task after the simulated disk's delay.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};

use super::{
    Shared, StoreFault,
    writer::{Committer, Job},
};

/// How long the next sync takes.
pub(super) type Pace = Box<dyn Fn() -> Duration + Send + Sync>;

/// A simulated disk sync that takes longer than this counts as a stalled disk.
const STALL: Duration = Duration::from_secs(1);

pub(super) struct InPlace {
    shared: Arc<Shared>,
    state: Mutex<State>,
    committer: Mutex<Committer>,
    pace: Pace,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// Whether a task is already scheduled to run the jobs.
    under_way: bool,
    broken: Option<StoreFault>,
}

impl InPlace {
    pub fn new(committer: Committer, pace: Pace) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(&committer.shared),
            state: Mutex::default(),
            committer: Mutex::new(committer),
            pace,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Whether the simulated disk is stalled. A blocking call must then fail, because waiting would
    /// block the simulation's only thread.
    pub fn is_stalled(&self) -> bool {
        (self.pace)() > STALL
    }

    pub fn submit(self: &Arc<Self>, job: Job) {
        self.state().jobs.push_back(job);
        self.schedule();
    }

    /// Runs the queued jobs after the next sync.
    pub fn schedule(self: &Arc<Self>) {
        if std::mem::replace(&mut self.state().under_way, true) {
            return;
        }
        // A weak reference, so that a dropped store runs no more jobs, like a killed process.
        let (writer, takes) = (Arc::downgrade(self), (self.pace)());
        *self.shared.committing_since() = Some(tokio::time::Instant::now());
        tokio::spawn(async move {
            tokio::time::sleep(takes).await;
            if let Some(writer) = writer.upgrade() {
                writer.state().under_way = false;
                *writer.shared.committing_since() = None;
                writer.execute(None);
            }
        });
    }

    /// Runs all queued jobs, and then `last`.
    pub fn execute(self: &Arc<Self>, last: Option<Job>) {
        let mut committer = self.committer.lock();
        let mut state = self.state();
        let jobs: Vec<Job> = state.jobs.drain(..).chain(last).collect();
        let broken = state.broken.clone();
        drop(state);
        match broken {
            Some(fault) => jobs.into_iter().for_each(|job| job.refuse(&fault)),
            None => match committer.execute(jobs) {
                Ok(()) if committer.sweeping => self.schedule(),
                Ok(()) => {}
                Err(fault) => self.state().broken = Some(fault),
            },
        }
    }
}
