//! Chooses the peers that receive each mark.
//!
//! When a call unexpectedly fails, other peers may be unreachable too. A node of a small ring then calls
//! all of them. In a large ring, every node would do so when a zone fails, and the resulting timeouts would
//! cause more calls. There, each failure or recovery adds a few calls, so the search spreads only while it
//! keeps finding changes.

use annulus_ring::Availability;

/// How many peers receive each mark in turn.
const PEERS_PER_MARK: usize = 2;
/// The most peers of a small ring, in which a node stays connected to all of them.
const SMALL_RING_PEERS: usize = 16;
/// How many consecutive marks a peer of a large ring receives, so that they share one connection.
const MARKS_PER_TURN: usize = 5;
/// How many failed calls a node of a large ring repeats per mark.
const RETRIES_PER_MARK: usize = 2;
/// How many calls each change adds in a large ring. A search dies out unless more than a third of the
/// peers have changed.
const CALLS_PER_CHANGE: usize = 3;
/// The most calls per mark of one search.
const MAX_SEARCH_CALLS: usize = 8;

pub(super) fn is_large(peers: usize) -> bool {
    peers > SMALL_RING_PEERS
}

/// What is known about a peer.
#[derive(Clone, Copy)]
pub(super) struct PeerState {
    pub availability: Availability,
    /// Whether the last call failed.
    pub is_failing: bool,
}

pub(super) struct Rotation {
    first: usize,
    marks_left: usize,
    failures: Search,
    recoveries: Search,
}

/// Calls that look for more changes of one kind.
struct Search {
    next: usize,
    calls_left: usize,
}

impl Search {
    /// Chooses the next few of `candidates`, which are ascending positions.
    fn take(&mut self, mut candidates: Vec<usize>, at_least: usize) -> Vec<usize> {
        let wanted = self.calls_left.min(candidates.len());
        let count = wanted.clamp(at_least, MAX_SEARCH_CALLS);
        self.calls_left = wanted.saturating_sub(count);
        let passed = candidates.partition_point(|at| *at < self.next);
        candidates.rotate_left(passed);
        candidates.truncate(count);
        self.next = candidates.last().map_or(self.next, |at| at + 1);
        candidates
    }
}

impl Rotation {
    pub(super) fn starting_at(first: usize) -> Self {
        let search = || Search {
            next: first,
            calls_left: 0,
        };
        Self {
            first,
            marks_left: 0,
            failures: search(),
            recoveries: search(),
        }
    }

    /// Records that a peer has reached `state`. A peer that is marked down is expected to fail.
    pub(super) fn record_change(&mut self, state: PeerState) {
        if !state.is_failing {
            self.recoveries.calls_left += CALLS_PER_CHANGE;
        } else if state.availability == Availability::Up {
            self.failures.calls_left += CALLS_PER_CHANGE;
        }
    }

    /// Moves on to the next mark, and returns for each of `peers` whether to call it.
    pub(super) fn next(&mut self, peers: &[PeerState]) -> Vec<bool> {
        let count = peers.len();
        if self.marks_left == 0 {
            self.first += PEERS_PER_MARK;
            self.marks_left = if is_large(count) { MARKS_PER_TURN } else { 1 };
        }
        self.first %= count.max(1);
        self.marks_left -= 1;
        let has_turn = |at| (at + count - self.first) % count < PEERS_PER_MARK;
        let mut called = Vec::from_iter((0..count).map(has_turn));
        if !is_large(count) {
            let to_all = std::mem::take(&mut self.failures.calls_left) > 0;
            for (called, peer) in called.iter_mut().zip(peers) {
                *called |= to_all || peer.is_failing;
            }
            return called;
        }
        let up = (0..count).filter(|at| peers[*at].availability == Availability::Up);
        let (failing, working) = up.partition(|at| peers[*at].is_failing);
        let retries = self.recoveries.take(failing, RETRIES_PER_MARK);
        for at in self.failures.take(working, 0).into_iter().chain(retries) {
            called[at] = true;
        }
        called
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node {
        rotation: Rotation,
        peers: Vec<PeerState>,
    }

    impl Node {
        fn new(peers: usize) -> Self {
            let healthy = PeerState {
                availability: Availability::Up,
                is_failing: false,
            };
            Self {
                rotation: Rotation::starting_at(0),
                peers: vec![healthy; peers],
            }
        }

        /// Sends `marks` marks, and returns the receivers of each.
        fn run(&mut self, marks: usize, mut fails: impl FnMut(usize) -> bool) -> Vec<Vec<usize>> {
            let mark = |_| {
                let called = self.rotation.next(&self.peers);
                let called = Vec::from_iter((0..called.len()).filter(|at| called[*at]));
                for at in &called {
                    let (peer, is_failing) = (&mut self.peers[*at], fails(*at));
                    if std::mem::replace(&mut peer.is_failing, is_failing) != is_failing {
                        self.rotation.record_change(*peer);
                    }
                }
                called
            };
            (0..marks).map(mark).collect()
        }

        fn failing(&self) -> usize {
            self.peers.iter().filter(|peer| peer.is_failing).count()
        }
    }

    #[test]
    fn a_small_ring_changes_receivers_with_every_mark() {
        assert_eq!(Node::new(5).run(3, |_| false), [[2, 3], [0, 4], [1, 2]]);
    }

    #[test]
    fn a_small_ring_calls_all_peers_once_after_a_failure_and_then_retries_the_failed_one() {
        let marks = Node::new(5).run(3, |at| at == 3);
        assert_eq!(marks, [vec![2, 3], vec![0, 1, 2, 3, 4], vec![1, 2, 3]]);
    }

    #[test]
    fn a_large_ring_keeps_its_receivers_for_a_turn_and_reaches_every_peer() {
        let marks = Node::new(119).run(60 * MARKS_PER_TURN, |_| false);
        assert!(marks.iter().all(|receivers| receivers.len() == 2));
        assert_eq!(marks.chunk_by(|mark, next| mark == next).count(), 60);
        assert!((0..119).all(|peer| marks.iter().flatten().any(|at| *at == peer)));
    }

    #[test]
    fn an_isolated_node_of_a_large_ring_finds_all_failures_and_recoveries_within_20_marks() {
        let mut node = Node::new(119);
        node.run(20, |_| true);
        assert_eq!(node.failing(), 119);
        node.run(20, |_| false);
        assert_eq!(node.failing(), 0);
    }

    #[test]
    fn a_dead_zone_does_not_make_a_node_of_a_large_ring_call_all_peers() {
        let marks = Node::new(119).run(10, |at| at % 3 == 0);
        assert!(marks.iter().all(|called| called.len() <= 10), "{marks:?}");
    }

    #[test]
    fn random_timeouts_in_a_large_ring_cause_a_bounded_number_of_calls() {
        let mut random = fastrand::Rng::with_seed(1);
        let marks = Node::new(119).run(100, |_| random.bool());
        let limit = PEERS_PER_MARK + 2 * MAX_SEARCH_CALLS;
        assert!(marks.iter().all(|called| called.len() <= limit));
    }

    #[test]
    fn peers_that_are_marked_down_are_called_only_in_their_turn() {
        let mut node = Node::new(119);
        for peer in &mut node.peers[..40] {
            peer.availability = Availability::Down;
        }
        let marks = node.run(100, |at| at < 40);
        assert!(marks.iter().all(|called| called.len() == 2), "{marks:?}");
    }
}
