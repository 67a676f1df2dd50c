//! A slot's read set, write set and write quorums at each step of a transition.
//!
//! They follow from the old replica set (O), the new replica set (N) and the step. Servers, clients and
//! nodes all use this module, so they cannot disagree.

use std::fmt;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::{Handle, List, Replication};

/// A committed step of a transition from the old replica set to the new one. Step 8, the end, has no variant,
/// because the transition then no longer exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Step 1: the transition is announced. Reads and writes still use only the old replicas.
    Prepared = 1,
    /// Step 2: incoming replicas store new writes in staging. Only the old replicas count toward the write
    /// quorum.
    Writing = 2,
    /// Step 3: every owner sends writes to the incoming replicas, so copying may start.
    Copying = 3,
    /// Step 4: every incoming replica has finished its copy and is catching up.
    CatchingUp = 4,
    /// Step 5: every incoming replica has matched its owner's digest at the same cut, with no gaps.
    Verified = 5,
    /// Step 6: a write needs a quorum of both the old and the new replicas.
    Joint = 6,
    /// Step 7: reads go to the new replicas. Writes still need a quorum of both the old and the new.
    Switched = 7,
    /// Step 9: rolling back from step 7. Reads return to the old replicas. Writes need both quorums until
    /// every incoming replica has stopped serving reads; the transition then aborts.
    FlippingBack = 9,
}

impl Step {
    /// All steps in order, with the rollback last.
    pub const ALL: [Self; 8] = [
        Self::Prepared,
        Self::Writing,
        Self::Copying,
        Self::CatchingUp,
        Self::Verified,
        Self::Joint,
        Self::Switched,
        Self::FlippingBack,
    ];

    /// The step's number: 1 to 7, or 9.
    #[must_use]
    pub fn number(self) -> u8 {
        self as u8
    }

    /// The step with this number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|step| step.number() == number)
    }

    /// The step after this one; none after [`Step::Switched`] and [`Step::FlippingBack`], which
    /// are followed by the end.
    #[must_use]
    pub fn next(self) -> Option<Self> {
        Self::from_number(self.number() + 1)
    }

    /// The step's name in JSON and other output.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Prepared => "prepared",
            Self::Writing => "writing",
            Self::Copying => "copying",
            Self::CatchingUp => "catching_up",
            Self::Verified => "verified",
            Self::Joint => "joint",
            Self::Switched => "switched",
            Self::FlippingBack => "flipping_back",
        }
    }

    /// Whether entering this step changes the read set, write set or write quorum. Such a step updates
    /// the slot's last change, against which nodes check the epochs of requests.
    #[must_use]
    pub fn changes_sets(self) -> bool {
        match self {
            Self::Writing | Self::Joint | Self::Switched | Self::FlippingBack => true,
            Self::Prepared | Self::Copying | Self::CatchingUp | Self::Verified => false,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A write quorum: a replica set and the number of acknowledgments that a write needs from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group<'a> {
    /// The replica set.
    pub list: &'a [Handle],
    /// How many of these replicas must hold the write durably: the set's w.
    pub need: usize,
}

/// The quorums that a write must all satisfy: two from the joint step on, and otherwise one.
pub type Groups<'a> = SmallVec<Group<'a>, 2>;

/// The replication settings of the old and the new replica sets. They differ only while a transition
/// changes rf, w or r.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorums {
    /// The settings of the old replica sets.
    pub old: Replication,
    /// The settings of the new replica sets.
    pub new: Replication,
}

/// A slot's old and new replica sets and its transition step, which determine its read and write sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeSets<'a> {
    /// The replica set before the transition, or the current one if the slot is not moving.
    pub old: &'a [Handle],
    /// The replica set after the transition. Equal to `old` if the slot is not moving.
    pub new: &'a [Handle],
    /// The step of the transition that moves this slot, if any.
    pub step: Option<Step>,
}

impl<'a> RangeSets<'a> {
    /// The sets of a slot that is not part of a transition.
    #[must_use]
    pub fn steady(list: &'a [Handle]) -> Self {
        Self {
            old: list,
            new: list,
            step: None,
        }
    }

    /// The replicas that may serve reads, owner first.
    #[must_use]
    pub fn read_set(&self) -> &'a [Handle] {
        match self.step {
            Some(Step::Switched) => self.new,
            _ => self.old,
        }
    }

    /// The owner, which orders writes: the first node of the read set.
    #[must_use]
    pub fn owner(&self) -> Option<Handle> {
        self.read_set().first().copied()
    }

    /// The nodes that must receive a write: the old replicas and, from [`Step::Writing`] on, the incoming
    /// ones.
    #[must_use]
    pub fn write_set(&self) -> List {
        let mut set = List::from(self.old);
        if self.step.is_some_and(|step| step >= Step::Writing) {
            set.extend(self.gainers());
        }
        set
    }

    /// The write quorums: w of the old replica set and, from the joint step on, also w of the new one. Each
    /// set has its own w.
    #[must_use]
    pub fn groups(&self, quorums: Quorums) -> Groups<'a> {
        let group = |list, replication: Replication| Group {
            list,
            need: replication.w.into(),
        };
        let old = group(self.old, quorums.old);
        match self.step {
            Some(Step::Joint | Step::Switched | Step::FlippingBack) => {
                SmallVec::from(&[old, group(self.new, quorums.new)])
            }
            _ => SmallVec::from(&[old]),
        }
    }

    /// The replication settings of the read set.
    #[must_use]
    pub fn read_quorum(&self, quorums: Quorums) -> Replication {
        match self.step {
            Some(Step::Switched) => quorums.new,
            _ => quorums.old,
        }
    }

    /// Whether the replicas that stay must prove, before the switch, that they hold every write that only
    /// the old set acknowledged.
    ///
    /// At least w old replicas hold such a write. Outgoing replicas may be among them, and every incoming
    /// replica has caught up, so at least `w - outgoing + incoming` new replicas hold it. That may be
    /// less than the new w if the sets differ in size or quorum.
    #[must_use]
    pub fn stayers_must_prove(&self, quorums: Quorums) -> bool {
        let (losers, gainers) = (self.losers().count(), self.gainers().count());
        let held = usize::from(quorums.old.w).saturating_sub(losers) + gainers;
        held < usize::from(quorums.new.w)
    }

    /// Whether no replica stays, so that the switch itself changes the owner.
    #[must_use]
    pub fn replaces_all(&self) -> bool {
        !self.old.is_empty() && !self.old.iter().any(|handle| self.new.contains(handle))
    }

    /// The incoming replicas: those only in the new set, in its order.
    pub fn gainers(&self) -> impl Iterator<Item = Handle> + use<'a> {
        let old = self.old;
        self.new
            .iter()
            .copied()
            .filter(move |handle| !old.contains(handle))
    }

    /// The outgoing replicas: those only in the old set, in its order.
    pub fn losers(&self) -> impl Iterator<Item = Handle> + use<'a> {
        let new = self.new;
        self.old
            .iter()
            .copied()
            .filter(move |handle| !new.contains(handle))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Handle = Handle(0);
    const B: Handle = Handle(1);
    const C: Handle = Handle(2);
    const G: Handle = Handle(3);

    const OLD: Replication = Replication { rf: 3, w: 2, r: 2 };
    const NEW: Replication = Replication { rf: 5, w: 3, r: 3 };
    const SAME: Quorums = Quorums { old: OLD, new: OLD };
    const MORE: Quorums = Quorums { old: OLD, new: NEW };

    fn at(step: Step) -> RangeSets<'static> {
        RangeSets {
            old: &[A, B, C],
            new: &[A, B, G],
            step: Some(step),
        }
    }

    #[test]
    fn each_transition_step_has_the_specified_read_and_write_sets() {
        for step in Step::ALL {
            let sets = at(step);
            let reads: &[Handle] = if step == Step::Switched {
                &[A, B, G]
            } else {
                &[A, B, C]
            };
            assert_eq!(sets.read_set(), reads, "{step}");
            let writes: &[Handle] = if step == Step::Prepared {
                &[A, B, C]
            } else {
                &[A, B, C, G]
            };
            assert_eq!(sets.write_set().as_slice(), writes, "{step}");
            let joint = matches!(step, Step::Joint | Step::Switched | Step::FlippingBack);
            let groups = sets.groups(MORE);
            assert_eq!(groups.len(), if joint { 2 } else { 1 }, "{step}");
            // The old and the new replica set each use their own w.
            assert_eq!((groups[0].list, groups[0].need), (sets.old, 2), "{step}");
            if joint {
                assert_eq!((groups[1].list, groups[1].need), (sets.new, 3), "{step}");
            }
            let read = if step == Step::Switched { NEW } else { OLD };
            assert_eq!(sets.read_quorum(MORE), read, "{step}");
        }
    }

    #[test]
    fn remaining_replicas_are_verified_if_the_new_quorum_could_miss_a_write() {
        const D: Handle = Handle(4);
        let sets = |old, new| RangeSets {
            old,
            new,
            step: Some(Step::Joint),
        };
        let quorums = |w: u8, new_w: u8| Quorums {
            old: Replication { w, ..OLD },
            new: Replication { w: new_w, ..OLD },
        };
        // One replica is replaced: the incoming one holds whatever the outgoing one held.
        assert!(!sets(&[A, B, C], &[A, B, G]).stayers_must_prove(SAME));
        // Two replicas are added: the old quorum plus both incoming replicas exceeds the new w.
        assert!(!sets(&[A, B, C], &[A, B, C, D, G]).stayers_must_prove(MORE));
        // Two replicas leave: they may be two of the three that acknowledged a write.
        assert!(sets(&[A, B, C, D, G], &[A, B, C]).stayers_must_prove(quorums(3, 2)));
        // The same replicas with a higher w: one more replica must hold each write.
        assert!(sets(&[A, B, C], &[A, B, C]).stayers_must_prove(quorums(2, 3)));
        assert!(!sets(&[A, B, C], &[A, B, C]).stayers_must_prove(quorums(3, 2)));
    }

    #[test]
    fn transition_step_numbers_are_stable() {
        let numbers = Step::ALL.map(Step::number);
        assert_eq!(numbers, [1, 2, 3, 4, 5, 6, 7, 9]);
        for step in Step::ALL {
            assert_eq!(Step::from_number(step.number()), Some(step));
        }
        assert_eq!(Step::from_number(8), None, "8 is the end, not a step");
        assert_eq!(Step::Joint.next(), Some(Step::Switched));
        assert_eq!(Step::Switched.next(), None);
        assert_eq!(Step::FlippingBack.next(), None);
    }

    #[test]
    fn a_slot_outside_a_transition_has_equal_read_and_write_sets() {
        let sets = RangeSets::steady(&[A, B]);
        assert_eq!(sets.read_set(), [A, B]);
        assert_eq!(sets.write_set().as_slice(), [A, B]);
        assert_eq!(sets.gainers().count() + sets.losers().count(), 0);
        assert_eq!(RangeSets::steady(&[]).owner(), None);
    }
}
