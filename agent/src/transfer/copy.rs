//! One gained range: copy, catch up, verify, merge up to J.
//!
//! ```text
//!   staged --step 3--> pull --> complete --step 4--> repair holes --> digests equal?
//!      ^          or seed, where this node kept the range    ^          | no: mend once,
//!      |                                                     '----------| then a new attempt
//!      '----------------------------------------------------------------'
//!   step 6: repair until the watermark is at J
//! ```

use std::{sync::Arc, time::Duration};

use annulus_ring::{Epoch, Position, SessionId, Slot, Step};
use annulus_util::Backoff;
use tokio::time::Instant;
use tracing::{debug, error, info, warn};

use crate::{
    context::Shared,
    peer::fetch::FetchError,
    store::{Copy, Holding, StoreError},
    transfer::repair::Mended,
};

/// Pauses between tries at a range that failed.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
/// Pauses between verifications of a range while the step lasts: a source that restarted has
/// forgotten its side of the evidence, and only the gainer can make it say it again.
const VERIFY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

/// When to look again at what is a matter of one more write or acknowledgement.
const SOON: Duration = Duration::from_millis(20);
/// Pauses between comparisons that a new write made vain: each may have cost a scan at both ends.
const OUTRUN: (Duration, Duration) = (SOON, Duration::from_secs(1));
/// One write on its way is nothing to tell; so many vain comparisons in a row are.
const OUTRUN_TOLD: u32 = 5;

pub(super) struct Gain {
    shared: Arc<Shared>,
    session: SessionId,
    slot: Slot,
    attempt: u32,
    /// The owner's reign when the attempt began, as far as that is known: what it was fed in
    /// another may be a deposed owner's.
    reign: Option<Epoch>,
    complete: bool,
    /// Records of the owner's copy came, and then a pause: the rest is fetched, not all of it again.
    begun: bool,
    /// The session of a retained copy to begin with, until that was tried.
    kept: Option<SessionId>,
    /// What differed in this attempt was mended already.
    mended: bool,
    /// The attempt was compared with the owner's copy, or went on after it: only then it is said how
    /// far it got, once the step in which copies are compared is over.
    verified: bool,
    /// The watermark last reported in this attempt.
    reported: Option<Position>,
    retry: Backoff,
    verify: Backoff,
    verify_at: Instant,
    /// Records of the owner that this copy lacked at the last look.
    lag: u64,
    /// Comparisons in a row that new writes made vain.
    vain: u32,
    outrun: Backoff,
}

/// What to do next.
enum Next {
    /// Look again when the view or the directive changes.
    Wait,
    /// Look again then, or when they change.
    Until(Instant),
    /// Look again when the ring is resumed.
    Paused,
    /// Look again at once.
    Now,
}

impl Gain {
    pub(super) fn new(
        shared: Arc<Shared>,
        session: SessionId,
        slot: Slot,
        holding: Option<&Holding>,
        kept: Option<SessionId>,
    ) -> Self {
        let attempt = holding.map_or(1, |holding| holding.attempt.max(1));
        let complete = holding.is_some_and(|holding| holding.complete);
        // After a restart the cut itself is forgotten; the watermark is not older than it.
        let copied = holding
            .filter(|holding| holding.complete)
            .and_then(|one| one.watermark);
        shared.metrics.ranges_left.inc_by(i64::from(!complete));
        shared.board.stand(session, slot, |standing| {
            standing.attempt = attempt;
            standing.staged = true;
            if standing.copied.is_none() {
                standing.copied = copied;
            }
        });
        let reign = holding.is_none().then(|| shared.guard.view().reign(slot));
        Self {
            shared,
            session,
            slot,
            attempt,
            reign,
            complete,
            begun: false,
            kept,
            mended: false,
            verified: complete,
            reported: None,
            retry: Backoff::new(RETRY.0, RETRY.1),
            verify: Backoff::new(VERIFY.0, VERIFY.1),
            verify_at: Instant::now(),
            lag: 0,
            vain: 0,
            outrun: Backoff::new(OUTRUN.0, OUTRUN.1),
        }
    }

    fn copy(&self) -> Copy {
        Copy::Staging(self.session)
    }

    /// There is one such task per slot, so large futures are boxed and take memory only while they run.
    pub(super) async fn run(mut self, wake: Arc<tokio::sync::Notify>) {
        loop {
            let view = self.shared.guard.view();
            let running = view.session() == Some(self.session);
            let step = view.step().filter(|step| running && *step < Step::Switched);
            let Some(step) = step else { return };
            let paused = self.shared.directive.borrow().paused;
            let terms = self.shared.guard.terms();
            let done = if self.shared.doubts.take(self.session, self.slot) {
                let begun = self.begin_anew().await;
                begun.map(|()| Next::Now).map_err(FetchError::from)
            } else if step < Step::Copying {
                Ok(Next::Wait)
            } else if paused && !self.complete {
                Ok(Next::Paused)
            } else if terms.is_cache() {
                // Warmed up while the step lasts; nothing is compared, and nothing merged up to.
                if self.complete || !terms.copies || step > Step::Copying {
                    Ok(Next::Wait)
                } else {
                    Box::pin(self.pull()).await
                }
            } else if !self.complete {
                Box::pin(self.pull()).await
            } else {
                Box::pin(self.follow(step)).await
            };
            let next = match done {
                Ok(next) => {
                    self.retry.reset();
                    next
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
                Next::Until(at) => Some(at),
                Next::Wait => None,
            };
            let timer = async {
                match until {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = wake.notified() => {}
                () = timer => {}
            }
        }
    }

    /// The whole copy; a try that fails opens the next attempt, and a pause leaves it as it is.
    async fn pull(&mut self) -> Result<Next, FetchError> {
        if self.reign != Some(self.shared.guard.view().reign(self.slot)) {
            self.begin_anew().await?;
        }
        let mut directives = self.shared.directive.subscribe();
        let copied = tokio::select! {
            biased;
            copied = self.copy_whole() => copied,
            Ok(_) = directives.wait_for(|directive| directive.paused) => {
                debug!(slot = %self.slot, session = %self.session, "slot transfer is waiting: the ring is paused");
                return Ok(Next::Paused);
            }
        };
        match copied {
            Ok(cut) => {
                self.complete = true;
                let late = self.is_late(self.shared.guard.view().step());
                self.reported = (!late).then_some(cut);
                self.shared.metrics.ranges_copied.inc();
                self.shared.metrics.ranges_left.dec();
                self.shared
                    .board
                    .stand(self.session, self.slot, |standing| {
                        standing.copied = Some(cut);
                        // Later it would be taken for a copy that was compared, like all others.
                        if !late {
                            standing.watermark = standing.watermark.max(Some(cut));
                        }
                    });
                debug!(slot = %self.slot, session = %self.session, %cut, "copied slot");
                Ok(Next::Now)
            }
            Err(error) => {
                if error.spoils_attempt() {
                    self.begin_anew().await?;
                }
                Err(error)
            }
        }
    }

    /// By the cheapest way there is: what this node kept of the range, what it had before a pause, or
    /// everything from the owner. May be left at any await.
    async fn copy_whole(&mut self) -> Result<Position, FetchError> {
        let compares = !self.shared.guard.terms().is_cache();
        let (slot, session, attempt) = (self.slot, self.session, self.attempt);
        if !compares && let Some(warm) = self.shared.store.inner().warm_up(session, slot) {
            warm.await;
            let cut = Position {
                reign: self.shared.guard.view().reign(slot),
                seq: 0,
            };
            self.shared
                .store
                .call(move |store| store.mark_complete(slot, session, cut))
                .await?;
            return Ok(cut);
        }
        if let Some(kept) = self.kept.filter(|_| compares) {
            let seeded = Box::pin(self.seed(kept)).await;
            self.kept = None;
            if let Some(cut) = seeded? {
                return Ok(cut);
            }
        }
        if self.begun && compares {
            if let Some(cut) = Box::pin(self.shared.go_on(self.slot, self.session)).await? {
                return Ok(cut);
            }
            self.begin_anew().await?;
        }
        let pull = self.shared.pull(slot, session, attempt, &mut self.begun);
        pull.await
    }

    /// Begins with what this node kept of the range; none, where it cannot.
    async fn seed(&mut self, kept: SessionId) -> Result<Option<Position>, FetchError> {
        let (slot, session) = (self.slot, self.session);
        match self.shared.seed(slot, session, kept).await {
            Ok(seeded) => Ok(seeded.map(|(cut, mended)| {
                let Mended { fetched, given_up, .. } = mended;
                info!(%slot, %session, %kept, %cut, fetched, given_up, "seeded slot from a retained replica");
                cut
            })),
            Err(error) => {
                // What is kept may hold what the owner does not: nothing of it may stay. After other
                // errors the caller sees to that.
                if !error.spoils_attempt() {
                    self.begin_anew().await?;
                }
                Err(error)
            }
        }
    }

    /// Opens the next attempt: an empty staging copy, which writes go on feeding.
    async fn begin_anew(&mut self) -> Result<(), StoreError> {
        let (session, slot, attempt) = (self.session, self.slot, self.attempt + 1);
        let reign = self.shared.guard.view().reign(slot);
        self.shared
            .store
            .call(move |store| store.open_staging(session, attempt, &[slot]))
            .await?;
        self.attempt = attempt;
        self.reign = Some(reign);
        self.shared
            .metrics
            .ranges_left
            .inc_by(i64::from(self.complete));
        self.complete = false;
        self.begun = false;
        self.mended = false;
        self.verified = false;
        self.reported = None;
        self.verify_at = Instant::now();
        self.verify.reset();
        self.shared.board.stand(session, slot, |standing| {
            *standing = crate::context::board::Standing {
                attempt,
                staged: true,
                ..Default::default()
            };
        });
        Ok(())
    }

    /// An attempt that began when others had been compared already, and was not yet.
    fn is_late(&self, step: Option<Step>) -> bool {
        step > Some(Step::CatchingUp) && !self.verified
    }

    /// After the copy: no holes, equal digests, everything up to J.
    async fn follow(&mut self, step: Step) -> Result<Next, FetchError> {
        let now = Instant::now();
        let late = self.is_late(Some(step));
        let compares = step == Step::CatchingUp || late;
        let verify = compares && now >= self.verify_at;
        let joint = match step {
            Step::Joint => self
                .shared
                .directive
                .borrow()
                .joint
                .get(&self.slot)
                .copied(),
            _ => None,
        };
        // Thousands of these tasks wake at every epoch, and most have nothing to ask the store.
        let reign = self.shared.guard.view().reign(self.slot);
        let is_current =
            self.reported.is_some_and(|held| held.reign >= reign) && self.reported >= joint;
        if (!is_current || (verify && self.vain > 0)) && !self.catch_up(joint, verify, late).await?
        {
            // J of a reign that is over, or a write still on its way: look again soon.
            return Ok(Next::Until(now + SOON));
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
        let mark = self
            .shared
            .store
            .call(move |store| store.watermark(slot, copy))
            .await?;
        let reign = self.shared.guard.view().reign(slot);
        let base_missing = mark.held.is_none_or(|held| held.reign < reign);
        let short = joint.is_some_and(|joint| mark.held.is_none_or(|held| held < joint));
        self.lag = 0;
        // Missing the last writes leaves no gap, but the owner may no longer digest at this older cut.
        let is_outrun = mark.pending || self.vain > 0;
        if base_missing || short || (verify && is_outrun) {
            let cut = Box::pin(self.shared.repair(slot, copy, mark.held)).await?;
            // Positions are counted within a reign only.
            let held = mark.held.filter(|held| held.reign == cut.reign);
            self.lag = cut.seq.saturating_sub(held.map_or(0, |held| held.seq));
            let mark = self
                .shared
                .store
                .call(move |store| store.watermark(slot, copy))
                .await?;
            if !late {
                self.told(mark.held);
            }
            return Ok(mark.held >= joint);
        }
        if !late {
            self.told(mark.held);
        }
        Ok(true)
    }

    fn told(&mut self, watermark: Option<Position>) {
        self.reported = watermark;
        self.shared
            .board
            .stand(self.session, self.slot, |standing| {
                standing.watermark = standing.watermark.max(watermark);
            });
    }

    /// Fetches what differs from the owner's copy, once an attempt. False: it must be copied anew.
    async fn mend(&mut self) -> Result<bool, FetchError> {
        if std::mem::replace(&mut self.mended, true) {
            return Ok(false);
        }
        let (slot, session) = (self.slot, self.session);
        match self.shared.mend(slot, self.copy()).await {
            Ok(Some(mended)) => {
                warn!(%slot, %session, fetched = mended.fetched, given_up = mended.given_up,
                    keys = ?mended.named, "repaired divergent records");
                Ok(true)
            }
            Ok(None) => Ok(false),
            Err(error) => {
                warn!(%error, %slot, %session, "cannot identify divergent records, copying the slot again");
                Ok(false)
            }
        }
    }

    /// Compares this copy with the owner's at this copy's own clean watermark.
    async fn verify(&mut self) -> Result<Next, FetchError> {
        let (slot, copy) = (self.slot, self.copy());
        let scan = self.shared.scans.acquire().await;
        if self.verified && self.shared.guard.view().step() > Some(Step::CatchingUp) {
            // The step ended while this repeated comparison was queued.
            return Ok(Next::Now);
        }
        let here = self
            .shared
            .store
            .call(move |store| store.digest(slot, copy, None))
            .await;
        drop(scan);
        let here = match here {
            Ok(here) => here,
            // A write is on its way; the next look repairs what is not.
            Err(error @ StoreError::Pending { .. }) => return Ok(self.outrun(&error)),
            Err(error) => return Err(error.into()),
        };
        let there = self
            .shared
            .digest_of_owner(slot, self.session, self.attempt, here.cut)
            .await;
        let there = match there {
            Ok(there) => there,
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
            if !Box::pin(self.mend()).await? {
                self.begin_anew().await?;
            }
            return Ok(Next::Now);
        }
        self.vain = 0;
        self.outrun.reset();
        self.shared.board.stand(self.session, slot, |standing| {
            standing.lag = None;
            standing.digest = Some(here);
            standing.watermark = standing.watermark.max(Some(here.cut));
        });
        self.verified = true;
        self.verify_at = Instant::now() + self.verify.next_delay();
        // What is held since may be told now.
        Ok(Next::Until(self.verify_at.min(Instant::now() + SOON)))
    }

    /// New writes came in between: looks again later, and says so when that goes on.
    fn outrun(&mut self, error: &dyn std::error::Error) -> Next {
        debug!(slot = %self.slot, %error, "cannot compare digests yet");
        self.vain = self.vain.saturating_add(1);
        if self.vain >= OUTRUN_TOLD {
            let (session, lag) = (self.session, self.lag);
            self.shared
                .board
                .stand(session, self.slot, |standing| standing.lag = Some(lag));
        }
        Next::Until(Instant::now() + self.outrun.next_delay())
    }
}
