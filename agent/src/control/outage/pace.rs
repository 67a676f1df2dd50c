//! Paces a restarted node's requests for statements.
//!
//! After a restart of a whole ring, every node needs a durable vouch from every other. If all asked at
//! once, the calls would time out behind each other, and their retries would keep it that way.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use annulus_ring::NodeId;
use tokio::time::Instant;

/// Up to this many peers are asked at once, and again in each round.
const FEW_PEERS: usize = 16;
/// How many calls run at once when there are more.
const WINDOW: usize = 4;
/// A call this old no longer counts toward the window, so that dead hosts do not fill it.
const STRAGGLER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Calls {
    /// When each running call began.
    running: BTreeMap<NodeId, Instant>,
    /// The peers that the current pass has yet to ask.
    queued: Vec<NodeId>,
}

impl Calls {
    /// Begins a round in which the `missing` peers have not vouched. Returns those to ask at once, and
    /// otherwise leaves them to [`Self::next_queued`].
    pub(super) fn begin_round(&mut self, missing: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        if missing.len() <= FEW_PEERS {
            self.queued.clear();
            return missing;
        }
        self.queued.retain(|peer| missing.contains(peer));
        if self.queued.is_empty() {
            self.queued.extend(missing);
            fastrand::shuffle(&mut self.queued);
        }
        BTreeSet::new()
    }

    /// The queued peers for which the window has room.
    pub(super) fn next_queued(&mut self, now: Instant) -> Vec<NodeId> {
        let recent = (self.running.values()).filter(|began| now - **began < STRAGGLER);
        let room = WINDOW.saturating_sub(recent.count());
        self.queued
            .split_off(self.queued.len().saturating_sub(room))
    }

    /// Records a call to `peer`, unless one is running.
    pub(super) fn begin(&mut self, peer: &NodeId, now: Instant) -> bool {
        !self.is_running(peer) && self.running.insert(peer.clone(), now).is_none()
    }

    pub(super) fn end(&mut self, peer: &NodeId) {
        self.running.remove(peer);
    }

    pub(super) fn is_running(&self, peer: &NodeId) -> bool {
        self.running.contains_key(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(count: usize) -> BTreeSet<NodeId> {
        (0..count)
            .map(|at| NodeId::new(format!("n{at}")).unwrap())
            .collect()
    }

    #[test]
    fn few_peers_are_asked_at_once() {
        assert_eq!(Calls::default().begin_round(peers(16)), peers(16));
    }

    #[test]
    fn many_peers_are_asked_a_few_at_a_time_and_dead_ones_do_not_hold_up_the_rest() {
        let dead = peers(40);
        let (mut calls, mut asked) = (Calls::default(), BTreeSet::new());
        let start = Instant::now();
        for now in (0..=10).map(|second| start + Duration::from_secs(second)) {
            let missing = peers(119).into_iter();
            let missing = missing.filter(|peer| dead.contains(peer) || !asked.contains(peer));
            assert_eq!(calls.begin_round(missing.collect()), BTreeSet::new());
            loop {
                let next = calls.next_queued(now);
                assert!(next.len() <= WINDOW);
                if next.is_empty() {
                    break;
                }
                for peer in next {
                    if calls.begin(&peer, now) && !dead.contains(&peer) {
                        calls.end(&peer);
                    }
                    asked.insert(peer);
                }
            }
        }
        assert_eq!(asked, peers(119));
    }
}
