//! Tracks the open watch streams, and the epoch that each watcher reports as applied.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use annulus_proto::convert::EpochRef;
use annulus_ring::{Epoch, RingName};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Settings, connection::KEEPALIVE_TIMEOUT, silence::Silence};

/// The percentages of a ring's watchers for which the time to adopt an epoch is recorded.
pub const SHARES: [u8; 3] = [50, 99, 100];
const MAX_PROBLEM_CHARS: usize = 512;
const MAX_LISTED_PROBLEMS: usize = 100;
/// How long a watcher that stopped responding is reported. It may have died with its host, and never return.
const UNRESPONSIVE_SHOWN: Duration = Duration::from_secs(600);
/// The most such watchers that are remembered, in all rings.
const MAX_UNRESPONSIVE: usize = 100;

/// The registry of open streams. It has one entry per stream, so the stream limit bounds its size.
#[derive(Debug, Default)]
pub struct Watchers {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    next: u64,
    open: BTreeMap<u64, Watcher>,
    /// Stream IDs by connection. A watcher sends its reports on the same connection as its stream.
    by_connection: BTreeMap<SocketAddr, Vec<u64>>,
    by_address: BTreeMap<IpAddr, u32>,
    rings: BTreeMap<RingName, RingWatchers>,
    /// The most recent fork detected in each ring.
    forks: BTreeMap<RingName, Fork>,
    /// The watchers that were disconnected because they stopped responding, and when. The oldest is first.
    unresponsive: VecDeque<(Instant, Watcher)>,
}

/// A watcher's snapshot differs from this process's for the same epoch, which must never happen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The watcher's self-reported name.
    pub text: String,
    /// The watcher's address.
    pub remote: Option<SocketAddr>,
    /// The epoch and checksum that the watcher reported.
    pub held: EpochRef,
    /// When the fork was detected.
    pub at: Instant,
}

/// A watcher's report of its applied epoch and, for a relay, the epochs of its readers.
#[derive(Debug)]
pub(crate) struct WatcherReport {
    pub epoch: Epoch,
    pub age: Option<Duration>,
    pub readers: Readers,
    pub problem: Option<String>,
}

/// One ring's watchers.
#[derive(Debug, Default)]
struct RingWatchers {
    /// Watchers per applied epoch, including those behind relays. Epoch 0 means not yet reported. The
    /// counts are `u64`, so that a sum of reported `u32` values cannot overflow.
    by_epoch: BTreeMap<Epoch, u64>,
    adoption: Adoption,
    /// The longest time that a watcher has waited for the epoch of `adoption`.
    longest_wait: Duration,
    /// By stream ID.
    problems: BTreeMap<u64, String>,
}

/// How far the newest epoch has spread among this process's watchers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Adoption {
    /// The epoch that is being adopted.
    pub epoch: Epoch,
    /// The number of watchers, including those behind relays.
    pub watchers: u32,
    /// How many of the watchers have applied the epoch.
    pub adopted: u32,
    /// The time from publication until 50%, 99% and 100% of the watchers reported the epoch. For a watcher
    /// that connected later, it counts from then.
    pub after: [Option<Duration>; SHARES.len()],
}

/// The status of one watcher, as shown to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatcherStatus {
    /// The watcher's self-reported name.
    pub text: String,
    /// The watcher's address.
    pub remote: Option<SocketAddr>,
    /// The epoch that the watcher has applied; 0 until its first report.
    pub applied: Epoch,
    /// How long the stream has been open.
    pub open: Duration,
    /// The age of the watcher's snapshot in its last report.
    pub age: Option<Duration>,
    /// The time since that report.
    pub since_report: Option<Duration>,
}

/// A new stream would exceed a limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TooManyStreams {
    /// The process has reached `limits.watch_streams`.
    #[error("this server has reached its limit of {0} watch streams; use another server")]
    InAll(u32),
    /// The reader's address has reached `limits.watch_streams_per_address`.
    #[error(
        "this server has reached its limit of {limit} watch streams from {address}; share one \
         stream or use another server"
    )]
    FromAddress {
        /// The reader's IP address.
        address: IpAddr,
        /// The limit on streams per address.
        limit: u32,
    },
}

#[derive(Debug)]
struct Watcher {
    ring: RingName,
    /// The watcher's self-reported name, which need not be unique.
    text: String,
    remote: Option<SocketAddr>,
    /// The applied epoch; 0 until the first report.
    applied: Epoch,
    age: Option<Duration>,
    reported_at: Option<Instant>,
    /// If the watcher is a relay, the epochs of its own readers.
    readers: Readers,
    since: Instant,
}

/// The number of readers at each applied epoch.
pub(crate) type Readers = Vec<(Epoch, u32)>;

impl Watcher {
    /// Whether both could be the same program. A watcher has no ID, and gets a new port with each connection.
    fn resembles(&self, other: &Self) -> bool {
        let host = |watcher: &Self| watcher.remote.map(|remote| remote.ip());
        host(self) == host(other) && self.ring == other.ring && self.text == other.text
    }

    /// This watcher's contribution to the counts per epoch: itself and its readers.
    fn counts(&self) -> impl Iterator<Item = (Epoch, u32)> {
        std::iter::once((self.applied, 1)).chain(self.readers.iter().copied())
    }
}

/// A stream's entry in the registry, removed on drop.
#[derive(Debug)]
pub(crate) struct Registered {
    watchers: Arc<Watchers>,
    id: u64,
    /// That of the stream's connection.
    pub silence: Option<Silence>,
}

impl Registered {
    /// Records that this process ends the stream, which says nothing about the watcher.
    pub(crate) fn dismiss(&self) {
        if let Some(silence) = &self.silence {
            silence.reset();
        }
    }

    /// A fixed jitter value from 0 to 1. Consecutive streams get evenly spread values.
    pub(crate) fn jitter(&self) -> f64 {
        const GOLDEN: f64 = 0.618_033_988_749_894_9;
        (self.id as f64 * GOLDEN).fract()
    }

    /// A round-robin index below `count`. Consecutive streams get consecutive indexes.
    pub(crate) fn round_robin(&self, count: usize) -> usize {
        self.id as usize % count.max(1)
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let mut inner = self.watchers.lock();
        let Some(gone) = inner.open.remove(&self.id) else {
            return;
        };
        inner.moved(&gone.ring, gone.counts(), []);
        inner.set_problem(&gone.ring, self.id, None);
        let Some(remote) = gone.remote else { return };
        if let Entry::Occupied(mut streams) = inner.by_connection.entry(remote) {
            streams.get_mut().retain(|id| *id != self.id);
            if streams.get().is_empty() {
                streams.remove();
            }
        }
        if let Entry::Occupied(mut open) = inner.by_address.entry(remote.ip()) {
            *open.get_mut() -= 1;
            if *open.get() == 0 {
                open.remove();
            }
        }
        let silence = self.silence.as_ref().map(Silence::elapsed);
        if silence >= Some(KEEPALIVE_TIMEOUT) && gone.applied != Epoch(0) {
            inner.add_unresponsive(gone, remote.ip());
        }
    }
}

impl Inner {
    fn add_unresponsive(&mut self, gone: Watcher, host: IpAddr) {
        // A watcher that has noticed the failure first is connected again by now.
        let ports = SocketAddr::new(host, 0)..=SocketAddr::new(host, u16::MAX);
        let streams = self.by_connection.range(ports).flat_map(|(_, ids)| ids);
        let mut open = streams.filter_map(|id| self.open.get(id));
        if open.any(|other| other.since > gone.since && other.resembles(&gone)) {
            return;
        }
        if self.unresponsive.len() == MAX_UNRESPONSIVE {
            self.unresponsive.pop_front();
        }
        self.unresponsive.push_back((Instant::now(), gone));
    }

    fn set_problem(&mut self, ring: &RingName, id: u64, problem: Option<String>) {
        if let Some(RingWatchers { problems, .. }) = self.rings.get_mut(ring) {
            match problem {
                Some(problem) => problems.insert(id, problem),
                None => problems.remove(&id),
            };
        }
    }

    /// Updates the counts per epoch when a watcher of `ring` connects, reports or disconnects.
    fn moved(
        &mut self,
        ring: &RingName,
        from: impl IntoIterator<Item = (Epoch, u32)>,
        to: impl IntoIterator<Item = (Epoch, u32)>,
    ) {
        let of_ring = self.rings.entry(ring.clone()).or_default();
        for (epoch, count) in to {
            *of_ring.by_epoch.entry(epoch).or_default() += u64::from(count);
        }
        for (epoch, count) in from {
            if let Entry::Occupied(mut all) = of_ring.by_epoch.entry(epoch) {
                *all.get_mut() -= u64::from(count);
                if *all.get() == 0 {
                    all.remove();
                }
            }
        }
        if of_ring.by_epoch.is_empty() {
            self.rings.remove(ring);
        }
    }
}

impl Watchers {
    fn lock(&self) -> parking_lot::MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Registers a new stream.
    ///
    /// # Errors
    /// If a limit on open streams was reached.
    pub(crate) fn enter(
        self: &Arc<Self>,
        limits: &Settings,
        ring: RingName,
        text: String,
        remote: Option<SocketAddr>,
    ) -> Result<Registered, TooManyStreams> {
        let mut inner = self.lock();
        let limit = limits.streams;
        if inner.open.len() >= limit as usize {
            return Err(TooManyStreams::InAll(limit));
        }
        let id = inner.next + 1;
        if let Some(remote) = remote {
            let address = remote.ip();
            let open = inner.by_address.entry(address).or_default();
            let limit = limits.streams_per_address;
            if limit != 0 && *open >= limit {
                return Err(TooManyStreams::FromAddress { address, limit });
            }
            *open += 1;
            inner.by_connection.entry(remote).or_default().push(id);
        }
        inner.next = id;
        let watcher = Watcher {
            ring,
            text,
            remote,
            applied: Epoch(0),
            age: None,
            reported_at: None,
            readers: Readers::new(),
            since: Instant::now(),
        };
        inner.moved(&watcher.ring, [], watcher.counts());
        inner
            .unresponsive
            .retain(|(_, gone)| !gone.resembles(&watcher));
        inner.open.insert(id, watcher);
        Ok(Registered {
            watchers: Arc::clone(self),
            id,
            silence: None,
        })
    }

    /// Records a report for the streams with this watcher name on this connection. `newest` is the last
    /// published epoch and its time of publication; higher reported epochs are clamped to it. O(log
    /// watchers).
    pub(crate) fn applied(
        &self,
        ring: &RingName,
        text: &str,
        remote: Option<SocketAddr>,
        report: WatcherReport,
        newest: (Epoch, Instant),
    ) -> Option<Adoption> {
        let (last, published) = newest;
        let WatcherReport {
            epoch,
            age,
            mut readers,
            problem,
        } = report;
        let problem = problem.zip(remote).map(|(problem, remote)| {
            format!("{text} ({remote}) reports: {problem:.MAX_PROBLEM_CHARS$}")
                .replace(char::is_control, " ")
        });
        let epoch = epoch.min(last);
        readers.iter_mut().for_each(|(at, _)| *at = (*at).min(last));
        let mut inner = self.lock();
        let streams = inner.by_connection.get(&remote?)?.clone();
        let mut wait = Duration::ZERO;
        for id in streams {
            let Some(watcher) = inner.open.get_mut(&id) else {
                continue;
            };
            if watcher.ring != *ring || watcher.text != text {
                continue;
            }
            let before: Readers = watcher.counts().collect();
            // The applied epoch may go down only after a backup was restored.
            if watcher.applied < epoch || watcher.applied > last {
                watcher.applied = epoch;
            }
            watcher.age = age;
            watcher.reported_at = Some(Instant::now());
            watcher.readers = std::mem::take(&mut readers);
            let after: Readers = watcher.counts().collect();
            if before != after && watcher.applied == last {
                wait = wait.max(published.max(watcher.since).elapsed());
            }
            inner.moved(ring, before, after);
            inner.set_problem(ring, id, problem.clone());
        }
        let of_ring = inner.rings.get_mut(ring)?;
        let adoption = &mut of_ring.adoption;
        if adoption.epoch != last {
            *adoption = Adoption {
                epoch: last,
                ..Adoption::default()
            };
            of_ring.longest_wait = Duration::ZERO;
        }
        of_ring.longest_wait = of_ring.longest_wait.max(wait);
        let adopted = of_ring.by_epoch.get(&last).copied().unwrap_or_default();
        let all: u64 = of_ring.by_epoch.values().sum();
        (adoption.adopted, adoption.watchers) = (shown(adopted), shown(all));
        for (share, after) in SHARES.into_iter().zip(&mut adoption.after) {
            if after.is_none() && adopted * 100 >= all * u64::from(share) {
                *after = Some(of_ring.longest_wait);
            }
        }
        Some(adoption.clone())
    }

    /// Adoption of `newest` by a ring's watchers, including those that have not reported it.
    /// `None` without watchers or before the first epoch.
    #[must_use]
    pub fn adoption(&self, ring: &RingName, newest: Epoch) -> Option<Adoption> {
        let inner = self.lock();
        let of_ring = inner.rings.get(ring)?;
        let reported = &of_ring.adoption;
        let epoch = reported.epoch.max(newest);
        (epoch != Epoch(0)).then(|| Adoption {
            epoch,
            watchers: shown(of_ring.by_epoch.values().sum()),
            adopted: shown(of_ring.by_epoch.get(&epoch).copied().unwrap_or_default()),
            after: reported
                .after
                .map(|after| after.filter(|_| reported.epoch == epoch)),
        })
    }

    /// The `count` watchers of a ring with the oldest applied epochs, oldest first. Scans all watchers.
    #[must_use]
    pub fn slowest(&self, ring: &RingName, count: usize) -> Vec<WatcherStatus> {
        let inner = self.lock();
        let of_ring = inner.open.values().filter(|watcher| watcher.ring == *ring);
        let mut all: Vec<&Watcher> = of_ring.collect();
        all.sort_by_key(|watcher| (watcher.applied, watcher.since));
        let slowest = all.into_iter().take(count);
        let statuses = slowest.map(|watcher| WatcherStatus {
            text: watcher.text.clone(),
            remote: watcher.remote,
            applied: watcher.applied,
            open: watcher.since.elapsed(),
            age: watcher.age,
            since_report: watcher.reported_at.map(|at| at.elapsed()),
        });
        statuses.collect()
    }

    /// The problems that a ring's watchers report, each as one line that names the watcher. At most 100.
    #[must_use]
    pub fn problems(&self, ring: &RingName) -> Vec<String> {
        let inner = self.lock();
        let of_ring = inner.rings.get(ring).into_iter();
        let problems = of_ring.flat_map(|ring| ring.problems.values());
        problems.take(MAX_LISTED_PROBLEMS).cloned().collect()
    }

    /// One line for each watcher of a ring that has recently stopped responding, and lacks the `newest` epoch.
    #[must_use]
    pub fn unresponsive(&self, ring: &RingName, newest: Epoch) -> Vec<String> {
        let inner = self.lock();
        let recent = inner.unresponsive.iter();
        let lagging = recent.filter(|(at, gone)| {
            gone.ring == *ring && gone.applied < newest && at.elapsed() < UNRESPONSIVE_SHOWN
        });
        let lines = lagging.filter_map(|(at, gone)| {
            Some(format!(
                "{} ({}) stopped responding at epoch {} of {newest}, and was disconnected {} s ago; unless it \
                 has died or now watches another server, its map is outdated, so check or restart it",
                gone.text,
                gone.remote?,
                gone.applied,
                at.elapsed().as_secs()
            ))
        });
        lines.collect()
    }

    pub(crate) fn forked(&self, ring: &RingName, fork: Fork) {
        self.lock().forks.insert(ring.clone(), fork);
    }

    /// The most recent fork detected in a ring.
    #[must_use]
    pub fn fork(&self, ring: &RingName) -> Option<Fork> {
        self.lock().forks.get(ring).cloned()
    }

    /// The number of open streams.
    #[must_use]
    pub fn count(&self) -> u32 {
        u32::try_from(self.lock().open.len()).unwrap_or(u32::MAX)
    }

    /// The number of a ring's watchers per applied epoch. Epoch 0 means not yet reported.
    #[must_use]
    pub fn by_epoch(&self, ring: &RingName) -> BTreeMap<Epoch, u32> {
        let inner = self.lock();
        let of_ring = inner.rings.get(ring);
        let counts = of_ring.into_iter().flat_map(|ring| &ring.by_epoch);
        counts
            .map(|(epoch, count)| (*epoch, shown(*count)))
            .collect()
    }
}

fn shown(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_watcher_that_stopped_responding_is_reported_while_it_may_lag() {
        let watchers = Arc::new(Watchers::default());
        let ring: RingName = "r".parse().expect("a name");
        let limits = Settings {
            streams: 9,
            streams_per_address: 0,
            progress: Duration::ZERO,
            behind: Duration::ZERO,
            ahead: Duration::ZERO,
        };
        let connect = async |port| {
            let remote = Some(SocketAddr::from(([127, 0, 0, 1], port)));
            let entered = watchers.enter(&limits, ring.clone(), "w".to_owned(), remote);
            let mut registered = entered.expect("there is room");
            registered.silence = Some(Silence::default());
            let report = WatcherReport {
                epoch: Epoch(7),
                age: None,
                readers: Readers::new(),
                problem: None,
            };
            watchers.applied(&ring, "w", remote, report, (Epoch(7), Instant::now()));
            tokio::time::advance(KEEPALIVE_TIMEOUT).await;
            registered
        };
        let reported = |newest| watchers.unresponsive(&ring, Epoch(newest)).len();

        connect(1).await.dismiss();
        assert_eq!(reported(8), 0, "the server has ended the stream");
        drop(connect(2).await);
        assert_eq!((reported(7), reported(8)), (0, 1));
        let (older, newer) = (connect(3).await, connect(4).await);
        drop(older);
        assert_eq!(reported(8), 0, "it has returned");
        drop(newer);
        assert_eq!(reported(8), 1);
        tokio::time::advance(UNRESPONSIVE_SHOWN).await;
        assert_eq!(reported(8), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_watcher_that_connects_late_is_no_slow_delivery() {
        let (watchers, ring) = (Arc::new(Watchers::default()), RingName::new("r").unwrap());
        let newest = (Epoch(7), Instant::now());
        tokio::time::advance(Duration::from_hours(3)).await;
        let remote = Some(SocketAddr::from(([127, 0, 0, 1], 1)));
        let limits = Settings {
            streams: 1,
            streams_per_address: 0,
            progress: Duration::ZERO,
            behind: Duration::ZERO,
            ahead: Duration::ZERO,
        };
        let entered = watchers.enter(&limits, ring.clone(), "w".to_owned(), remote);
        let _stream = entered.unwrap();
        tokio::time::advance(Duration::from_secs(1)).await;
        let report = WatcherReport {
            epoch: Epoch(7),
            age: None,
            readers: Readers::new(),
            problem: None,
        };
        let adoption = watchers.applied(&ring, "w", remote, report, newest);
        assert_eq!(adoption.unwrap().after, [Some(Duration::from_secs(1)); 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn watcher_reports_update_only_the_streams_on_the_same_connection() {
        let watchers = Arc::new(Watchers::default());
        let ring: RingName = "r".parse().expect("a name");
        let at = |port| Some(SocketAddr::from(([127, 0, 0, 1], port)));
        let limits = |streams, streams_per_address| Settings {
            streams,
            streams_per_address,
            progress: Duration::ZERO,
            behind: Duration::ZERO,
            ahead: Duration::ZERO,
        };
        let enter = |port, limits| watchers.enter(&limits, ring.clone(), "w".to_owned(), at(port));
        let first = enter(1, limits(2, 0)).expect("one");
        let second = enter(2, limits(2, 2)).expect("two");
        let refused = enter(3, limits(2, 0)).expect_err("the limit is 2");
        assert_eq!(refused, TooManyStreams::InAll(2));
        let refused = enter(3, limits(9, 2))
            .expect_err("the limit is 2")
            .to_string();
        assert!(
            refused.contains("2 watch streams from 127.0.0.1"),
            "{refused}"
        );
        assert_eq!(watchers.adoption(&ring, Epoch(0)), None);
        let unreported = |epoch| {
            Some(Adoption {
                epoch,
                watchers: 2,
                ..Adoption::default()
            })
        };
        assert_eq!(watchers.adoption(&ring, Epoch(7)), unreported(Epoch(7)));

        let newest = (Epoch(7), Instant::now());
        let report = |epoch, readers| WatcherReport {
            epoch: Epoch(epoch),
            age: None,
            readers,
            problem: None,
        };
        let report_from = |port, epoch, readers| {
            watchers.applied(&ring, "w", at(port), report(epoch, readers), newest)
        };
        let applied = |port, epoch| report_from(port, epoch, Readers::new());
        tokio::time::advance(Duration::from_secs(1)).await;
        let half = applied(1, 7).expect("it is followed");
        let second_one = Some(Duration::from_secs(1));
        assert_eq!((half.watchers, half.adopted), (2, 1));
        assert_eq!(half.after, [second_one, None, None]);
        assert_eq!(watchers.adoption(&ring, Epoch(8)), unreported(Epoch(8)));
        let counts = BTreeMap::from([(Epoch(0), 1), (Epoch(7), 1)]);
        assert_eq!(watchers.by_epoch(&ring), counts);
        assert_eq!(watchers.slowest(&ring, 1)[0].remote, at(2));
        tokio::time::advance(Duration::from_secs(1)).await;
        // A watcher that reports an unpublished epoch counts as up to date.
        let all = applied(2, u64::MAX).expect("it is followed");
        let third = Some(Duration::from_secs(2));
        assert_eq!(all.after, [second_one, third, third]);
        // A report of an older epoch changes nothing, and one from an unknown connection is ignored.
        assert_eq!(applied(1, 6), Some(all));
        assert_eq!(applied(9, 7), None);
        // The second watcher is a relay, and one of its readers lags.
        let behind = vec![(Epoch(5), 1), (Epoch(9), 30)];
        let relayed = report_from(2, 7, behind).expect("it is followed");
        assert_eq!((relayed.watchers, relayed.adopted), (33, 32));
        assert_eq!(watchers.by_epoch(&ring)[&Epoch(5)], 1);
        assert_eq!(applied(2, 7).expect("it is followed").watchers, 2);
        // After a backup is restored, the epochs are lower.
        let restored = (Epoch(3), Instant::now());
        let third_epoch = report(3, Readers::new());
        let one = watchers.applied(&ring, "w", at(1), third_epoch, restored);
        assert_eq!(one.expect("it is followed").adopted, 1);

        drop(first);
        assert_eq!(watchers.count(), 1);
        drop(enter(3, limits(9, 2)).expect("there is room again"));
        drop(second);
        let inner = watchers.lock();
        assert!(inner.by_address.is_empty() && inner.by_connection.is_empty());
        assert!(inner.rings.is_empty());
    }
}
