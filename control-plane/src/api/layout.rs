//! Layout strategies in requests and responses.

use annulus_membership::{Change, ChangePhase, RingCommand, RingState};
use annulus_proto::v1;
use annulus_ring::{Epoch, HashName, Replication, Strategy};

use super::status::ApiError;

/// Decodes a request's `layout` and `tokens`. An omitted field takes its value from `base`.
pub(super) fn strategy(
    base: Strategy,
    layout: Option<&str>,
    tokens: Option<u32>,
) -> Result<Strategy, ApiError> {
    let named = match layout.filter(|name| *name != base.name()) {
        None => base,
        Some("ketama") => {
            return Err(ApiError::field(
                "layout",
                "ketama is only a library and offline layout: a running ring moves whole slots, \
                 so it would not place keys as memcached clients do; use the tokens layout",
            ));
        }
        Some(name) => name
            .parse::<Strategy>()
            .map_err(|error| ApiError::field("layout", error.to_string()))?,
    };
    match (named, tokens) {
        (_, None) => Ok(named),
        (Strategy::Tokens { .. }, Some(count)) => Ok(Strategy::Tokens { count }),
        (_, Some(_)) => Err(ApiError::field(
            "tokens",
            format!("the {named} layout has no tokens; choose the tokens layout or omit the count"),
        )),
    }
}

/// The `tokens` field of a response.
pub(super) fn tokens(strategy: Strategy) -> Option<u32> {
    match strategy {
        Strategy::Tokens { count } => Some(count),
        _ => None,
    }
}

/// The layout that the ring will have once its queued and running changes have finished.
pub(super) fn eventual(ring: &RingState) -> Strategy {
    let mut newest_first = ring.changes.values().rev();
    let pending = newest_first.find_map(|record| match (&record.change, &record.phase) {
        (Change::Layout { to }, ChangePhase::Queued | ChangePhase::Running(_)) => Some(*to),
        _ => None,
    });
    pending.unwrap_or(ring.config.strategy)
}

/// The replication that the ring will have once its queued and running changes have finished.
pub(super) fn eventual_replication(ring: &RingState) -> Replication {
    let mut newest_first = ring.changes.values().rev();
    let pending = newest_first.find_map(|record| match (&record.change, &record.phase) {
        (Change::Replication { to, .. }, ChangePhase::Queued | ChangePhase::Running(_)) => {
            Some(*to)
        }
        _ => None,
    });
    pending.unwrap_or(ring.config.replication)
}

/// The command that `request` means on a ring whose layout is `current`.
pub(super) fn conversion(
    current: Strategy,
    request: &v1::ConvertRequest,
) -> Result<RingCommand, ApiError> {
    let hash = request
        .hash
        .as_deref()
        .map(str::parse::<HashName>)
        .transpose()?;
    let unknown = |name: &String| name.parse::<Strategy>().is_err();
    if let layout @ Some(_) = request.layout.clone().filter(unknown) {
        // The state machine rejects the unknown layout.
        let double = request.double;
        return Ok(RingCommand::Convert {
            hash,
            layout,
            double,
        });
    }
    let to = strategy(current, request.layout.as_deref(), request.tokens)?;
    let stops_ring = hash.is_some() || request.seed.is_some() || request.double;
    if stops_ring && to != current {
        return Err(ApiError::field(
            "layout",
            "cannot change together with the hash, the seed or the slot count; convert in two steps",
        ));
    }
    if stops_ring && request.expected_layout_epoch.is_some() {
        return Err(ApiError::field(
            "expected_layout_epoch",
            "applies only to a layout change",
        ));
    }
    Ok(if to == current {
        RingCommand::Convert {
            hash,
            layout: None,
            double: request.double,
        }
    } else {
        RingCommand::Change {
            change: Change::Layout { to },
            expected_layout_epoch: request.expected_layout_epoch.map(Epoch),
        }
    })
}

/// During a chain, the number of transitions that have not ended, including the running one.
pub(super) fn transitions_left(ring: &RingState) -> Option<u32> {
    let running = ring.transition.as_ref();
    match (
        running.map(|running| running.afterwards.transitions_left),
        &ring.chain,
    ) {
        (None | Some(0), None) => None,
        (Some(later), _) => Some(u32::from(later) + 1),
        // After the slot count is doubled, the chain's length is unknown until its first transition is
        // planned.
        (None, Some(chain)) => Some(chain.transitions_left.max(1).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURRENT: Strategy = Strategy::Tokens { count: 8 };

    fn request(layout: Option<&str>, tokens: Option<u32>, double: bool) -> v1::ConvertRequest {
        v1::ConvertRequest {
            layout: layout.map(str::to_owned),
            tokens,
            double,
            ..Default::default()
        }
    }

    #[test]
    fn a_request_to_double_the_slots_may_also_name_the_current_layout() {
        let command = conversion(CURRENT, &request(Some("tokens"), None, true));
        assert!(matches!(
            command,
            Ok(RingCommand::Convert { double: true, .. })
        ));
    }

    #[test]
    fn token_count_can_change_without_naming_the_layout() {
        let expected = RingCommand::Change {
            change: Change::Layout {
                to: Strategy::Tokens { count: 9 },
            },
            expected_layout_epoch: None,
        };
        assert_eq!(
            conversion(CURRENT, &request(None, Some(9), false)).unwrap(),
            expected
        );
    }

    #[test]
    fn impossible_conversions_are_refused_with_the_reason() {
        for (request, reason) in [
            (request(None, Some(9), false), "has no tokens"),
            (request(Some("tokens"), None, true), "two steps"),
        ] {
            let error = conversion(Strategy::Slots, &request).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn an_unknown_layout_is_left_for_the_state_machine_to_reject() {
        let command = conversion(Strategy::Slots, &request(Some("ketama"), None, false));
        assert!(matches!(
            command,
            Ok(RingCommand::Convert {
                layout: Some(_),
                ..
            })
        ));
    }
}
