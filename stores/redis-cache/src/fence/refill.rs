//! The fence's part in a refill. It lists the slots that have lost their entries until the leader has recorded
//! them, and keeps an emptied owner from serving meanwhile.

use std::collections::BTreeSet;

use annulus_agent::NodeView;
use annulus_proto::v1::RefillTerms;
use annulus_ring::{Handle, Slot, Step};
use tracing::warn;

use super::state::{Plan, State};
use crate::client::is_down;

/// The slots that have lost their entries since the leader last recorded a loss.
#[derive(Clone, Debug, Default)]
pub(crate) struct LostSet {
    /// Replaced whenever a slot is added.
    pub id: u64,
    pub slots: BTreeSet<Slot>,
}

impl LostSet {
    pub(super) fn encode(&self) -> String {
        let slots = self.slots.iter().map(|slot| u64::from(slot.0));
        let numbers = [self.id].into_iter().chain(slots);
        Vec::from_iter(numbers.map(|number| number.to_string())).join(" ")
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        Some(Self {
            id: words.next()?.parse().ok()?,
            slots: words
                .filter_map(|word| word.parse().ok().map(Slot))
                .collect(),
        })
    }
}

/// Whether a replica loses its entries, given that `state` lists only the slots that keep theirs. `has_served` is
/// whether the node has written a fence before.
pub(super) fn is_emptied(view: &NodeView, state: &State, slot: Slot, has_served: bool) -> bool {
    let is_bootstrap = !has_served && view.reign(slot) == view.last_change(slot);
    !state.slots.contains_key(&slot) && !is_bootstrap
}

#[derive(Debug, Default)]
pub(crate) struct Refill {
    /// From the adopted view. `None` if the ring refills no replicas.
    pub terms: Option<RefillTerms>,
}

impl Refill {
    pub(super) fn is_running(&self) -> bool {
        self.terms.is_some_and(|terms| terms.running)
    }

    /// Lets the incoming slots of a refill keep their entries, since they never left the write set. Returns
    /// whether the refill is new to the fence.
    pub(super) fn keep_entries(&self, state: &State, earlier: Option<&mut State>) -> bool {
        let earlier = earlier.filter(|_| self.is_running());
        earlier.is_some_and(|previous| {
            std::mem::replace(&mut previous.session, state.session) != state.session
        })
    }

    /// Lets the incoming slots of a new refill accept copied entries. The copy starts only after this node has
    /// acknowledged the writing step, so its dumps include every write that was not tracked.
    pub(super) fn accept_copies(view: &NodeView, state: &State, plan: &mut Plan) {
        let is_incoming = |slot: &&Slot| {
            view.sets(**slot)
                .gainers()
                .any(|handle| Some(handle) == view.own)
        };
        if view.step() == Some(Step::Writing) {
            plan.track.extend(state.slots.keys().filter(is_incoming));
            plan.copy.extend(plan.open.keys().filter(is_incoming));
            plan.spoils_copy = false;
        }
    }

    /// The unrecorded loss, including the slots for which [`is_emptied`] holds.
    pub(super) fn loss(
        &self,
        view: &NodeView,
        state: &State,
        earlier: Option<&State>,
        has_served: bool,
    ) -> Option<LostSet> {
        let (terms, own) = self.terms.zip(view.own)?;
        let known = earlier.and_then(|previous| {
            previous
                .lost
                .as_ref()
                .zip(state.bits.checked_sub(previous.bits))
        });
        let mut loss = LostSet {
            id: known.map_or(0, |(known, _)| known.id),
            slots: BTreeSet::new(),
        };
        let is_recorded = loss.id == terms.recorded_loss;
        for slot in (0..1 << state.bits).map(Slot) {
            let writers = view.sets(slot).write_set();
            if writers.len() < 2 || !writers.contains(&own) {
                continue;
            }
            if known
                .is_some_and(|(lost, doublings)| lost.slots.contains(&Slot(slot.0 >> doublings)))
            {
                loss.slots.extend((!is_recorded).then_some(slot));
            } else if is_emptied(view, state, slot, has_served) {
                loss.slots.insert(slot);
                loss.id = fastrand::u64(1..);
            }
        }
        Some(loss).filter(|loss| !loss.slots.is_empty())
    }

    /// Keeps the lost slots that this node owns closed until the leader has recorded their loss, however long that
    /// takes. Reads then go to another replica, and writes wait. A command such as `INCR` would otherwise run on a
    /// missing key, and its result would replace the other replicas' value.
    pub(super) fn hold(view: &NodeView, state: &State, plan: &mut Plan) {
        let Some((loss, lookup)) = state.lost.as_ref().zip(view.lookup.as_ref()) else {
            return;
        };
        let is_peer = |node: &Handle| Some(*node) != view.own && !is_down(lookup, *node);
        let has_peer = |slot: Slot| view.sets(slot).write_set().iter().any(is_peer);
        let is_held = |slot| loss.slots.contains(&slot) && view.owns(slot) && has_peer(slot);
        let count = plan.open.len();
        plan.open.retain(|slot, _| !is_held(*slot));
        if let slots @ 1.. = count - plan.open.len() {
            warn!(
                slots,
                "refusing writes to emptied slots until the leader gives them to another replica"
            );
        }
    }
}
