//! Streams: from what the source has, never an epoch at or below the reader's.
//!
//! ```text
//!   reader has (g, e)   newest here (g, n)
//!   e < n               n at once, then every newer one: as a Delta from what the reader has,
//!                       where that is kept and the delta is less than half; else Full
//!   e = n, or nothing   wait; Progress every 5 s
//!   e > n               wait; after 5 s Bye(AHEAD)
//!   no leader for 5 s   Bye(BEHIND), after the newest that is known here; later for a reader that
//!                       was sent away everywhere, or ten thousand would run from server to
//!                       server while these elect
//! ```
//!
//! The stream is pulled: it looks at the newest bytes whenever the transport has room. A slow
//! reader skips epochs and holds up nobody (BOUNDED). What it is sent are frames that all streams
//! share (`publish/frames.rs`, `shared_body.rs`); of its own it has little more than a timer.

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
    watchers::{Fork, Registered, Said},
};

/// Rings on one stream.
const MAX_RINGS: usize = 64;
/// Watchers of a server that stops are asked to come back within so long per hundred of them.
const RETURN_PER_HUNDRED: Duration = Duration::from_millis(20);
/// None is asked to stay away for longer.
const LATEST_RETURN: Duration = Duration::from_secs(3);
/// How long a reader is kept without a leader that says that it has nowhere else to go. Half of them for
/// less, so that they do not leave together.
const PATIENCE: Duration = Duration::from_secs(60);

/// The service over a [`Source`].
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
        let takes = Takes {
            gzip: takes_gzip(request.metadata()),
            deltas: !request.get_ref().whole,
            patient: request.get_ref().patient,
            servers: request.get_ref().list_servers,
        };
        let (metadata, _, request) = request.into_parts();
        let text = text_of(request.watcher).map_err(refuse)?;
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
                self.look_for_fork(&ring, &text, remote, have);
            }
            let entered =
                publisher
                    .watchers
                    .enter(&publisher.settings, ring.clone(), text.clone(), remote);
            let registered = entered.map_err(|error| refuse(error.into()))?;
            readers.push(self.reader(ring, have, newest, registered, takes));
        }
        let frames: Frames = match readers.pop() {
            Some(only) if readers.is_empty() => Box::pin(only.frames()),
            last => {
                let all = readers
                    .into_iter()
                    .chain(last)
                    .map(|it| Box::pin(it.frames()));
                Box::pin(stream::select_all(all))
            }
        };
        Ok(SharedBody::new(frames, takes.gzip))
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
        takes: Takes,
    ) -> Reader<S> {
        let publisher = self.source.publisher();
        let settings = &publisher.settings;
        let now = Instant::now();
        let patience = PATIENCE.mul_f64(0.5 + registered.spread() / 2.0);
        let late = self.source.behind(&ring) > settings.behind;
        let seen = newest.borrow().place();
        Reader {
            have: have.map_or_else(Default::default, |have| (have.generation, have.epoch)),
            base: have,
            seen,
            give_up_ahead: now + settings.ahead,
            give_up_behind: if takes.patient { now + patience } else { now },
            late,
            told_late: !late,
            // Those that came together, as after a restart, are not told together for ever.
            next_progress: now + settings.progress.mul_f64(0.5 + registered.spread() / 2.0),
            look_again: now,
            timer: Box::pin(tokio::time::sleep_until(now)),
            stop: Box::pin(publisher.stop.clone().cancelled_owned()),
            newest,
            takes,
            servers_version: 0,
            ended: false,
            registered,
            counts: publisher.metrics.stream_opened(&ring),
            ring,
            source: Arc::clone(&self.source),
        }
    }

    /// The ring's newest bytes. A ring that is not known here may only be not applied here yet.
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

    /// Whether this server keeps the reader's epoch under another checksum. EPOCH-UNIQUE says
    /// that this cannot be; if it is, somebody must know at once.
    fn look_for_fork(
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

fn words(reason: Reason) -> &'static str {
    match reason {
        Reason::Unspecified => "none",
        Reason::Shutdown => "this server is shutting down",
        Reason::Behind => "this server has lost contact with the leader",
        Reason::UnknownRing => "unknown ring",
        Reason::Ahead => "the watcher is ahead of this server",
    }
}

fn text_of(watcher: String) -> Result<String, Refusal> {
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

/// What a reader can read.
#[derive(Clone, Copy, Debug)]
struct Takes {
    gzip: bool,
    deltas: bool,
    /// A source without news.
    patient: bool,
    servers: bool,
}

/// Whether the reader's gRPC library takes messages that are packed by gzip.
fn takes_gzip(metadata: &tonic::metadata::MetadataMap) -> bool {
    let accepted = metadata.get("grpc-accept-encoding");
    let accepted = accepted.and_then(|value| value.to_str().ok());
    accepted.is_some_and(|accepted| accepted.split(',').any(|one| one.trim() == "gzip"))
}

/// One ring of a stream: how far its reader is.
struct Reader<S> {
    source: Arc<S>,
    ring: RingName,
    newest: Receiver<Arc<Published>>,
    have: (Generation, Epoch),
    /// The same with its checksum: what it said that it has, or was sent last.
    base: Option<EpochRef>,
    /// The newest that was here when the stream began, or was sent on it.
    seen: (Generation, Epoch),
    give_up_ahead: Instant,
    give_up_behind: Instant,
    /// As the reader knows it: what is sent here is not fresh.
    late: bool,
    told_late: bool,
    next_progress: Instant,
    /// When the timer is set for.
    look_again: Instant,
    /// Kept from event to event: a new epoch for ten thousand readers must not set as many timers.
    timer: Pin<Box<Sleep>>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    takes: Takes,
    /// The version of the last server list sent.
    servers_version: u64,
    ended: bool,
    registered: Registered,
    counts: OpenStream,
}

impl<S: Source> Reader<S> {
    /// Each event's bytes as they go out; the last is a Bye.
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
            // WATCH-MONOTONE: strictly newer than what the reader has, or nothing.
            if newest.place() > self.have {
                // Before it, as a reader takes what it is sent for the newest of now.
                if !std::mem::replace(&mut self.told_late, true) {
                    return self.progress((Generation(0), Epoch(0)));
                }
                return self.send(&newest).await;
            }
            // Only when it is time: ten thousand readers come by here with every epoch.
            let now = Instant::now();
            if now >= self.look_again {
                if let Some(event) = self.look(now, &newest) {
                    return event;
                }
                self.timer.as_mut().reset(self.look_again);
            }
            tokio::select! {
                biased;
                // First: ten thousand readers come by here at once, and `stop` is a lock that they share.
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
        (changed && self.takes.servers).then(|| hub.servers_frame(&self.ring, newest))?
    }

    /// What time brings by itself; else when to look again.
    fn look(&mut self, now: Instant, newest: &Published) -> Option<Bytes> {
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
        // When the bound could be reached at the earliest, and whatever comes before.
        let reached = now + bound.saturating_sub(behind) + Duration::from_millis(1);
        self.look_again = self.next_progress.min(reached.max(self.give_up_behind));
        if ahead {
            self.look_again = self.look_again.min(self.give_up_ahead);
        }
        None
    }

    async fn send(&mut self, newest: &Arc<Published>) -> Bytes {
        let delta = match self.base {
            Some(base) if self.takes.deltas => newest.delta(&*self.source, &self.ring, base).await,
            _ => None,
        };
        let bytes = match &delta {
            Some(delta) => delta.bytes::<S>(self.takes.gzip).await,
            None => newest.full(&self.ring).bytes::<S>(self.takes.gzip).await,
        };
        self.counts.sent(delta.is_some(), bytes.len());
        // Epochs that came and went while this reader had no room for them. Those before its stream are no
        // fault of it.
        let (generation, last) = self.seen;
        if newest.generation == generation && newest.epoch > last.next() {
            self.counts.skipped(newest.epoch.0 - last.0 - 1);
        }
        self.seen = newest.place();
        self.have = self.seen;
        if self.late {
            // Is it still? The reader counts this snapshot as old as it was told.
            self.next_progress = Instant::now();
            self.look_again = self.next_progress;
        }
        self.base = newest.reference();
        bytes
    }

    /// An event for this reader alone.
    fn own(&self, event: Event) -> Bytes {
        Frame::new(&self.ring, event).plain()
    }

    fn bye(&mut self, reason: Reason) -> Bytes {
        tracing::info!(
            ring = %self.ring, epoch = %self.have.1, reason = words(reason),
            "closing watch stream"
        );
        self.ended = true;
        let watchers = self.source.publisher().watchers.count();
        let within = (RETURN_PER_HUNDRED * watchers / 100).min(LATEST_RETURN);
        let retry_after = within.mul_f64(self.registered.spread());
        // Most readers take the first: each is the first for as many.
        let mut others = self.source.others();
        let first = self.registered.turn(others.len());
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
    /// What this says nothing of, the response's extensions carry: see `shared_body.rs`.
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
        let text = text_of(request.watcher).map_err(refuse)?;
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
            let said = Said {
                epoch: applied.epoch,
                age,
                readers,
            };
            let adoption = watchers.applied(&ring, &text, remote, said, newest);
            if let Some(adoption) = adoption {
                publisher.metrics.adopted(&ring, &adoption);
                if let Some(age) = age {
                    publisher.metrics.news_is(&ring, age);
                }
            }
        }
        let fork = self.look_for_fork(&ring, &text, remote, applied);
        Ok(Response::new(v1::ReportAppliedResponse { fork }))
    }
}
