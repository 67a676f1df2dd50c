//! Chooses the peers that receive each mark.

use annulus_ring::Availability;

/// How many peers receive each mark, besides those whose last call failed.
const PEERS_PER_MARK: usize = 2;
/// The most peers of a small ring, in which a node stays connected to all of them.
const SMALL_RING_PEERS: usize = 16;
/// How many consecutive marks a peer of a large ring receives, so that they share one connection.
const MARKS_PER_TURN: usize = 5;
/// How many failed calls a node of a large ring repeats per mark. A whole zone may be unreachable.
const RETRIES_PER_MARK: usize = 2;

pub(super) fn is_large(peers: usize) -> bool {
    peers > SMALL_RING_PEERS
}

pub(super) struct Rotation {
    first: usize,
    marks_left: usize,
    retried: usize,
}

impl Rotation {
    pub(super) fn starting_at(first: usize) -> Self {
        Self {
            first,
            marks_left: 0,
            retried: first,
        }
    }

    /// Moves on to the next mark.
    pub(super) fn advance(&mut self, peers: usize) {
        if self.marks_left == 0 {
            self.first += PEERS_PER_MARK;
            self.marks_left = if is_large(peers) { MARKS_PER_TURN } else { 1 };
        }
        self.first %= peers.max(1);
        self.marks_left -= 1;
    }

    /// The peers to call again with this mark, among those whose last call failed.
    pub(super) fn retries<P>(
        &mut self,
        failed: impl Iterator<Item = (P, Availability)>,
        peers: usize,
    ) -> Vec<P> {
        if !is_large(peers) {
            return failed.map(|(peer, _)| peer).collect();
        }
        let up = failed.filter(|(_, availability)| *availability == Availability::Up);
        let mut up = Vec::from_iter(up.map(|(peer, _)| peer));
        self.retried = (self.retried + RETRIES_PER_MARK) % up.len().max(1);
        up.rotate_left(self.retried);
        up.truncate(RETRIES_PER_MARK);
        up
    }

    /// Whether the peer at this position among `peers` receives the current mark.
    pub(super) fn includes(&self, position: usize, peers: usize) -> bool {
        (position + peers - self.first) % peers < PEERS_PER_MARK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receivers(peers: usize, marks: usize) -> Vec<Vec<usize>> {
        let mut rotation = Rotation::starting_at(0);
        let next = |_| {
            rotation.advance(peers);
            Vec::from_iter((0..peers).filter(|at| rotation.includes(*at, peers)))
        };
        (0..marks).map(next).collect()
    }

    #[test]
    fn a_small_ring_changes_receivers_with_every_mark() {
        assert_eq!(receivers(5, 3), [[2, 3], [0, 4], [1, 2]]);
    }

    #[test]
    fn a_large_ring_retries_a_few_peers_at_a_time_and_skips_those_marked_down() {
        let failed = || {
            let up = (0..6).map(|peer| (peer, Availability::Up));
            up.chain([(6, Availability::Down)])
        };
        let mut rotation = Rotation::starting_at(0);
        assert_eq!(rotation.retries(failed(), 7), [0, 1, 2, 3, 4, 5, 6]);
        let retries = [(); 3].map(|()| rotation.retries(failed(), 119));
        assert_eq!(retries, [[2, 3], [4, 5], [0, 1]]);
    }

    #[test]
    fn a_large_ring_keeps_its_receivers_for_a_turn_and_reaches_every_peer() {
        let marks = receivers(119, 60 * MARKS_PER_TURN);
        assert!(marks.iter().all(|receivers| receivers.len() == 2));
        assert_eq!(marks.chunk_by(|one, next| one == next).count(), 60);
        assert!((0..119).all(|peer| marks.iter().flatten().any(|at| *at == peer)));
    }
}
