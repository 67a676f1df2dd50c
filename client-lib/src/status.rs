//! The client's state and counters, for status pages and alerts.

use std::time::{Duration, SystemTime};

use annulus_ring::{Checksum, Endpoint, Epoch, Generation};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::current::{EpochRef, SnapshotRefused};

/// Where the current snapshot came from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Source {
    /// The client has no snapshot.
    #[default]
    None,
    /// A snapshot file on disk.
    Disk,
    /// A server's stream.
    Stream(Endpoint),
}

/// A snapshot fork: one epoch was seen with two checksums, which violates the invariant EPOCH-UNIQUE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The forked epoch.
    pub epoch: Epoch,
    /// The checksum of the client's snapshot.
    pub held: Checksum,
    /// The conflicting checksum. `None` if a server reported the mismatch without sending its snapshot.
    pub found: Option<Checksum>,
    /// The server that has the conflicting snapshot.
    pub endpoint: Endpoint,
}

/// The client's state at one moment. Counters start at zero when the client starts.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Status {
    /// The current snapshot's epoch. `None` before the first snapshot.
    pub epoch: Option<Epoch>,
    /// The current snapshot's generation.
    pub generation: Option<Generation>,
    /// The current snapshot's checksum.
    pub checksum: Option<Checksum>,
    /// Where the current snapshot came from.
    pub source: Source,
    /// Time since a server in contact with the leader confirmed the snapshot as current. For a snapshot
    /// loaded from disk, the age of the file.
    pub age: Option<Duration>,
    /// The server whose stream is open.
    pub endpoint: Option<Endpoint>,
    /// How long that server had been without leader contact, as of its last progress message.
    pub server_behind: Duration,
    /// Streams opened.
    pub connect_count: u64,
    /// Snapshots accepted.
    pub accepted_count: u64,
    /// Snapshots rejected as corrupt, invalid, forked or from another ring or cluster.
    pub refused_count: u64,
    /// Snapshots ignored because they were not newer than the current one.
    pub ignored_count: u64,
    /// Streams closed by the idle timeout.
    pub silent_count: u64,
    /// Refreshes started. Callers that want the same epoch share one.
    pub refresh_count: u64,
    /// Snapshot files rejected as corrupt.
    pub damaged_file_count: u64,
    /// Snapshots that could not be written to disk.
    pub cache_failed_count: u64,
    /// The newest snapshot on disk.
    pub cached: Option<EpochRef>,
    /// The most recent error, if any.
    pub last_error: Option<String>,
    /// Whether the last watch stream to end failed in the TLS handshake.
    pub handshake_failed: bool,
    /// The first fork detected. It is never cleared, and needs an operator's attention.
    pub fork: Option<Fork>,
    /// A server reported that the ring does not exist, and no watch stream has opened since.
    pub ring_unknown: bool,
    pub(crate) denied: Option<annulus_proto::v1::Refused>,
}

impl Status {
    /// Why a server or relay denied the client access, if no watch stream has opened since. The client
    /// keeps trying.
    #[must_use]
    pub fn denied(&self) -> Option<&annulus_proto::v1::Refused> {
        self.denied.as_ref()
    }
}

/// The shared, writable state behind [`Status`]. It takes a lock, so lookups must not use it.
#[derive(Debug, Default)]
pub(crate) struct StatusCell {
    inner: Mutex<Inner>,
    pub(crate) problem_changed: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    status: Status,
    confirmed: Option<Confirmed>,
    /// Whether the current stream's server has reported its lag.
    lag_reported: bool,
    /// The arrival time of a snapshot that preceded the server's first lag report. Until that report, the
    /// snapshot is assumed to be fresh.
    assumed: Option<Instant>,
    /// The application's problem, which each report to the server repeats.
    problem: Option<String>,
}

/// The last time at which the snapshot was known to be current.
#[derive(Clone, Copy, Debug)]
enum Confirmed {
    /// A server confirmed it this long before this instant. The two are kept apart, because `Instant` may not
    /// be able to represent a time that far back.
    Stream(Instant, Duration),
    /// The file's wall-clock modification time.
    File(SystemTime),
}

impl Confirmed {
    fn age(self) -> Duration {
        match self {
            Self::Stream(at, behind) => at.elapsed().saturating_add(behind),
            Self::File(at) => at.elapsed().unwrap_or_default(),
        }
    }
}

impl Inner {
    /// Records that the snapshot was current `behind` ago, unless a more recent confirmation exists. An
    /// earlier snapshot's confirmation still counts, because its successor is at least as fresh.
    fn confirm(&mut self, behind: Duration) {
        let known = self.confirmed.map(Confirmed::age);
        if known.is_none_or(|known| behind <= known) {
            self.confirmed = Some(Confirmed::Stream(Instant::now(), behind));
        }
    }

    fn age(&self) -> Option<Duration> {
        let known = self.confirmed.map(Confirmed::age);
        let assumed = self.assumed.map(|at| at.elapsed());
        known.into_iter().chain(assumed).min()
    }
}

impl StatusCell {
    pub(crate) fn read(&self) -> Status {
        let age = self.age();
        Status {
            age,
            ..self.inner.lock().status.clone()
        }
    }

    pub(crate) fn age(&self) -> Option<Duration> {
        self.inner.lock().age()
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.inner.lock().problem.clone()
    }

    pub(crate) fn set_problem(&self, problem: Option<String>) {
        let mut inner = self.inner.lock();
        if inner.problem != problem {
            inner.problem = problem;
            self.problem_changed.notify_one();
        }
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.inner.lock().status);
    }

    /// Records `error` as the most recent error.
    pub(crate) fn record_error(&self, error: impl ToString) {
        self.inner.lock().status.last_error = Some(error.to_string());
    }

    fn hold(inner: &mut Inner, held: EpochRef, source: Source) {
        inner.status.epoch = Some(held.epoch);
        inner.status.generation = Some(held.generation);
        inner.status.checksum = Some(held.checksum);
        inner.status.source = source;
    }

    pub(crate) fn loaded(&self, held: EpochRef, written: SystemTime) {
        let mut inner = self.inner.lock();
        Self::hold(&mut inner, held, Source::Disk);
        inner.status.cached = Some(held);
        inner.confirmed = Some(Confirmed::File(written));
    }

    pub(crate) fn accepted(&self, held: EpochRef, from: &Endpoint) {
        let mut inner = self.inner.lock();
        Self::hold(&mut inner, held, Source::Stream(from.clone()));
        inner.status.accepted_count += 1;
        // A snapshot is only as fresh as its sender's last contact with the leader or upstream server.
        if inner.lag_reported {
            let behind = inner.status.server_behind;
            inner.confirm(behind);
        } else {
            inner.assumed = Some(Instant::now());
        }
    }

    /// Records a new watch stream.
    pub(crate) fn opened(&self, endpoint: &Endpoint) {
        let mut inner = self.inner.lock();
        inner.status.endpoint = Some(endpoint.clone());
        inner.status.connect_count += 1;
        inner.status.ring_unknown = false;
        inner.status.denied = None;
        inner.status.server_behind = Duration::ZERO;
        inner.lag_reported = false;
        // If the previous server never reported its lag, treat its snapshot as having been current when it
        // arrived.
        if let Some(assumed) = inner.assumed.take() {
            inner.confirm(assumed.elapsed());
        }
    }

    pub(crate) fn refused(&self, refused: &SnapshotRefused, from: &Endpoint) {
        let mut inner = self.inner.lock();
        if refused.is_old_news() {
            inner.status.ignored_count += 1;
            return;
        }
        inner.status.refused_count += 1;
        inner.status.last_error = Some(format!("{from}: {refused}"));
        if let Some((epoch, held, found)) = refused.fork() {
            let (found, endpoint) = (Some(found), from.clone());
            inner.status.fork.get_or_insert(Fork {
                epoch,
                held,
                found,
                endpoint,
            });
        }
    }

    /// Records a progress message. `behind` is the time since the server's last leader contact. `newest`
    /// means that the server had the client's epoch as of that contact.
    pub(crate) fn record_progress(&self, behind: Duration, newest: bool) {
        let mut inner = self.inner.lock();
        inner.status.server_behind = behind;
        inner.lag_reported = true;
        if inner.assumed.take().is_some() || newest {
            inner.confirm(behind);
        }
    }
}
