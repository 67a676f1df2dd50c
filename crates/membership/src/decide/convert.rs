//! Starting, finishing and canceling a conversion. It needs an idle ring with every member up.

use annulus_ring::{Epoch, HashName, RingName, Strategy};

use super::{Decision, suspension};
use crate::{
    model::{
        CONVERSION_BUDGET_MS, Coordinates, Event, EvidenceFault, MAX_PINS, NodeEvidence, Rejection,
        RingConfig, RingState, SLOT_BITS,
    },
    rules::{conversion, strategy},
};

/// The only layout that a `Convert` command may name.
const LAYOUT: &str = "slots";

pub(super) fn begin(
    name: &RingName,
    ring: &RingState,
    hash: Option<HashName>,
    layout: Option<&str>,
    double: bool,
) -> Result<Decision, Rejection> {
    let now = ring.coordinates();
    if let Some(layout) = layout.filter(|layout| *layout != LAYOUT) {
        if !ring.capabilities().rehashes_by_copying {
            let layout = layout.to_owned();
            return Err(Rejection::OnlySlots { layout });
        }
        let what = format!("layout {LAYOUT} to {layout}");
        return Err(Rejection::OtherCoordinates { what });
    }
    let to = Coordinates {
        hash: hash.unwrap_or(now.hash),
        slot_bits: now.slot_bits + u8::from(double),
    };
    if to == now {
        return Err(Rejection::SameCoordinates);
    }
    if to.hash != now.hash && ring.capabilities().rehashes_by_copying {
        let what = format!("hash {} to {}", now.hash, to.hash);
        return Err(Rejection::OtherCoordinates { what });
    }
    if !SLOT_BITS.contains(&to.slot_bits) {
        let found = to.slot_bits;
        return Err(Rejection::SlotBits { found });
    }
    if double && 2 * ring.pins.len() > MAX_PINS {
        let found = 2 * ring.pins.len();
        return Err(Rejection::TooManyPins {
            found,
            limit: MAX_PINS,
        });
    }
    if !ring.founded {
        return Err(Rejection::NotFounded { ring: name.clone() });
    }
    let reassigns = double && !ring.config.strategy.is_slots();
    if reassigns {
        if ring.config.replication.rf == 1 && !ring.may_replace_all(1) {
            return Err(Rejection::SingleReplica);
        }
        let doubled = RingConfig {
            slot_bits: to.slot_bits,
            ..ring.config.clone()
        };
        strategy::check(
            &doubled,
            ring.candidates().iter().map(|candidate| candidate.weight),
        )?;
    }
    suspension::moves(ring)?;
    if to.hash != now.hash {
        suspension::deletes(ring)?;
    }
    at_rest(ring)?;
    if let Some(node) = conversion::absent(ring) {
        return Err(Rejection::NodeDown { node: node.clone() });
    }
    let mut notes = vec![format!(
        "every member briefly stops serving; the conversion is canceled if a member has not \
         stopped within {} s",
        CONVERSION_BUDGET_MS / 1000
    )];
    if !ring.capabilities().rehashes_by_copying {
        let note = if to.hash == now.hash {
            "the cache keeps its entries if its store can renumber its slots, and otherwise starts cold"
        } else {
            "the cache starts cold"
        };
        notes.push(note.to_owned());
    }
    if reassigns {
        let note = match ring.config.strategy {
            Strategy::Tokens { .. } => "slots that now start at another token move afterward",
            _ => "this layout reassigns half of the slots afterward, which moves their data",
        };
        notes.push(note.to_owned());
    }
    let events = vec![Event::ConversionBegun { to }];
    Ok(Decision { events, notes })
}

/// Checks that no transition, batch, chain or change is pending, since these refer to slot numbers.
pub(super) fn at_rest(ring: &RingState) -> Result<(), Rejection> {
    let what = if let Some(transition) = &ring.transition {
        format!("transition {} is running", transition.id)
    } else if let Some(batch) = ring.batches.first() {
        format!("handover batch {} is running", batch.id)
    } else if ring.chain.is_some() {
        "a chain of transitions is unfinished".to_owned()
    } else if let Some((id, _)) = ring.open_changes().next() {
        format!("change {id} is queued")
    } else {
        return Ok(());
    };
    Err(Rejection::NotAtRest { what })
}

pub(super) fn finish(
    ring: &RingState,
    begun: Epoch,
    evidence: &[NodeEvidence],
) -> Result<Decision, Rejection> {
    running(ring, begun)?;
    check(ring, begun, evidence).map_err(|reason| Rejection::Evidence { reason })?;
    Ok(vec![Event::Converted].into())
}

/// Checks that the current incarnation of every member has acknowledged `begun`, and so stopped serving.
fn check(ring: &RingState, begun: Epoch, evidence: &[NodeEvidence]) -> Result<(), EvidenceFault> {
    let named = evidence.iter().map(|node_evidence| &node_evidence.node);
    if !named.eq(ring.members.keys()) {
        return Err(EvidenceFault::Nodes);
    }
    for node_evidence in evidence {
        if !ring.has_incarnation(&node_evidence.node, node_evidence.incarnation) {
            return Err(EvidenceFault::Incarnation(node_evidence.node.clone()));
        }
        if ring
            .repartition
            .as_ref()
            .is_some_and(|running| running.session != node_evidence.session)
        {
            return Err(EvidenceFault::Session(node_evidence.node.clone()));
        }
        if node_evidence.acked_epoch < begun {
            let node = node_evidence.node.clone();
            return Err(EvidenceFault::Epoch {
                node,
                wanted: begun,
                found: node_evidence.acked_epoch,
            });
        }
    }
    Ok(())
}

pub(super) fn abort(ring: &RingState, begun: Epoch) -> Result<Decision, Rejection> {
    running(ring, begun)?;
    Ok(vec![Event::ConversionAborted].into())
}

fn running(ring: &RingState, begun: Epoch) -> Result<(), Rejection> {
    match &ring.conversion {
        Some(conversion) if conversion.begun == begun => Ok(()),
        _ => Err(Rejection::NotConverting { begun }),
    }
}
