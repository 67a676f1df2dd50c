//! The `Watch` service. A stream sends only epochs newer than the one that its reader has.
//!
//! ```text
//!   With the reader at epoch e, and this source at epoch n:
//!
//!   e < n, or no e      send n at once, then each newer epoch: as a Delta if the base is stored
//!                       and the delta is under half the snapshot's size, otherwise in Full
//!   e = n, or no n      wait, and send Progress every 5 s
//!   e > n               wait, and send Bye(AHEAD) after 5 s
//!   no leader for 5 s   send the newest known epoch, then Bye(BEHIND). A reader that all servers
//!                       have turned away may stay longer, to avoid reconnect storms in an election
//! ```
//!
//! The transport pulls the stream, which reads the newest snapshot whenever there is room to send. A slow
//! reader therefore skips epochs and delays no other reader (invariant BOUNDED). Streams share their
//! frames (`frames.rs`, `shared_body.rs`), so each needs little more than a timer.

use std::{net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use annulus_proto::{
    convert::{self, EpochRef, MAX_READER_EPOCHS, MAX_WATCHER_BYTES},
    v1::{self, bye::Reason, watch_event::Event},
};
use annulus_ring::{Epoch, Generation, RingName};
use bytes::Bytes;
use futures::stream;
use tokio::{
    sync::watch::Receiver,
    time::{Instant, Sleep},
};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Request, Response, Status, metadata::MetadataMap};

use crate::{
    Refusal, Settings, Source,
    frames::Frame,
    hub::Published,
    metrics::OpenStream,
    shared_body::{Frames, SharedBody},
    watchers::{Fork, Registered, WatcherReport},
};

/// The limit on rings per stream.
const MAX_RINGS: usize = 64;
/// Reconnect delays are spread over this long per 100 watchers, to avoid a thundering herd.
const RECONNECT_SPREAD_PER_HUNDRED: Duration = Duration::from_millis(20);
/// The longest reconnect delay that a watcher is given.
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(3);
/// How long a reader that has no other server to try (`patient` in its request) may stay on an out-of-date
/// server or relay. Each gets 50% to 100% of this, so that they do not all leave at once.
const STALE_SOURCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The `Watch` gRPC service over a [`Source`].
#[derive(Debug)]
pub struct Watch<S> {
    source: Arc<S>,
}

impl<S: Source> Watch<S> {
    pub(crate) fn new(source: Arc<S>) -> Self {
        Self { source }
    }

    async fn open(&self, request: Request<v1::WatchRequest>) -> Result<SharedBody, Status> {
        if let Some(status) = self.source.unavailable() {
            return Err(status);
        }
        let refuse = |refusal: Refusal| self.source.refuse(refusal);
        let publisher = self.source.publisher();
        let remote = request.remote_addr();
        let options = ReaderOptions {
            gzip: accepts_gzip(request.metadata()),
            deltas: !request.get_ref().whole,
            patient: request.get_ref().patient,
            servers: request.get_ref().list_servers,
        };
        let (metadata, extensions, request) = request.into_parts();
        let text = watcher_name(request.watcher).map_err(refuse)?;
        self.check_cluster(&request.cluster_id).map_err(refuse)?;
        if request.also.len() >= MAX_RINGS {
            let found = request.also.len() + 1;
            let reason = format!("found {found} rings on one stream, expected at most {MAX_RINGS}");
            return Err(refuse(Refusal::Field {
                field: "also",
                reason,
            }));
        }
        let first = v1::RingWatched {
            ring: request.ring,
            have: request.have,
        };
        let mut readers = Vec::with_capacity(1 + request.also.len());
        for (at, watched) in std::iter::once(first).chain(request.also).enumerate() {
            let field = if at == 0 { "ring" } else { "also.ring" };
            let ring = convert::ring_name(field, &watched.ring);
            let ring = ring.map_err(|error| refuse(error.into()))?;
            let have = watched.have.map(EpochRef::try_from).transpose();
            let have = have.map_err(|error| refuse(error.into()))?;
            let newest = self.subscribe(&ring, &metadata).await?;
            if let Some(have) = have {
                self.check_fork(&ring, &text, remote, have);
            }
            let entered =
                publisher
                    .watchers
                    .enter(&publisher.settings, ring.clone(), text.clone(), remote);
            let mut registered = entered.map_err(|error| refuse(error.into()))?;
            registered.silence = extensions.get().cloned();
            readers.push(self.reader(ring, have, newest, registered, options));
        }
        let frames: Frames = match readers.pop() {
            Some(only) if readers.is_empty() => Box::pin(only.frames()),
            last => {
                let all = readers
                    .into_iter()
                    .chain(last)
                    .map(|reader| Box::pin(reader.frames()));
                Box::pin(stream::select_all(all))
            }
        };
        Ok(SharedBody::new(frames, options.gzip))
    }

    /// Refuses a reader of another cluster, whose epochs would look like forks.
    fn check_cluster(&self, expected: &[u8]) -> Result<(), Refusal> {
        let own = self.source.publisher().hub.servers().cluster_id.clone();
        if expected.is_empty() || own.is_empty() || own == expected {
            return Ok(());
        }
        let field = "cluster_id";
        let own = convert::cluster_id(field, &own)?;
        let expected = convert::cluster_id(field, expected)?;
        let reason = format!(
            "this server belongs to cluster {own}, expected {expected}; check the endpoints"
        );
        Err(Refusal::Field { field, reason })
    }

    fn reader(
        &self,
        ring: RingName,
        have: Option<EpochRef>,
        newest: Receiver<Arc<Published>>,
        registered: Registered,
        options: ReaderOptions,
    ) -> Reader<S> {
        let publisher = self.source.publisher();
        let settings = &publisher.settings;
        let now = Instant::now();
        let stale_timeout = STALE_SOURCE_TIMEOUT.mul_f64(0.5 + registered.jitter() / 2.0);
        let late = self.source.behind(&ring) > settings.behind;
        let seen = newest.borrow().place();
        Reader {
            have: have.map_or_else(Default::default, |have| (have.generation, have.epoch)),
            base: have,
            seen,
            give_up_ahead: now + settings.ahead,
            give_up_behind: if options.patient {
                now + stale_timeout
            } else {
                now
            },
            late,
            lag_reported: !late,
            // Jitter, so that readers that connected together do not get progress events together.
            next_progress: now + settings.progress.mul_f64(0.5 + registered.jitter() / 2.0),
            next_check: now,
            timer: Box::pin(tokio::time::sleep_until(now)),
            stop: Box::pin(publisher.stop.clone().cancelled_owned()),
            newest,
            options,
            servers_version: 0,
            ended: false,
            registered,
            counts: publisher.metrics.stream_opened(&ring),
            ring,
            source: Arc::clone(&self.source),
        }
    }

    /// Subscribes to a ring. An unknown ring is looked up first, because this server may lag.
    async fn subscribe(
        &self,
        ring: &RingName,
        metadata: &MetadataMap,
    ) -> Result<Receiver<Arc<Published>>, Status> {
        let hub = &self.source.publisher().hub;
        if let Some(newest) = hub.subscribe(ring) {
            return Ok(newest);
        }
        self.source.find(ring, metadata).await?;
        let unknown = || self.source.refuse(Refusal::UnknownRing(ring.clone()));
        hub.subscribe(ring).ok_or_else(unknown)
    }

    /// Checks whether this server stores the reader's epoch with a different checksum. That would violate
    /// the invariant EPOCH-UNIQUE, so it is logged and counted.
    fn check_fork(
        &self,
        ring: &RingName,
        watcher: &str,
        remote: Option<SocketAddr>,
        at: EpochRef,
    ) -> bool {
        let kept = self.source.checksum(ring, (at.generation, at.epoch));
        let Some(checksum) = kept.filter(|kept| *kept != at.checksum) else {
            return false;
        };
        let publisher = self.source.publisher();
        publisher.metrics.forked();
        let fork = Fork {
            text: watcher.to_owned(),
            remote,
            held: at,
            at: Instant::now(),
        };
        publisher.watchers.forked(ring, fork);
        tracing::error!(
            %ring, epoch = %at.epoch, watcher, kept = %checksum, reported = %at.checksum,
            "FORK: a watcher has a different snapshot for the same epoch"
        );
        true
    }
}

fn describe(reason: Reason) -> &'static str {
    match reason {
        Reason::Unspecified => "none",
        Reason::Shutdown => "this server is shutting down",
        Reason::Behind => "this server has lost contact with the leader",
        Reason::UnknownRing => "unknown ring",
        Reason::Ahead => "the watcher is ahead of this server",
    }
}

fn watcher_name(watcher: String) -> Result<String, Refusal> {
    let field = "watcher";
    if watcher.len() > MAX_WATCHER_BYTES {
        let found = watcher.len();
        let reason = format!("found {found} bytes, expected at most {MAX_WATCHER_BYTES}");
        return Err(Refusal::Field { field, reason });
    }
    if watcher.chars().any(char::is_control) {
        let reason = "has control characters".to_owned();
        return Err(Refusal::Field { field, reason });
    }
    Ok(watcher)
}

/// The options that a reader asked for.
#[derive(Clone, Copy, Debug)]
struct ReaderOptions {
    gzip: bool,
    deltas: bool,
    /// Whether the reader wants to stay even if the source is out of date.
    patient: bool,
    servers: bool,
}

/// Whether the reader's gRPC library accepts gzip-compressed messages.
fn accepts_gzip(metadata: &tonic::metadata::MetadataMap) -> bool {
    let accepted = metadata.get("grpc-accept-encoding");
    let accepted = accepted.and_then(|value| value.to_str().ok());
    accepted.is_some_and(|accepted| {
        accepted
            .split(',')
            .any(|encoding| encoding.trim() == "gzip")
    })
}

/// The state of one ring on one stream.
struct Reader<S> {
    source: Arc<S>,
    ring: RingName,
    newest: Receiver<Arc<Published>>,
    have: (Generation, Epoch),
    /// The delta base: the snapshot that the reader named in its request, or was sent last.
    base: Option<EpochRef>,
    /// The last epoch sent, or the newest one at the start of the stream. Used to count skipped epochs.
    seen: (Generation, Epoch),
    give_up_ahead: Instant,
    give_up_behind: Instant,
    /// Whether the source was out of date, as last reported to the reader.
    late: bool,
    lag_reported: bool,
    next_progress: Instant,
    /// The timer's deadline.
    next_check: Instant,
    /// Reused across events, so that a new epoch does not create a timer for each of 10,000 readers.
    timer: Pin<Box<Sleep>>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    options: ReaderOptions,
    /// The version of the last server list sent.
    servers_version: u64,
    ended: bool,
    registered: Registered,
    counts: OpenStream,
}

impl<S: Source> Reader<S> {
    /// The stream of encoded events, which ends with a `Bye`.
    fn frames(self) -> impl futures::Stream<Item = (Bytes, bool)> + Send {
        stream::unfold(self, |mut reader| async move {
            if reader.ended {
                return None;
            }
            let bytes = reader.next().await;
            Some(((bytes, reader.ended), reader))
        })
    }

    async fn next(&mut self) -> Bytes {
        loop {
            let newest = Arc::clone(&self.newest.borrow_and_update());
            if let Some(servers) = self.changed_servers(&newest) {
                return servers;
            }
            // Invariant WATCH-MONOTONE: send only snapshots strictly newer than the reader's.
            if newest.place() > self.have {
                // Report staleness first, or the reader would treat the snapshot as current.
                if !std::mem::replace(&mut self.lag_reported, true) {
                    return self.progress((Generation(0), Epoch(0)));
                }
                return self.send(&newest).await;
            }
            // Check deadlines only when one is due, because every epoch sends all readers through here.
            let now = Instant::now();
            if now >= self.next_check {
                if let Some(event) = self.check_deadlines(now, &newest) {
                    return event;
                }
                self.timer.as_mut().reset(self.next_check);
            }
            tokio::select! {
                biased;
                // Polled first, because polling `stop` takes a lock that all readers share.
                changed = self.newest.changed() => if changed.is_err() {
                    return self.bye(self.source.withdrawn(&self.ring));
                },
                () = &mut self.stop => return self.bye(Reason::Shutdown),
                () = &mut self.timer => {}
            }
        }
    }

    fn changed_servers(&mut self, newest: &Published) -> Option<Bytes> {
        let hub = &self.source.publisher().hub;
        let version = hub.servers_version();
        let changed = std::mem::replace(&mut self.servers_version, version) != version;
        (changed && self.options.servers).then(|| hub.servers_frame(&self.ring, newest))?
    }

    /// Returns the `Bye` or `Progress` event that is due. If there is none, schedules the next check.
    fn check_deadlines(&mut self, now: Instant, newest: &Published) -> Option<Bytes> {
        let Settings {
            behind: bound,
            progress,
            ..
        } = self.source.publisher().settings;
        let ahead = self.have > newest.place();
        if ahead && now >= self.give_up_ahead {
            return Some(self.bye(Reason::Ahead));
        }
        let behind = self.source.behind(&self.ring);
        if (behind > bound && now >= self.give_up_behind) || self.source.unavailable().is_some() {
            return Some(self.bye(Reason::Behind));
        }
        if now >= self.next_progress {
            self.next_progress = now + progress;
            return Some(self.progress(newest.place()));
        }
        // Check again at the next progress event, or as soon as the source could be too far behind.
        let reached = now + bound.saturating_sub(behind) + Duration::from_millis(1);
        self.next_check = self.next_progress.min(reached.max(self.give_up_behind));
        if ahead {
            self.next_check = self.next_check.min(self.give_up_ahead);
        }
        None
    }

    async fn send(&mut self, newest: &Arc<Published>) -> Bytes {
        let delta = match self.base {
            Some(base) if self.options.deltas => {
                newest.delta(&*self.source, &self.ring, base).await
            }
            _ => None,
        };
        let bytes = match &delta {
            Some(delta) => delta.bytes::<S>(self.options.gzip).await,
            None => newest.full(&self.ring).bytes::<S>(self.options.gzip).await,
        };
        self.counts.sent(delta.is_some(), bytes.len());
        // Count the epochs that this reader was too slow for, but not those before its stream began.
        let (generation, last) = self.seen;
        if newest.generation == generation && newest.epoch > last.next() {
            self.counts.skipped(newest.epoch.0 - last.0 - 1);
        }
        self.seen = newest.place();
        self.have = self.seen;
        if self.late {
            // The reader was last told that this source lags, and would treat the new snapshot as stale.
            // Report the current lag at once.
            self.next_progress = Instant::now();
            self.next_check = self.next_progress;
        }
        self.base = newest.reference();
        bytes
    }

    /// Encodes an event that is not shared with other readers.
    fn own(&self, event: Event) -> Bytes {
        Frame::new(&self.ring, event).plain()
    }

    fn bye(&mut self, reason: Reason) -> Bytes {
        tracing::info!(
            ring = %self.ring, epoch = %self.have.1, reason = describe(reason),
            "closing watch stream"
        );
        self.ended = true;
        self.registered.dismiss();
        let watchers = self.source.publisher().watchers.count();
        let within = (RECONNECT_SPREAD_PER_HUNDRED * watchers / 100).min(MAX_RECONNECT_DELAY);
        let retry_after = within.mul_f64(self.registered.jitter());
        // Most readers try the first endpoint, so rotate the list to spread them evenly.
        let mut others = self.source.others();
        let first = self.registered.round_robin(others.len());
        others.rotate_left(first);
        self.own(Event::Bye(v1::Bye {
            reason: reason.into(),
            try_endpoints: others,
            retry_after_ms: retry_after.as_millis() as u32,
        }))
    }

    fn progress(&mut self, (generation, epoch): (Generation, Epoch)) -> Bytes {
        let source = self.source.publisher();
        let behind = self.source.behind(&self.ring);
        self.late = behind > source.settings.behind;
        self.own(Event::Progress(v1::Progress {
            generation: generation.0,
            epoch: epoch.0,
            behind_ms: u64::try_from(behind.as_millis()).unwrap_or(u64::MAX),
        }))
    }
}

#[tonic::async_trait]
impl<S: Source> v1::watch_server::Watch for Watch<S> {
    /// Always empty: the real stream travels in the response's extensions (see `shared_body.rs`).
    type WatchStream = stream::Empty<Result<v1::WatchEvent, Status>>;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let body = self.open(request).await?;
        let mut response = Response::new(stream::empty());
        response.extensions_mut().insert(body);
        Ok(response)
    }

    async fn report_applied(
        &self,
        request: Request<v1::ReportAppliedRequest>,
    ) -> Result<Response<v1::ReportAppliedResponse>, Status> {
        let refuse = |refusal: Refusal| self.source.refuse(refusal);
        let remote = request.remote_addr();
        let request = request.into_inner();
        let ring = convert::ring_name("ring", &request.ring);
        let ring = ring.map_err(|error| refuse(error.into()))?;
        let text = watcher_name(request.watcher).map_err(refuse)?;
        let applied = convert::required("applied", request.applied).and_then(EpochRef::try_from);
        let applied = applied.map_err(|error| refuse(error.into()))?;
        let publisher = self.source.publisher();
        if let Some(newest) = publisher.hub.newest(&ring) {
            let (watchers, newest) = (&publisher.watchers, (newest.epoch, newest.since));
            let readers = request.readers.into_iter().take(MAX_READER_EPOCHS);
            let readers = readers
                .map(|some| (Epoch(some.epoch), some.count))
                .collect();
            let age = request.age_ms.map(Duration::from_millis);
            let report = WatcherReport {
                epoch: applied.epoch,
                age,
                readers,
                problem: request.problem,
            };
            let adoption = watchers.applied(&ring, &text, remote, report, newest);
            if let Some(adoption) = adoption {
                publisher.metrics.adopted(&ring, &adoption);
                if let Some(age) = age {
                    publisher.metrics.observe_snapshot_age(&ring, age);
                }
            }
        }
        let fork = self.check_fork(&ring, &text, remote, applied);
        Ok(Response::new(v1::ReportAppliedResponse { fork }))
    }
}
