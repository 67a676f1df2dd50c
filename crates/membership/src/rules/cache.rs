//! Rules for cache rings, whose transitions have the same steps but need less evidence.
//!
//! | step | a durable ring waits for | a cache ring waits for |
//! |---|---|---|
//! | 1 prepared | outgoing owners to hand over; staging | staging |
//! | 3 copying | every copy | the end of the warm-up: every copy, enough hits, or the time limit |
//! | 4 catching up | equal digests | nothing |
//! | 6 joint | incoming replicas to catch up | only the acks, after which invalidations reach both replica sets |
//! | 7 switched | the acks; the owner stays | the acks; the new set's first node starts a term without a seal |
//! | deleting | a permit on evidence | a permit after grace, without evidence |
//!
//! Both kinds of ring need the same epoch acknowledgements, so that invalidations reach the replicas of
//! clients on the old sets and of clients on the new ones.

use annulus_ring::{NodeId, Step};

use crate::{
    model::{
        ChangeId, Requester, RingConfig, RingState, State, TransitionState, rejection::Rejection,
    },
    rules::evidence::{self, Barrier, Proof},
};

/// Checks that cache settings are valid, and are set only on a cache ring.
pub(crate) fn check(config: &RingConfig) -> Result<(), Rejection> {
    if !config.capabilities().warms_up {
        let setting = match (config.warm_up.is_none(), config.serve_when_isolated) {
            (false, _) => "a warm-up",
            (true, false) => "not serving when isolated",
            (true, true) => return Ok(()),
        };
        return Err(Rejection::NotACache {
            setting: setting.to_owned(),
        });
    }
    match config.warm_up.hit_ratio_permille() {
        Some(found) if !(1..=1_000).contains(&found) => Err(Rejection::HitRatio { found }),
        Some(_) | None => Ok(()),
    }
}

impl RingState {
    /// Whether this ring's recovery left no entry valid, and some member keeps its entries in another process. Its agent
    /// cannot repair those.
    pub(crate) fn empties_servers(&self) -> bool {
        let has_service = |node| {
            self.registered(node)
                .is_some_and(|registration| registration.service.is_some())
        };
        self.capabilities().may_drop_entries
            && self.kept_generation.is_zero()
            && self.members.keys().any(has_service)
    }
}

/// Whether the ring is a plain cache, at a feature level at which the leader works around its lost servers.
pub(crate) fn recovers_by_itself(state: &State, ring: &RingState) -> bool {
    state.rules().recovers_caches && ring.capabilities().recovers_lost_servers
}

/// The changes of `transition` that an unreadable entry aborts.
pub(crate) fn aborted_if_unreadable(
    ring: &RingState,
    transition: &TransitionState,
) -> Vec<ChangeId> {
    let records = transition
        .changes
        .iter()
        .filter_map(|id| Some((*id, ring.changes.get(id)?)));
    // A removal restores availability, and may need the changes that run with it.
    let removes = records
        .clone()
        .any(|(_, record)| record.removal().is_some());
    if removes || !ring.capabilities().may_drop_entries {
        return Vec::new();
    }
    records
        // A node that drains itself is stopping, so an abort would lose all of its entries.
        .filter(|(_, record)| record.by == Requester::Operator && !record.accepts_unreadable)
        .map(|(id, _)| id)
        .collect()
}

/// The ring time left in the warm-up, in ms.
pub(crate) fn warm_up_left_ms(ring: &RingState, transition: &TransitionState, now_ms: u64) -> u64 {
    if !ring.capabilities().warms_up || transition.step != Step::Copying {
        return 0;
    }
    (transition.step_since_ms + ring.current_warm_up().limit_ms()).saturating_sub(now_ms)
}

/// What the current step waits for, on either kind of ring. `hits` returns an incoming replica's reported
/// hits per 1,000 lookups.
pub(crate) fn barrier(
    state: &State,
    ring: &RingState,
    transition: &TransitionState,
    hits: impl Fn(&NodeId) -> Option<u16>,
) -> Barrier {
    let mut barrier = evidence::barrier(ring, transition);
    if ring.capabilities().verifies_copies {
        return barrier;
    }
    if state.rules().skips_stopped_cache_owners {
        let stopped = ring
            .forced_removals()
            .filter(|(_, removal)| removal.stopped.is_some());
        for member in stopped.filter_map(|(node, _)| ring.members.get(node)) {
            if !transition.lists(member.handle) {
                barrier.nodes.remove(&member.node_id);
            }
        }
    }
    if state.rules().skips_dead_cache_members && ring.capabilities().recovers_lost_servers {
        skip_dead_members(ring, transition, &mut barrier);
        // Slots may be waiting for the rollback, and a failover would not wait for such a member either.
        if transition.step == Step::FlippingBack {
            barrier.nodes.retain(|node, _| !ring.is_down(node));
        }
    }
    let now_ms = state.ring_time_ms;
    let warm = || {
        let required = ring.config.warm_up.hit_ratio_permille();
        let required = required.filter(|_| !transition.is_refill());
        let enough = |node| required.is_some_and(|required| hits(node) >= Some(required));
        warm_up_left_ms(ring, transition, now_ms) == 0 || barrier.nodes.keys().all(enough)
    };
    let asks_copies = match transition.step {
        Step::Prepared => true,
        // No move for the sake of balance is worth a lost entry.
        Step::Copying => ring.cache_round().is_some() || !warm(),
        // A cache has no versions to compare and no positions to catch up to.
        Step::CatchingUp | Step::Joint => false,
        Step::Writing | Step::Verified | Step::Switched | Step::FlippingBack => true,
    };
    if !asks_copies {
        barrier.proof = Proof::Nothing;
        barrier.copies.clear();
    }
    barrier
}

/// Drops the acknowledgements of members that are declared dead, and the warm-up from them. As in a
/// cache's failover, a client that is cut off with such a member may still read from it.
fn skip_dead_members(ring: &RingState, transition: &TransitionState, barrier: &mut Barrier) {
    for (node, _) in ring.forced_removals() {
        // Before the switch, a transition that gives it slots starts again without it.
        let is_listed = ring
            .handle(node)
            .is_some_and(|handle| transition.lists(handle));
        if !is_listed || transition.step >= Step::Switched {
            barrier.nodes.remove(node);
        }
        if transition.step == Step::Copying {
            barrier.copies.retain(|_, sources| {
                sources.remove(node);
                !sources.is_empty()
            });
        }
    }
}
