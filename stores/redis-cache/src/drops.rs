//! The written keys that a server has deleted instead of storing during a transition. The scripts of gateways
//! and helpers count them in `annulus:copy`, and the server's agent reports them.

use std::time::Instant;

use annulus_agent::NodeView;
use annulus_ring::{Slot, Step};
use tracing::warn;

use crate::problems::SKIP_REPORT_DURATION;

/// The counts of incoming and of outgoing slots, each in the order of [`REASONS`], and one such outgoing slot.
pub(crate) const FIELDS: [&str; 7] = [
    "in:full",
    "in:unreadable",
    "in:unordered",
    "out:full",
    "out:unreadable",
    "out:unordered",
    "out:slot",
];
const REASONS: [&str; 3] = [
    "Redis is at its maxmemory",
    "Redis cannot restore the other server's dump",
    "too large to move, or written out of order",
];

/// One reading of [`FIELDS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    session: u64,
    incoming: [u32; 3],
    outgoing: [u32; 3],
    outgoing_slot: u32,
}

impl Counts {
    /// `session` is that field of the fence. `None` if no key was dropped.
    pub(crate) fn parse(session: Option<&str>, values: &[Option<String>]) -> Option<Self> {
        let number = |at: usize| values.get(at)?.as_ref()?.parse::<u32>().ok();
        let counts = Self {
            session: session?.parse().ok()?,
            incoming: [0, 1, 2].map(|at| number(at).unwrap_or(0)),
            outgoing: [3, 4, 5].map(|at| number(at).unwrap_or(0)),
            outgoing_slot: number(6).unwrap_or(0),
        };
        (counts.incoming != [0; 3] || counts.outgoing != [0; 3]).then_some(counts)
    }
}

/// The drops of the last transition that had any.
#[derive(Debug, Default)]
pub(crate) struct Drops {
    counts: Counts,
    /// When the agent saw that the transition had ended.
    ended: Option<Instant>,
    /// How many keys [`Self::take_unreported`] has returned.
    reported: u64,
}

impl Drops {
    /// Takes a reading, which may be of the transition before that of `view`.
    pub(crate) fn update(&mut self, view: &NodeView, reading: Option<Counts>) {
        if let Some(counts) = reading {
            if counts.session != self.counts.session {
                warn!("the Redis server dropped keys that were written during a move");
                *self = Self::default();
            }
            self.counts = counts;
        }
        if !self.is_running(view) && (self.ended.is_none() || reading.is_some()) {
            self.ended = Some(Instant::now());
            // Without a rollback, the new owners have these keys.
            if self.counts.outgoing != [0; 3] && !owns(view, self.counts.outgoing_slot) {
                self.counts.outgoing = [0; 3];
            }
        }
    }

    fn is_running(&self, view: &NodeView) -> bool {
        view.session().is_some_and(|it| it.0 == self.counts.session)
    }

    /// Whether a rollback from `view` would lose keys.
    pub(crate) fn spoil_rollback(&self, view: &NodeView) -> bool {
        self.is_running(view)
            && view.step() == Some(Step::Switched)
            && self.counts.outgoing != [0; 3]
    }

    /// How many keys the incoming slots of `view` have dropped since the last call.
    pub(crate) fn take_unreported(&mut self, view: &NodeView) -> u64 {
        if !self.is_running(view) {
            return 0;
        }
        let total: u64 = self.counts.incoming.into_iter().map(u64::from).sum();
        total.saturating_sub(std::mem::replace(&mut self.reported, total))
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let rollback = match self.ended {
            None => "a rollback would lose",
            Some(at) if at.elapsed() < SKIP_REPORT_DURATION => "a rollback lost",
            Some(_) => return Vec::new(),
        };
        let mut warnings = Vec::new();
        for (what, counts) in [
            ("a move dropped", self.counts.incoming),
            (rollback, self.counts.outgoing),
        ] {
            for (count, reason) in counts.into_iter().zip(REASONS).filter(|it| it.0 > 0) {
                let noun = if count == 1 { "key" } else { "keys" };
                warnings.push(format!("{what} {count} written {noun}: {reason}"));
            }
        }
        warnings
    }
}

fn owns(view: &NodeView, number: u32) -> bool {
    let Some((lookup, own)) = view.lookup.as_ref().zip(view.own) else {
        return false;
    };
    let mut slots = lookup.snapshot().layout.slots.slots();
    slots.any(|slot| slot == Slot(number) && view.sets(slot).old.contains(&own))
}
