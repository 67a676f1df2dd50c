//! The differences between two snapshots, as text and JSON.

use std::fmt;

use annulus_ring::{Member, Slot, SlotTable, Snapshot, placement};
use serde::Serialize;

use crate::output::render::Wide;

/// One difference between two snapshots of a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum Change {
    /// A member was added.
    MemberAdded {
        /// The member's name.
        node: String,
        /// Its zone.
        zone: String,
        /// Its weight.
        weight: u32,
        /// Its state.
        state: &'static str,
    },
    /// A member left the ring.
    MemberGone {
        /// The member's name.
        node: String,
        /// Its last state.
        state: &'static str,
    },
    /// A member's lifecycle state changed.
    MemberState {
        /// The member's name.
        node: String,
        /// The old state.
        from: &'static str,
        /// The new state.
        to: &'static str,
    },
    /// A member's address changed.
    MemberMoved {
        /// The member's name.
        node: String,
        /// The old address.
        from: String,
        /// The new address.
        to: String,
    },
    /// A member's zone changed.
    MemberZone {
        /// The member's name.
        node: String,
        /// The old zone.
        from: String,
        /// The new zone.
        to: String,
    },
    /// A member's weight changed.
    MemberWeight {
        /// The member's name.
        node: String,
        /// The old weight.
        from: u32,
        /// The new weight.
        to: u32,
    },
    /// A member was marked down or up. Clients try down members last.
    MemberAvailability {
        /// The member's name.
        node: String,
        /// Whether the member is now down.
        down: bool,
    },
    /// The slots were split, and no data moved.
    Doubled {
        /// The former number of slots.
        from: usize,
        /// The new number of slots.
        to: usize,
    },
    /// Replica sets changed.
    Lists {
        /// The number of changed slots.
        ranges: usize,
        /// How many of those slots have a new owner.
        owners: usize,
    },
    /// A transition started.
    TransitionBegan {
        /// The transition's ID.
        id: Wide,
        /// Its current step.
        step: &'static str,
        /// Slots that get a new replica set.
        ranges: usize,
        /// Copies to make: one per slot and incoming replica.
        copies: usize,
    },
    /// A transition moved to another step.
    TransitionStep {
        /// The transition's ID.
        id: Wide,
        /// The old step.
        from: &'static str,
        /// The new step.
        to: &'static str,
    },
    /// A transition ended.
    TransitionEnded {
        /// The transition's ID.
        id: Wide,
        /// True if the new replica sets took effect, false if the transition was aborted.
        settled: bool,
    },
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MemberAdded {
                node,
                zone,
                weight,
                state,
            } => write!(
                f,
                "{node} is a member: {state}, zone {zone}, weight {weight}"
            ),
            Self::MemberGone { node, state } => write!(f, "{node} left the ring (was {state})"),
            Self::MemberState { node, from, to } => write!(f, "{node} {from} -> {to}"),
            Self::MemberMoved { node, from, to } => write!(f, "{node} address {from} -> {to}"),
            Self::MemberZone { node, from, to } => write!(f, "{node} zone {from} -> {to}"),
            Self::MemberWeight { node, from, to } => write!(f, "{node} weight {from} -> {to}"),
            Self::MemberAvailability { node, down: true } => {
                write!(f, "{node} is down; clients try it last")
            }
            Self::MemberAvailability { node, down: false } => write!(f, "{node} is up again"),
            Self::Doubled { from, to } => {
                write!(f, "{from} slots were split into {to}; no data moved")
            }
            Self::Lists { ranges, owners } => write!(
                f,
                "{ranges} slot(s) have a new replica set, {owners} of them a new owner"
            ),
            Self::TransitionBegan {
                id,
                step,
                ranges,
                copies,
            } => write!(
                f,
                "transition {id} begins, {step}: {ranges} slot(s), {copies} copies"
            ),
            Self::TransitionStep { id, from, to } => write!(f, "transition {id} {from} -> {to}"),
            Self::TransitionEnded { id, settled: true } => write!(f, "transition {id} is settled"),
            Self::TransitionEnded { id, settled: false } => {
                write!(f, "transition {id} was aborted: it moves no more slots")
            }
        }
    }
}

/// Returns the differences from `old` to `new`: members first, then replica sets, then the transition.
#[must_use]
pub fn between(old: &Snapshot, new: &Snapshot) -> Vec<Change> {
    let mut changes = Vec::new();
    members(old, new, &mut changes);
    lists(old, new, &mut changes);
    transition(old, new, &mut changes);
    changes
}

fn members(old: &Snapshot, new: &Snapshot, changes: &mut Vec<Change>) {
    for member in &new.members {
        match old.member(&member.node_id) {
            // A new incarnation under the same name counts as a new member.
            Some(before) if before.incarnation == member.incarnation => {
                one_member(before, member, changes);
            }
            _ => changes.push(Change::MemberAdded {
                node: member.node_id.to_string(),
                zone: member.zone.to_string(),
                weight: member.weight.get(),
                state: member.state.as_str(),
            }),
        }
    }
    for member in &old.members {
        if new.member(&member.node_id).is_none() {
            let (node, state) = (member.node_id.to_string(), member.state.as_str());
            changes.push(Change::MemberGone { node, state });
        }
    }
}

fn one_member(before: &Member, now: &Member, changes: &mut Vec<Change>) {
    let name = || now.node_id.to_string();
    if before.state != now.state {
        let (node, from, to) = (name(), before.state.as_str(), now.state.as_str());
        changes.push(Change::MemberState { node, from, to });
    }
    if before.endpoint != now.endpoint {
        let (node, from, to) = (
            name(),
            before.endpoint.to_string(),
            now.endpoint.to_string(),
        );
        changes.push(Change::MemberMoved { node, from, to });
    }
    if before.zone != now.zone {
        let (node, from, to) = (name(), before.zone.to_string(), now.zone.to_string());
        changes.push(Change::MemberZone { node, from, to });
    }
    if before.weight != now.weight {
        let (node, from, to) = (name(), before.weight.get(), now.weight.get());
        changes.push(Change::MemberWeight { node, from, to });
    }
    if before.availability != now.availability {
        let down = now.availability == annulus_ring::Availability::Down;
        changes.push(Change::MemberAvailability { node: name(), down });
    }
}

fn lists(old: &Snapshot, new: &Snapshot, changes: &mut Vec<Change>) {
    let table = &new.layout.slots;
    let before = &old.layout.slots;
    let (ranges, owners) = if before.bits() == table.bits() {
        let diff = placement::diff(before, table);
        let owner = |change: &&annulus_ring::SlotChange| {
            before.list(change.slot).first() != change.to.first()
        };
        (diff.len(), diff.iter().filter(owner).count())
    } else if is_doubling(before, table) {
        let (from, to) = (before.slot_count(), table.slot_count());
        return changes.push(Change::Doubled { from, to });
    } else {
        // The keys are in other slots now, so treat every slot as changed.
        let owned = table
            .slots()
            .filter(|slot| !table.list(*slot).is_empty())
            .count();
        (owned, owned)
    };
    if ranges > 0 {
        changes.push(Change::Lists { ranges, owners });
    }
}

/// Whether each slot of `new` is a part of one of `old`, and has its replica set.
fn is_doubling(old: &SlotTable, new: &SlotTable) -> bool {
    let Some(shift) = new.bits().checked_sub(old.bits()) else {
        return false;
    };
    new.slots()
        .all(|slot| new.list(slot) == old.list(Slot(slot.0 >> shift)))
}

fn transition(old: &Snapshot, new: &Snapshot, changes: &mut Vec<Change>) {
    let before = old.transition.as_ref();
    let now = new.transition.as_ref();
    if let Some(before) = before
        && now.is_none_or(|now| now.id != before.id)
    {
        let lacks_members = |snapshot: &Snapshot| {
            before.target.iter().any(|change| {
                let set = snapshot.layout.slots.list(change.slot);
                let moved = placement::movement(change.slot, set, &change.to);
                !moved.gainers.is_empty() || !moved.losers.is_empty()
            })
        };
        // An external ring chooses the owners of the slots that it has moved as it goes.
        let table = &new.layout.slots;
        let settled = (lacks_members(old) && !lacks_members(new))
            || before
                .target
                .iter()
                .all(|change| table.list(change.slot) == &change.to[..]);
        changes.push(Change::TransitionEnded {
            id: Wide(before.id.0),
            settled,
        });
    }
    let Some(now) = now else { return };
    let (id, to) = (Wide(now.id.0), now.step.as_str());
    match before.filter(|before| before.id == now.id) {
        Some(before) if before.step == now.step => {}
        Some(before) => {
            let from = before.step.as_str();
            changes.push(Change::TransitionStep { id, from, to });
        }
        None => {
            let incoming = |change: &annulus_ring::SlotChange| {
                let old = new.layout.slots.list(change.slot);
                placement::movement(change.slot, old, &change.to)
                    .gainers
                    .len()
            };
            let copies = now.target.iter().map(incoming).sum();
            let ranges = now.target.len();
            changes.push(Change::TransitionBegan {
                id,
                step: to,
                ranges,
                copies,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::{
        Availability, Checksum, ClusterId, Epoch, Generation, Handle, HashName, Incarnation,
        Layout, List, MemberState, Replication, SlotChange, Step, Transition, TransitionId, Weight,
    };

    use super::*;

    fn member(handle: u16, state: MemberState) -> Member {
        Member {
            node_id: format!("n{handle}").parse().expect("a name"),
            incarnation: Incarnation(1),
            handle: Handle(handle),
            zone: "z1".parse().expect("a name"),
            weight: Weight::new(100).expect("in range"),
            endpoint: format!("127.0.0.1:{}", 9000 + handle)
                .parse()
                .expect("an endpoint"),
            state,
            availability: Availability::Up,
        }
    }

    /// A ring with two slots, whose replica sets are [0, 1] and [1, 0].
    fn snapshot(epoch: u64) -> Snapshot {
        let mut slots = SlotTable::empty(1, 2);
        slots.set(Slot(0), &[Handle(0), Handle(1)]);
        slots.set(Slot(1), &[Handle(1), Handle(0)]);
        Snapshot {
            format: annulus_ring::snapshot::FORMAT,
            cluster_id: ClusterId::default(),
            ring: "users".parse().expect("a name"),
            generation: Generation(1),
            epoch: Epoch(epoch),
            previous_checksum: Checksum::default(),
            created_at_ms: 0,
            layout: Layout {
                placement_version: 1,
                hash: HashName::Xxh3_64,
                seed: 0,
                replication: Replication { rf: 2, w: 2, r: 1 },
                slots,
            },
            members: vec![
                member(0, MemberState::Active),
                member(1, MemberState::Active),
            ],
            transition: None,
        }
    }

    fn moving(epoch: u64, step: Step) -> Snapshot {
        let mut new = snapshot(epoch);
        new.members.push(member(2, MemberState::Copying));
        let to = List::from(&[Handle(0), Handle(2)]);
        let target = vec![SlotChange { slot: Slot(0), to }];
        new.transition = Some(Transition {
            replication: None,
            id: TransitionId(4),
            step,
            target,
        });
        new
    }

    fn describe(old: &Snapshot, new: &Snapshot) -> Vec<String> {
        between(old, new).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_doubling_is_not_reported_as_a_move() {
        let (old, mut new) = (snapshot(1), snapshot(2));
        let before = &old.layout.slots;
        let mut halves = SlotTable::empty(before.bits() + 1, before.rf());
        for slot in 0..2 * before.slot_count() as u32 {
            halves.set(Slot(slot), before.list(Slot(slot / 2)));
        }
        new.layout.slots = halves;
        let described = describe(&old, &new);
        assert!(
            matches!(&described[..], [line] if line.ends_with("no data moved")),
            "{described:?}"
        );
    }

    #[test]
    fn an_equal_snapshot_has_no_changes() {
        assert_eq!(describe(&snapshot(1), &snapshot(2)), Vec::<String>::new());
    }

    #[test]
    fn snapshot_diff_reports_a_transitions_start_steps_and_end() {
        assert_eq!(
            describe(&snapshot(1), &moving(2, Step::Prepared)),
            [
                "n2 is a member: copying, zone z1, weight 100",
                "transition 4 begins, prepared: 1 slot(s), 1 copies",
            ]
        );
        assert_eq!(
            describe(&moving(2, Step::Prepared), &moving(3, Step::Writing)),
            ["transition 4 prepared -> writing"]
        );
        let mut settled = snapshot(9);
        settled.members.push(member(2, MemberState::Active));
        settled.layout.slots.set(Slot(0), &[Handle(0), Handle(2)]);
        assert_eq!(
            describe(&moving(8, Step::Switched), &settled),
            [
                "n2 copying -> active",
                "1 slot(s) have a new replica set, 0 of them a new owner",
                "transition 4 is settled",
            ]
        );
        assert_eq!(
            describe(&moving(8, Step::Copying), &snapshot(9)),
            [
                "n2 left the ring (was copying)",
                "transition 4 was aborted: it moves no more slots",
            ]
        );
    }

    #[test]
    fn snapshot_diff_reports_a_handover_as_a_new_owner() {
        let mut new = snapshot(2);
        new.layout.slots.set(Slot(0), &[Handle(1), Handle(0)]);
        let expected = ["1 slot(s) have a new replica set, 1 of them a new owner"];
        assert_eq!(describe(&snapshot(1), &new), expected);
    }
}
