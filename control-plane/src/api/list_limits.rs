//! Keeps a status of many large rings below the size limit of a message.

use annulus_membership::{external::MAX_MOVE_SLOTS, spans::MAX_SPANS};

use crate::context::view::RingView;

/// The most spans that the moves of one response list, and likewise its conditions. Each takes up to 10 bytes.
const MAX_RESPONSE_SPANS: usize = 1 << 20;
/// The most slots whose sizes one response lists.
const MAX_RESPONSE_SIZES: usize = 1 << 22;

/// How much the status of one ring may say about single slots.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListLimits {
    /// The spans of all its large moves together.
    pub(super) move_spans: usize,
    /// The spans of all its conditions together.
    condition_spans: usize,
    pub(super) lists_sizes: bool,
}

impl ListLimits {
    /// For a status that is only counted. It still lists what the health checks compare.
    pub(crate) const MINIMAL: Self = Self {
        move_spans: 0,
        condition_spans: 0,
        lists_sizes: false,
    };

    /// Gives each of a response's rings an equal share.
    pub(super) fn shared_by(views: &[RingView]) -> Self {
        let rings = views.iter().map(RingView::ring);
        let moving = rings.clone().filter(|ring| !ring.external.moves.is_empty());
        let external = rings.filter(|ring| ring.capabilities().has_movers);
        let sizes: usize = external.map(|ring| ring.slots.slot_count()).sum();
        Self {
            move_spans: MAX_RESPONSE_SPANS / moving.count().max(1),
            condition_spans: MAX_RESPONSE_SPANS / views.len().max(1),
            lists_sizes: sizes <= MAX_RESPONSE_SIZES,
        }
    }

    /// The limits of `RING_DETAIL_SUMMARY`.
    pub(super) fn summarized(self) -> Self {
        Self {
            move_spans: self.move_spans.min(MAX_SPANS),
            lists_sizes: false,
            ..self
        }
    }

    /// The spans that each of a ring's `count` conditions may list. A running move's slots always fit.
    pub(super) fn spans_per_condition(self, count: usize) -> usize {
        (self.condition_spans / count.max(1)).clamp(MAX_MOVE_SLOTS, MAX_SPANS)
    }
}
