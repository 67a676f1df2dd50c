//! Fills one incoming replica: copies, verifies, and catches up to the position that the owner reports
//! in the joint step.
//!
//! ```text
//!   staged --step 3--> pull --> complete --step 4--> fill gaps -----> digests equal?
//!      ^          or seed from a retained replica            ^          | no: repair once,
//!      |                                                     '----------| then a new attempt
//!      '----------------------------------------------------------------'
//!   step 6: repair until the watermark reaches the owner's reported position
//! ```

use std::{sync::Arc, time::Duration};

use annulus_ring::{Availability, Epoch, MemberState, Position, SessionId, Slot, Step};
use annulus_util::Backoff;
use tokio::{sync::OwnedSemaphorePermit, time::Instant};
use tracing::{debug, error, info, warn};

use crate::{
    context::{Shared, board::ReplicaProgress, read_back::Subject, space::Margin},
    guard::NodeView,
    peer::fetch::{FetchError, Progress},
    store::{Copy, DigestAt, Holding, StoreError},
    transfer::{
        repair::RepairOutcome,
        turns::{Phase, Turns},
    },
    types::sync::wait_until,
};

/// The backoff range after a failed transfer.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
/// The backoff range between repeated verifications in the catch-up step. An owner that restarts forgets
/// its digest, and reports it again only when the incoming replica asks.
const VERIFY_BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

/// The delay before rechecking a state that one more write or acknowledgment will resolve.
const RECHECK_DELAY: Duration = Duration::from_millis(20);
/// How often a cache checks whether a leaving source is marked up again.
const SOURCE_RECHECK_DELAY: Duration = Duration::from_secs(2);
/// The backoff range after concurrent writes prevent a comparison, which may cost both nodes a scan.
const OUTRUN_BACKOFF: (Duration, Duration) = (RECHECK_DELAY, Duration::from_secs(1));
/// Lag is reported after concurrent writes have prevented this many comparisons in a row.
const LAG_REPORT_THRESHOLD: u32 = 5;

pub(super) struct IncomingReplica {
    shared: Arc<Shared>,
    turns: Turns,
    session: SessionId,
    slot: Slot,
    attempt: u32,
    /// The ownership term in which the attempt began, if known. After a change of term, the staged
    /// records may include a deposed owner's divergent writes.
    term: Option<Epoch>,
    complete: bool,
    /// Lets an interrupted transfer fetch only the rest.
    progress: Progress,
    /// The session of a retained replica to seed from, until seeding was tried.
    kept: Option<SessionId>,
    /// Whether this attempt has already used its one repair after a digest mismatch.
    repaired: bool,
    /// Whether this attempt matched the owner's digest, or was complete before a restart. After the
    /// catch-up step, only such an attempt reports its watermark.
    verified: bool,
    /// The watermark last reported in this attempt.
    reported: Option<Position>,
    retry: Backoff,
    verify: Backoff,
    verify_at: Instant,
    /// How many of the owner's writes this replica lacked at the last check.
    lag: u64,
    /// How many comparisons in a row were prevented by concurrent writes.
    prevented: u32,
    outrun: Backoff,
}

/// What to do next.
enum Next {
    /// Wait until the view or the directive changes.
    Wait,
    /// Wait until this time, or until the view or the directive changes.
    Until(Instant),
    /// Wait until the ring is resumed.
    Paused,
    /// Wait until the disk has room again.
    NoSpace,
    /// Continue at once.
    Now,
}

/// Whether the slot's owner is leaving and marked down, as in the removal of a dead node. Thousands of failing
/// copies would then only delay the switch.
fn leaves_while_down(view: &NodeView, slot: Slot) -> bool {
    let owner = (view.sets(slot).owner()).and_then(|owner| view.lookup.as_ref()?.member(owner));
    owner.is_some_and(|member| {
        member.state == MemberState::Draining && member.availability == Availability::Down
    })
}

impl IncomingReplica {
    pub(super) fn new(
        shared: Arc<Shared>,
        turns: Turns,
        session: SessionId,
        slot: Slot,
        holding: Option<&Holding>,
        kept: Option<SessionId>,
    ) -> Self {
        let attempt = holding.map_or(1, |holding| holding.attempt.max(1));
        let complete = holding.is_some_and(|holding| holding.complete);
        // The copy's cut is not persisted. After a restart, report the watermark, which is no older.
        let copied = holding
            .filter(|holding| holding.complete)
            .and_then(|holding| holding.watermark);
        shared.metrics.ranges_left.inc_by(i64::from(!complete));
        shared.board.update_replica(session, slot, |progress| {
            progress.attempt = attempt;
            progress.staged = true;
            if progress.copied.is_none() {
                progress.copied = copied;
            }
        });
        let term = holding.is_none().then(|| shared.guard.view().reign(slot));
        Self {
            shared,
            turns,
            session,
            slot,
            attempt,
            term,
            complete,
            progress: Progress::Nothing,
            kept,
            repaired: false,
            verified: complete,
            reported: None,
            retry: Backoff::new(RETRY.0, RETRY.1),
            verify: Backoff::new(VERIFY_BACKOFF.0, VERIFY_BACKOFF.1),
            verify_at: Instant::now(),
            lag: 0,
            prevented: 0,
            outrun: Backoff::new(OUTRUN_BACKOFF.0, OUTRUN_BACKOFF.1),
        }
    }

    fn copy(&self) -> Copy {
        Copy::Staging(self.session)
    }

    async fn turn(&self, phase: Phase) -> OwnedSemaphorePermit {
        let owner = self.shared.guard.view().sets(self.slot).owner();
        self.turns.wait(owner, phase).await
    }

    /// There is one such task per slot, so large futures are boxed and take memory only while they run.
    pub(super) async fn run(mut self: Box<Self>, wake: Arc<tokio::sync::Notify>) {
        loop {
            let turn = if self.complete {
                Some(self.turn(Phase::CatchUp).await)
            } else {
                None
            };
            let view = self.shared.guard.view();
            let running = view.session() == Some(self.session);
            let step = view.step().filter(|step| running && *step < Step::Switched);
            let Some(step) = step else { return };
            let paused = self.shared.directive.borrow().paused;
            let terms = self.shared.guard.terms();
            let done = if self.shared.suspects.take(self.session, self.slot) {
                let begun = self.start_next_attempt().await;
                begun.map(|()| Next::Now).map_err(FetchError::from)
            } else if step < Step::Copying {
                Ok(Next::Wait)
            } else if paused && !self.complete {
                Ok(Next::Paused)
            } else if !self.complete && self.shared.space.check(Margin::Reserve).is_err() {
                Ok(Next::NoSpace)
            } else if terms.warms_up() {
                // A cache only warms up, during the copying step, and is never verified.
                if self.complete || !terms.copies || step > Step::Copying {
                    Ok(Next::Wait)
                } else if leaves_while_down(&view, self.slot) {
                    Ok(Next::Until(Instant::now() + SOURCE_RECHECK_DELAY))
                } else {
                    Box::pin(self.pull()).await
                }
            } else if !self.complete {
                Box::pin(self.pull()).await
            } else {
                Box::pin(self.follow(step)).await
            };
            drop(turn);
            let next = match done {
                Ok(next) => {
                    self.retry.reset();
                    next
                }
                // Not a failure: the disk is at its limit, or other chunks are about to take it there.
                Err(FetchError::Store(StoreError::NoSpace { .. })) => {
                    Next::Until(Instant::now() + self.retry.next_delay())
                }
                Err(error) => {
                    let pause = self.retry.next_delay();
                    let (slot, session, attempt) = (self.slot, self.session, self.attempt);
                    warn!(%error, %slot, %session, attempt, ?step, ?pause, "slot transfer failed, retrying");
                    self.shared.metrics.attempts_failed.inc();
                    Next::Until(Instant::now() + pause)
                }
            };
            let until = match next {
                Next::Now => continue,
                Next::Paused => {
                    let mut directives = self.shared.directive.subscribe();
                    drop(directives.wait_for(|directive| !directive.paused).await);
                    continue;
                }
                Next::NoSpace => {
                    self.shared.space.until_low(false).await;
                    continue;
                }
                Next::Until(at) => Some(at),
                Next::Wait => None,
            };
            tokio::select! {
                biased;
                () = wake.notified() => {}
                () = wait_until(until) => {}
            }
        }
    }

    /// Copies the whole slot. A failure may start a new attempt, but a pause keeps the progress.
    async fn pull(&mut self) -> Result<Next, FetchError> {
        if self.term.is_none() && self.shared.guard.terms().verifies_copies() {
            let (slot, session) = (self.slot, self.session);
            let saved = self
                .shared
                .store
                .call(move |store| store.copy_cursor(slot, session));
            if let Some(cursor) = saved.await? {
                (self.term, self.kept) = (Some(cursor.cut.reign), None);
                self.progress = Progress::UpTo(cursor);
            }
        }
        if self.term != Some(self.shared.guard.view().reign(self.slot)) {
            self.start_next_attempt().await?;
        }
        let mut directives = self.shared.directive.subscribe();
        let space = self.shared.space.clone();
        let copied = tokio::select! {
            biased;
            copied = self.copy_whole() => copied,
            Ok(_) = directives.wait_for(|directive| directive.paused) => {
                debug!(slot = %self.slot, session = %self.session, "slot transfer is waiting: the ring is paused");
                return Ok(Next::Paused);
            }
            () = space.until_low(true) => return Ok(Next::NoSpace),
        };
        match copied {
            Ok(cut) => {
                self.complete = true;
                let late = self.is_late(self.shared.guard.view().step());
                self.reported = (!late).then_some(cut);
                self.shared.metrics.ranges_copied.inc();
                self.shared.metrics.ranges_left.dec();
                self.report(|progress| {
                    progress.copied = Some(cut);
                    // After the catch-up step, the leader would take a watermark as verification.
                    if !late {
                        progress.watermark = progress.watermark.max(Some(cut));
                    }
                });
                debug!(slot = %self.slot, session = %self.session, %cut, "copied slot");
                Ok(Next::Now)
            }
            // The switch ends a cache's unfinished copies, by changing their owner.
            Err(_) if self.shared.guard.view().step() >= Some(Step::Switched) => Ok(Next::Now),
            Err(error) => {
                if error.spoils_attempt() {
                    self.start_next_attempt().await?;
                }
                Err(error)
            }
        }
    }

    /// Fills the replica from the cheapest source: the store's own warm-up, a retained replica, an
    /// interrupted copy, or a full copy from the owner. May be canceled at any await.
    async fn copy_whole(&mut self) -> Result<Position, FetchError> {
        let compares = self.shared.guard.terms().verifies_copies();
        let (slot, session, attempt) = (self.slot, self.session, self.attempt);
        if !compares && let Some(warm) = self.shared.store.inner().warm_up(session, slot) {
            warm.await;
            let cut = Position::new(self.shared.guard.view().reign(slot), 0);
            self.shared
                .store
                .call(move |store| store.mark_complete(slot, session, cut))
                .await?;
            return Ok(cut);
        }
        let _turn = self.turn(Phase::Copy).await;
        if self.term != Some(self.shared.guard.view().reign(slot)) {
            return Err(FetchError::OwnerGone { slot });
        }
        if let Some(kept) = self.kept.filter(|_| compares) {
            let seeded = Box::pin(self.seed(kept)).await;
            self.kept = None;
            if let Some(cut) = seeded? {
                return Ok(cut);
            }
        }
        if !compares {
            // A cache fetches no tail, so only a whole copy replaces the writes that it missed meanwhile.
            self.progress = Progress::Nothing;
        }
        if matches!(self.progress, Progress::Unordered) {
            if let Some(cut) = Box::pin(self.shared.resume_copy(self.slot, self.session)).await? {
                return Ok(cut);
            }
            self.start_next_attempt().await?;
        }
        let pull = self.shared.pull(slot, session, attempt, &mut self.progress);
        Box::pin(pull).await
    }

    /// Seeds the staging replica from a retained one. Returns the cut, or `None` if that is not possible.
    async fn seed(&mut self, kept: SessionId) -> Result<Option<Position>, FetchError> {
        let (slot, session) = (self.slot, self.session);
        match self.shared.seed(slot, session, kept).await {
            Ok(seeded) => Ok(seeded.map(|outcome| {
                let RepairOutcome { cut, fetched, given_up, .. } = outcome;
                info!(%slot, %session, %kept, %cut, fetched, given_up, "seeded slot from a retained replica");
                cut
            })),
            Err(error) => {
                // The retained replica may hold records that the owner lacks, so discard a partial seed.
                // The caller does so for the other errors.
                if !error.spoils_attempt() {
                    self.start_next_attempt().await?;
                }
                Err(error)
            }
        }
    }

    /// Starts the next attempt with an empty staging replica, which keeps receiving new writes.
    async fn start_next_attempt(&mut self) -> Result<(), StoreError> {
        let (session, slot, attempt) = (self.session, self.slot, self.attempt + 1);
        let term = self.shared.guard.view().reign(slot);
        self.shared
            .store
            .call(move |store| store.open_staging(session, attempt, &[slot]))
            .await?;
        self.attempt = attempt;
        self.term = Some(term);
        self.shared
            .metrics
            .ranges_left
            .inc_by(i64::from(self.complete));
        self.complete = false;
        self.progress = Progress::Nothing;
        self.repaired = false;
        self.verified = false;
        self.reported = None;
        self.verify_at = Instant::now();
        self.verify.reset();
        self.report(|progress| {
            *progress = ReplicaProgress {
                attempt,
                staged: true,
                ..Default::default()
            };
        });
        Ok(())
    }

    /// Whether the catch-up step is over although this attempt has not been verified.
    fn is_late(&self, step: Option<Step>) -> bool {
        step > Some(Step::CatchingUp) && !self.verified
    }

    /// After the copy: fills gaps, compares digests, and catches up to the joint position.
    async fn follow(&mut self, step: Step) -> Result<Next, FetchError> {
        let now = Instant::now();
        let late = self.is_late(Some(step));
        let compares = step == Step::CatchingUp || late;
        let verify = compares && now >= self.verify_at;
        let directive = &self.shared.directive;
        let joint = match step {
            Step::Joint => directive.borrow().joint.get(&self.slot).copied(),
            _ => None,
        };
        // Thousands of these tasks wake at every epoch, so skip the store call if nothing is missing.
        let term = self.shared.guard.view().reign(self.slot);
        let is_current =
            self.reported.is_some_and(|held| held.reign >= term) && self.reported >= joint;
        if (!is_current || (verify && self.prevented > 0))
            && !self.catch_up(joint, verify, late).await?
        {
            // The joint position is from an ended term, or a write is still in flight. Check again soon.
            return Ok(Next::Until(now + RECHECK_DELAY));
        }
        if verify {
            return self.verify().await;
        }
        Ok(if compares {
            Next::Until(self.verify_at)
        } else {
            Next::Wait
        })
    }

    /// Fetches what is missing and reports the watermark. Returns whether it has reached `joint`.
    async fn catch_up(
        &mut self,
        joint: Option<Position>,
        verify: bool,
        late: bool,
    ) -> Result<bool, FetchError> {
        let (slot, copy) = (self.slot, self.copy());
        let mut watermark = self.shared.store.watermark(slot, copy).await?;
        let term = self.shared.guard.view().reign(slot);
        let base_missing = watermark.held.is_none_or(|held| held.reign < term);
        let short = joint.is_some_and(|joint| watermark.held.is_none_or(|held| held < joint));
        self.lag = 0;
        // Missing the last writes leaves no gap, but the owner may no longer digest at this older cut.
        let is_outrun = watermark.pending || self.prevented > 0;
        if base_missing || short || (verify && is_outrun) {
            let cut = Box::pin(self.shared.repair(slot, copy, watermark.held)).await?;
            if watermark.held > Some(cut) {
                // An owner commits before it replicates, so it is behind only if it has lost writes and an
                // operator accepted that. It could never verify this replica.
                warn!(%slot, %cut, "the owner is behind its staging replica, copying the slot again");
                self.start_next_attempt().await?;
                return Ok(false);
            }
            // Sequence numbers are comparable only within one ownership term.
            let held = watermark.held.filter(|held| held.reign == cut.reign);
            self.lag = cut.seq.saturating_sub(held.map_or(0, |held| held.seq));
            watermark = self.shared.store.watermark(slot, copy).await?;
        }
        if !late {
            self.reported = watermark.held;
            self.report(|progress| progress.watermark = progress.watermark.max(watermark.held));
        }
        Ok(watermark.held >= joint)
    }

    /// Updates the progress that this replica reports to the leader.
    fn report(&self, change: impl FnOnce(&mut ReplicaProgress)) {
        let board = &self.shared.board;
        board.update_replica(self.session, self.slot, change);
    }

    /// Repairs differing records, once per attempt. Returns false if the slot must be copied again.
    async fn repair_differences(&mut self) -> Result<bool, FetchError> {
        if std::mem::replace(&mut self.repaired, true) {
            return Ok(false);
        }
        let (slot, session) = (self.slot, self.session);
        match self.shared.repair_differences(slot, self.copy()).await {
            Ok(Some(outcome)) => {
                warn!(%slot, %session, fetched = outcome.fetched, given_up = outcome.given_up,
                    keys = ?outcome.named, "repaired divergent records");
                Ok(true)
            }
            Ok(None) => Ok(false),
            Err(error) => {
                warn!(%error, %slot, %session, "cannot identify divergent records, copying the slot again");
                Ok(false)
            }
        }
    }

    /// This replica's digest at its watermark, and the owner's there.
    async fn digests(&self) -> Result<(DigestAt, DigestAt), FetchError> {
        let (slot, session, attempt) = (self.slot, self.session, self.attempt);
        let subject = Subject {
            slot,
            copy: self.copy(),
            session,
            attempt,
        };
        let scan = self.shared.scan_permit(subject).await;
        let here = self.shared.digest(subject, None).await?;
        drop(scan);
        let there = self
            .shared
            .digest_of_owner(slot, session, attempt, here.cut);
        Ok((here, there.await?))
    }

    /// Compares this replica's digest with the owner's.
    async fn verify(&mut self) -> Result<Next, FetchError> {
        let slot = self.slot;
        // A repeat may be queued behind a scan of every moving slot, on either node. It ends with the
        // catch-up step, because the joint step waits for this task, with a single replica's slot sealed.
        let mut views = self.shared.guard.changes();
        let needless = async {
            let is_over = views.wait_for(|view| view.step() != Some(Step::CatchingUp));
            drop(is_over.await);
        };
        let digests = tokio::select! {
            biased;
            () = needless, if self.verified => return Ok(Next::Now),
            digests = self.digests() => digests,
        };
        let (here, there) = match digests {
            Ok(digests) => digests,
            // The replica has a gap. The next round repairs it, unless a write in flight fills it.
            Err(error @ FetchError::Store(StoreError::Pending { .. })) => {
                return Ok(self.outrun(&error));
            }
            Err(error @ FetchError::Store(StoreError::Damaged { .. })) => {
                self.start_next_attempt().await?;
                return Err(error);
            }
            Err(error) if error.asks_for_another_cut() => return Ok(self.outrun(&error)),
            Err(error) => return Err(error),
        };
        if here != there {
            let (session, attempt) = (self.session, self.attempt);
            error!(
                %slot, %session, attempt, cut = %here.cut,
                records = here.records, owner_records = there.records,
                "staging replica differs from the owner at the same position"
            );
            self.shared.metrics.digests_differed.inc();
            if !Box::pin(self.repair_differences()).await? {
                self.start_next_attempt().await?;
            }
            return Ok(Next::Now);
        }
        self.prevented = 0;
        self.outrun.reset();
        self.report(|progress| {
            progress.lag = None;
            progress.digest = Some(here);
            progress.watermark = progress.watermark.max(Some(here.cut));
        });
        self.verified = true;
        self.verify_at = Instant::now() + self.verify.next_delay();
        // Run again soon, to report the current watermark now that the replica is verified.
        Ok(Next::Until(
            self.verify_at.min(Instant::now() + RECHECK_DELAY),
        ))
    }

    /// Backs off after concurrent writes prevented a comparison, and reports the lag if that persists.
    fn outrun(&mut self, error: &dyn std::error::Error) -> Next {
        debug!(slot = %self.slot, %error, "cannot compare digests yet");
        self.prevented = self.prevented.saturating_add(1);
        if self.prevented >= LAG_REPORT_THRESHOLD {
            self.report(|progress| progress.lag = Some(self.lag));
        }
        Next::Until(Instant::now() + self.outrun.next_delay())
    }
}
