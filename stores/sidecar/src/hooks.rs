//! Calls hooks until the service's state matches the newest view.
//!
//! Nothing is persisted. After a restart every slot's state is unknown, which replays the hooks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_agent::NodeView;
use annulus_ring::{Availability, Epoch, Handle, Lookup, RangeSets, SessionId, Slot};
use annulus_util::Backoff;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::{
    Batch, Error, Service, Source,
    shared::{Input, Shared, is_skipped},
    warm_up::is_incoming,
};

pub(crate) const BATCH_SLOTS: usize = 1_024;

/// A callback of the service. When several are needed, they run in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Hook {
    Gained,
    Lost,
    Prepare(SessionId),
}

impl Hook {
    fn name(self) -> &'static str {
        match self {
            Self::Gained => "gained",
            Self::Lost => "lost",
            Self::Prepare(_) => "prepare",
        }
    }

    /// The hook that a slot needs next, given the `last` one that succeeded for it.
    fn next(
        last: Option<Self>,
        sets: RangeSets<'_>,
        own: Option<Handle>,
        warming: Option<SessionId>,
    ) -> Option<Self> {
        let is_in = |set: &[Handle]| own.is_some_and(|own| set.contains(&own));
        // An outgoing replica keeps its slots during the soak, for late callers and rollbacks.
        let needed = if is_in(sets.old) || is_in(sets.read_set()) {
            Self::Gained
        } else if !is_in(sets.new) || last == Some(Self::Gained) {
            Self::Lost
        } else {
            Self::Prepare(warming?)
        };
        (last != Some(needed)).then_some(needed)
    }
}

pub(crate) fn source(lookup: &Lookup, slot: Slot) -> Option<Source> {
    let replicas = lookup.sets(slot).old.iter();
    replicas
        .filter_map(|handle| lookup.member(*handle))
        .filter(|member| member.availability == Availability::Up)
        .find_map(|member| {
            Some(Source::new(
                member.node_id.clone(),
                lookup.service(&member.node_id)?.clone(),
            ))
        })
}

pub(crate) struct Hooks<S> {
    service: Arc<S>,
    shared: Arc<Shared>,
    /// Each slot's last hook, if it succeeded.
    delivered: BTreeMap<Slot, Hook>,
    /// The service's restart count, and the epoch at which slots were last renumbered. `delivered` is
    /// cleared when either changes.
    basis: (u64, Epoch),
    /// No hook runs until the node first becomes a member, so the service keeps its initial state.
    was_member: bool,
}

impl<S: Service> Hooks<S> {
    pub fn new(service: Arc<S>, shared: Arc<Shared>) -> Self {
        Self {
            service,
            shared,
            delivered: BTreeMap::new(),
            basis: Default::default(),
            was_member: false,
        }
    }

    pub async fn run(mut self) {
        let mut inputs = self.shared.input.subscribe();
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        loop {
            let input = inputs.borrow_and_update().clone();
            let result = match input.view.as_ref().filter(|_| input.healthy) {
                Some(view) => self.deliver(&input, view).await,
                None => Ok(0),
            };
            self.shared.hook_error.send_replace(result.clone().err());
            match result {
                Ok(0) => {
                    backoff.reset();
                    self.shared.released.send_replace(input.left);
                    if input.has_missed_writes && input.healthy {
                        self.shared.input.send_if_modified(|now| {
                            let [delivered, newest] =
                                [&input, now].map(|state| state.view.as_ref().map(Arc::as_ptr));
                            delivered == newest && std::mem::take(&mut now.has_missed_writes)
                        });
                    }
                    let has_map = input.view.is_some_and(|view| view.lookup.is_some());
                    if input.is_outdated && input.healthy && has_map {
                        (self.shared.input).send_modify(|input| input.is_outdated = false);
                    }
                    inputs.changed().await.expect("self holds the sender");
                }
                Ok(_) => {}
                Err(error) => {
                    warn!("{error}");
                    drop(tokio::time::timeout(backoff.next_delay(), inputs.changed()).await);
                }
            }
        }
    }

    /// Calls the hooks that `view` requires, and returns how many groups of slots needed one.
    async fn deliver(&mut self, input: &Input, view: &NodeView) -> Result<usize, String> {
        if self.shared.guard.wait().is_exclusive() {
            return Ok(0);
        }
        self.was_member |= view.own.is_some() || input.is_outdated;
        let Some(lookup) = view.lookup.as_ref().filter(|_| self.was_member) else {
            return Ok(0);
        };
        let basis = (input.restarts, view.converted);
        if std::mem::replace(&mut self.basis, basis) != basis {
            self.delivered.clear();
        }
        // An operator can join the node before its outdated state is gone, so `lost` comes first even for its own slots.
        let own = view.own.filter(|_| !input.left && !input.is_outdated);
        let member = own.and_then(|own| lookup.member(own));
        let is_up = member.is_some_and(|member| member.availability == Availability::Up);
        let warming = input.preparing().filter(|_| self.shared.prepares(view));
        self.shared.prepared.send_if_modified(|prepared| {
            prepared.retain(|(session, slot)| {
                self.delivered.get(slot) == Some(&Hook::Prepare(*session))
            });
            false
        });
        let prepared = view.session().map(Hook::Prepare);
        let mut lacks_copies = false;
        let mut groups = BTreeMap::<_, Vec<Slot>>::new();
        for slot in lookup.snapshot().layout.slots.slots() {
            let last = self.delivered.get(&slot).copied();
            lacks_copies |=
                last != prepared && is_incoming(view, slot) && source(lookup, slot).is_some();
            // A replica that was left out of writes must not keep their old values. The leader may have marked it
            // up already, if a failover needed it.
            let is_stale = is_skipped(view, slot)
                || (input.has_missed_writes && is_up && lookup.sets(slot).old.len() > 1);
            let own = own.filter(|_| !is_stale);
            if let Some(hook) = Hook::next(last, lookup.sets(slot), own, warming) {
                let source = matches!(hook, Hook::Prepare(_)).then(|| source(lookup, slot));
                groups
                    .entry((hook, source.flatten()))
                    .or_default()
                    .push(slot);
            }
        }
        let warmed = view.session().filter(|_| !lacks_copies);
        let warmed = warmed.map(|session| (session, input.restarts));
        self.shared.warmed.send_replace(warmed);
        let mut result = Ok(groups.len());
        for ((hook, source), slots) in groups {
            for slots in slots.chunks(BATCH_SLOTS) {
                // Stop if the epoch changed during a slow call, or an outdated `lost` hook could name
                // slots that have since returned to this node.
                let newest = self.shared.input.borrow().view.clone();
                if newest.is_some_and(|newest| newest.epoch() != view.epoch()) {
                    return result;
                }
                let batch = Batch {
                    slots: slots.to_vec(),
                    snapshot: lookup.snapshot().clone(),
                };
                if let Err(error) = self.call(hook, &batch, source.as_ref()).await {
                    let error = format!("the {} hook failed: {error}", hook.name());
                    self.shared.hook_error.send_replace(Some(error.clone()));
                    result = Err(error);
                    // Other hooks and sources may still work.
                    break;
                }
            }
        }
        result
    }

    async fn call(
        &mut self,
        hook: Hook,
        batch: &Batch,
        source: Option<&Source>,
    ) -> Result<(), Error> {
        // A call that fails may have been applied in part.
        for slot in &batch.slots {
            self.delivered.remove(slot);
        }
        self.shared.calls.send_modify(|calls| calls.running = true);
        let result = match hook {
            Hook::Gained => Some(self.service.gained(batch).await),
            Hook::Lost => Some(self.service.lost(batch).await),
            Hook::Prepare(session) => {
                let mut inputs = self.shared.input.subscribe();
                tokio::select! {
                    biased;
                    _ = inputs.wait_for(|input| input.preparing() != Some(session)) => None,
                    result = self.service.prepare(batch, source) => Some(result),
                }
            }
        };
        self.shared.calls.send_modify(|calls| {
            (calls.running, calls.ended) = (false, Some(Instant::now()));
            match &result {
                Some(Ok(())) => calls.succeeded = calls.ended,
                Some(Err(_)) => calls.failed = calls.ended,
                None => {}
            }
        });
        result.unwrap_or_else(|| Err("the warm-up ended first".into()))?;
        if let Hook::Prepare(session) = hook {
            let slots = batch.slots.iter().map(|slot| (session, *slot));
            self.shared
                .prepared
                .send_modify(|prepared| prepared.extend(slots));
            if source.is_some() {
                info!(
                    slots = batch.slots.len(),
                    "copied slots; later updates on their old owner are not copied, because the ring is not exclusive"
                );
            }
        }
        debug!(hook = hook.name(), epoch = %batch.epoch(), slots = batch.slots.len(), "called a hook");
        self.delivered
            .extend(batch.slots.iter().map(|slot| (*slot, hook)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::Step::{Copying, FlippingBack, Prepared, Switched};

    use super::{Hook::*, *};

    #[test]
    fn a_moving_slot_gets_each_hook_once_and_in_order() {
        let (outgoing, incoming, other) = (Handle(0), Handle(1), Handle(2));
        let prepare = Some(Prepare(SessionId(2)));
        for (own, step, last, expected) in [
            (incoming, Prepared, None, None),
            (incoming, Copying, Some(Lost), prepare),
            (incoming, Copying, prepare, None),
            (incoming, Copying, Some(Prepare(SessionId(1))), prepare),
            (incoming, Copying, Some(Gained), Some(Lost)),
            (incoming, Switched, prepare, Some(Gained)),
            (incoming, FlippingBack, Some(Gained), Some(Lost)),
            (outgoing, Switched, Some(Gained), None),
            (outgoing, Copying, None, Some(Gained)),
            (other, Copying, prepare, Some(Lost)),
            (other, Copying, None, Some(Lost)),
        ] {
            let sets = RangeSets {
                old: &[outgoing],
                new: &[incoming],
                step: Some(step),
            };
            let warming = (step == Copying).then_some(SessionId(2));
            let next = Hook::next(last, sets, Some(own), warming);
            assert_eq!(next, expected, "{own:?} at {step} after {last:?}");
        }
    }
}
