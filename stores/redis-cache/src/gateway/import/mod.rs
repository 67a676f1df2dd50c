//! Copies a live cache into a ring, and follows its changes.
//!
//! ```text
//!   old servers -- SCAN, tracking --> backlog of names --> DUMP via the old proxy --> RESTORE via a gateway
//! ```
//!
//! Only the old proxy knows which server has a key's current value. `docs/internals/gateway.md` has the
//! protocol.

mod backlog;
mod config;
mod copy;
mod endpoint;
mod scan;
mod survey;
mod tracking;

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    time::Duration,
};

use futures::future::{join_all, select_all, try_join_all};
use tokio::time::{Instant, sleep};
use tracing::warn;

pub use self::config::{ImportConfig, ImportError, Phase, Progress};
use self::{
    backlog::Backlog,
    endpoint::{Connection, Endpoint},
    survey::{Probes, Survey},
    tracking::Tracker,
};

/// The number of batches in flight.
const COPIERS: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// The most passes that begin after [`Import::finish`].
const MAX_FINAL_PASSES: u64 = 3;

type Result<T = ()> = std::result::Result<T, ImportError>;

/// One import. It keeps nothing on disk, and never writes to the old servers.
pub struct Import {
    config: ImportConfig,
    via: Endpoint,
    servers: Vec<Endpoint>,
    target: Endpoint,
    backlog: RefCell<Backlog>,
    progress: RefCell<Progress>,
    is_finishing: Cell<bool>,
    /// The number of `SCAN` calls. Unlike the number of names, it also rises during a filtered scan.
    pages: Cell<u64>,
    /// What keeps a pass from starting or ending.
    obstacle: RefCell<Option<String>>,
}

/// A scan of both sides, and the changes since its start. Anything that may hide a change ends it.
struct Pass {
    trackers: Vec<Tracker>,
    survey: Survey,
}

impl Import {
    /// Fails if an address or a certificate is invalid. Connects to nothing.
    pub fn new(config: ImportConfig) -> Result<Self> {
        let source =
            |role, address: &str| Endpoint::new(role, address, &config.source_tls, config.timeout);
        if config.servers.is_empty() {
            return Err(ImportError::Invalid("no old server is listed".into()));
        }
        let servers = config
            .servers
            .iter()
            .map(|address| source("old server", address));
        Ok(Self {
            via: source("old proxy", &config.via)?,
            servers: servers.collect::<Result<_>>()?,
            target: Endpoint::new("target", &config.target, &config.target_tls, config.timeout)?,
            backlog: RefCell::default(),
            progress: RefCell::default(),
            is_finishing: Cell::new(false),
            pages: Cell::new(0),
            obstacle: RefCell::default(),
            config,
        })
    }

    /// Copies keys until [`Self::finish`] is called and the backlog is empty. Succeeds only if no key is
    /// missing. Once the first checks have passed, it retries after failed connections. Call it once.
    pub async fn run(&self) -> Result {
        let probes = Probes::choose(self).await?;
        let first = self.begin_pass(&probes).await?;
        // The first check leaves a running import its claim, and the second finds writes from before this claim.
        self.check_empty().await?;
        self.target.claim().await?;
        self.check_empty().await?;
        for (server, tracker) in self.servers.iter().zip(&first.0.trackers) {
            self.check_formats(server).await?;
            if first.0.survey.skips(tracker) {
                warn!(
                    "{}",
                    server.error(
                        "the old proxy does not seem to use it; check that this is the right proxy"
                    )
                );
            }
        }
        let copiers = (0..COPIERS).map(|_| Box::pin(self.copy_backlog()));
        tokio::select! {
            result = self.run_passes(&probes, first) => result,
            (error, ..) = select_all(copiers) => Err(error),
            () = self.stalled() => Err(self.incomplete()),
        }
    }

    /// Makes [`Self::run`] end. Stop the old cache's writers first.
    pub fn finish(&self) {
        self.is_finishing.set(true);
        self.backlog.borrow_mut().hurry();
    }

    /// The figures so far.
    pub fn progress(&self) -> Progress {
        let mut progress = self.progress.borrow().clone();
        self.backlog.borrow().describe(&mut progress);
        progress
    }

    async fn check_empty(&self) -> Result {
        match !self.config.overwrite && self.target_has_keys().await? {
            true => Err(ImportError::TargetHasKeys),
            false => Ok(()),
        }
    }

    fn enter(&self, phase: Phase) {
        self.progress.borrow_mut().phase = phase;
    }

    async fn begin_pass(&self, probes: &Probes) -> Result<(Pass, Vec<Connection<'_>>)> {
        let started = try_join_all(self.servers.iter().map(Tracker::start)).await?;
        let (trackers, connections): (Vec<_>, _) = started.into_iter().unzip();
        let survey = probes.survey(self, &trackers).await?;
        Ok((Pass { trackers, survey }, connections))
    }

    async fn run_passes(&self, probes: &Probes, first: (Pass, Vec<Connection<'_>>)) -> Result {
        let (mut next, mut final_passes) = (Ok(first), 0);
        loop {
            let result = match next {
                Ok((pass, connections)) => {
                    final_passes += u64::from(self.is_finishing.get());
                    self.run_pass(probes, &pass, connections).await
                }
                Err(error) => Err(error),
            };
            let Err(ImportError::Unavailable(reason)) = result else {
                return result;
            };
            if final_passes == MAX_FINAL_PASSES {
                return Err(ImportError::Incomplete(reason));
            }
            let previous = self.obstacle.replace(Some(reason.clone()));
            if previous.as_ref() != Some(&reason)
                || self.progress.borrow().phase != Phase::Connecting
            {
                warn!(reason, "both sides must be scanned again");
            }
            self.enter(Phase::Connecting);
            sleep(RECONNECT_DELAY).await;
            next = self.begin_pass(probes).await;
        }
    }

    async fn run_pass(
        &self,
        probes: &Probes,
        pass: &Pass,
        connections: Vec<Connection<'_>>,
    ) -> Result {
        self.obstacle.take();
        self.backlog.borrow_mut().restart();
        self.progress.borrow_mut().passes += 1;
        let trackers = pass.trackers.iter().zip(connections);
        let following = trackers.map(|(tracker, connection)| tracker.follow(self, connection));
        let work = async {
            self.scan_both_sides().await?;
            self.enter(Phase::Following);
            until(|| self.is_finishing.get()).await;
            self.enter(Phase::Finishing);
            self.drain(&pass.trackers).await?;
            while !self.check_routes(probes, pass).await? {
                sleep(RECONNECT_DELAY).await;
            }
            let evicted = self.progress.borrow().evicted;
            if evicted > 0 {
                return Err(ImportError::Evicted(evicted));
            }
            try_join_all(self.servers.iter().map(|server| self.check_sample(server)))
                .await
                .map(drop)
        };
        tokio::select! {
            Err(error) = try_join_all(following) => Err(error),
            Err(error) = self.watch_routes(probes, pass) => Err(error),
            result = work => result,
        }
    }

    async fn watch_routes(&self, probes: &Probes, pass: &Pass) -> Result<Infallible> {
        loop {
            sleep(SURVEY_INTERVAL).await;
            self.check_routes(probes, pass).await?;
        }
    }

    /// Fails if keys have other servers than at the start of the pass. Returns whether all servers answered.
    async fn check_routes(&self, probes: &Probes, pass: &Pass) -> Result<bool> {
        // A gateway's `SCAN` skips a server that is down, so that scan cannot outlast a failure.
        let may_wait = self.progress.borrow().phase != Phase::ScanningTarget;
        match probes.survey(self, &pass.trackers).await {
            Err(ImportError::Unavailable(reason)) if may_wait => {
                warn!(reason, "cannot check the servers");
                self.obstacle.replace(Some(reason));
                Ok(false)
            }
            survey => {
                self.obstacle.take();
                survey?.compare(&pass.survey).map(|()| true)
            }
        }
    }

    /// Copies every change so far, and repeats that until no key was written meanwhile. Deletions do not
    /// count, because keys go on expiring. The expiry of an outdated copy makes the importer copy the current
    /// value, so a round also counts as quiet if no server ran a write.
    async fn drain(&self, trackers: &[Tracker]) -> Result {
        tracking::catch_up(trackers).await;
        for (server, tracker) in self.servers.iter().zip(trackers) {
            if tracker.has_stream_changes() {
                self.scan_server(server, &["TYPE", "stream"]).await?;
            }
        }
        self.backlog.borrow_mut().repeat_unanswered();
        loop {
            let copied = self.progress.borrow().copied;
            let writes = self.count_writes().await;
            tracking::catch_up(trackers).await;
            until(|| self.backlog.borrow().bytes() == 0).await;
            if self.progress.borrow().copied == copied
                || (writes.is_some() && writes == self.count_writes().await)
            {
                return Ok(());
            }
        }
    }

    /// Each old server's changes since its last save, which leave out expiries. `None` if one does not tell.
    async fn count_writes(&self) -> Option<Vec<u64>> {
        let counts = self.servers.iter().map(async |server| {
            let info = server.info().await.ok()??;
            info.get::<u64>("rdb_changes_since_last_save")
        });
        join_all(counts).await.into_iter().collect()
    }

    /// Returns once a finishing import has neither scanned nor reduced its backlog for the timeout.
    async fn stalled(&self) {
        until(|| self.is_finishing.get()).await;
        let (mut pages, mut least, mut since) = (0, usize::MAX, Instant::now());
        until(|| {
            let bytes = self.backlog.borrow().bytes();
            if self.pages.get() > pages || bytes < least {
                (pages, least, since) = (self.pages.get(), bytes, Instant::now());
            }
            since.elapsed() >= self.config.timeout
        })
        .await;
    }

    fn incomplete(&self) -> ImportError {
        let failure = self.progress().failures.pop().map(|(_, reason)| reason);
        let reason = self.obstacle.take().or(failure);
        ImportError::Incomplete(reason.unwrap_or_else(|| {
            "the old cache is still being written, or a server does not answer".into()
        }))
    }
}

async fn until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL).await;
    }
}
