//! Chooses the jobs of the next commit, so that copies and repairs share a slow disk with writes.
//!
//! A fetched record and a write race anyway, so a write may pass the merge of one. Every other job keeps its place.

use std::{collections::VecDeque, time::Duration};

use super::{
    merge::Origin,
    writer::{Job, Work},
};

/// Limits on the jobs and payload bytes of one commit.
const MAX_JOBS: usize = 4_096;
const MAX_BYTES: usize = 4 << 20;
/// The fetched records of one commit take about this long.
const FETCHED_TIME: Duration = Duration::from_millis(250);
/// The time of a smaller commit says little about the disk's speed.
const MIN_TIMED_BYTES: usize = 128 << 10;

pub(super) struct JobQueue {
    jobs: VecDeque<Job>,
    /// The bytes that the disk writes in [`FETCHED_TIME`].
    fetched_limit: usize,
    taken_bytes: usize,
}

impl Default for JobQueue {
    fn default() -> Self {
        Self {
            jobs: VecDeque::new(),
            fetched_limit: MAX_BYTES / 4,
            taken_bytes: 0,
        }
    }
}

fn is_fetched(work: &Work) -> bool {
    matches!(work, Work::Merge(merge) if merge.origin == Origin::Fetched)
}

fn may_pass(work: &Work) -> bool {
    match work {
        Work::Merge(merge) => matches!(merge.origin, Origin::Own | Origin::Owner(_)),
        Work::Acknowledge(..) => true,
        Work::Unsynced(..) | Work::Other(_) => false,
    }
}

impl JobQueue {
    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub fn has_room(&self) -> bool {
        self.jobs.len() < MAX_JOBS
    }

    pub fn push(&mut self, job: Job) {
        self.jobs.push_back(job);
    }

    pub fn into_jobs(self) -> impl Iterator<Item = Job> {
        self.jobs.into_iter()
    }

    pub fn take(&mut self) -> Vec<Job> {
        let (mut taken, mut passed) = (Vec::new(), Vec::new());
        let (mut bytes, mut fetched_bytes) = (0, 0);
        while bytes < MAX_BYTES
            && let Some(job) = self.jobs.pop_front()
        {
            if is_fetched(&job.work) {
                if fetched_bytes >= self.fetched_limit {
                    passed.push(job);
                    continue;
                }
                fetched_bytes += job.work.payload_bytes();
            } else if !passed.is_empty() && !may_pass(&job.work) {
                self.jobs.push_front(job);
                break;
            }
            bytes += job.work.payload_bytes();
            taken.push(job);
        }
        for job in passed.into_iter().rev() {
            self.jobs.push_front(job);
        }
        self.taken_bytes = bytes;
        taken
    }

    /// Notes the time that the jobs of the last [`Self::take`] have taken.
    pub fn note_commit(&mut self, took: Duration) {
        if self.taken_bytes >= MIN_TIMED_BYTES {
            let in_time =
                self.taken_bytes as u128 * FETCHED_TIME.as_micros() / took.as_micros().max(1);
            // With a slow sync, smaller commits would be no faster.
            self.fetched_limit = usize::try_from(in_time)
                .unwrap_or(MAX_BYTES)
                .max(MIN_TIMED_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_agent::store::{Copy, Record};
    use annulus_ring::{Epoch, Position, Slot};

    use super::*;
    use crate::store::merge::Merge;

    #[test]
    fn writes_pass_the_fetched_records_that_do_not_fit_but_no_other_job() {
        let merge = |slot, origin| {
            let record = Record {
                key: "k".into(),
                version: Position::default(),
                value: Some(vec![0; 300_000].into()),
            };
            Work::Merge(Merge::new(Slot(slot), Copy::Live, vec![record], origin))
        };
        let mut queue = JobQueue::default();
        for work in [
            merge(0, Origin::Own),
            merge(1, Origin::Fetched),
            merge(2, Origin::Fetched),
            merge(3, Origin::Own),
            Work::begin_terms(vec![(Slot(4), Epoch(2))]),
            merge(5, Origin::Own),
        ] {
            let done = Box::new(|_| {});
            queue.push(Job { work, done });
        }
        queue.taken_bytes = 1_000_000;
        queue.note_commit(Duration::from_secs(1));
        let slot = |job: Job| match job.work {
            Work::Merge(merge) => merge.slot.0,
            _ => 4,
        };
        let commits = [(); 2].map(|()| queue.take().into_iter().map(slot).collect::<Vec<_>>());
        assert_eq!(commits, [[0, 1, 3], [2, 4, 5]]);
    }
}
