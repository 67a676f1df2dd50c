//! Converts a ring's conditions (what it is waiting for, or what is wrong) to protobuf messages.

use annulus_membership::{
    Spans,
    condition::{Condition, Since},
};
use annulus_proto::v1;
use annulus_ring::RingName;

use super::changes::span_messages;
use crate::hints;

/// Encodes a condition. `wall_ms` is the current time in ms since the Unix epoch.
pub(super) fn message(
    condition: &Condition,
    ring: &RingName,
    wall_ms: u64,
    max_spans: usize,
) -> v1::Condition {
    let listed = condition.slots.0.iter().take(max_spans).copied();
    v1::Condition {
        code: condition.code().as_str().to_owned(),
        node: condition
            .node
            .as_ref()
            .map_or_else(String::new, ToString::to_string),
        slots: span_messages(&Spans(listed.collect())),
        slot_count: u32::try_from(condition.slot_count).unwrap_or(u32::MAX),
        since_ms: condition.since.map(|since| match since {
            Since::WallMs(at_ms) => at_ms,
            Since::AgoMs(ago_ms) => wall_ms.saturating_sub(ago_ms),
        }),
        recoverable: condition.is_recoverable(),
        message: hints::fill(&condition.to_string(), ring.as_str()),
        // The judge sets it.
        severity: v1::Severity::Unspecified.into(),
    }
}
