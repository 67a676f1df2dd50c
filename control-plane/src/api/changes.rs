//! Converts operators' changes to and from protobuf messages.

use annulus_membership::{Change, ForcedRemoval, PinKind, Spans};
use annulus_proto::{convert, v1};
use annulus_ring::{Replication, Slot, Strategy};

use v1::planned_change::Change as Message;

use super::{layout, status::ApiError};

/// Decodes the options of a forced removal. The state machine checks that the slots exist.
pub(super) fn forced_removal(message: v1::Burial) -> ForcedRemoval {
    ForcedRemoval {
        lost: spans(&message.lost),
        empty: spans(&message.empty),
        stopped: message.stopped,
        accepts_zone_loss: false,
    }
}

pub(super) fn spans(slots: &[v1::SlotSpan]) -> Spans {
    let span = |span: &v1::SlotSpan| (Slot(span.first), Slot(span.last));
    Spans(slots.iter().map(span).collect())
}

/// Decodes one change of a plan.
pub(super) fn change(message: v1::PlannedChange) -> Result<Change, ApiError> {
    checked(convert::required("changes.change", message.change)?)
}

/// Decodes a change, with the validation that needs no ring state.
pub(super) fn checked(message: Message) -> Result<Change, ApiError> {
    let node = |node: &str| convert::node_id("node", node);
    let zone = |zone: &str| convert::zone("zone", zone);
    let small = |field: &'static str, value: u32| {
        u8::try_from(value).map_err(|_| ApiError::over_limit(field, value, 7))
    };
    Ok(match message {
        Message::Join(join) => Change::Join {
            node: node(&join.node)?,
            zone: match join.zone.as_str() {
                "" => None,
                given => Some(zone(given)?),
            },
            weight: join
                .weight
                .map(|weight| convert::weight("weight", weight))
                .transpose()?,
            // The plan shows the join's consequences, so committing the plan accepts them.
            accept: true,
        },
        Message::Drain(drain) => Change::Drain {
            node: node(&drain.node)?,
        },
        Message::Weight(weight) => Change::Weight {
            node: node(&weight.node)?,
            weight: convert::weight("weight", weight.weight())?,
        },
        Message::Replace(replace) => Change::Replace {
            node: node(&replace.node)?,
            by: convert::node_id("by", &replace.by)?,
            removal: replace.burial.map(forced_removal),
            accept: false,
        },
        Message::Remove(remove) => Change::Remove {
            node: node(&remove.node)?,
            removal: forced_removal(remove.burial.unwrap_or_default()),
        },
        Message::Zone(moved) => Change::Zone {
            node: node(&moved.node)?,
            zone: zone(&moved.zone)?,
            accept: moved.accept,
        },
        Message::DrainZone(drain) => Change::DrainZone {
            zone: zone(&drain.zone)?,
            accept: drain.accept,
        },
        Message::Replication(to) => Change::Replication {
            to: Replication {
                rf: small("rf", to.rf)?,
                w: small("w", to.w)?,
                r: small("r", to.r)?,
            },
            accept: to.accept,
        },
        Message::Layout(to) => Change::Layout {
            to: layout::strategy(Strategy::default(), Some(&to.layout), to.tokens)?,
        },
        Message::Pin(pin) => Change::Pin {
            node: node(&pin.node)?,
            slots: spans(&pin.slots),
            kind: if pin.owner {
                PinKind::Owner
            } else {
                PinKind::Member
            },
        },
        Message::Unpin(unpin) => Change::Unpin {
            node: node(&unpin.node)?,
            slots: (!unpin.slots.is_empty()).then(|| spans(&unpin.slots)),
        },
    })
}

/// Encodes a change for a response.
pub(super) fn message(change: &Change) -> v1::PlannedChange {
    let message = match change {
        Change::Join {
            node,
            zone,
            weight,
            accept: _,
        } => Message::Join(v1::PlannedJoin {
            node: node.to_string(),
            zone: zone.as_ref().map(ToString::to_string).unwrap_or_default(),
            weight: weight.map(annulus_ring::Weight::get),
        }),
        Change::Drain { node } => Message::Drain(v1::PlannedDrain {
            node: node.to_string(),
        }),
        Change::Weight { node, weight } => Message::Weight(v1::PlannedWeight {
            node: node.to_string(),
            weight: Some(weight.get()),
        }),
        Change::Replace {
            node, by, removal, ..
        } => Message::Replace(v1::PlannedReplace {
            node: node.to_string(),
            by: by.to_string(),
            burial: removal.as_ref().map(forced_removal_message),
        }),
        Change::Remove { node, removal } => Message::Remove(v1::PlannedRemove {
            node: node.to_string(),
            burial: Some(forced_removal_message(removal)),
        }),
        Change::Zone { node, zone, accept } => Message::Zone(v1::PlannedZone {
            node: node.to_string(),
            zone: zone.to_string(),
            accept: *accept,
        }),
        Change::DrainZone { zone, accept } => Message::DrainZone(v1::PlannedDrainZone {
            zone: zone.to_string(),
            accept: *accept,
        }),
        Change::Replication { to, accept } => Message::Replication(v1::PlannedReplication {
            rf: to.rf.into(),
            w: to.w.into(),
            r: to.r.into(),
            accept: *accept,
        }),
        Change::Layout { to } => Message::Layout(v1::PlannedLayout {
            layout: to.name().to_owned(),
            tokens: layout::tokens(*to),
        }),
        Change::Pin { node, slots, kind } => Message::Pin(v1::PlannedPin {
            node: node.to_string(),
            slots: span_messages(slots),
            owner: *kind == PinKind::Owner,
        }),
        Change::Unpin { node, slots } => Message::Unpin(v1::PlannedUnpin {
            all: false,
            node: node.to_string(),
            slots: slots.as_ref().map(span_messages).unwrap_or_default(),
        }),
    };
    v1::PlannedChange {
        change: Some(message),
    }
}

fn forced_removal_message(removal: &ForcedRemoval) -> v1::Burial {
    v1::Burial {
        lost: span_messages(&removal.lost),
        empty: span_messages(&removal.empty),
        stopped: removal.stopped.clone(),
    }
}

pub(super) fn span_messages(spans: &Spans) -> Vec<v1::SlotSpan> {
    let span = |(first, last): &(Slot, Slot)| v1::SlotSpan {
        first: first.0,
        last: last.0,
    };
    spans.0.iter().map(span).collect()
}
