//! The task that keeps the newest snapshot held: one stream at a time, for ever.
//!
//! ```text
//!   pick an endpoint (random; those that failed lately last)
//!     -> Watch(ring, have = what is held)       bounded by the connect timeout
//!     -> Full, Delta: offer, keep, report       any event counts as life
//!     -> silence, Bye, refusal, break           pause (full jitter), pick again
//! ```

use std::{collections::VecDeque, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use annulus_proto::{MAX_MESSAGE_BYTES, convert, v1};
use annulus_ring::{ClusterId, Endpoint, Epoch, Generation};
use annulus_util::Backoff;
use futures::FutureExt;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tonic::{Status as Answer, Streaming, codec::CompressionEncoding, transport::Channel};

use crate::{
    chance::Chance,
    config::{Config, parse_endpoint},
    current::{Current, EpochRef, SnapshotRefused},
    endpoints::Endpoints,
    status::Board,
};

mod outage;
mod report;

use outage::Outage;
use report::{Reports, message};

/// Most endpoints taken from one Bye.
const MAX_HINTS: usize = 16;
/// Servers that may be cut off while the others have a leader: two of five. Whoever met more of them in a
/// row has met a control plane that elects, and must not run from server to server meanwhile.
const MOST_WITHOUT_LEADER: usize = 2;
/// The least time between two changes of server doubles so often, for epochs that nobody has.
const MOST_DOUBLED: u32 = 6;

type WatchClient = v1::watch_client::WatchClient<Channel>;

/// Everything the task owns or shares.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) config: Config,
    pub(crate) endpoints: Endpoints,
    pub(crate) current: Arc<Current>,
    pub(crate) board: Arc<Board>,
    pub(crate) chance: Arc<Chance>,
    /// The newest epoch that somebody wants; [`crate::Client::refresh`] raises it, and it is forgotten
    /// once another server is asked for it.
    pub(crate) wanted: watch::Sender<Epoch>,
    /// Where accepted snapshots go to be kept on disk.
    pub(crate) keep: Option<watch::Sender<Option<(EpochRef, v1::SnapshotBytes)>>>,
}

/// Why a stream is over.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("is unreachable: {0}")]
    Dial(#[from] crate::dial::DialError),
    #[error("gave no answer within {0:?}")]
    NoAnswer(Duration),
    #[error("{}", explain(.0))]
    Broken(Answer),
    #[error("ended the stream")]
    Closed,
    #[error("sent nothing for {0:?}")]
    Silent(Duration),
    #[error("closed the watch: {}", bye(*.reason))]
    Bye {
        reason: v1::bye::Reason,
        hints: Vec<Endpoint>,
        /// When the server wants this watcher back, at itself or another.
        retry_after: Duration,
    },
    #[error("sent a snapshot that was refused")]
    Refused,
    #[error("has not reached epoch {0}, which a data node reported")]
    Late(Epoch),
    #[error("belongs to cluster {found}, expected {expected}; check the endpoints")]
    OtherCluster {
        found: ClusterId,
        expected: ClusterId,
    },
    #[error("serves generation {found} of the ring, which generation {held} has replaced")]
    OlderHistory { found: Generation, held: Generation },
}

fn explain(answer: &Answer) -> String {
    crate::explain::status(answer)
}

fn bye(reason: v1::bye::Reason) -> &'static str {
    match reason {
        v1::bye::Reason::Unspecified => "no reason given",
        v1::bye::Reason::Shutdown => "it is shutting down",
        v1::bye::Reason::Behind => "it has lost its leader",
        v1::bye::Reason::UnknownRing => {
            "the ring does not exist; `annulus ring list` shows all rings"
        }
        v1::bye::Reason::Ahead => "it is behind this client's epoch",
    }
}

/// What one stream was good for.
#[derive(Debug, Default)]
struct Worth {
    spoke: bool,
    /// The server sent an event that did not end the stream.
    served: bool,
    accepted: bool,
}

/// What survives from stream to stream.
#[derive(Debug)]
struct Memory {
    /// Asks for a full snapshot, whatever is held.
    without_base: bool,
    /// When the server was last changed for a wanted epoch.
    chased: Option<Instant>,
    /// How often that was done since anything newer came.
    chased_in_vain: u32,
    /// Servers in a row that sent this reader away, as they had lost their leader.
    sent_away: usize,
    /// So did every one that is known: the next is asked to keep it.
    patient: bool,
    /// Generation and log index of the newest server list.
    servers_version: (u64, u64),
}

impl Memory {
    /// One more server is without a leader, and named so many others.
    fn was_sent_away(&mut self, known: usize, hints: usize) {
        self.sent_away += 1;
        self.patient = self.sent_away >= known.max(hints + 1).min(MOST_WITHOUT_LEADER + 1);
    }
}

impl Drop for Watcher {
    /// Only a client that outlives its runtime can observe this.
    fn drop(&mut self) {
        self.board.update(|status| status.endpoint = None);
        self.board
            .trouble("the watch has stopped because its tokio runtime shut down");
    }
}

impl Watcher {
    /// Runs forever. It restarts after a panic, which a caller's dialer or log subscriber can
    /// cause, because lookups would otherwise stay at the last epoch.
    pub(crate) async fn run(mut self) {
        while AssertUnwindSafe(self.reconnect())
            .catch_unwind()
            .await
            .is_err()
        {
            // The panic hook has reported it. Logging here could panic again.
            self.board.update(|status| status.endpoint = None);
            self.board
                .trouble("the watch task panicked and was restarted");
            sleep(self.config.backoff_cap).await;
        }
    }

    async fn reconnect(&mut self) {
        let mut outage = Outage::default();
        let mut backoff = Backoff::new(self.config.backoff_base, self.config.backoff_cap);
        let (mut queue, mut hints) = (VecDeque::new(), VecDeque::new());
        let mut memory = Memory {
            without_base: false,
            chased: None,
            chased_in_vain: 0,
            sent_away: 0,
            patient: false,
            servers_version: (0, 0),
        };
        loop {
            let hinted = hints.pop_front();
            let by_hint = hinted.is_some();
            let endpoint = match hinted.or_else(|| queue.pop_front()) {
                Some(endpoint) => endpoint,
                None => {
                    queue = self.endpoints.order().into();
                    continue;
                }
            };
            let begun = Instant::now();
            let mut worth = Worth::default();
            let end = self.follow(&endpoint, &mut worth, &mut memory).await;
            self.note_end(&endpoint, &end);
            let ring = self.current.ring();
            if worth.served {
                outage.clear();
                let epoch = self.current.held().map_or(Epoch(0), |held| held.epoch);
                tracing::info!(%ring, %endpoint, %epoch, why = %end, "watch ended");
            } else if let Some(errors) = outage.fail(&self.endpoints.all(), &endpoint, &end) {
                tracing::warn!(%ring, %endpoint, errors, "cannot watch the ring on any server");
            } else {
                tracing::debug!(%ring, %endpoint, why = %end, "watch failed");
            }

            // A server that answers and sends nothing of use must not be asked ten times a
            // second: only use, or a long life, brings the pauses back to the base.
            let lived = worth.spoke && begun.elapsed() >= self.config.backoff_cap;
            let refused = matches!(end, End::Refused);
            if worth.accepted || (lived && !refused) {
                backoff.reset();
            }
            let reason = match &end {
                End::Bye { reason, .. } => Some(*reason),
                _ => None,
            };
            // One that kept us for long without being asked to had a leader.
            if lived && !(memory.patient && reason == Some(v1::bye::Reason::Behind)) {
                (memory.sent_away, memory.patient) = (0, false);
            }
            if worth.spoke {
                queue.clear();
                hints.clear();
            }
            // Hints of a hinted server are not followed: two that name each other would keep
            // everybody from the rest of the list.
            let mut pause = self.chance.up_to(backoff.next_ceiling());
            if let End::Bye {
                reason,
                hints: given,
                retry_after,
            } = end
            {
                if reason == v1::bye::Reason::Behind {
                    memory.was_sent_away(self.endpoints.len(), given.len());
                }
                pause = pause.max(retry_after.min(self.config.backoff_cap));
                if !by_hint {
                    hints = given.into();
                }
            }
            sleep(pause).await;
        }
    }

    fn note_end(&self, endpoint: &Endpoint, end: &End) {
        self.endpoints.note_bad(endpoint);
        self.board.update(|status| {
            status.endpoint = None;
            status.ring_unknown |= match end {
                End::Bye { reason, .. } => *reason == v1::bye::Reason::UnknownRing,
                End::Broken(answer) => answer.code() == tonic::Code::NotFound,
                _ => false,
            };
            if matches!(end, End::Silent(_)) {
                status.silent_count += 1;
            }
            status.handshake_failed = matches!(
                end,
                End::Broken(answer) if crate::security::handshake_failure(answer).is_some()
            );
        });
        // A refusal already said what was wrong with the snapshot.
        if !matches!(end, End::Refused) {
            self.board.trouble(format!("{endpoint} {end}"));
        }
    }

    /// One stream, from dialling to its end.
    async fn follow(&mut self, endpoint: &Endpoint, worth: &mut Worth, memory: &mut Memory) -> End {
        let channel = match self.config.dial.snapshot_channel(endpoint) {
            Ok(channel) => channel,
            Err(error) => return error.into(),
        };
        let mut client = WatchClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        if self.config.compress {
            client = client.accept_compressed(CompressionEncoding::Gzip);
        }
        let held = self.current.held().filter(|_| !memory.without_base);
        let cluster_id = self.current.cluster_id();
        let request = v1::WatchRequest {
            ring: self.current.ring().to_string(),
            have: held.map(message),
            watcher: self.config.name.clone(),
            patient: memory.patient,
            list_servers: true,
            cluster_id: cluster_id
                .map(|id| convert::id128_bytes(id.0))
                .unwrap_or_default(),
            ..v1::WatchRequest::default()
        };
        // A black hole behind a listening port connects and never answers: the same bound
        // holds for connecting and for the first answer together.
        let patience = self.config.dial.setup_timeout();
        let stream = match timeout(patience, client.watch(request)).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(answer)) => return End::Broken(answer),
            Err(_) => return End::NoAnswer(patience),
        };
        self.board.opened(endpoint);
        tracing::info!(ring = %self.current.ring(), %endpoint, "watching");
        let reports = Reports {
            client,
            endpoint: endpoint.clone(),
            current: Arc::clone(&self.current),
            board: Arc::clone(&self.board),
            watcher: self.config.name.clone(),
            chance: Arc::clone(&self.chance),
            patience,
            readers: self.config.readers.clone(),
        };
        tokio::select! {
            biased;
            end = self.read(stream, endpoint, worth, memory) => end,
            never = reports.send() => match never {},
        }
    }

    async fn read(
        &mut self,
        mut stream: Streaming<v1::WatchEvent>,
        endpoint: &Endpoint,
        worth: &mut Worth,
        memory: &mut Memory,
    ) -> End {
        let silence = self.config.silence;
        let mut silent_at = Instant::now() + silence;
        let mut wants = self.wanted.subscribe();
        let mut chase_at = self.chase_at(memory);
        loop {
            let event = tokio::select! {
                biased;
                event = timeout_at(silent_at, stream.message()) => event,
                Ok(()) = wants.changed() => {
                    chase_at = chase_at.or_else(|| self.chase_at(memory));
                    continue;
                }
                () = until(chase_at) => {
                    chase_at = None;
                    // Forgotten whatever comes of it: an epoch that nobody has must not stand before
                    // those that are really there.
                    let wanted = self.wanted.send_replace(Epoch(0));
                    if self.lacks(wanted) {
                        memory.chased = Some(Instant::now());
                        memory.chased_in_vain += 1;
                        return End::Late(wanted);
                    }
                    continue;
                }
            };
            let event = match event {
                Ok(Ok(Some(event))) => event,
                Ok(Ok(None)) => return End::Closed,
                Ok(Err(answer)) => return End::Broken(answer),
                Err(_) => return End::Silent(silence),
            };
            silent_at = Instant::now() + silence;
            // Servers that cannot serve the ring send their list too.
            let is_list = matches!(event.event, Some(v1::watch_event::Event::Servers(_)));
            if !worth.spoke && !is_list {
                worth.spoke = true;
                self.endpoints.note_good(endpoint);
            }
            if let Some(end) = self.take(event, endpoint, worth, memory) {
                return end;
            }
            worth.served |= !is_list;
        }
    }

    /// When to look for another server, if an epoch is wanted that this one may not have. Not more often
    /// than the interval, which doubles while nothing newer comes of it: that is what a node's claims
    /// cost at most, even if they are nonsense.
    fn chase_at(&self, memory: &Memory) -> Option<Instant> {
        let wanted = *self.wanted.borrow();
        if !self.lacks(wanted) || self.endpoints.len() < 2 {
            return None;
        }
        let patient = Instant::now() + self.config.refresh_patience;
        let doubled = memory.chased_in_vain.saturating_sub(1).min(MOST_DOUBLED);
        let interval = self.config.refresh_interval * (1 << doubled);
        let spaced = memory.chased.map(|last| last + interval);
        Some(spaced.map_or(patient, |spaced| spaced.max(patient)))
    }

    fn lacks(&self, wanted: Epoch) -> bool {
        wanted > self.current.held().map_or(Epoch(0), |held| held.epoch)
    }

    /// One event; answers why the stream is over, if it is.
    fn take(
        &self,
        event: v1::WatchEvent,
        endpoint: &Endpoint,
        worth: &mut Worth,
        memory: &mut Memory,
    ) -> Option<End> {
        match event.event? {
            v1::watch_event::Event::Full(bytes) => {
                memory.without_base = false;
                let offered = self.current.offer(&bytes);
                let offered = offered.map(|held| (held, bytes));
                return self.offered(offered, endpoint, worth, memory);
            }
            v1::watch_event::Event::Delta(delta) => {
                let offered = self.current.offer_delta(&delta);
                let refused = offered.as_ref().err();
                memory.without_base = refused.is_some_and(|error| !error.is_old_news());
                return self.offered(offered, endpoint, worth, memory);
            }
            v1::watch_event::Event::Progress(progress) => {
                let behind = Duration::from_millis(progress.behind_ms);
                let theirs = (Generation(progress.generation), Epoch(progress.epoch));
                let held = self.current.held();
                let is_held = held.is_some_and(|held| held.order() == theirs);
                self.board.told(behind, is_held);
            }
            v1::watch_event::Event::Servers(list) => return self.learn(&list, memory),
            v1::watch_event::Event::Bye(bye) => {
                let hints = bye.try_endpoints.iter().take(MAX_HINTS);
                let hints = hints.filter_map(|hint| parse_endpoint(hint).ok());
                let mut hints: Vec<Endpoint> = hints.collect();
                // Everybody is told the same, and must not go to the same place.
                self.chance.shuffle(&mut hints);
                return Some(End::Bye {
                    reason: bye.reason(),
                    hints,
                    retry_after: Duration::from_millis(bye.retry_after_ms.into()),
                });
            }
        }
        None
    }

    /// Learns the servers, or ends a stream from another cluster or an older history.
    fn learn(&self, list: &v1::ServerList, memory: &mut Memory) -> Option<End> {
        let found = convert::cluster_id("cluster_id", &list.cluster_id).ok()?;
        if let Some(expected) = self.current.cluster_id().filter(|own| *own != found) {
            return Some(End::OtherCluster { found, expected });
        }
        let found = Generation(list.generation);
        let held = self.current.held().map_or(found, |held| held.generation);
        if found < held {
            return Some(End::OlderHistory { found, held });
        }
        if let Some(revocations) = &list.revocations {
            self.config.dial.learn_revocations(revocations);
        }
        let version = (list.generation, list.log_index);
        if version >= memory.servers_version {
            memory.servers_version = version;
            self.endpoints
                .learn(list.endpoints.iter().map(String::as_str));
        }
        None
    }

    fn offered(
        &self,
        offered: Result<(EpochRef, v1::SnapshotBytes), SnapshotRefused>,
        endpoint: &Endpoint,
        worth: &mut Worth,
        memory: &mut Memory,
    ) -> Option<End> {
        let ring = self.current.ring();
        match offered {
            Ok((held, bytes)) => {
                worth.accepted = true;
                memory.chased_in_vain = 0;
                self.board.accepted(held, endpoint);
                tracing::debug!(%ring, %endpoint, epoch = %held.epoch, checksum = ?held.checksum,
                    "applied a snapshot");
                if let Some(keep) = &self.keep {
                    keep.send_replace(Some((held, bytes)));
                }
                None
            }
            Err(refused) => {
                self.board.refused(&refused, endpoint);
                let epoch = self.current.held().map_or(Epoch(0), |held| held.epoch);
                if refused.is_old_news() {
                    tracing::debug!(%ring, %endpoint, %epoch, "skipped a snapshot that is not newer");
                    return None;
                }
                if refused.fork().is_some() {
                    tracing::error!(%ring, %endpoint, %epoch, error = %refused, "FORK");
                } else {
                    tracing::warn!(%ring, %endpoint, %epoch, error = %refused,
                        "rejected a snapshot, keeping the current one");
                }
                Some(End::Refused)
            }
        }
    }
}

/// Waits for the instant; for ever without one.
async fn until(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}
