//! What the moves of an external ring mean for its operators.

use annulus_ring::Slot;

use crate::{
    model::{
        RingState, State,
        external::{Failure, Move, Origin},
    },
    reports::Movers,
    rules::external::Wait,
};

/// Slots that have been fenced for this long count as unavailable, in ms. Every move has a shorter pause.
pub const LONG_FENCE_MS: u64 = 5_000;

/// The most characters of a mover's error that a sentence quotes.
const QUOTED_CHARS: usize = 240;

impl Move {
    /// For how long the slots may have been fenced at the Unix time `wall_ms`, in ms.
    #[must_use]
    pub fn fenced_ms(&self, wall_ms: u64) -> Option<u64> {
        Some(wall_ms.saturating_sub(self.fenced_since_ms?))
    }
}

impl RingState {
    /// The slots of an external ring that have fewer replicas marked up than the write quorum. A store with two replicas
    /// can only fail over by serving from one, so such slots need just that.
    pub fn slots_without_quorum(&self) -> impl Iterator<Item = Slot> {
        let is_up = self.marked_up();
        let w = usize::from(self.config.replication.w);
        self.slots.slots().filter(move |slot| {
            let set = self.slots.list(*slot);
            let needed = if set.len() > 2 { w } else { 1 };
            set.iter().filter(|replica| is_up(replica)).count() < needed.min(set.len())
        })
    }
}

impl Failure {
    /// Why the attempt failed. A mover's text may contain any character.
    #[must_use]
    pub fn text(&self) -> &str {
        self.error.as_deref().unwrap_or("the claim expired")
    }

    /// The end of [`Self::text`], where programs print the cause, as one printable line.
    pub(crate) fn excerpt(&self) -> String {
        let words = self
            .text()
            .split(|c: char| c.is_control() || c.is_whitespace());
        let line = words
            .filter(|word| !word.is_empty())
            .collect::<Vec<_>>()
            .join(" ");
        match line.char_indices().nth_back(QUOTED_CHARS) {
            Some((at, _)) => format!("...{}", &line[at..]),
            None => line,
        }
    }
}

impl Movers {
    /// How many tasks lack only a mover. A ring can serve as a plain map without ever running one, so the
    /// activations of its bootstrap count only while a transition or a handover waits for them.
    #[must_use]
    pub fn waiting_tasks(&self, state: &State, ring: &RingState, now_ms: u64) -> usize {
        let has_moves = ring.transition.is_some() || ring.external.running().next().is_some();
        self.waits(state, ring, now_ms)
            .filter(|(_, slot_move, _)| slot_move.origin != Origin::Bootstrap || has_moves)
            .filter(|(.., wait)| matches!(wait, None | Some(Wait::Backoff(_))))
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::external::Task;

    #[test]
    fn a_long_error_is_quoted_by_its_end_on_one_line() {
        let failure = Failure {
            task: Task::Copy,
            count: 1,
            error: Some(format!("{}\n  \u{1b}disk full\n", "é".repeat(400))),
        };
        let excerpt = failure.excerpt();
        assert!(
            excerpt.starts_with("...é") && excerpt.ends_with("é disk full"),
            "{excerpt}"
        );
    }
}
