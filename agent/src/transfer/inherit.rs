//! Gives a cache's owner the slot's earlier writes before it serves, after a start and in each new term.
//!
//! A replica is *filled* if it has a watermark. At most rf - w filled replicas lack an acknowledged write, so the
//! owner merges more than that many. If there are too few, any record may be outdated, and the slot opens cold: the
//! owner clears it and raises the collection floor, which makes the other replicas drop their records too.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use annulus_ring::{Availability, Epoch, NodeId, Position, Slot};
use annulus_util::Backoff;
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout_at},
};
use tracing::{debug, warn};

use super::catch_up::AT_ONCE;
use crate::{
    context::Shared,
    guard::{NodeView, trust::holders},
    peer::{
        fetch::FetchError,
        inherit::{Filled, Replica},
    },
    store::{Copy, Finish, StoreError},
};

const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the owner waits for more replicas than it needs. One of those may be restored from a backup.
const SPARE_WAIT: Duration = Duration::from_millis(200);
/// How long it waits for a replica that it needs, unless that is marked down.
const NEEDED_WAIT: Duration = Duration::from_secs(15);
/// How long an empty owner may copy, unless the ring's warm-up limit is longer.
const COPY_LIMIT: Duration = Duration::from_secs(5);
/// An owner that may have lost its own writes skips this many positions, because an absent replica may hold some of them.
const POSITION_GAP: u64 = 1 << 32;

/// Runs until the agent stops.
pub(crate) async fn inherit(shared: Arc<Shared>) {
    if !shared.store.inner().can_repair_cache() {
        return;
    }
    let work = async {
        loop {
            shared
                .numbering
                .until_renumbered(follow_views(&shared))
                .await;
        }
    };
    shared.stop.run_until_cancelled(work).await;
}

async fn follow_views(shared: &Arc<Shared>) {
    let (guard, permits) = (&shared.guard, &Semaphore::new(AT_ONCE));
    let mut views = guard.changes();
    let (mut running, mut started, mut cold) = (FuturesUnordered::new(), BTreeSet::new(), 0);
    let mut is_starting = views.borrow().lookup.is_none();
    loop {
        // Read before the view, because the leader's first view is installed before this flag is cleared.
        let awaits_leader = guard.trust().resumed.is_some();
        let (view, trust) = (views.borrow_and_update().clone(), guard.trust());
        let owned = trust.repairs_cache.then(|| guard.owned_slots());
        for slot in owned.into_iter().flatten() {
            let (term, since) = (view.reign(slot), Instant::now());
            if trust.must_inherit(&view, slot) && started.insert((slot, term)) {
                let heir = Heir {
                    shared,
                    slot,
                    term,
                    since,
                    is_starting,
                };
                running.push(async move { (slot, term, heir.run(permits).await) });
            }
        }
        is_starting &= view.lookup.is_none() || awaits_leader || trust.resumed.is_some();
        let mut ended = tokio::select! {
            biased;
            Some(first) = running.next() => vec![first],
            _ = views.changed() => continue,
        };
        ended.extend(std::iter::from_fn(|| {
            running.next().now_or_never().flatten()
        }));
        let reported = cold;
        guard.change_trust(|trust| {
            for (slot, term, outcome) in ended {
                started.remove(&(slot, term));
                cold += usize::from(outcome == Some(Outcome::Cold));
                if outcome.is_some() {
                    let known = trust.inherited.entry(slot).or_default();
                    *known = term.max(*known);
                }
            }
        });
        if cold > reported {
            let message = format!(
                "{cold} slot(s) opened cold, because their other replicas could not supply the latest writes"
            );
            warn!("{message}");
            guard.report_reset(&message, true, None);
        }
        if running.is_empty() {
            cold = 0;
        }
    }
}

pub(super) fn is_down(view: &NodeView, node: &NodeId) -> bool {
    let member = (view.lookup.as_ref()).and_then(|lookup| lookup.snapshot().member(node));
    member.is_none_or(|member| member.availability == Availability::Down)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Complete,
    /// Entries were dropped.
    Cold,
}

/// What the slot's other replicas hold.
struct Survey {
    filled: Vec<Filled>,
    /// Whether these and the owner's replica together have every acknowledged write.
    is_complete: bool,
    has_absent: bool,
}

/// The owner of one slot in one term.
#[derive(Clone, Copy)]
struct Heir<'a> {
    shared: &'a Arc<Shared>,
    slot: Slot,
    term: Epoch,
    since: Instant,
    /// Whether an earlier process may have written in this term, which began no later than the leader's first view.
    is_starting: bool,
}

impl Heir<'_> {
    fn is_due(self, view: &NodeView) -> bool {
        view.reign(self.slot) == self.term
            && self.shared.guard.trust().must_inherit(view, self.slot)
    }

    async fn held(self) -> Result<Option<Position>, StoreError> {
        Ok(self
            .shared
            .store
            .watermark(self.slot, Copy::Live)
            .await?
            .held)
    }

    /// `None` if the term ends first.
    async fn run(self, permits: &Semaphore) -> Option<Outcome> {
        let mut pauses = Backoff::new(RETRY.0, RETRY.1);
        loop {
            let permit = permits.acquire().await;
            let view = self.shared.guard.view();
            if !self.is_due(&view) {
                return None;
            }
            let attempt = tokio::select! {
                biased;
                () = self.outdated(&view) => continue,
                attempt = Box::pin(self.attempt(&view)) => attempt,
            };
            match attempt {
                Ok(Some(outcome)) => return Some(outcome),
                Ok(None) => debug!(slot = %self.slot, "too few replicas answered, retrying"),
                Err(error) => {
                    warn!(%error, slot = %self.slot, "cannot fetch earlier writes, retrying")
                }
            }
            drop(permit);
            sleep(pauses.next_delay()).await;
        }
    }

    /// Resolves when the term ends or a replica is marked down. A frozen one would never end its response.
    async fn outdated(self, view: &NodeView) {
        let mut up = view.write_set(self.slot);
        up.retain(|peer| !is_down(view, &peer.node_id));
        let mut views = self.shared.guard.changes();
        let changed = views
            .wait_for(|now| !self.is_due(now) || up.iter().any(|peer| is_down(now, &peer.node_id)));
        drop(changed.await);
    }

    /// `None` if more replicas must answer.
    async fn attempt(self, view: &NodeView) -> Result<Option<Outcome>, FetchError> {
        let Self {
            shared, slot, term, ..
        } = self;
        let Some(mut survey) = self.survey(view, self.held().await?).await else {
            return Ok(None);
        };
        // Writes may be in flight if the slot has just gained replicas, so read the watermark after theirs.
        let held = self.held().await?;
        let newest = survey.filled.iter().map(|replica| replica.held).max();
        // If the directory was restored, an absent replica may hold the next positions, even of a term that
        // this store has yet to begin.
        let may_be_old = self.is_starting && survey.has_absent;
        if held.is_some_and(|held| held.reign == term) && held >= newest && !may_be_old {
            return Ok(Some(Outcome::Complete));
        }
        // The replica with the highest floor comes last, and removes the keys whose deletion the others missed.
        survey.filled.sort_by_key(|replica| replica.floor);
        let is_warm = survey.is_complete && self.merge(view, &survey.filled, held).await?;
        let written = held
            .max(newest)
            .filter(|at| at.reign == term)
            .map(|at| at.seq);
        let through = if is_warm && held.is_some() && written.is_none() && !may_be_old {
            Position::new(term, 0)
        } else {
            let gaps = (written.unwrap_or(0) / POSITION_GAP + 2).max(view.epoch().0 - term.0 + 1);
            Position::new(term, gaps * POSITION_GAP)
        };
        let collected = if is_warm {
            survey.filled.last().and_then(|replica| replica.floor)
        } else {
            shared
                .store
                .call(move |store| store.clear_live(slot))
                .await?;
            Some(through)
        };
        if through.seq == 0 && collected <= held {
            // This records the fork, which saves the other replicas a scan.
            shared
                .store
                .call(move |store| store.begin_reign(&[(slot, term)]))
                .await?;
        } else {
            let finish = Finish {
                collected,
                // An owner that was empty has no writes of its own to send again.
                acknowledged: (held.is_none() || !is_warm).then_some(through),
                ..Finish::new(slot, Copy::Live, through)
            };
            shared.store.finish(finish, ()).await?;
        }
        // No replica is filled at bootstrap either.
        Ok(Some(match is_warm || held.or(newest).is_none() {
            true => Outcome::Complete,
            false => Outcome::Cold,
        }))
    }

    /// Asks the other replicas what they hold. `None` if more of them must answer.
    async fn survey(self, view: &NodeView, held: Option<Position>) -> Option<Survey> {
        let (nodes, replication) = holders(view, self.slot)?;
        let (rf, w) = (usize::from(replication.rf), usize::from(replication.w));
        let (count, quorum) = (nodes.len(), w.min(nodes.len()));
        let needed = match held {
            Some(held) if held.reign == self.term => 1,
            // A ring with w <= rf / 2 has chosen to serve without overlapping quorums.
            _ => (rf - w + 1).min(w),
        };
        let (mut calls, mut awaited) = (FuturesUnordered::new(), 0);
        for node in nodes {
            if let Some(peer) = view.peer(node, None).filter(|_| Some(node) != view.own) {
                let is_up = !is_down(view, &peer.node_id);
                awaited += usize::from(is_up);
                calls.push(async move {
                    (
                        is_up,
                        self.shared.examine(view, &peer.node_id, self.slot).await,
                    )
                });
            }
        }
        let (mut filled, mut counted, mut answered) = (Vec::new(), usize::from(held.is_some()), 1);
        let asked = Instant::now();
        loop {
            let until = match (answered >= quorum, counted >= needed, awaited) {
                (true, true, 0) => break,
                (true, true, _) => self.since + SPARE_WAIT,
                // A replica that has just returned is still marked down.
                (true, false, 0) => asked + SPARE_WAIT,
                _ => asked + CALL_TIMEOUT,
            };
            let Ok(Some((is_up, answer))) = timeout_at(until, calls.next()).await else {
                break;
            };
            let Ok(replica) = answer else { continue };
            answered += 1;
            awaited -= usize::from(is_up);
            if let Replica::Filled(replica) = replica {
                counted += 1;
                filled.push(replica);
            }
        }
        let is_complete = counted >= needed;
        let may_complete = counted + awaited >= needed && self.since.elapsed() < NEEDED_WAIT;
        (answered >= quorum && (is_complete || !may_complete)).then_some(Survey {
            filled,
            is_complete,
            has_absent: answered < count,
        })
    }

    /// Merges the records of `replicas`, in order. Returns false if there is no time or space for them, or some are damaged.
    async fn merge(
        self,
        view: &NodeView,
        replicas: &[Filled],
        held: Option<Position>,
    ) -> Result<bool, FetchError> {
        let limit = self.shared.guard.terms().warm_up_limit.max(COPY_LIMIT);
        for replica in replicas {
            let merged = tokio::select! {
                biased;
                () = sleep(limit.saturating_sub(self.since.elapsed())), if held.is_none() => return Ok(false),
                merged = self.shared.inherit_from(view, replica, self.slot, held) => merged,
            };
            match merged {
                Err(FetchError::Store(StoreError::NoSpace { .. } | StoreError::Damaged { .. })) => {
                    return Ok(false);
                }
                Err(FetchError::Answer {
                    code: tonic::Code::DataLoss,
                    ..
                }) => return Ok(false),
                other => other?,
            }
        }
        Ok(true)
    }
}
