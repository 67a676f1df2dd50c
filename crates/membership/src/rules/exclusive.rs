//! Rules for exclusive rings: cache rings with one replica, on which at most one service serves a slot.
//!
//! A transition switches its slots in handover batches during the catch-up step. Each commit changes the
//! slot table and shrinks the target, so the table always names the only owner. A rollback sets the target
//! to the switched slots' earlier owners, and runs the same batches.

use annulus_ring::{
    Availability, Handle, List, Member, MemberState, NodeId, Slot, SlotChange, Step, Strategy,
};

use super::modes::{Mode, Operation};
use crate::model::{
    Change, ChangeId, ChangePhase, ChangeRecord, Rejection, Requester, RingCommand, RingConfig,
    RingState, State, TargetFault, TransitionState,
};

fn unsupported<T>(what: &str) -> Result<T, Rejection> {
    Err(Rejection::NotForExclusive {
        what: what.to_owned(),
    })
}

/// Checks the settings of a new ring.
pub(crate) fn check(config: &RingConfig) -> Result<(), Rejection> {
    if config.mode() != Mode::Exclusive {
        Ok(())
    } else if config.replication.rf != 1 {
        config.require(Operation::ChangeRf)
    } else if config.strategy == Strategy::Jump {
        config.require(Operation::Layout(Strategy::Jump))
    } else if config.safety_window_ms.is_none() {
        unsupported("serving without a safety window, which limits its leases")
    } else if config.warm_up.hit_ratio_permille().is_some() {
        unsupported("a hit ratio")
    } else if !config.serve_when_isolated {
        unsupported("stopping when isolated; its safety window does that")
    } else {
        Ok(())
    }
}

pub(crate) fn check_change(ring: &RingState, change: &Change) -> Result<(), Rejection> {
    match change {
        _ if ring.mode() != Mode::Exclusive => Ok(()),
        Change::Replication { .. } => ring.config.require(Operation::ChangeRf),
        Change::Layout { to } => ring.config.require(Operation::Layout(*to)),
        _ => Ok(()),
    }
}

/// Rejects the commands that would give a slot a new owner, or a new number, without a release.
pub(crate) fn check_command(
    state: &State,
    ring: &RingState,
    command: &RingCommand,
) -> Result<(), Rejection> {
    match command {
        _ if ring.mode() != Mode::Exclusive => Ok(()),
        RingCommand::Requeue { .. } if state.rules().yields_to_later_changes => Ok(()),
        RingCommand::Convert { .. } | RingCommand::Repartition { .. } => {
            ring.config.require(Operation::Convert)
        }
        RingCommand::Rebuild { .. } => ring.config.require(Operation::Rebuild),
        RingCommand::Requeue { .. } | RingCommand::Replan { .. } if ring.has_switched_slots() => {
            unsupported("restarting a transition that has switched slots")
        }
        _ => Ok(()),
    }
}

impl TransitionState {
    /// Whether an exclusive ring's slots switch in this step.
    pub(crate) fn switches_batches(&self) -> bool {
        matches!(self.step, Step::CatchingUp | Step::FlippingBack)
    }
}

impl RingState {
    /// The slots of an exclusive ring that the running transition has switched, with their earlier owners.
    pub(crate) fn switched_slots(&self) -> impl Iterator<Item = (Slot, Handle)> {
        let origins = self
            .transition
            .iter()
            .flat_map(|transition| &transition.origin);
        origins
            .filter(|(slot, origin)| self.slots.list(**slot) != [**origin])
            .map(|(slot, origin)| (*slot, *origin))
    }

    /// The member of an exclusive ring that asked for this drain, because its process is stopping.
    pub(crate) fn exiting(&self, record: &ChangeRecord) -> Option<&Member> {
        match (&record.change, record.by) {
            (Change::Drain { node }, Requester::Node) if self.capabilities().has_leases => {
                self.members.get(node)
            }
            _ => None,
        }
    }

    /// Whether there are `changes`, and all of them may run during a pause.
    pub(crate) fn pass_pause(&self, changes: &[ChangeId]) -> bool {
        let passes = |id| {
            self.changes
                .get(id)
                .is_some_and(|record| record.passes_pause)
        };
        !changes.is_empty() && changes.iter().all(passes)
    }

    /// Whether a pause stops the running transition, or the ring is paused and has none. A transition that has
    /// switched moves nothing more, so it may end for the sake of a deploy.
    pub(crate) fn is_transition_paused(&self) -> bool {
        let goes_on = |transition: &TransitionState| {
            let mut open = self.open_changes();
            self.pass_pause(&transition.changes)
                || (transition.step >= Step::Switched
                    && open.any(|(_, record)| record.passes_pause))
        };
        self.paused.is_some() && !self.transition.as_ref().is_some_and(goes_on)
    }

    /// The open automatic removal of an exclusive ring's member. Aborting it is safe, because the entry that gives
    /// the member's slots away also ends it.
    #[must_use]
    pub fn automatic_removal(&self, node: &NodeId) -> Option<ChangeId> {
        let mut open = self
            .open_changes()
            .filter(|_| self.capabilities().has_leases);
        let found = open.find(|(_, record)| record.removal().is_some_and(|(dead, _)| dead == node));
        found
            .filter(|(_, record)| record.by == Requester::Leader)
            .map(|(id, _)| *id)
    }

    pub(crate) fn has_switched_slots(&self) -> bool {
        self.switched_slots().next().is_some()
    }

    /// Points the target of an exclusive ring's transition back at the switched slots' earlier owners.
    pub(crate) fn reverse_target(&mut self) {
        let back = |(slot, origin)| (slot, List::from(&[origin]));
        let target = self.switched_slots().map(back).collect();
        if let Some(transition) = &mut self.transition {
            transition.target = target;
        }
    }

    /// Ends the running transition where it stands, and ends or rewrites the changes that concern `dead`.
    /// The other changes return to the queue, and a realignment restores the balance.
    pub(crate) fn interrupt(&mut self, dead: Option<&NodeId>) {
        self.chain.get_or_insert_default();
        if let Some(dead) = dead {
            self.pins.remove(dead, None);
        }
        let mut stay = Vec::new();
        if let Some(transition) = &mut self.transition {
            // An abort removes the joiners, but those that own slots must remain members.
            transition.joining.retain(|node| {
                let member = self.members.get_mut(node);
                let owner = member.filter(|member| {
                    self.slots
                        .slots()
                        .any(|slot| self.slots.list(slot) == [member.handle])
                });
                if let Some(member) = owner {
                    member.state = MemberState::Active;
                    stay.push(node.clone());
                }
                !stay.contains(node)
            });
        }
        let withdrawn = self
            .transition
            .as_ref()
            .and_then(|transition| transition.withdrawn);
        let open = self.open_changes();
        for (id, change) in open
            .map(|(id, record)| (*id, record.change.clone()))
            .collect::<Vec<_>>()
        {
            let has_joined = change.joiner().is_some_and(|node| stay.contains(node));
            let (change, phase) = match change {
                Change::Join { node, .. } | Change::Replace { by: node, .. }
                    if Some(&node) == dead =>
                {
                    let refused = ChangePhase::Refused(Rejection::JoinerSilent { node });
                    (None, refused)
                }
                // The operator wants this node out again, which now takes a drain.
                Change::Join { node, .. } | Change::Replace { by: node, .. }
                    if has_joined && withdrawn == Some(id) =>
                {
                    (Some(Change::Drain { node }), ChangePhase::Queued)
                }
                _ if withdrawn == Some(id) => (None, ChangePhase::Aborted),
                Change::Join { .. } if has_joined => (None, ChangePhase::Done),
                Change::Replace { node, .. } if has_joined && Some(&node) == dead => {
                    (None, ChangePhase::Done)
                }
                Change::Replace { node, removal, .. } if has_joined => {
                    let rest = match removal {
                        Some(removal) => Change::Remove { node, removal },
                        None => Change::Drain { node },
                    };
                    (Some(rest), ChangePhase::Queued)
                }
                Change::Replace { node, by, .. } if Some(&node) == dead => {
                    let rest = Change::Join {
                        node: by,
                        zone: None,
                        weight: None,
                        accept: true,
                    };
                    (Some(rest), ChangePhase::Queued)
                }
                Change::Drain { node } | Change::Remove { node, .. } if Some(&node) == dead => {
                    (None, ChangePhase::Done)
                }
                _ => continue,
            };
            if let Some(record) = self.changes.get_mut(&id) {
                record.phase = phase;
                record.change = change.unwrap_or_else(|| record.change.clone());
            }
        }
        if let Some(transition) = &mut self.transition {
            // The abort would end the registration of a joiner whose change has ended.
            transition.changes.retain(|id| {
                let joiner = self
                    .changes
                    .get(id)
                    .and_then(|record| record.change.joiner());
                joiner.is_none_or(|node| transition.joining.contains(node) && Some(node) != dead)
            });
        }
        self.abort(None);
    }
}

/// Whether `handle` may receive the slots of a dead member.
pub(crate) fn may_inherit(ring: &RingState, handle: Handle) -> bool {
    ring.by_handle(handle).is_some_and(|member| {
        member.availability == Availability::Up
            && member.weight.get() > 0
            && !ring.is_force_removed(&member.node_id)
    })
}

/// Checks that each of `lists` gives its slot to one member that may inherit it, and that `is_allowed`.
pub(crate) fn check_heirs(
    ring: &RingState,
    lists: &[SlotChange],
    is_allowed: impl Fn(Handle) -> bool,
) -> Result<(), Rejection> {
    for SlotChange { slot, to } in lists {
        let reason = match to[..] {
            [heir] if may_inherit(ring, heir) && is_allowed(heir) => continue,
            [heir] => TargetFault::NotEligible(heir.0),
            _ => TargetFault::Length {
                found: to.len(),
                expected: 1,
            },
        };
        let slot = *slot;
        return Err(Rejection::BadTarget { slot, reason });
    }
    Ok(())
}
